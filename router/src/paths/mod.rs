//! Data paths to peers: the encrypted tunnel, and native routing or VXLAN where both sides allow it.
//!
//! - [`tunnel_peers`]: the tunnel's desired state
//! - [`endpoints`]: the addresses that this node advertises, including those behind NAT
//! - [`vxlan_peers`], [`vxlan`], [`probe_socket`]: which peers use VXLAN, and the probes that validate it
//! - [`native`]: routing without encapsulation, where the underlay delivers pod addresses
//! - [`report`], [`monitor`]: paths in the API and in events
//! - [`delay`]: the extra time that a peer behind a slow link needs
//! - [`self_test`], [`capture`]: checks that traffic leaves the host encrypted

mod capture;
pub(crate) mod delay;
pub(crate) mod endpoints;
pub(crate) mod monitor;
pub(crate) mod nat;
pub(crate) mod native;
mod on_demand;
pub(crate) mod probe_socket;
pub(crate) mod report;
pub(crate) mod self_test;
pub(crate) mod tunnel_peers;
pub mod vxlan;
pub(crate) mod vxlan_peers;

/// The unencrypted paths that the settings of this node and a peer permit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Permitted {
    pub(crate) vxlan: bool,
    pub(crate) native: bool,
}
