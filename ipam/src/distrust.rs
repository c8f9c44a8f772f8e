//! The peers that are no longer believed, and the ceilings that keep every number reversible.
//!
//! Epochs, rounds and counters are overridden only by higher ones, so a member that made others adopt the highest could never be
//! overridden. A node therefore adopts none above a ceiling, which lies far below the limits of the formats and rises with each
//! revocation. Whatever a member has used up, revoking it makes room again.

use std::collections::{BTreeMap, BTreeSet};

use meshwork_wire::{MemberState, Order, PeerId, Version};

use crate::bootstrap::paxos::PaxosMessage;
use crate::input::Member;
use crate::message::Message;
use crate::ownership::record::{Ballot, OwnershipRecord, Transfer};

/// The ceilings before any revocation. Correct nodes add a few per restart, transfer or removal.
const BASE_EPOCH: u32 = 1 << 24;
const BASE_ROUND: u32 = 1 << 29;
const BASE_COUNTER: u64 = 1 << 48;

/// What a revocation adds to the ceilings of epochs and rounds.
const STRIDE: u32 = 1 << 13;

/// What it adds to the ceiling of counters, which grow faster, is this many times as much.
const COUNTER_SCALE: u64 = 1 << 20;

/// More than all keyrings of a node hold. The ceilings stay below the limits of the formats.
const MAX_REVOCATIONS: usize = 1 << 16;

/// The peers whose claims and messages do not count.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Distrust {
    /// Includes `revoked`.
    excluded: BTreeSet<PeerId>,
    revoked: BTreeSet<PeerId>,
    revocations: usize,
}

impl Distrust {
    /// The operator has expelled the `revoked` peers, so what they took is returned. The `unproven` ones merely prove no
    /// secret at present. `revocations` counts those of identities and of clusters.
    #[must_use]
    pub fn new(revoked: BTreeSet<PeerId>, unproven: impl IntoIterator<Item = PeerId>, revocations: usize) -> Self {
        Self { excluded: revoked.iter().copied().chain(unproven).collect(), revoked, revocations }
    }

    /// Whether a removal record in this round counts. The removed peer needs room to return in a higher one.
    #[must_use]
    pub fn admits_removal(revocations: usize, round: u32) -> bool {
        round <= BASE_ROUND + raise(revocations) - STRIDE / 2
    }

    pub(crate) fn excluded(&self) -> &BTreeSet<PeerId> {
        &self.excluded
    }

    pub(crate) fn excludes(&self, peer: PeerId) -> bool {
        self.excluded.contains(&peer)
    }

    pub(crate) fn is_revoked(&self, peer: PeerId) -> bool {
        self.revoked.contains(&peer)
    }

    /// The nodes of a revoked cluster are recognised only while gossip has them.
    pub(crate) fn may_be_revoked(&self, peer: PeerId) -> bool {
        self.is_revoked(peer) || self.revocations > self.revoked.len()
    }

    pub(crate) fn has_revocations(&self) -> bool {
        self.revocations > 0
    }

    /// Whether this node may adopt a block at this epoch and version.
    pub(crate) fn admits_block(&self, epoch: u32, version: Version) -> bool {
        epoch <= BASE_EPOCH + raise(self.revocations) && self.admits_counter(version.counter)
    }

    /// A discarded claim's order, reduced so that it can be superseded. It stays above all that was adopted before the
    /// latest revocation.
    pub(crate) fn lower(&self, order: Order) -> Order {
        let epoch = order.epoch.min(BASE_EPOCH + raise(self.revocations) - STRIDE / 2);
        Order { epoch, version: Version { counter: order.version.counter.min(BASE_COUNTER), ..order.version }, ..order }
    }

    /// Removes what does not count from the members' entries.
    pub(crate) fn sanitize(&self, members: &mut BTreeMap<PeerId, Member>) {
        for (peer, member) in members {
            let is_excluded = self.excludes(*peer);
            member.removals.retain(|_, removal| !is_excluded && Self::admits_removal(self.revocations, removal.round));
            // A higher round would make the peer impossible to remove.
            if self.is_revoked(*peer) || !self.admits_round(member.deed.round) {
                member.deed.round = 0;
            }
            // Gossip may still reach it through a node that accepts it, but it must not become a witness or a recipient.
            if is_excluded && member.state == MemberState::Alive {
                member.state = MemberState::Suspect;
            }
        }
    }

    /// Whether the sender is believed, and all numbers that this node could adopt are within the ceilings.
    pub(crate) fn admits_message(&self, from: PeerId, message: &Message) -> bool {
        let is_within = match message {
            Message::Ask(request) => request.round.is_none_or(|round| self.admits_round(round)),
            Message::Gift { gift, .. } => self.admits_transfer(gift),
            Message::Record { deed, .. } => self.admits_record(deed),
            Message::Recorded { ballot, write, .. } => self.admits_round(ballot.round) && self.admits_counter(*write),
            Message::Outvoted { promised: ballot, .. } | Message::Seize { ballot, .. } => {
                self.admits_round(ballot.round)
            }
            Message::Testimony { testimony, .. } => testimony.deed.iter().all(|record| self.admits_record(record)),
            Message::Refused { round, .. } => self.admits_round(*round),
            Message::Agree { word, .. } => ballot_of(word).is_none_or(|ballot| self.admits_round(ballot.round)),
            Message::Denied { .. } | Message::Recall | Message::Taken(_) | Message::Closed(_) => true,
        };
        is_within && !self.excludes(from)
    }

    fn admits_record(&self, record: &OwnershipRecord) -> bool {
        self.admits_round(record.ballot.round)
            && self.admits_counter(record.write)
            && record.owned.iter().all(|block| self.admits_block(block.epoch, block.version))
            && record.given.iter().all(|transfer| self.admits_transfer(transfer))
    }

    fn admits_transfer(&self, Transfer { part, round, .. }: &Transfer) -> bool {
        self.admits_block(part.epoch, part.version) && self.admits_round(*round)
    }

    fn admits_round(&self, round: u32) -> bool {
        round <= BASE_ROUND + raise(self.revocations)
    }

    fn admits_counter(&self, counter: u64) -> bool {
        counter <= BASE_COUNTER + u64::from(raise(self.revocations)) * COUNTER_SCALE
    }
}

fn raise(revocations: usize) -> u32 {
    revocations.min(MAX_REVOCATIONS) as u32 * STRIDE
}

const fn ballot_of(message: &PaxosMessage) -> Option<Ballot> {
    match message {
        PaxosMessage::Canvass(ballot)
        | PaxosMessage::Promise { ballot, .. }
        | PaxosMessage::Propose { ballot, .. }
        | PaxosMessage::Voted(ballot)
        | PaxosMessage::Outvoted(ballot) => Some(*ballot),
        PaxosMessage::Decided(_) => None,
    }
}
