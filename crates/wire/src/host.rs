//! Host addresses that may appear inside the tunnel.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::record::impl_store;

/// One entry per origin. By publishing it, a node also declares that it accepts the host addresses of its cluster's other
/// nodes as sources, and returns replies through the overlay.
pub struct Hosts;

impl_store!(Hosts, id: 16, name: "hosts", key: (), value: HostRecord);

/// A node's addresses outside the overlay.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    /// Interface addresses, the uplink's first.
    pub addresses: Vec<IpAddr>,
    /// Whether the node accepts new connections to them from the overlay (`--node-encryption`).
    pub encrypts: bool,
}
