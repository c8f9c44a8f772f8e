//! Outputs of the state machine.

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;
use meshwork_wire::record::{
    FreeSpaceRecord, PodKey, PodRecord, RemovalRecord, RingBlock, SeedsRecord, WitnessSetRecord,
};

use crate::alloc::lease::{Lease, LeaseError};
use crate::bootstrap::paxos::FirstEntry;
use crate::message::Message;
use crate::snapshot::{BlockState, Change, HeldBlock};

/// An action to perform after the decision's changes are committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Send a message; it may be lost.
    Send {
        /// The recipient.
        to: PeerId,
        /// The message.
        message: Message,
    },
    /// Update this node's entries in the ring store.
    Publish {
        /// Entries to insert or replace.
        upserts: Vec<(Ipv4Net, RingBlock)>,
        /// Entries to delete.
        withdrawals: Vec<Ipv4Net>,
    },
    /// Write this node's entry of the deeds store.
    PublishDeed(WitnessSetRecord),
    /// Write an entry of the removals store.
    PublishRemoval(PeerId, RemovalRecord),
    /// Delete an entry of the removals store.
    WithdrawRemoval(PeerId),
    /// Write this node's entry of the free-space store.
    PublishFreeSpace(FreeSpaceRecord),
    /// Write or delete this node's entry of the seeds store.
    PublishSeeds(Option<SeedsRecord>),
    /// Propose a first entry in the external election, where the first proposal wins permanently. Answered by
    /// [`crate::Input::Elected`].
    Elect(FirstEntry),
    /// Write an entry of the pods store.
    PublishPod(PodKey, PodRecord),
    /// Delete an entry of the pods store.
    WithdrawPod(PodKey),
    /// Answers a lease request.
    Granted {
        /// The request.
        token: u64,
        /// The new or existing lease.
        lease: Lease,
    },
    /// Answers a lease or release request.
    Refused {
        /// The request.
        token: u64,
        /// The cause.
        error: LeaseError,
    },
    /// Answers a release request.
    Released {
        /// The request.
        token: u64,
        /// The released leases, if any.
        leases: Vec<Lease>,
    },
    /// Answers [`crate::Input::Remove`].
    Removed {
        /// The request.
        token: u64,
        /// The number of addresses reclaimed, or why the removal is incomplete.
        outcome: Result<u64, RemovalError>,
    },
    /// Answers [`crate::Input::Leave`].
    Left {
        /// The request.
        token: u64,
        /// Whether the drain is complete.
        outcome: Result<(), LeaveError>,
    },
    /// The result of [`crate::Ipam::ownership`] has changed.
    OwnershipChanged,
}

/// The result of one input.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decision {
    /// Changes to commit first, in one transaction.
    pub changes: Vec<Change>,
    /// Effects to perform afterwards, in order.
    pub effects: Vec<Effect>,
}

impl Decision {
    pub(crate) fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    pub(crate) fn put_block(&mut self, prefix: Ipv4Net, part: RingBlock, holding: BlockState) {
        self.changes.push(Change::PutPart { prefix, held: HeldBlock { part, holding } });
    }

    pub(crate) fn send(&mut self, to: PeerId, message: Message) {
        self.effects.push(Effect::Send { to, message });
    }
}

/// Why a removal failed or is incomplete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemovalError {
    /// The peer is unknown.
    #[error("cannot remove {0}: no such member; list the members with `meshctl peer list`")]
    Unknown(PeerId),
    /// The peer is this node.
    #[error("a node cannot remove itself: use `meshctl node drain`")]
    Oneself,
    /// The peer was reachable recently.
    #[error(
        "cannot remove {0}: this node has not yet seen it unreachable for 30 s; stop it if it is running, and wait \
         (--wait), or use --force if it will never return"
    )]
    Alive(PeerId),
    /// There is no quorum for the peer's ownership record.
    #[error(
        "cannot remove {peer}: its last block transfers are unknown because {missing} cannot be reached; wait, remove \
         those peers first if they are dead too, or use --force"
    )]
    Unwitnessed {
        /// The peer to remove.
        peer: PeerId,
        /// Short IDs of the peers that did not reply.
        missing: String,
    },
    /// None of the peer's witnesses is reachable.
    #[error(
        "cannot remove {0}: it has no reachable IPAM witness, so it could restart unaware of the removal and \
         lease duplicate addresses; use --force if it will never return"
    )]
    Unfenced(PeerId),
    /// The peer is removed, but some blocks are not reclaimed yet.
    #[error("{0} is removed; its remaining addresses will be reclaimed in the background")]
    Unfinished(PeerId),
    /// Another node is removing the peer.
    #[error("another node is already removing {0}: check `meshctl peer list`, or retry")]
    Contended(PeerId),
    /// The peer returned during the removal.
    #[error("the removal was aborted because {0} came back; it keeps the addresses that were not reclaimed")]
    CameBack(PeerId),
    /// This node's own state is unconfirmed.
    #[error("this node cannot remove peers yet: {0}")]
    NotReady(String),
}

/// Why a drain is incomplete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{addresses} addresses have not been transferred yet: {reason}")]
pub struct LeaveError {
    /// The number of addresses still owned.
    pub addresses: u64,
    /// The cause.
    pub reason: String,
}
