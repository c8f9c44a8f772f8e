//! A migration's progress, as the Nodes and Pods record it. No I/O.
//!
//! [`MIGRATED_LABEL`] selects a node's network for new pods. [`MOVING`] is present from cordon to uncordon.

use std::net::IpAddr;

use anyhow::bail;
use ipnet::IpNet;
use meshwork_pod_network::MIGRATED_LABEL;
use serde::Serialize;
use serde_json::{Value, json};

use super::{HELPER_NAME, items, text};

/// A Node annotation. Its value says what to do when the move ends.
const MOVING: &str = "meshwork/migration";
const UNCORDON: &str = "uncordon";
const STAY_CORDONED: &str = "stay-cordoned";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Network {
    Old,
    Meshwork,
}

impl Network {
    /// `None` for a pod that has no address of its own.
    pub(super) fn of_pod(pod: &Value, old_ranges: &[IpNet]) -> Option<Self> {
        let has_ended = matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed");
        let address: IpAddr = text(&pod["status"]["podIP"]).parse().ok()?;
        let network = if old_ranges.iter().any(|range| range.contains(&address)) { Self::Old } else { Self::Meshwork };
        (!has_ended && pod["spec"]["hostNetwork"] != true).then_some(network)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct NodeProgress {
    pub(super) name: String,
    /// The network that new pods join.
    pub(super) network: Network,
    /// Whether a move has begun and not ended.
    pub(super) moving: bool,
    pub(super) old_pods: usize,
    pub(super) meshwork_pods: usize,
    #[serde(skip)]
    stays_cordoned: bool,
    #[serde(skip)]
    is_control_plane: bool,
}

impl NodeProgress {
    /// The Linux nodes in the order of a migration: an interrupted one first, and the control plane last.
    pub(super) fn all(nodes: &[Value], pods: &[Value], old_ranges: &[IpNet]) -> Vec<Self> {
        let linux = nodes.iter().filter(|node| node["status"]["nodeInfo"]["operatingSystem"] != "windows");
        let mut all: Vec<Self> = linux.map(Self::of).collect();
        all.sort_by(|one, other| one.name.cmp(&other.name));
        for pod in pods.iter().filter(|pod| !is_helper(pod)) {
            let Ok(index) = all.binary_search_by(|node| node.name.as_str().cmp(text(&pod["spec"]["nodeName"]))) else {
                continue;
            };
            match Network::of_pod(pod, old_ranges) {
                Some(Network::Old) => all[index].old_pods += 1,
                Some(Network::Meshwork) => all[index].meshwork_pods += 1,
                None => {}
            }
        }
        all.sort_by_key(|node| (!node.moving, node.is_control_plane));
        all
    }

    pub(super) fn of(node: &Value) -> Self {
        let (labels, moving) = (&node["metadata"]["labels"], node["metadata"]["annotations"][MOVING].as_str());
        Self {
            name: text(&node["metadata"]["name"]).to_owned(),
            network: if labels[MIGRATED_LABEL] == "true" { Network::Meshwork } else { Network::Old },
            moving: moving.is_some(),
            old_pods: 0,
            meshwork_pods: 0,
            stays_cordoned: moving.map_or(node["spec"]["unschedulable"] == true, |end| end == STAY_CORDONED),
            is_control_plane: labels.get("node-role.kubernetes.io/control-plane").is_some(),
        }
    }

    /// Whether nothing remains to be done to put the node on `target`.
    pub(super) fn is_on(&self, target: Network) -> bool {
        let others = if target == Network::Old { self.meshwork_pods } else { self.old_pods };
        self.network == target && !self.moving && others == 0
    }

    /// The merge patch that cordons the node. One write records both, so an interruption cannot separate them.
    pub(super) fn begin(&self) -> Value {
        let end = if self.stays_cordoned { STAY_CORDONED } else { UNCORDON };
        json!({ "metadata": { "annotations": { MOVING: end } }, "spec": { "unschedulable": true } })
    }

    /// The merge patch that undoes [`Self::begin`].
    pub(super) fn end(&self) -> Value {
        json!({ "metadata": { "annotations": { MOVING: null } }, "spec": { "unschedulable": self.stays_cordoned } })
    }
}

/// The merge patch that makes new pods join `target`.
pub(super) fn switch(target: Network) -> Value {
    json!({ "metadata": { "labels": { MIGRATED_LABEL: (target == Network::Meshwork).then_some("true") } } })
}

/// The nodes to move, in order: those named, or else all.
pub(super) fn pending<'a>(all: &'a [NodeProgress], named: &[String], target: Network) -> anyhow::Result<Vec<&'a str>> {
    if let Some(unknown) = named.iter().find(|name| all.iter().all(|node| node.name != **name)) {
        bail!("the cluster has no Linux node {unknown}; see `kubectl get nodes`");
    }
    let wanted = all.iter().filter(|node| named.is_empty() || named.contains(&node.name));
    Ok(wanted.filter(|node| !node.is_on(target)).map(|node| node.name.as_str()).collect())
}

/// Whether the migration itself created the pod.
pub(super) fn is_helper(pod: &Value) -> bool {
    pod["metadata"]["labels"]["app.kubernetes.io/name"] == HELPER_NAME
}

/// The reference to the object that would recreate a pod. That of a static pod is its Node.
pub(super) fn controller(pod: &Value) -> Option<&Value> {
    items(&pod["metadata"]["ownerReferences"]).find(|owner| owner["controller"] == true)
}

/// Whether evicting the pod needs `--delete-emptydir-data`. DaemonSet pods are exempt, because every move replaces them.
pub(super) fn has_local_data(pod: &Value) -> bool {
    controller(pod).is_none_or(|owner| owner["kind"] != "DaemonSet")
        && items(&pod["spec"]["volumes"]).any(|volume| volume.get("emptyDir").is_some())
}
