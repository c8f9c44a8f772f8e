//! The simulated network: namespaces, addressing, link conditions and NAT.

pub(crate) mod cloud;
pub(crate) mod conditions;
pub mod emulator;
pub(crate) mod fabric;
pub(crate) mod link;
pub(crate) mod namespace;
pub(crate) mod nat;
pub mod topology;
