//! IP address management: connects the allocator thread to the mesh.
//!
//! - [`allocator`]: the thread that runs `meshwork_ipam` over the database
//! - [`feed`], [`publisher`]: from gossip to the allocator, and back
//! - [`owners`], [`holders`]: which node owns an address, and which pod uses it
//! - [`ephemeral`]: which nodes are ephemeral
//! - [`own_address`]: this node's overlay address
//! - [`quarantine`]: pods whose address now belongs to another node

pub mod allocator;
pub(crate) mod election;
pub(crate) mod ephemeral;
pub(crate) mod feed;
pub(crate) mod holders;
pub(crate) mod own_address;
pub(crate) mod owners;
pub(crate) mod pods;
pub(crate) mod publisher;
pub(crate) mod quarantine;
pub(crate) mod report;
pub(crate) mod small_blocks;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The gossip topic of messages between allocators.
pub(crate) const RING_TOPIC: u16 = 1;

pub(crate) fn first_v4(addresses: &[IpAddr]) -> Option<Ipv4Addr> {
    addresses.iter().find_map(|address| if let IpAddr::V4(address) = address { Some(*address) } else { None })
}

pub(crate) fn first_v6(addresses: &[IpAddr]) -> Option<Ipv6Addr> {
    addresses.iter().find_map(|address| if let IpAddr::V6(address) = address { Some(*address) } else { None })
}
