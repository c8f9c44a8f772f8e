//! Host addresses that may appear inside the tunnel.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::record::{Store, StoreId};

/// One entry per origin. By publishing it, a node also declares that it accepts the host addresses of its cluster's other
/// nodes as sources, and returns replies through the overlay.
pub struct Hosts;

impl Store for Hosts {
    const ID: StoreId = StoreId(16);
    const NAME: &'static str = "hosts";
    type Key = ();
    type Value = HostRecord;
}

/// A node's addresses outside the overlay.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    /// Interface addresses, the uplink's first.
    pub addresses: Vec<IpAddr>,
    /// Whether the node accepts new connections to them from the overlay (`--node-encryption`).
    pub encrypts: bool,
}
