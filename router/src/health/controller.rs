//! Checks that `mesh-npc` is running and ready on a node that depends on it, and collects its quota overflows.

use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::http::{Method, StatusCode};
use meshwork_api::policy::PolicyWait;
use meshwork_api::quota::Overflow;
use meshwork_sys::netlink::firewall_counters;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::datapath::kernel::POLICY_TABLE;
use crate::node::NodeHandle;
use crate::observe::health::Measurement;
use crate::policy::PolicyGate;
use crate::policy::client::{ControllerClient, ControllerError};

const INTERVAL: Duration = Duration::from_secs(2);

/// Failures in a row before a report: 4 to 8 s, which covers a restart.
const MAX_FAILURES: u32 = 3;

/// Overflows are collected with one check in this many.
const CHECKS_PER_COLLECTION: u64 = 5;

const MAX_RESPONSE_BYTES: usize = 64 * 1024;

#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error(
        "mesh-npc is not running ({0}), so policy changes are not enforced, and new connections are blocked if its rules were flushed; start it, or run `mesh-npc --purge` to stop using network policy"
    )]
    NotRunning(std::io::Error),
    #[error("mesh-npc does not respond, so policy changes may not be enforced; restart it")]
    Unresponsive,
    #[error("mesh-npc cannot enforce all policies ({0}); see `meshctl policy list` and its log")]
    NotReady(String),
}

/// Runs until the node stops.
pub(crate) async fn watch(policy: PolicyGate, socket: PathBuf, node: NodeHandle) {
    let (mut failures, mut published, mut overflowing) = (0_u32, None, Vec::new());
    if policy.wait() != PolicyWait::Closed {
        policy.registered().await;
    }
    for round in 0_u64.. {
        let next = sleep(INTERVAL);
        let fault = check(&policy, &socket).await;
        failures = if fault.is_some() { failures.saturating_add(1) } else { 0 };
        let reason = fault.filter(|_| failures >= MAX_FAILURES).map(|fault| format!("network policy: {fault}"));
        if reason != published {
            published.clone_from(&reason);
            if node.report_health(Measurement::ControllerFault(reason)).await.is_err() {
                return;
            }
        }
        if round % CHECKS_PER_COLLECTION == 0 && policy.is_registered() {
            let current = overflows(&socket).await.unwrap_or_default();
            if current != overflowing {
                overflowing.clone_from(&current);
                if node.report_health(Measurement::ControllerOverflows(current)).await.is_err() {
                    return;
                }
            }
        }
        next.await;
    }
}

async fn check(policy: &PolicyGate, socket: &Path) -> Option<Fault> {
    if !policy.is_registered() && policy.wait() != PolicyWait::Closed {
        return None;
    }
    let fault = readiness(socket).await.err()?;
    // The Helm chart disables policy with `--policy-wait none` and a purge that leaves the registration in place.
    let is_purged = || firewall_counters(POLICY_TABLE).is_err_and(|error| error.is_not_found());
    let is_disabled = policy.wait() == PolicyWait::None && spawn_blocking(is_purged).await.unwrap_or_default();
    (!is_disabled).then_some(fault)
}

/// Earlier releases lack the route on this socket. Their 404 shows that they are running.
async fn readiness(socket: &Path) -> Result<(), Fault> {
    match client(socket).exchange(Method::GET, "/readyz", Vec::new()).await {
        Ok((StatusCode::SERVICE_UNAVAILABLE, body)) => {
            Err(Fault::NotReady(String::from_utf8_lossy(&body).lines().next().unwrap_or_default().to_owned()))
        }
        Ok(_) => Ok(()),
        Err(ControllerError::Connect(error)) => Err(Fault::NotRunning(error)),
        Err(_) => Err(Fault::Unresponsive),
    }
}

/// `None` if the controller is down or of an earlier release.
async fn overflows(socket: &Path) -> Option<Vec<Overflow>> {
    client(socket).get("/v1/policy/overflows").await.ok()
}

fn client(socket: &Path) -> ControllerClient {
    ControllerClient::new(socket, INTERVAL).limit_response(MAX_RESPONSE_BYTES)
}
