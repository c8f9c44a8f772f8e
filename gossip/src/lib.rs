//! Membership, topology and replicated stores as a sans-I/O state machine.
//!
//! Every peer is the **origin** and only writer of a map from (store, key) to value. A signed **manifest** commits to
//! the map by incarnation, sequence number and root hash. Any peer can therefore relay the map without being able to
//! alter it, and deletions need no tombstones.
//!
//! Updates travel as **deltas** between manifests. They are **pushed** on lightly loaded links, and only **announced**
//! on busy links or at low priority. A node **pulls** a missing delta or snapshot from one neighbour at a time.
//! Heartbeats carry the Merkle root of all manifests. When roots differ or a link comes up, **anti-entropy** descends
//! the Merkle trie to find the difference.
//!
//! The driver owns the clock and the links, each authenticated to one peer. It calls [`Gossip::link_up`],
//! [`Gossip::receive`], [`Gossip::handle_timeout`] and the typed store methods. After each call it drains
//! [`Gossip::poll_transmit`] and [`Gossip::poll_event`] and re-arms its timer from [`Gossip::poll_timeout`].
//!
//! Invariants:
//! - A replica always matches a manifest signed by its origin. Updates are atomic.
//! - All nodes order an origin's manifests identically, so the same updates give the same maps.
//! - No input closes a link, causes a panic or grows memory beyond [`limits`].

#[cfg(feature = "adversary")]
pub mod adversary;
mod clock;
mod compat;
#[doc(hidden)]
pub mod decoders;
mod event;
mod extension;
mod frames;
mod gossip;
mod hash;
pub mod limits;
mod link;
mod membership;
pub mod neighbours;
mod overload;
mod routing;
mod store;
mod sync;
#[cfg(test)]
mod tests;

pub use compat::*;
pub use event::{Counters, Event, Member, PublishError, ReceiveError, Transmit};
pub use extension::Standing;
pub use gossip::Gossip;
pub use link::activity::ActivityMonitor;
pub use meshwork_wire::MemberState;
#[cfg(feature = "adversary")]
pub use store::pooled_frame::PooledFrame;
pub use store::replica::Pool;
