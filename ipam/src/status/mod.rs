//! The status, and user-facing explanations of why a request cannot be served.

mod shortage;

use std::net::IpAddr;

use meshwork_wire::PeerId;

use crate::alloc::constraints::{goal_of, remote_claim};
use crate::alloc::lease::{LeaseError, LeaseRequest};
use crate::bootstrap::Bootstrap;
use crate::effect::LeaveError;
use crate::message::Denial;
use crate::ownership::writer::missing_witnesses;
use crate::peers::list_peers;
use crate::recovery::Recovery;
use crate::ring::prefix::size;
use crate::ring::ranges::{is_join_blocked, range_mismatch_reason};
use crate::ring::select::conflicting_rings;
use crate::status::shortage::{fragmented_reason, oversized_reason, shortage_error, stranded_reason};
use crate::transfer::donor::Donor;
use crate::transfer::request::{Goal, Requester};
use crate::view::View;

/// The status warns once the reachable nodes own less than the range divided by this.
const LOW_SPACE_DIVISOR: u64 = 64;

/// Whether the node can lease addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusState {
    /// It has free addresses or can request them. A full range must not block a rolling update.
    Ready,
    /// It has no ring or blocks yet, or has no free address and cannot obtain blocks without an operator.
    Waiting,
    /// It will create the ring on first use.
    Seeding,
    /// Rings, owners or ranges conflict. Undisputed addresses can still be leased.
    Conflict,
}

/// A summary of the ring and the leases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Whether the node can lease addresses.
    pub state: StatusState,
    /// The cause of that state, and any remedy.
    pub reason: String,
    /// IPv4 addresses that this node owns.
    pub owned: u64,
    /// Owned addresses that are free.
    pub free: u64,
    /// IPv4 addresses that this node has leased.
    pub allocated: u64,
    /// Ring entries that are ignored because they lack a valid signature.
    pub forged: usize,
    /// Ring entries that are ignored because they do not fit the range.
    pub malformed: usize,
}

/// Explains the node's state from the sub-protocols that can delay a request.
#[derive(Debug)]
pub(crate) struct Diagnostics<'a> {
    recovery: &'a Recovery,
    bootstrap: &'a Bootstrap,
    requester: &'a Requester,
}

impl<'a> Diagnostics<'a> {
    pub(crate) fn new(recovery: &'a Recovery, bootstrap: &'a Bootstrap, requester: &'a Requester) -> Self {
        Self { recovery, bootstrap, requester }
    }

    pub(crate) fn status(&self, view: &View<'_>) -> Status {
        let ((state, reason), (forged, malformed)) = (self.state(view), view.ring.rejected());
        let (free, allocated) = (view.space.free4().free_total(), view.snapshot.leases.len() as u64);
        Status { state, reason, owned: view.ring.owned(), free, allocated, forged, malformed }
    }

    /// Why the node has no usable ring.
    pub(crate) fn not_ready_reason(&self, view: &View<'_>) -> String {
        if self.recovery.is_superseded() {
            return "peers have a later state of this node than its disk; meshd will stop leasing, catch up and exit, \
                    and must then be restarted"
                .to_owned();
        }
        let mismatch = range_mismatch_reason(view).filter(|_| is_join_blocked(view));
        let is_exhausted = self.recovery.may_lease(view) && !view.space.has_unreserved4(1);
        let shortage = if is_exhausted { "no address is free, and " } else { "" };
        mismatch
            .or_else(|| Some(format!("{shortage}{}", self.recovery.reason(view)?)))
            .unwrap_or_else(|| self.bootstrap.reason(view))
    }

    /// The error for a lease request that cannot wait any longer.
    pub(crate) fn lease_error(&self, view: &View<'_>, request: &LeaseRequest) -> LeaseError {
        match remote_claim(view, request).filter(|_| view.confirmed) {
            Some((address, owner)) => LeaseError::OwnerSilent { address, owner },
            None => self.shortage(view, goal_of(view, request)),
        }
    }

    /// Why a draining node still has blocks or open transfers, if it does.
    pub(crate) fn drain_blocker(&self, view: &View<'_>, donor: &Donor) -> Option<LeaveError> {
        let addresses = view.ring.owned();
        let pods = view.snapshot.leases.values().filter(|lease| !lease.is_node()).count();
        let upgraded = || view.ring.blocks_of(view.me).any(|block| view.needs_upgraded_owner(block));
        let reason = if addresses == 0 && view.snapshot.record().is_none_or(|record| record.given.is_empty()) {
            return None;
        } else if !view.confirmed {
            self.not_ready_reason(view)
        } else if let Some(reason) = oversized_reason(view.snapshot) {
            reason
        } else if pods > 0 {
            format!("{pods} pod(s) on this node still have leases; stop them or move them to other nodes")
        } else if donor.best_recipient(view, upgraded()).is_some() {
            "the recipients have not confirmed the transfers yet".to_owned()
        } else if donor.backoff_end(view.now).is_some() {
            "peers are refusing the transfers; retrying with backoff".to_owned()
        } else if donor.best_recipient(view, false).is_some() {
            "the other nodes run an older release and cannot take fixed or floating addresses; upgrade one".to_owned()
        } else {
            "no reachable node has the same range and room for more blocks".to_owned()
        };
        Some(LeaveError { addresses, reason })
    }

    fn shortage(&self, view: &View<'_>, goal: Goal) -> LeaseError {
        if !view.ring.exists() || !view.confirmed || is_join_blocked(view) {
            return LeaseError::WaitingForRing(self.not_ready_reason(view));
        }
        shortage_error(view, goal, &self.requester.replies(goal))
    }

    fn state(&self, view: &View<'_>) -> (StatusState, String) {
        let conflict = view.ring.cached_conflict(|| ring_conflict(view).or_else(|| range_mismatch_reason(view)));
        if let Some(reason) = conflict.or_else(|| self.bootstrap.conflict(view)).or_else(|| quarantine_reason(view)) {
            return (StatusState::Conflict, reason);
        }
        if !view.ring.exists() && view.config.seeds_alone() {
            return (StatusState::Seeding, self.not_ready_reason(view));
        }
        if !view.confirmed && self.recovery.may_lease(view) && !view.draining && view.space.has_unreserved4(1) {
            return (StatusState::Ready, format!("warning: {}", self.not_ready_reason(view)));
        }
        if !view.ring.exists() || !view.confirmed {
            return (StatusState::Waiting, self.not_ready_reason(view));
        }
        if view.draining {
            return (StatusState::Waiting, LeaseError::Leaving.to_string());
        }
        if view.ring.owned() == 0 {
            return (StatusState::Waiting, self.shortage(view, None).to_string());
        }
        match (view.space.has_unreserved4(1), fragmented_reason(view.snapshot).or_else(|| witness_reason(view))) {
            (false, Some(reason)) => (StatusState::Waiting, format!("this node has no free address; {reason}")),
            (false, None) if self.is_starved(view) => (StatusState::Waiting, self.shortage(view, None).to_string()),
            (false, None) => (
                StatusState::Ready,
                format!("the next pod has to wait for a block transfer; {}", self.shortage(view, None)),
            ),
            (true, None) if let Some(warning) = low_space_warning(view) => (StatusState::Ready, warning),
            (true, note) => {
                let note = note.or_else(|| prefix6_note(view)).map(|note| format!("; {note}"));
                (StatusState::Ready, format!("this node has free addresses{}", note.unwrap_or_default()))
            }
        }
    }

    /// Whether the reachable peers have no space either, while dead ones own some.
    fn is_starved(&self, view: &View<'_>) -> bool {
        let replies = self.requester.replies(None);
        let has_no_donor = || !view.reachable_in_range().any(|peer| view.ring.is_owner(peer));
        (!replies.is_empty() || has_no_donor())
            && replies.values().all(|reply| *reply == Some(Denial::NoSpace))
            && view.unreachable_owners().any(|(owner, _)| view.peers.is_dead(owner))
    }
}

fn low_space_warning(view: &View<'_>) -> Option<String> {
    let range = view.config.range4;
    let is_low = !view.is_strict() && size(range).saturating_sub(view.stranded()) < size(range) / LOW_SPACE_DIVISOR;
    Some(format!("warning: {}", is_low.then(|| stranded_reason(view, range))??))
}

fn witness_reason(view: &View<'_>) -> Option<String> {
    let missing = list_peers(missing_witnesses(view))?;
    Some(format!(
        "block transfers are suspended because IPAM witnesses cannot be reached ({missing}); restore one, or run \
         `meshctl peer remove` if it is dead"
    ))
}

fn prefix6_note(view: &View<'_>) -> Option<String> {
    let holder = view.space.owner6(view.space.own6().abandoned_default()?.network())?.short();
    Some(format!("it uses the IPv6 prefix {} because {holder} has its default prefix", view.space.own6().used()))
}

fn ring_conflict(view: &View<'_>) -> Option<String> {
    let rings = conflicting_rings(view);
    let names = list_peers(rings.first()?.peers.iter().copied().take(4))?;
    Some(format!(
        "{} other address ring(s) were created independently, one used by {names}; choose the ring to keep, then \
         restart all nodes of the others with an empty state directory and `--ipam-init join`",
        rings.len()
    ))
}

fn quarantine_reason(view: &View<'_>) -> Option<String> {
    let lost = view.space.quarantined(view.snapshot).flat_map(|lease| view.space.lost(view.ring, lease));
    let lost: Vec<(IpAddr, PeerId)> = lost.filter_map(|(address, owner)| Some((address, owner?))).collect();
    let (first, owner) = lost.iter().min()?;
    let cause = match first {
        IpAddr::V4(_) => "this node was removed or its disk was rolled back",
        IpAddr::V6(_) => "this node lost an IPv6 prefix collision",
    };
    Some(format!(
        "{} leased address(es) now belong to other nodes, including {}, because {cause}; restart the quarantined pods",
        lost.len(),
        owner.short(),
    ))
}
