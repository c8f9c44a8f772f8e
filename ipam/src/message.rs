//! Unicast messages between nodes. Losing one only causes delay.

use ipnet::Ipv4Net;
use meshwork_wire::record::RingBlock;
use meshwork_wire::{Order, PeerId, Version};
use serde::{Deserialize, Serialize};

use crate::RingId;
use crate::bootstrap::paxos::PaxosMessage;
use crate::ownership::record::{Ballot, OwnershipRecord, Receipt, Transfer};

/// Size limit of an encoded message. It fits the largest ownership record and is below gossip's limit.
pub const MAX_MESSAGE: usize = 15 * 1024;

/// A message between two nodes, encoded with [`meshwork_wire::frame`]. Variants and fields are only appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Requests a block. Repeated with the same number until answered.
    Ask(BlockRequest),
    /// Offers a committed transfer. Repeated until its outcome is known.
    Gift {
        /// The request that it answers.
        request: Version,
        /// The node whose record lists the transfer.
        giver: PeerId,
        /// The transfer.
        gift: Transfer,
    },
    /// Denies a block request.
    Denied {
        /// The request that it answers.
        request: Version,
        /// The cause.
        denial: Denial,
    },
    /// Paxos accept: asks a witness to store a write. Repeated until acknowledged.
    Record {
        /// The record's owner.
        ward: PeerId,
        /// The write, under the sender's ballot.
        deed: OwnershipRecord,
    },
    /// Paxos accepted: the witness has stored this write durably.
    Recorded {
        /// The record's owner.
        ward: PeerId,
        /// Its ballot.
        ballot: Ballot,
        /// The write's number within the ballot.
        write: u64,
    },
    /// Paxos reject: the witness has promised a higher ballot.
    Outvoted {
        /// The record's owner.
        ward: PeerId,
        /// That ballot.
        promised: Ballot,
    },
    /// Paxos prepare: asks a witness to reject lower ballots and return its copy. Repeated until answered.
    Seize {
        /// The record's owner.
        ward: PeerId,
        /// The ballot of the sender.
        ballot: Ballot,
    },
    /// Paxos promise.
    Testimony {
        /// The record's owner.
        ward: PeerId,
        /// The ballot that it promised.
        ballot: Ballot,
        /// The witness's state.
        testimony: Promise,
    },
    /// Asks an owner to resend its record, because the sender's copy may be stale.
    Recall,
    /// Reports that a transfer was accepted, and asks whether the donor has closed it.
    Taken(Receipt),
    /// The donor's record no longer lists this transfer.
    Closed(Receipt),
    /// A transfer was not accepted and never will be.
    Refused {
        /// The addresses.
        prefix: Ipv4Net,
        /// The transfer's merge order.
        order: Order,
        /// The round in which the sender writes its own record.
        round: u32,
    },
    /// Bootstrap consensus. Ignored unless the receiver has the same voter set.
    Agree {
        /// Hash of the sender's voter set.
        seeds: [u8; 16],
        /// The Paxos message.
        word: PaxosMessage,
    },
}

/// The reply to a prepare: what the sender knows of the record and its owner, and what it owns itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// Its copy of the record.
    pub deed: Option<OwnershipRecord>,
    /// Whether the owner has sent the record since the sender's last recovery.
    pub is_fresh: bool,
    /// Whether the sender's state is confirmed. Otherwise it may have been removed and have missed writes.
    pub is_proven: bool,
    /// Milliseconds since its last contact with the owner.
    pub silence: u64,
    /// Digest of its published ring entries, unless it is about to reclaim more blocks.
    pub ring: Option<u64>,
    /// The blocks that it owns but has not published.
    pub untold: Vec<(Ipv4Net, RingBlock)>,
}

impl Promise {
    /// A report that carries only a record.
    pub(crate) fn of(deed: OwnershipRecord) -> Self {
        let (is_fresh, is_proven, silence, ring, untold) = (false, false, u64::MAX, None, Vec::new());
        Self { deed: Some(deed), is_fresh, is_proven, silence, ring, untold }
    }
}

/// A peer's request for space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockRequest {
    /// The request number, assigned by the requester.
    pub request: Version,
    /// The requester's ring, if any.
    pub ring: Option<RingId>,
    /// The round in which the requester writes its record, if it has one.
    pub round: Option<u32>,
    /// Base-2 logarithm of the requested number of addresses.
    pub want_log2: u8,
    /// Whether the space is needed now. Otherwise the donor gives only what it can spare.
    pub urgent: bool,
    /// The prefix of a pool or claim. One below the minimum block size stands for the block around it.
    pub within: Option<Ipv4Net>,
}

/// Why a block request was denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Denial {
    /// The donor has no usable ring yet. A retry may succeed.
    NotReady,
    /// It has no block to spare.
    NoSpace,
    /// It belongs to another ring.
    OtherRing,
    /// Its witnesses are unreachable.
    Unwitnessed,
}

#[cfg(test)]
mod tests {
    use meshwork_wire::record::TransferProof;
    use meshwork_wire::{Incarnation, frame};

    use super::*;
    use crate::bootstrap::paxos::FirstEntry;

    fn hex(message: &Message) -> String {
        let bytes = frame::encode(message);
        assert_eq!(frame::decode::<Message>(&bytes, MAX_MESSAGE).as_ref(), Ok(message));
        data_encoding::HEXLOWER.encode(&bytes)
    }

    #[test]
    fn the_encoding_is_stable() {
        let request = Version { incarnation: Incarnation(3), counter: 7 };
        let prefix = "10.32.0.0/20".parse().unwrap();
        let ask =
            BlockRequest { request, ring: Some([0xaa; 16]), round: Some(2), want_log2: 10, urgent: true, within: None };
        insta::assert_snapshot!(hex(&Message::Ask(ask)), @"0100030701aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa01020a0100");
        let spare = BlockRequest { ring: None, urgent: false, within: Some(prefix), ..ask };
        insta::assert_snapshot!(hex(&Message::Ask(spare)), @"010003070001020a00010a20000014");
        let gift = TransferProof { giver: PeerId([2; 16]), signature: vec![9; 4] };
        let part = RingBlock { ring: [0xaa; 16], epoch: 0, version: request, owner: PeerId([1; 16]), gift: Some(gift) };
        let gift = Transfer { prefix, part, round: 2 };
        insta::assert_snapshot!(hex(&Message::Gift { request, giver: PeerId([2; 16]), gift }), @"01010307020202020202020202020202020202020a20000014aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa000307010101010101010101010101010101010102020202020202020202020202020202040909090902");
        insta::assert_snapshot!(hex(&Message::Denied { request, denial: Denial::NoSpace }), @"0102030701");
        let ballot = Ballot { round: 5, writer: PeerId([1; 16]) };
        let first = FirstEntry { ring: [0xaa; 16], range: "10.32.0.0/12".parse().unwrap(), seed: PeerId([2; 16]) };
        let messages = [
            PaxosMessage::Canvass(ballot),
            PaxosMessage::Promise { ballot, cast: Some((ballot, first)) },
            PaxosMessage::Propose { ballot, first },
            PaxosMessage::Voted(ballot),
            PaxosMessage::Outvoted(ballot),
            PaxosMessage::Decided(first),
        ];
        let messages = messages.map(|word| hex(&Message::Agree { seeds: [0xbb; 16], word })).join("\n");
        insta::assert_snapshot!(messages, @r"
        010cbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb000501010101010101010101010101010101
        010cbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb010501010101010101010101010101010101010501010101010101010101010101010101aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa0a2000000c02020202020202020202020202020202
        010cbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb020501010101010101010101010101010101aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa0a2000000c02020202020202020202020202020202
        010cbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb030501010101010101010101010101010101
        010cbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb040501010101010101010101010101010101
        010cbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb05aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa0a2000000c02020202020202020202020202020202
        ");
    }
}
