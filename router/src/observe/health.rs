//! Holds the latest health measurements and records changes of readiness and health.

use std::sync::Arc;

use meshwork_api::event::EventKind;
use meshwork_api::health::ProbeReport;
use meshwork_api::install::Step;
use meshwork_api::model::Bgp;
use meshwork_api::quota::Overflow;
use meshwork_api::service_proxy::ProxySummary;

use super::log::{EventLog, truncated};

/// Maximum reasons in one event; `meshctl status` shows all.
const MAX_REASONS: usize = 8;

/// The start of the reason that reports a blocked mesh port.
pub(crate) const BLOCKED_PORT: &str = "the host firewall blocks mesh traffic on UDP port";

/// Moves a blocked port ahead of the missing links and addresses that it causes.
pub(crate) fn sort_causes_first(reasons: &mut [String]) {
    reasons.sort_by_key(|reason| !reason.starts_with(BLOCKED_PORT));
}

/// A result from one of the checks in [`crate::health`]. It replaces the previous result of its kind.
pub(crate) enum Measurement {
    Probe { steps: Vec<Step>, is_outage: bool, blocked_port: Option<String> },
    EgressFault(Option<String>),
    ControllerFault(Option<String>),
    ControllerOverflows(Vec<Overflow>),
    DiskFault(Option<String>),
    Bgp(Arc<Bgp>, Vec<Overflow>),
    ServiceProxy(ProxyHealth),
}

/// The state of the service proxy. The default stands for one that is off.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ProxyHealth {
    pub(crate) summary: Option<ProxySummary>,
    pub(crate) faults: Vec<String>,
    pub(crate) overflows: Vec<Overflow>,
    pub(crate) blocks_rollout: bool,
}

#[derive(Default)]
pub(crate) struct Health {
    steps: Vec<Step>,
    is_outage: bool,
    blocked_port: Option<String>,
    egress_fault: Option<String>,
    controller_fault: Option<String>,
    disk_fault: Option<String>,
    pub(crate) service_proxy: ProxyHealth,
    bgp: Arc<Bgp>,
    bgp_overflows: Vec<Overflow>,
    controller_overflows: Vec<Overflow>,
    recorded_ready: Option<bool>,
    /// Without digits, because durations and counters change while the fault stays the same.
    recorded_reasons: Option<Vec<String>>,
}

impl Health {
    pub(crate) fn update(&mut self, measurement: Measurement) {
        match measurement {
            Measurement::Probe { steps, is_outage, blocked_port } => {
                (self.steps, self.is_outage, self.blocked_port) = (steps, is_outage, blocked_port);
            }
            Measurement::EgressFault(fault) => self.egress_fault = fault,
            Measurement::ControllerFault(fault) => self.controller_fault = fault,
            Measurement::ControllerOverflows(overflows) => self.controller_overflows = overflows,
            Measurement::DiskFault(fault) => self.disk_fault = fault,
            Measurement::ServiceProxy(health) => self.service_proxy = health,
            Measurement::Bgp(report, overflows) => (self.bgp, self.bgp_overflows) = (report, overflows),
        }
    }

    pub(crate) fn faults(&self) -> impl Iterator<Item = String> {
        let failed = self.steps.iter().filter(|step| !step.good).map(|step| &step.found);
        let checks = failed.chain(&self.blocked_port).chain(&self.egress_fault).chain(&self.controller_fault);
        self.disk_fault.iter().chain(checks).chain(&self.bgp.problems).chain(&self.service_proxy.faults).cloned()
    }

    pub(crate) fn overflows(&self) -> Vec<Overflow> {
        [&self.service_proxy.overflows[..], &self.bgp_overflows, &self.controller_overflows].concat()
    }

    pub(crate) fn bgp(&self) -> Arc<Bgp> {
        Arc::clone(&self.bgp)
    }

    /// Whether the node should get no new pods.
    pub(crate) fn is_outage(&self) -> bool {
        self.is_outage || self.disk_fault.is_some()
    }

    pub(crate) fn report(&self) -> ProbeReport {
        ProbeReport::new(self.steps.clone())
    }

    /// Records how the node's status differs from the previous sample.
    pub(crate) fn record_status(&mut self, events: &EventLog, nickname: &str, ready: bool, reasons: &[String]) {
        if self.recorded_ready.replace(ready) != Some(ready) {
            match ready {
                true => events.record(EventKind::Ready, nickname, "the datapath is set up and addresses can be leased"),
                false => events.record(EventKind::NotReady, nickname, &reasons.join("; ")),
            }
        }
        let without_digits = |reason: &String| reason.replace(|letter: char| letter.is_ascii_digit(), "");
        let current = Some(reasons.iter().map(without_digits).collect());
        if self.recorded_reasons == current {
            return;
        }
        self.recorded_reasons = current;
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
        let blocked = format!("{BLOCKED_PORT} 6783");
        let mut reasons = ["no link", "addresses: no ring", &blocked, "kernel"].map(str::to_owned);
        sort_causes_first(&mut reasons);
        assert_eq!(reasons, [blocked.as_str(), "no link", "addresses: no ring", "kernel"]);
    }

    #[test]
    fn a_reason_whose_numbers_change_is_recorded_once() {
        let (events, mut health) = (EventLog::new(Instant::now(), &[]), Health::default());
        for reason in ["down for 9 s", "down for 120 s", "no ring"] {
            health.record_status(&events, "h1", true, &[reason.to_owned()]);
        }
        health.record_status(&events, "h1", true, &[]);
        assert_eq!(kinds(&events), ["ready", "unhealthy", "unhealthy", "healthy"]);
    }
}
