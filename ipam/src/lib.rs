//! Distributed IP address management (IPAM) as a sans-I/O state machine.
//!
//! Every node owns blocks of the IPv4 range and leases addresses from them without coordination. Block transfers keep
//! exactly one owner per address under message loss, duplication and reordering. IPv6 addresses come from a /112 that
//! is derived from the peer ID.
//!
//! [`Ipam::decide`] takes an [`Input`] and returns a [`Decision`]. The caller commits its changes, calls
//! [`Ipam::apply`] and performs its effects in order. If the commit fails, it calls [`Ipam::abandon`] and performs the
//! returned effects instead. Each decision must be finished before the next one. Allocation depends only on applied
//! changes (the [`Snapshot`]), so a crash cannot undo a reply.
//!
//! Public fields and variants use these terms:
//!
//! | Term | Meaning |
//! |---|---|
//! | part | address block |
//! | gift, giver | block transfer, donor |
//! | deed | [`OwnershipRecord`] |
//! | witness | Paxos acceptor for an ownership record |
//! | ward | the peer whose record a witness stores |
//! | proven | confirmed by startup recovery |

mod alloc;
mod bootstrap;
mod compat;
mod config;
mod distrust;
mod effect;
mod input;
mod machine;
mod message;
mod ownership;
mod peers;
mod publish;
mod recovery;
mod removal;
mod ring;
mod snapshot;
mod status;
mod transfer;
mod view;
mod voters;

pub use self::alloc::lease::{Claim, Lease, LeaseError, LeaseRequest, NODE_SANDBOX, PodFamilies};
pub use self::alloc::leases::Leases;
pub use self::alloc::origin::{BootId, Origin, SeenNamespace};
pub use self::alloc::pools::{PoolError, Pools};
pub use self::alloc::prefix6::{Prefixes6, node_prefix6};
pub use self::bootstrap::paxos::{FirstEntry, PaxosMessage, Vote};
pub use self::compat::*;
pub use self::config::{Config, Init, RestoreError};
pub use self::distrust::Distrust;
pub use self::effect::{Decision, Effect, LeaveError, RemovalError};
pub use self::input::{Input, Member};
pub use self::machine::Ipam;
pub use self::message::{BlockRequest, Denial, MAX_MESSAGE, Message, Promise};
pub use self::ownership::record::{
    Ballot, Block, OwnershipRecord, Receipt, Transfer, WITNESSES, read_quorum, write_quorum,
};
pub use self::recovery::{MAX_ABSENCE, RECOVERY_TIMEOUT, RecoveryMode};
pub use self::removal::DEAD_AFTER;
pub use self::ring::Ownership;
pub use self::ring::range_change::configure_ranges;
pub use self::snapshot::{AcceptorState, BlockState, Change, HeldBlock, LocalRecord, Snapshot};
pub use self::status::{Status, StatusState};
pub use self::voters::VoterRecord;

/// Identifies a ring: 16 random bytes chosen at bootstrap.
pub type RingId = [u8; 16];
