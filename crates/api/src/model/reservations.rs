//! Addresses that are set aside for pods that will request them.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

/// `POST /v1/ipam/reservations`: replaces this node's reservations, which survive restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Reservations {
    /// Addresses that are leased only to pods that request them.
    pub addresses: BTreeSet<Ipv4Addr>,
}
