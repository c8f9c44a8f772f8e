//! Signs the local state and detects when it has been superseded.
//!
//! Incarnations increase, and each numbers its manifests. If a peer has a version from this or a later incarnation that
//! this process did not sign, another process used the same key: the disk was rolled back, or the identity is
//! duplicated. That state is pulled and stored separately. To avoid overwriting it, this node withholds its own state
//! until it advances its incarnation or no peer has the other state. For the same reason, it sends its state only after
//! a neighbour's hello.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use meshwork_wire::Incarnation;
use meshwork_wire::PeerId;

use crate::event::{Event, ReceiveError};
use crate::frames::{Manifest, ShortVersion, Summary, Version};
use crate::gossip::Gossip;
use crate::hash::ShortHash;
use crate::limits::{MAX_SIGNED_HISTORY, RECOVERY_TIMEOUT};
use crate::membership::SELF;
use crate::store::replica::Replica;
use crate::sync::DEFAULT_SNAPSHOT_SIZE;

/// The versions signed by this incarnation.
#[derive(Debug, Default)]
pub(crate) struct SignedHistory {
    incarnation: Incarnation,
    /// The latest sequence number.
    latest: u64,
    /// Root hashes, oldest first.
    roots: VecDeque<ShortHash>,
}

impl SignedHistory {
    pub(crate) fn note(&mut self, short_version: ShortVersion) {
        if short_version.incarnation != self.incarnation {
            *self = Self { incarnation: short_version.incarnation, ..Self::default() };
        }
        self.latest = short_version.sequence;
        self.roots.push_back(short_version.root);
        if self.roots.len() > MAX_SIGNED_HISTORY {
            self.roots.pop_front();
        }
    }

    /// Returns whether this process or an earlier incarnation signed a version. Versions older than the history count
    /// as signed.
    fn holds(&self, short_version: ShortVersion) -> bool {
        if short_version.incarnation != self.incarnation {
            return short_version.incarnation < self.incarnation;
        }
        let Some(ago) = self.latest.checked_sub(short_version.sequence) else { return false };
        let place = usize::try_from(ago).ok().and_then(|ago| self.roots.len().checked_sub(ago + 1));
        place.and_then(|place| self.roots.get(place)).is_none_or(|root| *root == short_version.root)
    }
}

impl Gossip {
    /// Republishes all local entries under a higher incarnation, in response to [`Event::Outranked`]. Does nothing if
    /// `incarnation` is not higher.
    pub fn advance(&mut self, now: Instant, incarnation: Incarnation) {
        self.observe(now);
        if incarnation <= self.incarnation() {
            return;
        }
        self.unsigned.clear();
        self.unsigned_size = 0;
        self.urgent = false;
        self.sign_at = None;
        self.superseded = self.superseded.filter(|version| version.incarnation >= incarnation);
        self.recovery_deadline = None;
        self.publish(incarnation, 1);
        self.settle(now);
    }

    /// Signs the draft.
    pub(crate) fn publish(&mut self, incarnation: Incarnation, sequence: u64) {
        let block = self.base_to_publish(incarnation, sequence);
        let version = Version { incarnation, sequence, root: block.root() };
        let replica = Replica::new(Manifest::sign(&self.identity, version), block);
        let replica = self.pool.keep(replica);
        self.signed_states.note(version.short_version());
        self.members.install(SELF, replica);
        self.broadcast(SELF, crate::link::LinkSet::default());
    }

    /// Returns whether the local state may be sent to a neighbour, which requires its hello.
    pub(crate) fn may_send_local(&self, to: PeerId) -> bool {
        !self.withholds_local_state() && self.links.get(&to).is_some_and(|link| link.hello_received)
    }

    /// Returns whether to withhold the local state to protect a superseding one. Withholding ends if no peer has that
    /// state, or if it is announced but not delivered in time.
    pub(crate) fn withholds_local_state(&self) -> bool {
        let in_flight = || self.wants.contains_key(&self.id) || self.pulls_of(self.id).next().is_some();
        let waits = || self.recovery_deadline.is_some_and(|until| self.clock.observed() < until) && in_flight();
        self.superseded.is_some() && (self.former.is_some() || waits())
    }

    /// Returns whether another process signed a version, even if this one has since signed an identical one.
    fn is_foreign(&self, short_version: ShortVersion) -> bool {
        self.superseded.is_some_and(|version| version.short_version() == short_version)
            || !self.signed_states.holds(short_version)
    }

    /// Handles a neighbour's manifest of this node.
    pub(crate) fn on_own_manifest(&mut self, from: PeerId, manifest: &Manifest) -> Result<(), ReceiveError> {
        if !self.is_foreign(manifest.version.short_version()) {
            return Ok(());
        }
        self.signature_checks += 1;
        if manifest.origin != self.identity.public_key() || !manifest.is_valid() {
            return Err(ReceiveError::Forged(self.id));
        }
        if self.superseded.is_none_or(|known| known < manifest.version) {
            self.superseded = Some(manifest.version);
            let until = *self.recovery_deadline.get_or_insert(self.clock.observed() + RECOVERY_TIMEOUT);
            self.arm(until);
            self.emit(Event::Outranked { incarnation: manifest.version.incarnation });
        }
        self.want(
            from,
            &Summary { origin: self.id, short_version: manifest.version.short_version(), size: DEFAULT_SNAPSHOT_SIZE },
        );
        Ok(())
    }

    /// Handles a neighbour's summary of this node. Summaries are unsigned, so a conflict only triggers a pull.
    pub(crate) fn compare_own(&mut self, from: PeerId, summary: &Summary, again: bool) {
        if self.is_foreign(summary.short_version) {
            self.want(from, summary);
        } else if summary.short_version != self.own_replica().short_version()
            && let Some(slot) = self.links.get(&from).map(|link| link.slot)
            && (again || self.members.get(SELF).is_some_and(|own| !own.informed.has(slot)))
        {
            self.resend(from, SELF);
        }
    }

    /// Stores the latest state that another process signed with this node's key.
    pub(crate) fn store_recovered(&mut self, from: PeerId, replica: Arc<Replica>) {
        let is_later = self.former.as_ref().is_none_or(|former| replica.version() > former.version());
        if is_later && self.is_foreign(replica.short_version()) {
            self.satisfied(self.id, replica.short_version());
            self.former = Some(replica);
            if self.follow_anchor(self.id, from) {
                self.emit_recovered();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn short_version(incarnation: u64, sequence: u64, root: u8) -> ShortVersion {
        ShortVersion { incarnation: Incarnation(incarnation), sequence, root: [root; 16] }
    }

    #[test]
    fn distinguishes_local_from_foreign_versions() {
        let mut signed = SignedHistory::default();
        (1..=9).for_each(|number| signed.note(short_version(4, number, 7)));
        assert!(
            signed.holds(short_version(4, 1, 7))
                && signed.holds(short_version(4, 9, 7))
                && signed.holds(short_version(3, 99, 1))
        );
        assert!(!signed.holds(short_version(4, 5, 8)), "same sequence number, different root");
        assert!(!signed.holds(short_version(4, 10, 7)), "future sequence number");
        assert!(!signed.holds(short_version(5, 1, 7)), "later incarnation");
        signed.note(short_version(6, 1, 3));
        assert!(
            signed.holds(short_version(5, 1, 7))
                && signed.holds(short_version(6, 1, 3))
                && !signed.holds(short_version(6, 1, 4))
        );
    }

    #[test]
    fn versions_older_than_the_history_count_as_local() {
        let mut signed = SignedHistory::default();
        (1..=MAX_SIGNED_HISTORY as u64 + 1).for_each(|number| signed.note(short_version(1, number, 7)));
        assert!(signed.holds(short_version(1, 1, 8)));
        assert!(!signed.holds(short_version(1, 2, 8)));
        assert_eq!(signed.roots.len(), MAX_SIGNED_HISTORY);
    }
}
