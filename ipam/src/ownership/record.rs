//! The ownership record, its size limits and its quorums.

use ipnet::Ipv4Net;
use meshwork_wire::record::RingBlock;
use meshwork_wire::{Order, PeerId, Version};
use serde::{Deserialize, Serialize};

use crate::RingId;
use crate::snapshot::order_of;

/// The maximum number of witnesses per node.
pub const WITNESSES: usize = 3;

/// A node accepts no more blocks beyond this count, which includes open outgoing transfers. A few dozen is typical.
pub(crate) const MAX_ACCEPTED_BLOCKS: usize = 256;

/// Limit on blocks in a record, so that it fits in a message. The headroom is for blocks that get split.
pub(crate) const MAX_RECORD_BLOCKS: usize = 2 * MAX_ACCEPTED_BLOCKS;

/// Limit on open transfers in a record.
pub(crate) const MAX_TRANSFERS: usize = 24;

/// Limit on receipts in a record.
pub(crate) const MAX_RECEIPTS: usize = 64;

/// Rounds from this one upwards are invalid.
const ROUND_LIMIT: u32 = u32::MAX / 2;

/// How far a round may exceed the known one. This covers missed restarts and removals, but keeps a malicious member
/// from exhausting the rounds with one message.
const MAX_ROUND_JUMP: u32 = 1 << 16;

pub(crate) const fn is_plausible_round(round: u32, known: u32) -> bool {
    round < ROUND_LIMIT && round <= known.saturating_add(MAX_ROUND_JUMP)
}

/// A Paxos ballot. The higher one wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// Raised by each new writer: a remover, or the owner after a restart.
    pub round: u32,
    /// The proposer.
    pub writer: PeerId,
}

impl Ballot {
    pub(crate) fn above(round: u32, writer: PeerId) -> Self {
        Self { round: round.saturating_add(1).min(ROUND_LIMIT - 1), writer }
    }
}

/// A node's blocks, open transfers and receipts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnershipRecord {
    /// The ballot of this write.
    pub ballot: Ballot,
    /// The write's number within the ballot.
    pub write: u64,
    /// The ring of all its blocks.
    pub ring: RingId,
    /// The witnesses from this write on.
    pub witnesses: Vec<PeerId>,
    /// The blocks from which the node may allocate.
    pub owned: Vec<Block>,
    /// Outgoing transfers whose outcome is unknown.
    pub given: Vec<Transfer>,
    /// Receipts for incoming transfers, until their donors close them. They distinguish a block that was passed on from
    /// one that never arrived.
    pub taken: Vec<Receipt>,
}

/// An owned block in a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Block {
    /// The addresses.
    pub prefix: Ipv4Net,
    /// Its epoch in the ring.
    pub epoch: u32,
    /// Its version in the ring.
    pub version: Version,
}

/// An open block transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// The addresses.
    pub prefix: Ipv4Net,
    /// Its signed entry in the ring.
    pub part: RingBlock,
    /// The round of the recipient's record in which it may accept.
    pub round: u32,
}

/// Identifies a transfer and its receipt.
pub(crate) type TransferId = (Ipv4Net, Order);

impl Transfer {
    pub(crate) fn id(&self) -> TransferId {
        (self.prefix, self.order())
    }

    pub(crate) fn order(&self) -> Order {
        order_of(&self.part)
    }
}

/// Proof that a transfer was accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Receipt {
    /// The addresses.
    pub prefix: Ipv4Net,
    /// The transfer's merge order.
    pub order: Order,
    /// The donor.
    pub giver: PeerId,
}

impl Receipt {
    pub(crate) fn id(&self) -> TransferId {
        (self.prefix, self.order)
    }
}

impl OwnershipRecord {
    pub(crate) fn empty(ballot: Ballot) -> Self {
        let (witnesses, owned, given, taken) = Default::default();
        Self { ballot, write: 0, ring: RingId::default(), witnesses, owned, given, taken }
    }

    /// Whether the transfer is open in this record.
    pub(crate) fn lists(&self, id: TransferId) -> bool {
        self.given.iter().any(|transfer| transfer.id() == id)
    }

    pub(crate) fn has_receipt(&self, transfer: &Transfer) -> bool {
        self.taken.iter().any(|receipt| receipt.id() == transfer.id())
    }

    /// Orders the writes of one record.
    pub(crate) const fn rank(&self) -> (Ballot, u64) {
        (self.ballot, self.write)
    }

    /// Includes open transfers, because refused ones return.
    pub(crate) const fn block_count(&self) -> usize {
        self.owned.len() + self.given.len()
    }

    /// Whether it is within the limits that witnesses enforce.
    pub(crate) const fn fits(&self) -> bool {
        let is_short = self.given.len() <= MAX_TRANSFERS && self.taken.len() <= MAX_RECEIPTS;
        is_short && self.block_count() <= MAX_RECORD_BLOCKS && self.witnesses.len() <= WITNESSES
    }

    /// Whether a record with the contents of both is within the limits.
    pub(crate) const fn fits_with(&self, other: &Self) -> bool {
        self.given.len() + other.given.len() <= MAX_TRANSFERS
            && self.taken.len() + other.taken.len() <= MAX_RECEIPTS
            && self.block_count() + other.block_count() <= MAX_RECORD_BLOCKS
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.owned.is_empty() && self.given.is_empty() && self.taken.is_empty()
    }
}

/// The number of witnesses that must store a write to commit it.
#[must_use]
pub const fn write_quorum(witnesses: usize) -> usize {
    match witnesses {
        0 => 0,
        1 | 2 => 1,
        _ => 2,
    }
}

/// The number of witnesses that intersects every write quorum.
#[must_use]
pub const fn read_quorum(witnesses: usize) -> usize {
    match witnesses {
        0 => 0,
        1 => 1,
        _ => 2,
    }
}
