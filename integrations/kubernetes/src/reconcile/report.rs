//! Publishes the `NetworkUnavailable` Node condition and warning events.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use kube::{Api, Client, Resource};
use meshwork_api::client::ClientError;
use meshwork_api::model::{Lease, Status};

use super::condition::NodeCondition;
use crate::error::has_code;
use crate::events::Recorder;
use crate::own_node::OwnNode;

/// Time allowed for a daemon restart before scheduling to this node is blocked.
const UNREADY_GRACE: Duration = Duration::from_secs(30);

const READY: &str = "Meshwork pod networking is ready";

/// Reasons published at once. The first ones name the root cause.
const MAX_REASONS: usize = 5;

/// Publishes changes to the API server. Failed updates are retried in the next pass.
pub(super) struct Reporter {
    client: Client,
    condition: NodeCondition,
    node: String,
    recorder: Recorder,
    /// The last published warning about the node's CNI plugins.
    cni_warning: Option<String>,
    /// When the daemon became unready.
    unready: Option<Instant>,
    reasons: BTreeSet<String>,
    /// Sandboxes whose quarantine has been reported.
    quarantined: BTreeSet<String>,
}

impl Reporter {
    pub(super) fn new(client: Client, own: OwnNode, node: &str) -> Self {
        let recorder = Recorder::new(client.clone(), node);
        let node = node.to_owned();
        Self {
            condition: NodeCondition::new(own),
            client,
            node,
            recorder,
            cni_warning: None,
            unready: None,
            reasons: BTreeSet::new(),
            quarantined: BTreeSet::new(),
        }
    }

    /// Publishes the daemon's status.
    pub(super) async fn report(&mut self, status: Result<Status, ClientError>, cni_warning: Option<String>) {
        let (ready, reasons) = match status {
            Ok(status) => (status.ready, status.reasons),
            Err(error) => (false, vec![error.to_string()]),
        };
        let now = Instant::now();
        self.unready = if ready { None } else { Some(self.unready.unwrap_or(now)) };
        let in_grace_period = self.unready.is_some_and(|since| now.duration_since(since) < UNREADY_GRACE);
        // Leave the condition alone during startup: on a first start, another controller may have set it.
        if in_grace_period {
            return;
        }
        let message = match (ready, &cni_warning) {
            (true, None) => READY.to_owned(),
            (true, Some(warning)) => format!("{READY}, but {warning}"),
            (false, _) => reasons.first().cloned().unwrap_or_default(),
        };
        self.condition.reconcile(ready, &message).await;
        // Node events are looked up with the name as the UID.
        let node = ObjectReference {
            kind: Some("Node".into()),
            name: Some(self.node.clone()),
            uid: Some(self.node.clone()),
            ..ObjectReference::default()
        };
        let reasons: BTreeSet<String> = reasons.into_iter().take(MAX_REASONS).collect();
        let published = std::mem::replace(&mut self.reasons, reasons.clone());
        for reason in reasons.difference(&published) {
            self.warn("MeshworkUnhealthy", reason, &node).await;
        }
        if std::mem::replace(&mut self.cni_warning, cni_warning.clone()) != cni_warning
            && let Some(warning) = cni_warning
        {
            tracing::warn!("{warning}");
            self.warn("MeshworkPluginMissing", &warning, &node).await;
        }
    }

    /// Stops blocking the scheduling of pods, which do not need the daemon.
    pub(super) async fn withdraw(&mut self) {
        self.unready = None;
        self.condition.withdraw().await;
    }

    /// Publishes an event for each quarantined pod.
    pub(super) async fn report_pods(&mut self, quarantined: &[Lease]) {
        self.quarantined.retain(|reported| quarantined.iter().any(|lease| lease.sandbox == *reported));
        for lease in quarantined {
            if !self.quarantined.contains(&lease.sandbox) && self.report_quarantine(lease).await {
                self.quarantined.insert(lease.sandbox.clone());
            }
        }
    }

    /// Returns true if the event was published or the pod no longer exists.
    async fn report_quarantine(&mut self, lease: &Lease) -> bool {
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), &lease.pod.namespace);
        // Pod events are looked up by UID.
        let pod = match pods.get_metadata(&lease.pod.name).await {
            Ok(pod) => pod,
            Err(error) => return has_code(&error, 404),
        };
        let owner = lease.lost_to.as_ref().map(|owner| owner.nickname.as_str()).unwrap_or_default();
        let reason = format!(
            "Pod is quarantined because its IP address now belongs to node {owner}; delete the pod to get a new address"
        );
        self.warn("MeshworkAddressLost", &reason, &pod.object_ref(&())).await
    }

    async fn warn(&mut self, reason: &'static str, note: &str, about: &ObjectReference) -> bool {
        let published = self.recorder.warn(reason, note, about).await;
        published.inspect_err(|error| tracing::debug!(%error, "failed to publish an event")).is_ok()
    }
}
