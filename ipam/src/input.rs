//! Inputs of the state machine.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::time::Instant;

use ipnet::Ipv4Net;
use meshwork_identity::PublicKey;
use meshwork_wire::record::{
    FreeSpaceRecord, PodKey, PodRecord, Ranges, RemovalRecord, RingBlock, SeedsRecord, WitnessSetRecord,
};
use meshwork_wire::{Incarnation, MemberState, PeerId};

use crate::alloc::lease::{Lease, LeaseRequest};
use crate::bootstrap::paxos::FirstEntry;
use crate::message::Message;

/// Another member, as gossip knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its identity.
    pub key: PublicKey,
    /// Its reachability.
    pub state: MemberState,
    /// Its free-space hint, if published.
    pub free: Option<FreeSpaceRecord>,
    /// Its address ranges, if published.
    pub ranges: Option<Ranges>,
    /// Its IPv6 overlay address, if published.
    pub own6: Option<Ipv6Addr>,
    /// The round and witnesses of its ownership record.
    pub deed: WitnessSetRecord,
    /// The peers that it has removed.
    pub removals: BTreeMap<PeerId, RemovalRecord>,
}

/// An event or request.
#[derive(Debug, Clone)]
pub enum Input {
    /// The first input of an incarnation. Publishes the stored state.
    Started,
    /// All current ring entries of one peer.
    RingEntries {
        /// The peer that published them.
        origin: PeerId,
        /// Its entries.
        parts: Vec<(Ipv4Net, RingBlock)>,
    },
    /// All ring entries known to this peer have been delivered.
    PeerSynced(PeerId),
    /// All other members, including unreachable ones.
    Members(BTreeMap<PeerId, Member>),
    /// The seed lists of this node and of peers without a ring.
    Seeds {
        /// The configured seed names, with their identities if resolved.
        named: BTreeMap<String, Option<PeerId>>,
        /// The lists that peers publish.
        others: BTreeMap<PeerId, SeedsRecord>,
    },
    /// The result of [`crate::Effect::Elect`].
    Elected(Result<FirstEntry, String>),
    /// A message from an authenticated peer.
    Message {
        /// The peer.
        from: PeerId,
        /// The message.
        message: Message,
    },
    /// Requests a lease. Answered once by [`crate::Effect::Granted`] or [`crate::Effect::Refused`].
    Lease {
        /// Identifies the request.
        token: u64,
        /// The sandbox and its constraints.
        request: LeaseRequest,
        /// When the request times out.
        deadline: Instant,
    },
    /// Cancels a lease request without a reply.
    Cancel {
        /// The token of a lease request.
        token: u64,
    },
    /// Releases one or all interfaces of a sandbox. Answered once by [`crate::Effect::Released`], or by
    /// [`crate::Effect::Refused`] if the commit fails.
    Release {
        /// Identifies the request.
        token: u64,
        /// The sandbox.
        sandbox: String,
        /// The interface, or `None` for all.
        interface: Option<String>,
    },
    /// Releases a lease only if it is unchanged. Answered like [`Input::Release`].
    ReleaseUnchanged {
        /// Identifies the request.
        token: u64,
        /// The expected lease.
        lease: Lease,
    },
    /// Removes a dead peer and reclaims its blocks. Answered once by [`crate::Effect::Removed`]. It may be repeated,
    /// also on several nodes at once.
    Remove {
        /// Identifies the request.
        token: u64,
        /// The peer to remove.
        peer: PeerId,
        /// Proceed even if the peer may be alive or its witnesses are unreachable. Addresses may then be duplicated
        /// until the nodes make contact.
        force: bool,
        /// When the request times out. A removal that has its promises continues regardless.
        deadline: Instant,
    },
    /// Drains this node: stops leasing and transfers all blocks as their leases end. Answered once by
    /// [`crate::Effect::Left`].
    Leave {
        /// Identifies the request.
        token: u64,
        /// When the request times out. The drain continues regardless.
        deadline: Instant,
    },
    /// The operator declares the stored state current, so recovery completes without peers.
    Trust,
    /// The process was suspended for longer than [`crate::MAX_ABSENCE`] and may have been removed.
    StoodStill,
    /// Peers have a later state of this node than its disk. Suspends leases and transfers until [`Input::Above`].
    Outranked,
    /// What this node published in that later state. A new incarnation may start once this is committed.
    Former {
        /// Its entries of the ring store.
        parts: Vec<(Ipv4Net, RingBlock)>,
        /// Its entries of the pods store.
        pods: Vec<(PodKey, PodRecord)>,
        /// Its entry of the deeds store, or the default.
        deed: WitnessSetRecord,
    },
    /// The later state came from a duplicate and has been stored. The node recovers and continues as this incarnation.
    Above(Incarnation),
    /// A timer expired.
    Tick,
}
