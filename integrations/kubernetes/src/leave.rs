//! The pre-stop hook. A node that is being deleted hands over its address blocks, so that peers need not wait to reclaim them.
//! A rebooting node keeps them, and a node whose deletion is cancelled returns to service.

use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, Client};
use meshwork_api::client::Client as Daemon;
use meshwork_api::model::{Done, Drain, Drained};
use meshwork_kubernetes::Watch;
use meshwork_migration::items;
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::daemon_pods;
use crate::error::ClusterError;
use crate::files::{PUBLIC, remove, replace};
use crate::flags::LeaveArgs;
use crate::own_node::OwnNode;

/// Taints that autoscalers put on nodes before deleting them.
const DELETION_TAINTS: [&str; 2] = ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted"];

/// The two timeouts together must fit in the pod's termination grace period.
const API_SERVER_TIMEOUT: Duration = Duration::from_secs(2);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Exists beside the daemon's socket from a deletion taint until the drain has ended, since the taint may be removed while
/// this process restarts.
const DELETION_MARKER: &str = "deletion-pending";

/// Drains the daemon if the Node is deleted or about to be, unless it is a successor's, whose own pod will do that.
pub(crate) async fn leave(client: Client, args: &LeaveArgs) -> Result<(), ClusterError> {
    let own = Watch::new(Api::<Node>::all(client.clone())).object(&args.place.node);
    let own = own.fields(&["metadata.deletionTimestamp", "spec.taints.key"]).list_once();
    let pods = daemon_pods::watch(Api::<Pod>::namespaced(client, &args.place.namespace));
    let pods = pods.field_selector(&format!("spec.nodeName={}", args.place.node)).fields(&["status.containerStatuses"]);
    let both = tokio::time::timeout(API_SERVER_TIMEOUT, async { tokio::try_join!(own, pods.list_once()) });
    // Without a response, assume that the node will return.
    let Ok(Ok((found, pods))) = both.await else { return Ok(()) };
    if found.first().is_some_and(|node| !is_being_deleted(node))
        || pods.iter().filter(|pod| runs_daemon(pod)).count() > 1
    {
        return Ok(());
    }
    let daemon = Daemon::new(&args.socket).with_timeout(DRAIN_TIMEOUT * 2);
    let drain = Drain { patience_s: DRAIN_TIMEOUT.as_secs_f64() };
    let drained = spawn_blocking(move || daemon.post::<_, Drained>("/v1/drain", &drain)).await;
    match drained.map_err(std::io::Error::other)? {
        Ok(left) => tracing::info!(left.addresses, "Node is being deleted; handed over its address blocks"),
        Err(error) => {
            tracing::warn!(%error, "failed to hand over address blocks; peers will reclaim them after this node is declared dead");
        }
    }
    Ok(())
}

/// Ends the daemon's drain when an autoscaler removes its taint. In an upgrade, the hook of an earlier release drains its
/// successor. Never returns.
pub(crate) async fn cancel_with_deletion(own: OwnNode, daemon: Daemon, socket: PathBuf) {
    let marker = socket.with_file_name(DELETION_MARKER);
    let mut may_be_draining = marker.exists();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let recorded = match own.get().map(|node| is_being_deleted(&node)) {
            Some(true) if !may_be_draining => {
                may_be_draining = true;
                replace(&marker, b"", PUBLIC)
            }
            Some(false) if may_be_draining => {
                // A hook may have read the taint just before it was removed.
                tokio::time::sleep(API_SERVER_TIMEOUT).await;
                let daemon = daemon.clone();
                let cancelled = spawn_blocking(move || daemon.post::<_, Done>("/v1/drain/cancel", &Done {})).await;
                may_be_draining = !matches!(cancelled, Ok(Ok(_)));
                if may_be_draining { Ok(()) } else { remove(&marker) }
            }
            _ => Ok(()),
        };
        if let Err(error) = recorded {
            tracing::warn!(%error, "cannot record whether this Node is being deleted");
        }
    }
}

fn runs_daemon(pod: &Value) -> bool {
    items(&pod["status"]["containerStatuses"])
        .any(|status| status["name"] == "meshd" && status["state"]["running"].is_object())
}

fn is_being_deleted(node: &Value) -> bool {
    let mut taints = items(&node["spec"]["taints"]);
    node["metadata"]["deletionTimestamp"].is_string()
        || taints.any(|taint| DELETION_TAINTS.iter().any(|key| taint["key"] == *key))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_node_whose_machine_is_taken_away_hands_over() {
        let is_last = |node| is_being_deleted(&node);
        assert!(!is_last(
            json!({ "metadata": {}, "spec": { "taints": [{ "key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule" }] } })
        ));
        assert!(is_last(json!({ "metadata": { "deletionTimestamp": "2026-01-01T00:00:00Z" } })));
        assert!(is_last(
            json!({ "metadata": {}, "spec": { "taints": [{ "key": "ToBeDeletedByClusterAutoscaler", "effect": "NoSchedule" }] } })
        ));
    }
}
