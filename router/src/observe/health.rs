//! Holds what background tasks last found, and records changes of readiness and health.

use std::collections::BTreeMap;
use std::sync::Arc;

use meshwork_api::docker::DockerStatus;
use meshwork_api::event::EventKind;
use meshwork_api::fault::{Fault, code, texts};
use meshwork_api::install::Step;
use meshwork_api::model::Bgp;
use meshwork_api::quota::Overflow;
use meshwork_api::service_proxy::ProxySummary;

use super::log::{EventLog, truncated};

/// Maximum reasons in one event; `meshctl status` shows all.
const MAX_REASONS: usize = 8;

/// Faults with the same code keep their order.
pub(crate) fn sort_causes_first(faults: &mut [Fault]) {
    faults.sort_by_cached_key(|fault| code::ALL.iter().position(|code| fault.is(*code)));
}

/// What one background task has found. It replaces that task's previous report.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct TaskReport {
    pub(crate) faults: Vec<Fault>,
    pub(crate) warnings: Vec<String>,
    pub(crate) overflows: Vec<Overflow>,
    /// The node should get no new pods.
    pub(crate) is_outage: bool,
    pub(crate) blocks_rollout: bool,
}

impl TaskReport {
    pub(crate) fn of(faults: impl IntoIterator<Item = Fault>) -> Self {
        Self { faults: Vec::from_iter(faults), ..Self::default() }
    }
}

#[derive(Default)]
pub(crate) struct Health {
    reports: BTreeMap<&'static str, TaskReport>,
    pub(crate) probe_steps: Vec<Step>,
    pub(crate) service_proxy: Option<ProxySummary>,
    pub(crate) bgp: Arc<Bgp>,
    pub(crate) docker: Option<DockerStatus>,
    recorded_ready: Option<bool>,
    /// Without digits, because durations and counters change while the fault stays the same.
    recorded_causes: Option<Vec<String>>,
}

impl Health {
    pub(crate) fn update(&mut self, task: &'static str, report: TaskReport) {
        self.reports.insert(task, report);
    }

    pub(crate) fn reports(&self) -> impl Iterator<Item = &TaskReport> {
        self.reports.values()
    }

    /// Records how the node's status differs from the previous sample.
    pub(crate) fn record_status(&mut self, events: &EventLog, nickname: &str, ready: bool, faults: &[Fault]) {
        let reasons = texts(faults);
        if self.recorded_ready.replace(ready) != Some(ready) {
            match ready {
                true => events.record(EventKind::Ready, nickname, "the datapath is set up and addresses can be leased"),
                false => events.record(EventKind::NotReady, nickname, &reasons.join("; ")),
            }
        }
        let without_digits = |fault: &Fault| fault.cause.replace(|letter: char| letter.is_ascii_digit(), "");
        let causes = Some(faults.iter().map(without_digits).collect());
        if self.recorded_causes == causes {
            return;
        }
        self.recorded_causes = causes;
        if reasons.is_empty() {
            events.record(EventKind::Healthy, nickname, "no problems found");
        } else {
            let first = reasons.iter().take(MAX_REASONS).map(|reason| truncated(reason)).collect();
            events.record(EventKind::Unhealthy { reasons: first }, nickname, &reasons.join("; "));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::testing::kinds;

    #[test]
    fn a_blocked_port_precedes_its_consequences() {
        let codes = [code::NO_LINK, code::IPAM_WAITING, code::PORT_BLOCKED, code::KERNEL_NOT_CONFIGURED];
        let mut faults = codes.map(|code| Fault::new(code, code.name));
        sort_causes_first(&mut faults);
        assert_eq!(texts(&faults), ["port_blocked", "no_link", "ipam_waiting", "kernel_not_configured"]);
    }

    #[test]
    fn a_reason_whose_numbers_change_is_recorded_once() {
        let (events, mut health) = (EventLog::new(Instant::now(), &[]), Health::default());
        for (code, cause) in
            [(code::ISOLATED, "for 9 s"), (code::ISOLATED, "for 120 s"), (code::IPAM_WAITING, "no ring")]
        {
            health.record_status(&events, "h1", true, &[Fault::new(code, cause)]);
        }
        health.record_status(&events, "h1", true, &[]);
        assert_eq!(kinds(&events), ["ready", "unhealthy", "unhealthy", "healthy"]);
    }
}
