//! Durable state and the changes to it.
//!
//! At each address, the held block of the highest order decides whether this node may allocate. Entries for donated
//! blocks are kept permanently, so that a replayed transfer cannot bring them back.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::Ipv4Net;
use meshwork_wire::record::{PodKey, Ranges, RemovalRecord, RingBlock};
use meshwork_wire::{Order, PeerId, Version};
use serde::{Deserialize, Serialize};

use crate::RingId;
use crate::alloc::lease::Lease;
use crate::alloc::leases::Leases;
use crate::bootstrap::paxos::Vote;
use crate::ownership::record::{Ballot, MAX_ACCEPTED_BLOCKS, OwnershipRecord};
use crate::ring::map::Ring;

/// One durable change. A decision's changes are committed together or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Stores a block, replacing the one with the same prefix.
    PutPart {
        /// The addresses.
        prefix: Ipv4Net,
        /// Its ring entry and state.
        held: HeldBlock,
    },
    /// Deletes a block that other entries cover, or that belongs to a discarded ring.
    DropPart(Ipv4Net),
    /// Records a lease, replacing the one of the same sandbox and interface.
    PutLease(Lease),
    /// Deletes a lease.
    DropLease(PodKey),
    /// Appends an address to the reuse queue.
    PutFreed {
        /// Its position; higher is later.
        sequence: u64,
        /// The address.
        address: IpAddr,
    },
    /// Removes an address from the reuse queue.
    DropFreed {
        /// Its position.
        sequence: u64,
    },
    /// Stores this node's ownership record.
    PutDeed(Box<LocalRecord>),
    /// Stores this node's state as a peer's witness.
    PutWard {
        /// The peer.
        peer: PeerId,
        /// The state.
        ward: Box<AcceptorState>,
    },
    /// Deletes the witness state for a peer that owns nothing.
    DropWard(PeerId),
    /// Records that this node removes a peer.
    PutRemoval(PeerId, RemovalRecord),
    /// Deletes a removal.
    DropRemoval(PeerId),
    /// Advances [`Snapshot::doubts`], which marks peers' records as possibly stale until their owners resend them.
    PutDoubts(u32),
    /// Stores [`Snapshot::ranges`].
    PutRanges(Vec<Ranges>),
    /// Stores this node's bootstrap vote.
    PutVote(Vote),
}

impl Change {
    pub(crate) fn affects_blocks(&self) -> bool {
        matches!(self, Self::PutPart { .. } | Self::DropPart(_))
    }
}

/// This node's ownership record and its replication state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalRecord {
    /// The last write.
    pub deed: OwnershipRecord,
    /// The witnesses of the last committed write. A change of witnesses needs a quorum of both sets.
    pub anchors: Vec<PeerId>,
    /// Whether the last write is committed.
    pub recorded: bool,
    /// Blocks that changed since the last committed write. They are not published yet.
    pub in_transit: Vec<Ipv4Net>,
}

impl LocalRecord {
    /// Whether a committed write has any witness.
    #[must_use]
    pub const fn is_witnessed(&self) -> bool {
        !self.anchors.is_empty()
    }

    pub(crate) fn initial(me: PeerId) -> Self {
        Self::committed(OwnershipRecord::empty(Ballot { round: 0, writer: me }))
    }

    pub(crate) fn committed(record: OwnershipRecord) -> Self {
        Self { anchors: record.witnesses.clone(), deed: record, recorded: true, in_transit: Vec::new() }
    }

    /// The old and the new witnesses, possibly with duplicates.
    pub(crate) fn acceptors(&self) -> impl Iterator<Item = &PeerId> {
        self.anchors.iter().chain(&self.deed.witnesses)
    }

    pub(crate) fn has_acceptor(&self, peer: PeerId) -> bool {
        self.acceptors().any(|acceptor| *acceptor == peer)
    }
}

/// A witness's Paxos state for one peer's record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptorState {
    /// The highest promised ballot. Writes under lower ones are rejected.
    pub promised: Ballot,
    /// The latest accepted write.
    pub deed: Option<OwnershipRecord>,
    /// [`Snapshot::doubts`] when the owner last sent the record.
    pub doubts: u32,
}

/// A block that this node owns or once owned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldBlock {
    /// The entry as published.
    pub part: RingBlock,
    /// What this node may do with it.
    pub holding: BlockState,
}

/// The state of a held block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlockState {
    /// Available for leases and transfers.
    Owned,
    /// Donated. This node publishes it until the transfer is acknowledged.
    Given {
        /// The request that it answered.
        request: Version,
        /// The round of the recipient's record in which it may accept.
        round: u32,
        /// Whether the recipient is known to have accepted.
        acknowledged: bool,
    },
    /// Superseded by another owner's entry, or declined.
    Overtaken,
}

impl HeldBlock {
    /// The entry's merge order.
    #[must_use]
    pub fn order(&self) -> Order {
        order_of(&self.part)
    }

    /// Whether this node must publish the entry.
    pub(crate) fn is_published(&self) -> bool {
        match self.holding {
            BlockState::Owned => true,
            BlockState::Given { acknowledged, .. } => !acknowledged,
            BlockState::Overtaken => false,
        }
    }
}

/// A ring entry's merge order.
pub(crate) fn order_of(part: &RingBlock) -> Order {
    Order { epoch: part.epoch, version: part.version, peer: part.owner }
}

/// All durable state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Blocks by prefix.
    pub parts: BTreeMap<Ipv4Net, HeldBlock>,
    /// Leases by sandbox and interface.
    pub leases: Leases,
    /// The reuse queue, oldest first.
    pub freed: BTreeMap<u64, IpAddr>,
    /// This node's ownership record, once written.
    pub deed: Option<LocalRecord>,
    /// Witness state by record owner.
    pub wards: BTreeMap<PeerId, AcceptorState>,
    /// Peers that this node removed, with the round of each removal.
    pub removals: BTreeMap<PeerId, RemovalRecord>,
    /// The witness generation, which every recovery advances because the disk may have been rolled back.
    pub doubts: u32,
    /// The ranges that this node has used, the current one last. Empty if written by an older version.
    pub ranges: Vec<Ranges>,
    /// The bootstrap vote, if any.
    pub vote: Option<Vote>,
}

impl Snapshot {
    /// Applies changes.
    pub fn apply(&mut self, changes: &[Change]) {
        for change in changes {
            match change.clone() {
                Change::PutPart { prefix, held } => drop(self.parts.insert(prefix, held)),
                Change::DropPart(prefix) => drop(self.parts.remove(&prefix)),
                Change::PutLease(lease) => self.leases.insert(lease),
                Change::DropLease(name) => self.leases.remove(&name),
                Change::PutFreed { sequence, address } => drop(self.freed.insert(sequence, address)),
                Change::DropFreed { sequence } => drop(self.freed.remove(&sequence)),
                Change::PutDeed(deed) => self.deed = Some(*deed),
                Change::PutWard { peer, ward } => drop(self.wards.insert(peer, *ward)),
                Change::DropWard(peer) => drop(self.wards.remove(&peer)),
                Change::PutRemoval(peer, removal) => drop(self.removals.insert(peer, removal)),
                Change::DropRemoval(peer) => drop(self.removals.remove(&peer)),
                Change::PutDoubts(doubts) => self.doubts = doubts,
                Change::PutRanges(ranges) => self.ranges = ranges,
                Change::PutVote(vote) => self.vote = Some(vote),
            }
        }
    }

    /// This node's ring. A node without blocks finds it in stored records, and so creates no second one. After a range
    /// change, those may refer to the old ring.
    pub(crate) fn known_ring(&self) -> Option<RingId> {
        let witnessed = self.wards.values().filter_map(|state| state.deed.as_ref());
        let records = self.record().into_iter().chain(witnessed).filter(|_| self.ranges.len() < 2);
        self.held_ring().or_else(|| records.map(|record| record.ring).find(|ring| *ring != RingId::default()))
    }

    pub(crate) fn held_ring(&self) -> Option<RingId> {
        self.parts.values().next().map(|held| held.part.ring)
    }

    pub(crate) fn owned_blocks(&self) -> impl Iterator<Item = (Ipv4Net, &HeldBlock)> {
        self.parts.iter().filter(|(_, held)| held.holding == BlockState::Owned).map(|(prefix, held)| (*prefix, held))
    }

    /// Whether this node created the ring and has not used it.
    pub(crate) fn is_pristine(&self) -> bool {
        // The marker of a declined transfer also has no proof and no version.
        let is_initial = |held: &HeldBlock| {
            held.holding == BlockState::Owned && held.part.gift.is_none() && held.part.version.counter == 0
        };
        !self.parts.is_empty() && self.parts.values().all(is_initial)
    }

    /// The last write of this node's record.
    pub(crate) fn record(&self) -> Option<&OwnershipRecord> {
        self.deed.as_ref().map(|local| &local.deed)
    }

    /// The record that this node stores as a peer's witness.
    pub(crate) fn record_of(&self, peer: PeerId) -> Option<&OwnershipRecord> {
        self.wards.get(&peer)?.deed.as_ref()
    }

    /// The round in which this node writes its record.
    pub(crate) fn round(&self) -> u32 {
        self.record().map_or(0, |record| record.ballot.round)
    }

    pub(crate) fn is_witnessed(&self) -> bool {
        self.deed.as_ref().is_some_and(LocalRecord::is_witnessed)
    }

    /// The blocks whose last change the witnesses have not committed.
    pub(crate) fn uncommitted(&self) -> &[Ipv4Net] {
        self.deed.as_ref().map_or(&[], |local| &local.in_transit)
    }

    pub(crate) fn is_uncommitted(&self, prefix: Ipv4Net) -> bool {
        self.uncommitted().contains(&prefix)
    }

    /// How many more blocks this node may accept.
    pub(crate) fn spare_capacity(&self) -> usize {
        MAX_ACCEPTED_BLOCKS.saturating_sub(self.record().map_or(0, OwnershipRecord::block_count))
    }

    /// The round in which this node removed a peer, once the peer's record is empty.
    pub(crate) fn settled_round(&self, peer: PeerId) -> Option<u32> {
        self.removals.get(&peer).filter(|removal| removal.settled).map(|removal| removal.round)
    }

    /// The held blocks, merged by address.
    pub(crate) fn ring(&self) -> Ring {
        let mut ring = Ring::default();
        for (prefix, held) in &self.parts {
            ring.merge(*prefix, held.order());
        }
        ring
    }
}
