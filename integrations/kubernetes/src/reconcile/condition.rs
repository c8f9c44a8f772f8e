//! Maintains the Node's `NetworkUnavailable` condition, which blocks scheduling while it is true. Cloud controllers and a
//! kubelet that registers again also write it, so it is watched and reasserted.

use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use kube::api::Patch;
use meshwork_migration::items;
use serde_json::{Value, json};

use crate::own_node::OwnNode;

pub(crate) const TYPE: &str = "NetworkUnavailable";
pub(crate) const READY: &str = "MeshworkIsReady";
pub(crate) const NOT_READY: &str = "MeshworkIsNotReady";

/// Limits the requests if they fail, or if another controller keeps reverting the condition.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct NodeCondition {
    node: OwnNode,
    /// The readiness and time of the last attempt to write it.
    attempt: Option<(bool, Instant)>,
    /// The last message written. A message alone is not reasserted.
    message: String,
}

impl NodeCondition {
    pub(super) const fn new(node: OwnNode) -> Self {
        Self { node, attempt: None, message: String::new() }
    }

    /// The condition in the cluster, or null. `None` without a Node.
    fn observed(&self) -> Option<Value> {
        let node = self.node.get()?;
        Some(items(&node["status"]["conditions"]).find(|one| one["type"] == TYPE).cloned().unwrap_or_default())
    }

    pub(super) async fn reconcile(&mut self, ready: bool, message: &str) {
        self.write(ready, if ready { READY } else { NOT_READY }, message).await;
    }

    /// Clears the condition if Meshwork set it. flannel and Weave Net clear it only when they start.
    pub(super) async fn withdraw(&mut self) {
        let is_ours = self.observed().is_some_and(|observed| observed["reason"] == NOT_READY);
        if is_ours {
            self.write(true, "MeshworkIsNotInUse", "New pods on this node use the previous pod network").await;
        }
    }

    async fn write(&mut self, ready: bool, reason: &str, message: &str) {
        let status = if ready { "False" } else { "True" };
        let Some(observed) = self.observed() else { return };
        let is_transition = observed["status"] != status;
        // The causes of an outage contain durations, which change in every pass.
        let has_news = self.attempt.is_none() || ready && self.message != message;
        let is_too_soon = self.attempt.is_some_and(|(was, at)| was == ready && at.elapsed() < RETRY_INTERVAL);
        if is_too_soon || !(is_transition || has_news) {
            return;
        }
        self.attempt = Some((ready, Instant::now()));
        let now = Timestamp::now().to_string();
        let mut condition =
            json!({ "type": TYPE, "status": status, "reason": reason, "message": message, "lastHeartbeatTime": now });
        if is_transition {
            condition["lastTransitionTime"] = now.into();
        }
        let patch = Patch::Strategic(json!({ "status": { "conditions": [condition] } }));
        match self.node.patch_status(&patch).await {
            Ok(()) => message.clone_into(&mut self.message),
            Err(error) => tracing::warn!(%error, "failed to update the Node's NetworkUnavailable condition"),
        }
    }
}
