//! What the peer has been sent of one family, and what it lacks (the Adj-RIB-Out).
//!
//! Changes are kept as sets instead of a queue, so a slow peer costs no more memory than the routes themselves.

use std::collections::BTreeSet;

use ipnet::IpNet;

use crate::Family;
use crate::update::MAX_PREFIXES;

/// The prefixes to announce.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Routes {
    /// Unicast prefixes without host bits.
    pub prefixes: BTreeSet<IpNet>,
    /// Until this is set, no End-of-RIB marker is sent, and so the peer keeps the routes of the previous session.
    pub is_complete: bool,
}

/// The content of one UPDATE.
pub(crate) enum Change {
    Announce(Vec<IpNet>),
    Withdraw(Vec<IpNet>),
    EndOfRib,
}

#[derive(Debug)]
pub(crate) struct Outbox {
    pub(crate) family: Family,
    sent: BTreeSet<IpNet>,
    to_announce: BTreeSet<IpNet>,
    to_withdraw: BTreeSet<IpNet>,
    is_complete: bool,
    has_sent_end_of_rib: bool,
    needs_refresh: bool,
}

impl Outbox {
    pub(crate) const fn new(family: Family) -> Self {
        Self {
            family,
            sent: BTreeSet::new(),
            to_announce: BTreeSet::new(),
            to_withdraw: BTreeSet::new(),
            is_complete: false,
            has_sent_end_of_rib: false,
            needs_refresh: false,
        }
    }

    pub(crate) fn set(&mut self, routes: &Routes) {
        let wanted = routes.prefixes.iter().filter(|prefix| Family::of(prefix) == self.family);
        let is_due = |prefix: &&IpNet| !self.sent.contains(*prefix) || self.to_announce.contains(*prefix);
        self.to_announce = wanted.filter(is_due).copied().collect();
        self.to_withdraw = self.sent.difference(&routes.prefixes).copied().collect();
        self.is_complete = routes.is_complete;
    }

    pub(crate) const fn refresh(&mut self) {
        self.needs_refresh = true;
    }

    pub(crate) fn sent(&self) -> usize {
        self.sent.len()
    }

    /// Announcements come first, so that splitting or merging a prefix leaves no gap. Refreshes come last, so that
    /// repeated requests starve nothing.
    pub(crate) fn poll(&mut self) -> Option<Change> {
        let batch =
            |set: &mut BTreeSet<IpNet>| Vec::from_iter(std::iter::from_fn(|| set.pop_first()).take(MAX_PREFIXES));
        if !self.to_announce.is_empty() {
            let prefixes = batch(&mut self.to_announce);
            self.sent.extend(&prefixes);
            return Some(Change::Announce(prefixes));
        }
        if !self.to_withdraw.is_empty() {
            let prefixes = batch(&mut self.to_withdraw);
            for prefix in &prefixes {
                self.sent.remove(prefix);
            }
            return Some(Change::Withdraw(prefixes));
        }
        if self.is_complete && !std::mem::replace(&mut self.has_sent_end_of_rib, true) {
            return Some(Change::EndOfRib);
        }
        if std::mem::take(&mut self.needs_refresh) {
            self.to_announce.clone_from(&self.sent);
            return self.poll();
        }
        None
    }
}
