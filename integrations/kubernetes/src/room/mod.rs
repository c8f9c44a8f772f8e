//! Makes a rollout restart the daemon in place on a node that has no room for a second pod, instead of evicting a workload.
//!
//! Such a Node gets [`FULL_LABEL`], which is the topology key of the daemon pods' anti-affinity. The new pod then cannot be
//! scheduled beside the old one, whatever is preempted. The old pod sees it waiting and turns unready, so that the DaemonSet
//! controller deletes it. The controller then moves on to the next node whether or not the new pod works, so no pod makes way
//! for a revision that is failing elsewhere.

pub(crate) mod usage;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::api::Patch;
use kube::{Api, Client};
use meshwork_kubernetes::{ObjectKey, Watch, WatchEvent};
use meshwork_migration::items;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::usage::Usage;
use crate::daemon_pods;
use crate::error::ClusterError;
use crate::flags::NodeArgs;
use crate::own_node::OwnNode;

/// Its value is the Node's UID, so that no two Nodes share a topology.
const FULL_LABEL: &str = "meshwork/full-node";

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Shorter than the three failed probes that make a pod unready, so that it can change its mind.
const REVIEW_INTERVAL: Duration = Duration::from_secs(4);

const REVISION_LABEL: &str = "controller-revision-hash";

/// The label stays for this long, so that short-lived pods do not cause a Node update each.
const LABEL_HOLD: Duration = Duration::from_secs(60);

const MAKING_WAY: &str =
    "this node has no room for a second meshwork pod, so the rollout restarts meshd in place; wait for it";

/// Never returns. `making_way` receives the reason why this pod must turn unready, and `fault` why the label is wrong.
pub(crate) async fn run(
    client: Client,
    own: OwnNode,
    place: NodeArgs,
    usage: watch::Receiver<Usage>,
    [making_way, fault]: [watch::Sender<Option<String>>; 2],
) {
    let (mut successors, mut full_at) = (None, None);
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(node) = own.get() else { continue };
        let Some(is_full) = usage.borrow().is_full(&node["status"]["allocatable"]) else { continue };
        let label = &node["metadata"]["labels"][FULL_LABEL];
        // Only labelled nodes watch unscheduled pods, because every such node receives all of them.
        successors =
            (!label.is_null()).then(|| successors.take().unwrap_or_else(|| Successors::watch(&client, &place)));
        let revision = successors.as_ref().and_then(|successors| successors.waiting.borrow().values().next().cloned());
        let is_awaited = revision.is_some();
        let makes_way = match revision.filter(|_| is_full) {
            Some(revision) => {
                let is_promising = timeout(REQUEST_TIMEOUT, is_promising(&client, &place.namespace, &revision)).await;
                is_promising.unwrap_or_default()
            }
            None => false,
        };
        making_way.send_replace(makes_way.then(|| MAKING_WAY.to_owned()));
        if is_full && is_awaited {
            sleep(REVIEW_INTERVAL).await;
        }
        full_at =
            if is_full { Some(Instant::now()) } else { full_at.filter(|at| at.elapsed() < LABEL_HOLD && !is_awaited) };
        let wanted = if full_at.is_some() { &node["metadata"]["uid"] } else { &Value::Null };
        if label == wanted {
            fault.send_replace(None);
            continue;
        }
        let patch = Patch::Merge(json!({ "metadata": { "labels": { FULL_LABEL: wanted } } }));
        if let Ok(Err(error)) = timeout(REQUEST_TIMEOUT, own.patch_status(&patch)).await {
            let error = ClusterError::request("update the Node's label meshwork/full-node")(error);
            // The watches report an outage.
            if !error.is_outage() {
                fault.send_replace(Some(format!("{error}; until then, a rollout may evict a pod or wait")));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Whether a pod of this revision is ready, or none has been tried yet.
async fn is_promising(client: &Client, namespace: &str, revision: &str) -> bool {
    let pods =
        Watch::new(Api::<Pod>::namespaced(client.clone(), namespace)).labels(&format!("{REVISION_LABEL}={revision}"));
    let tried = pods.field_selector("spec.nodeName!=").fields(&["status.conditions"]).list_once().await;
    let is_ready =
        |pod: &Value| items(&pod["status"]["conditions"]).any(|one| one["type"] == "Ready" && one["status"] == "True");
    tried.is_ok_and(|tried| tried.is_empty() || tried.iter().any(is_ready))
}

/// The daemon pods that wait for this node.
struct Successors {
    /// With their revisions.
    waiting: watch::Receiver<BTreeMap<ObjectKey, String>>,
    /// Ends the watch when dropped.
    _task: JoinSet<()>,
}

impl Successors {
    fn watch(client: &Client, place: &NodeArgs) -> Self {
        let ((sender, waiting), node) = (watch::channel(BTreeMap::new()), place.node.clone());
        let listener = move |event: WatchEvent<Value>| {
            sender.send_modify(|waiting| match event {
                WatchEvent::Put(pod) if waits_for(&pod, &node) => {
                    let revision = pod["metadata"]["labels"][REVISION_LABEL].as_str().unwrap_or_default();
                    waiting.insert(ObjectKey::of_json(&pod), revision.to_owned());
                }
                WatchEvent::Gone(key) => _ = waiting.remove(&key),
                WatchEvent::Put(_) | WatchEvent::Listed => {}
            });
            ControlFlow::Continue(())
        };
        let pods = daemon_pods::watch(Api::<Pod>::namespaced(client.clone(), &place.namespace));
        let mut task = JoinSet::new();
        task.spawn(pods.field_selector("spec.nodeName=").fields(&["metadata.labels", "spec.affinity"]).run(listener));
        Self { waiting, _task: task }
    }
}

/// The DaemonSet controller names the node in the pod's affinity.
fn waits_for(pod: &Value, node: &str) -> bool {
    let terms =
        &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"];
    items(terms).flat_map(|term| items(&term["matchFields"])).any(|field| field["values"][0] == node)
}
