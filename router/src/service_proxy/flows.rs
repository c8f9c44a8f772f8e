//! Resets UDP flows whose backend is gone. It has its own thread, because listing conntrack on a busy node would delay
//! the next update.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::fault::{Fault, code};

use super::catalog::Change;
use super::plan::Backends;
use super::{Shared, lock};
use crate::datapath::kernel::balancer::UDP;
use crate::datapath::kernel::service_flows;
use crate::services::Frontend;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The frontends to check, each with its backends unless it was removed.
pub(super) type Checks = BTreeMap<Frontend, Option<Arc<Backends>>>;

/// Notes a change that can leave stale flows. Flows to a new frontend may have begun without NAT.
pub(super) fn observe(checks: &mut Checks, change: &Change) {
    if change.frontend.protocol != UDP {
        return;
    }
    // An added backend counts too, because it has to replace the list in a check that is still queued.
    let both = change.before.as_ref().zip(change.after.as_ref());
    if both.is_none_or(|(before, after)| before.backends.serving != after.backends.serving) {
        checks.insert(change.frontend, change.after.as_ref().map(|after| Arc::clone(&after.backends)));
    }
}

/// Checks that wait for the thread.
#[derive(Default)]
pub(super) struct Queue {
    checks: Mutex<Checks>,
    filled: Condvar,
}

impl Queue {
    /// Call this after the kernel has the new backends, or a flow could pick the old one again.
    pub(super) fn push(&self, checks: Checks) {
        if !checks.is_empty() {
            lock(&self.checks).extend(checks);
            self.filled.notify_one();
        }
    }

    fn take(&self) -> Checks {
        let filled = self.filled.wait_while(lock(&self.checks), |checks| checks.is_empty());
        std::mem::take(&mut *filled.unwrap_or_else(PoisonError::into_inner))
    }
}

/// Never returns.
pub(super) fn run(shared: &Shared) {
    loop {
        let (mut checks, started) = (shared.flows.take(), Instant::now());
        let removed = service_flows::remove(|frontend, backend| match checks.get(&frontend) {
            None => false,
            Some(None) => backend != SocketAddr::new(frontend.address, frontend.port),
            Some(Some(backends)) => backends.serving.binary_search(&backend).is_err(),
        });
        let mut status = lock(&shared.status);
        status.flow_fault = removed.as_ref().err().map(|error| {
            Fault::new(code::SERVICES_NOT_APPLIED, format!("UDP clients may keep a dead backend: {error}"))
        });
        status.summary.removed_flows += *removed.as_ref().unwrap_or(&0) as u64;
        drop(status);
        if removed.is_err() {
            thread::sleep(RETRY_INTERVAL);
            let mut queued = lock(&shared.flows.checks);
            checks.append(&mut queued);
            *queued = checks;
        } else {
            // Uses at most half a core.
            thread::sleep(started.elapsed());
        }
    }
}
