//! Replication of ownership records.
//!
//! A node that reclaims a destroyed peer's blocks must know which of them the peer had just transferred. Each owner
//! therefore stores its record on up to three witnesses, and moves no block before a write quorum has the change.
//! A record has one writer at a time: its owner, until another node obtains promises for a higher ballot from a read
//! quorum. This is Paxos (Lamport, 1998) with flexible quorums (Howard et al., 2016), with the witnesses as acceptors.
//! There is one instance per owner, whose value is rewritten under the same ballot.
//!
//! Unless recovery is strict, an owner does not wait for lost witnesses. A remover then also reads from every node that
//! it reaches, and can miss only transfers to nodes that it does not reach.

pub(crate) mod accept;
pub(crate) mod majority;
pub(crate) mod prepare;
pub(crate) mod record;
pub(crate) mod witness;
pub(crate) mod writer;

use meshwork_wire::PeerId;

use crate::ownership::record::OwnershipRecord;
use crate::snapshot::Snapshot;

/// The records that this node writes for the peers it is removing, and whether each is committed.
#[derive(Debug)]
pub(crate) struct RemovedRecords<'a>(Vec<(PeerId, &'a OwnershipRecord, bool)>);

impl<'a> RemovedRecords<'a> {
    pub(crate) fn new(records: impl Iterator<Item = (PeerId, &'a OwnershipRecord, bool)>) -> Self {
        Self(records.collect())
    }

    /// The last write of a peer's record.
    pub(crate) fn written(&self, peer: PeerId) -> Option<&'a OwnershipRecord> {
        self.0.iter().find_map(|(owner, record, _)| (*owner == peer).then_some(*record))
    }

    /// The last write, if witnesses have committed it.
    pub(crate) fn committed(&self, peer: PeerId) -> Option<&'a OwnershipRecord> {
        self.0.iter().find_map(|(owner, record, is_committed)| (*owner == peer && *is_committed).then_some(*record))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &'a OwnershipRecord> {
        self.0.iter().map(|(_, record, _)| *record)
    }

    /// All records that this node writes, including its own.
    pub(crate) fn and_local(&self, snapshot: &'a Snapshot) -> impl Iterator<Item = &'a OwnershipRecord> {
        self.iter().chain(snapshot.record())
    }
}
