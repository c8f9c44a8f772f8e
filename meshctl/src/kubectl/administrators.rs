//! Finds the nodes that may administer a locked cluster. No node is asked, because a compromised one would name itself.

use anyhow::Context as _;
use meshwork_migration::{items, text};
use serde_json::Value;

use super::{Invocation, NodePod};

/// Commands that change the whole mesh. They need no `--node` in a locked cluster, where only some nodes can run them.
const COMMANDS: &[(&str, &[&str])] = &[
    ("trust", &["enforce", "audit", "certify", "admin", "edge-range"]),
    ("peer", &["revoke"]),
    ("cluster", &["remove", "admit"]),
];

/// Whether a daemon's pod was created with the chart's `trust.enabled`.
pub(super) fn is_locked(pod: &Value) -> bool {
    let mut variables = items(&pod["spec"]["containers"]).flat_map(|container| items(&container["env"]));
    variables.any(|variable| variable["name"] == "MESH_CLUSTER_LOCKED")
}

impl Invocation {
    pub(super) fn needs_administrator(&self) -> bool {
        COMMANDS.iter().any(|(noun, verbs)| verbs.iter().any(|verb| self.is_command(noun, verb)))
    }

    pub(super) fn is_command(&self, noun: &str, verb: &str) -> bool {
        self.arguments.iter().take(2).eq([noun, verb])
    }

    /// Prefers the pod of an administrator, and then a ready one.
    pub(super) fn any_pod(&self) -> anyhow::Result<NodePod> {
        let (pods, mut published) = (self.pods()?, Vec::new());
        if self.node.is_none() && pods.iter().any(|pod| pod.is_locked) {
            let map = ["configmaps", "--namespace", self.namespace()?, "--field-selector=metadata.name=meshwork-trust"];
            published = self.list(&map).context("cannot find an administrator node; name one with --node")?;
        }
        let names = Vec::from_iter(published.iter().flat_map(|map| text(&map["data"]["administrators"]).lines()));
        let best = pods.into_iter().min_by_key(|pod| (!names.contains(&pod.node.as_str()), !pod.ready));
        best.context("no running meshd pod was found")
    }
}
