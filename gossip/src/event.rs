//! Outputs of the state machine: frames, events, errors and counters.

use std::time::Instant;

use meshwork_identity::PublicKey;
use meshwork_wire::frame::FrameError;
use meshwork_wire::record::StoreId;
use meshwork_wire::{Incarnation, MemberState, PeerId};

use crate::limits::MAX_MEMBERS;

/// A frame to send over the link to `to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// The neighbour.
    pub to: PeerId,
    /// At most [`crate::limits::MAX_FRAME`] bytes.
    pub frame: Vec<u8>,
    /// Whether the frame needs reliable, ordered delivery. Otherwise it may be a datagram.
    pub reliable: bool,
}

/// A notification for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Another peer's entries in a store changed.
    Changed {
        /// The store that changed.
        store: StoreId,
        /// The peer that owns the entries.
        origin: PeerId,
    },
    /// A member was discovered or changed state.
    Member {
        /// The member.
        peer: PeerId,
        /// Its new state.
        state: MemberState,
        /// Its latest known incarnation.
        incarnation: Incarnation,
        /// A human-readable reason.
        reason: String,
    },
    /// A member restarted. Its old entries remain until those of the new incarnation arrive.
    Restarted {
        /// The member.
        peer: PeerId,
        /// Its new incarnation.
        incarnation: Incarnation,
    },
    /// An application message for this node. It may arrive twice; `from` is authenticated.
    Message {
        /// The sender.
        from: PeerId,
        /// The application-defined topic.
        topic: u16,
        /// The message.
        payload: Vec<u8>,
    },
    /// The initial synchronisation with a neighbour is complete.
    Synced {
        /// The neighbour.
        peer: PeerId,
    },
    /// The link's heartbeat timed out. The link may still recover.
    LinkDown {
        /// The neighbour.
        peer: PeerId,
    },
    /// Nothing was received for [`crate::limits::LINK_IDLE_TIMEOUT`]. The driver should close the link.
    LinkSilent {
        /// The neighbour.
        peer: PeerId,
    },
    /// The local state is superseded: a peer has a newer one signed with this node's key, so the disk was rolled back
    /// or cloned. Peers ignore local updates until [`crate::Gossip::advance`] moves past `incarnation`.
    Outranked {
        /// The highest incarnation known to peers.
        incarnation: Incarnation,
    },
    /// The superseding state was fetched and can be read with [`crate::Gossip::former`]. Peers discard it once
    /// [`crate::Gossip::advance`] or a restart supersedes it in turn.
    Recovered {
        /// The incarnation that published it.
        incarnation: Incarnation,
    },
}

/// A member other than this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// The ID derived from its public key.
    pub id: PeerId,
    /// Its identity key.
    pub public_key: PublicKey,
    /// Its latest known incarnation.
    pub incarnation: Incarnation,
    /// Its state.
    pub state: MemberState,
    /// When it entered this state.
    pub since: Instant,
}

/// A local entry cannot be published because it exceeds a size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The key or value is too long.
    #[error("the entry exceeds gossip's size limit; use shorter names or labels, or fewer records per name")]
    Entry,
    /// This node's entries are too large in total.
    #[error("this node's gossip entries would exceed their quota; use fewer pods, names or labels on it")]
    Origin,
}

/// All or part of a frame was rejected. The rejected data was not applied and the link stays up.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// The frame is corrupt, or the neighbour runs a newer version.
    #[error("the neighbour sent a malformed frame: {0}")]
    Malformed(#[from] FrameError),
    /// The neighbour relayed data that its origin did not sign.
    #[error("the neighbour relayed data with an invalid signature for peer {0}")]
    Forged(PeerId),
    /// The neighbour modified the data it relayed.
    #[error("the neighbour relayed entries that do not match the signed manifest of peer {0}")]
    Altered(PeerId),
    /// The origin exceeds its size limit.
    #[error("the state of peer {0} exceeds the gossip size limit")]
    TooLarge(PeerId),
    /// The mesh has too many members, or the neighbour is fabricating them.
    #[error("cannot add peer {0}: the limit of {MAX_MEMBERS} members is reached; check who has the mesh secret")]
    TooManyMembers(PeerId),
}

/// Cumulative counters since startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Frames received.
    pub frames_received: u64,
    /// Bytes received.
    pub bytes_received: u64,
    /// Frames handed to the driver.
    pub frames_sent: u64,
    /// Bytes handed to the driver.
    pub bytes_sent: u64,
    /// Frames that could not be decoded.
    pub malformed: u64,
    /// Frames with an invalid signature or unsigned entries.
    pub forged: u64,
    /// Frames that exceeded a limit.
    pub too_large: u64,
    /// Frames from peers without a link, and unsolicited snapshots.
    pub unexpected: u64,
    /// Frames dropped because a link's queue was full.
    pub queue_full: u64,
    /// Messages dropped for lack of a route, at the hop limit, or for their size.
    pub no_route: u64,
    /// Messages dropped because the driver did not drain the inbox.
    pub inbox_full: u64,
    /// Deltas applied.
    pub deltas: u64,
    /// Snapshots applied.
    pub snapshots: u64,
    /// Entries of a known store skipped on read because this version cannot decode them.
    pub undecodable: u64,
}
