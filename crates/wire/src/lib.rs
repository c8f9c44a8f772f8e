//! Wire types: identifiers, the order of replicated entries, store records and the frame codec.
//!
//! The crate has no I/O or state. Values are encoded with postcard in a versioned [`frame`]. Fields and variants may only be
//! appended, and snapshot tests pin the bytes.

pub mod cluster;
mod compat;
pub mod frame;
pub mod host;
mod id;
pub mod labels;
mod member;
mod order;
pub mod record;
pub mod service;
pub mod service_properties;

pub use id::{Incarnation, ParsePeerIdError, PeerId};
pub use member::MemberState;
pub use order::{Order, Version};
