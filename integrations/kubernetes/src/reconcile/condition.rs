//! Maintains the Node's `NetworkUnavailable` condition, which blocks scheduling while it is true. Cloud controllers and a
//! kubelet that registers again also write it, so it is watched and reasserted.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams};
use kube::{Api, Client};
use meshwork_kubernetes::{Monitor, Watch, WatchEvent};
use serde_json::{Value, json};
use tokio::sync::watch;

pub(crate) const TYPE: &str = "NetworkUnavailable";
pub(crate) const READY: &str = "MeshworkIsReady";
pub(crate) const NOT_READY: &str = "MeshworkIsNotReady";

/// Limits the requests if they fail, or if another controller keeps reverting the condition.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct NodeCondition {
    /// Untyped, so that other conditions cannot make the response undecodable.
    nodes: Api<DynamicObject>,
    node: String,
    /// The condition in the cluster, or null. `None` without a Node.
    observed: watch::Receiver<Option<Value>>,
    /// The readiness and time of the last attempt to write it.
    attempt: Option<(bool, Instant)>,
    /// The last message written. A message alone is not reasserted.
    message: String,
}

impl NodeCondition {
    pub(super) fn watch(client: Client, monitor: &Monitor, node: &str) -> Self {
        let nodes = Api::all_with(client, &ApiResource::erase::<Node>(&()));
        let (sender, observed) = watch::channel(None);
        let listener = move |event: WatchEvent<Value>| {
            match event {
                WatchEvent::Put(node) => {
                    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
                    sender.send_replace(Some(conditions.find(|one| one["type"] == TYPE).cloned().unwrap_or_default()));
                }
                WatchEvent::Gone(_) => _ = sender.send_replace(None),
                WatchEvent::Listed => {}
            }
            ControlFlow::Continue(())
        };
        let own = Watch::new(nodes.clone()).object(node).fields(&["status.conditions"]).monitored(monitor);
        meshwork_supervisor::spawn("Node condition watch", own.run(listener));
        Self { nodes, node: node.to_owned(), observed, attempt: None, message: String::new() }
    }

    pub(super) async fn reconcile(&mut self, ready: bool, message: &str) {
        self.write(ready, if ready { READY } else { NOT_READY }, message).await;
    }

    /// Clears the condition if Meshwork set it. flannel and Weave Net clear it only when they start.
    pub(super) async fn withdraw(&mut self) {
        let is_ours = self.observed.borrow().as_ref().is_some_and(|observed| observed["reason"] == NOT_READY);
        if is_ours {
            self.write(true, "MeshworkIsNotInUse", "New pods on this node use the previous pod network").await;
        }
    }

    async fn write(&mut self, ready: bool, reason: &str, message: &str) {
        let status = if ready { "False" } else { "True" };
        let Some(observed) = self.observed.borrow().clone() else { return };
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
        match self.nodes.patch_status(&self.node, &PatchParams::default(), &patch).await {
            Ok(_) => message.clone_into(&mut self.message),
            Err(error) => tracing::warn!(%error, "failed to update the Node's NetworkUnavailable condition"),
        }
    }
}
