//! Whether a mesh was locked without an outage, and stayed locked.

use serde_json::{Value, json};

use super::access::is_allowed;
use super::{Check, Violation};
use crate::faults::soak::history::{History, Time};
use crate::faults::soak::plan::Plan;
use crate::faults::soak::schedule::Action;

pub(super) fn interruptions(history: &History) -> impl Iterator<Item = Violation> {
    history.flows.iter().filter_map(|(flow, attempts)| {
        let mut during = attempts.iter().filter(|attempt| history.locking.contains(&attempt.time.start));
        let failed = during.find(|attempt| attempt.error.is_some() && is_allowed(history, flow, &attempt.time))?;
        let what = format!("{} failed while the mesh was being locked", history.describe(flow));
        Some(Check::Trust.at(failed.time.start, what))
    })
}

/// Compares each host's `/v1/trust` with the steps, and with the first host of its mesh.
pub(in crate::faults::soak) fn disagreements(
    plan: &Plan,
    history: &History,
    reports: &[(u16, Value)],
    now: Time,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (host, report) in reports {
        let is_own = |other| plan.share_mesh(Some(*host), Some(other));
        let first = reports.iter().find(|(other, _)| is_own(*other)).map_or(report, |(_, first)| first);
        let steps = history.steps.iter().filter(|(step, _)| step.action == Action::Revoke && is_own(step.host));
        let revoked = steps.count();
        for (field, expected) in
            [("mode", json!("enforce")), ("root", json!(first["root"])), ("revoked", json!(revoked))]
        {
            if report[field] != expected {
                violations.push(Check::Trust.at(now, format!("h{host} has {field} {}, not {expected}", report[field])));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_mode_root_or_number_of_revocations_is_found() {
        let first = json!({ "mode": "enforce", "root": "a", "revoked": 0 });
        let reports = [(1, first), (2, json!({ "mode": "audit", "root": "b", "revoked": 1 }))];
        let found = disagreements(&Plan::generate(2, 0), &History::default(), &reports, 0.0);
        assert!(found.len() == 3 && found.iter().all(|it| it.what.starts_with("h2 ")), "{found:?}");
    }
}
