//! Compares a history with the product's promises. It does no I/O and uses no code of the product.

pub(super) mod access;
pub(super) mod health;
pub(super) mod leaks;
pub(super) mod trust;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::history::{History, Time};
use super::plan::Plan;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Check {
    Encryption,
    Isolation,
    Addresses,
    Health,
    Recovery,
    Trace,
    Resources,
    Trust,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Violation {
    pub(super) check: Check,
    pub(super) time: Time,
    pub(super) what: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Outcome {
    /// The earliest first.
    pub(super) violations: Vec<Violation>,
    /// How much evidence there was.
    pub(super) counts: BTreeMap<String, usize>,
}

impl Check {
    pub(super) fn at(self, time: Time, what: String) -> Violation {
        Violation { check: self, time, what }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?} at {:.1} s: {}", self.check, self.time, self.what)
    }
}

/// Adds the violations in `history` to those that remained at its end.
pub(super) fn judge(plan: &Plan, history: &History, mut violations: Vec<Violation>) -> Outcome {
    violations.extend(history.incidents.iter().map(|(time, what)| Check::Recovery.at(*time, what.clone())));
    violations.extend(access::plaintext(plan, history));
    violations.extend(access::forbidden_arrivals(history));
    violations.extend(leaks::duplicates(plan, history));
    violations.extend(health::silent_outages(plan, history));
    violations.extend(health::wrong_traces(plan, history));
    violations.extend(trust::interruptions(history));
    violations.sort_by(|one, other| one.time.total_cmp(&other.time));
    let counts = [
        ("steps", history.steps.len()),
        ("pods", history.endpoints.iter().filter(|endpoint| endpoint.role.is_pod()).count()),
        ("probes", history.flows.iter().map(|(_, attempts)| attempts.len()).sum()),
        ("traces", history.traces.len()),
    ];
    Outcome { violations, counts: counts.map(|(name, count)| (name.to_owned(), count)).into() }
}
