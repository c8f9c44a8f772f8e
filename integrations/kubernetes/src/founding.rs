//! Keeps a new node from founding a mesh in a cluster that has one, while the objects that describe it are empty.
//!
//! A node shows that it has a mesh only after it has written those objects. Callers therefore read the object again after
//! asking here: if it is still empty, it was emptied, and is not merely new.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams};
use kube::{Api, Client};
use meshwork_kubernetes::Watch;
use meshwork_migration::items;
use serde_json::{Value, json};

use crate::daemon_pods;
use crate::error::ClusterError;
use crate::flags::NodeArgs;
use crate::reconcile::condition::{NOT_READY, READY, TYPE};

/// Replaces a reason that an earlier installation or an earlier disk has left on the Node.
const STARTING: &str = "MeshworkIsStarting";

/// How many Nodes a message names.
const MAX_NAMED: usize = 5;

fn nodes(client: &Client) -> Api<DynamicObject> {
    Api::all_with(client.clone(), &ApiResource::erase::<Node>(&()))
}

fn reason(node: &Value) -> &str {
    let condition = items(&node["status"]["conditions"]).find(|condition| condition["type"] == TYPE);
    condition.and_then(|condition| condition["reason"].as_str()).unwrap_or_default()
}

async fn nodes_with(client: &Client, reasons: &[&str]) -> Result<BTreeSet<String>, ClusterError> {
    let all = Watch::new(nodes(client)).fields(&["status.conditions"]).list_once().await;
    let all = all.map_err(|source| ClusterError::List { what: "Nodes", source })?;
    let matching = all.iter().filter(|node| reasons.contains(&reason(node)));
    Ok(matching.filter_map(|node| node["metadata"]["name"].as_str().map(str::to_owned)).collect())
}

/// Makes the Node of a host without state stop counting as a member.
pub(crate) async fn disclaim(client: &Client, node: &str) -> Result<(), ClusterError> {
    let own = nodes(client).get(node).await.map_err(ClusterError::request("get this host's Node"))?;
    if [READY, NOT_READY].contains(&reason(&own.data)) {
        let condition =
            json!({ "type": TYPE, "reason": STARTING, "message": "Meshwork is starting without earlier state" });
        let patch = Patch::Strategic(json!({ "status": { "conditions": [condition] } }));
        let patched = nodes(client).patch_status(node, &PatchParams::default(), &patch).await;
        patched.map_err(ClusterError::request("update this host's Node"))?;
    }
    Ok(())
}

/// The other Nodes that have a secret and a pod network. Pods show that at once, and conditions outlast the pods.
pub(crate) async fn members(client: &Client, place: &NodeArgs) -> Result<BTreeSet<String>, ClusterError> {
    let mut members = nodes_with(client, &[READY, NOT_READY]).await?;
    let pods = daemon_pods::watch(Api::<Pod>::namespaced(client.clone(), &place.namespace));
    let pods = pods.fields(&["spec.nodeName", "status.initContainerStatuses"]).list_once().await;
    for pod in pods.map_err(|source| ClusterError::List { what: "Meshwork's Pods", source })? {
        let has_ended = |status: &Value| status["name"] == "prepare" && status["state"]["terminated"]["exitCode"] == 0;
        if items(&pod["status"]["initContainerStatuses"]).any(has_ended) {
            members.extend(pod["spec"]["nodeName"].as_str().map(str::to_owned));
        }
    }
    members.remove(&place.node);
    Ok(members)
}

/// The Nodes that have a ring, unless this Node is one of them.
pub(crate) async fn other_ring_holders(client: &Client, node: &str) -> Result<BTreeSet<String>, ClusterError> {
    let ready = nodes_with(client, &[READY]).await?;
    Ok(if ready.contains(node) { BTreeSet::new() } else { ready })
}

/// The error for an empty object that these Nodes have to restore.
pub(crate) fn refusal(object: &'static str, members: &BTreeSet<String>) -> ClusterError {
    let named = Vec::from_iter(members.iter().take(MAX_NAMED).map(String::as_str)).join(", ");
    let more = if members.len() > MAX_NAMED { " and others" } else { "" };
    ClusterError::MeshExists { object, nodes: format!("{named}{more}") }
}
