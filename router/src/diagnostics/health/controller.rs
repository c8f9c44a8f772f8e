//! Checks that `mesh-npc` is running and ready on a node that depends on it, and collects its quota overflows.

use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::http::{Method, StatusCode};
use meshwork_api::fault::{Fault, code};
use meshwork_api::policy::PolicyWait;
use meshwork_api::quota::Overflow;
use meshwork_sys::netlink::firewall_counters;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::datapath::kernel::POLICY_TABLE;
use crate::node::NodeHandle;
use crate::observe::health::TaskReport;
use crate::policy::PolicyGate;
use crate::policy::client::{ControllerClient, ControllerError};

const INTERVAL: Duration = Duration::from_secs(2);

/// Failures in a row before a report: 4 to 8 s, which covers a restart.
const MAX_FAILURES: u32 = 3;

/// Overflows are collected with one check in this many.
const CHECKS_PER_COLLECTION: u64 = 5;

const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// Runs until the node stops.
pub(crate) async fn watch(policy: PolicyGate, socket: PathBuf, node: NodeHandle) {
    let (mut failures, mut published) = (0_u32, TaskReport::default());
    if policy.wait() != PolicyWait::Closed {
        policy.registered().await;
    }
    for round in 0_u64.. {
        let next = sleep(INTERVAL);
        let fault = check(&policy, &socket).await;
        failures = if fault.is_some() { failures.saturating_add(1) } else { 0 };
        let fault = fault.filter(|_| failures >= MAX_FAILURES).map(|fault| fault.within("network policy"));
        let mut report = TaskReport { overflows: published.overflows.clone(), ..TaskReport::of(fault) };
        // A controller that hangs must not delay the report of its fault.
        if round % CHECKS_PER_COLLECTION == 0 && policy.is_registered() && report == published {
            report.overflows = overflows(&socket).await.unwrap_or_default();
        }
        if report != published && node.report_health("policy controller", report.clone()).await.is_err() {
            return;
        }
        published = report;
        next.await;
    }
}

async fn check(policy: &PolicyGate, socket: &Path) -> Option<Fault> {
    if !policy.is_registered() && policy.wait() != PolicyWait::Closed {
        return None;
    }
    let fault = unreadiness(socket).await?;
    // The Helm chart disables policy with `--policy-wait none` and a purge that leaves the registration in place.
    let is_purged = || firewall_counters(POLICY_TABLE).is_err_and(|error| error.is_not_found());
    let is_disabled = policy.wait() == PolicyWait::None && spawn_blocking(is_purged).await.unwrap_or_default();
    (!is_disabled).then_some(fault)
}

/// Earlier releases lack the route on this socket. Their 404 shows that they are running.
async fn unreadiness(socket: &Path) -> Option<Fault> {
    Some(match client(socket).exchange(Method::GET, "/readyz", Vec::new()).await {
        Ok((StatusCode::SERVICE_UNAVAILABLE, body)) => {
            let body = String::from_utf8_lossy(&body);
            let cause = format!("mesh-npc cannot enforce all policies ({})", body.lines().next().unwrap_or_default());
            Fault::new(code::POLICY_NOT_ENFORCED, cause).with_remedy("see `meshctl policy list` and its log")
        }
        Ok(_) => return None,
        Err(ControllerError::Connect(error)) => {
            let cause = format!(
                "mesh-npc is not running ({error}), so policy changes are not enforced, selectors deny new remote \
                 pods, and new connections are blocked if its rules were flushed"
            );
            Fault::new(code::POLICY_CONTROLLER_DOWN, cause)
                .with_remedy("start it, or run `mesh-npc --purge` to stop using network policy")
        }
        Err(_) => {
            Fault::new(code::POLICY_CONTROLLER_DOWN, "mesh-npc does not respond, so policy changes may not be enforced")
                .with_remedy("restart it")
        }
    })
}

/// `None` if the controller is down or of an earlier release.
async fn overflows(socket: &Path) -> Option<Vec<Overflow>> {
    client(socket).get("/v1/policy/overflows").await.ok()
}

fn client(socket: &Path) -> ControllerClient {
    ControllerClient::new(socket, INTERVAL).limit_response(MAX_RESPONSE_BYTES)
}
