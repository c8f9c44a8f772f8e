//! The overlay's kernel objects and their reconciliation.
//!
//! [`desired`] computes routes, nexthop objects and addresses; [`guard`] and [`services`] generate the nftables tables;
//! [`vxlan`] covers the VXLAN devices. [`reconcile`] applies the difference, on a thread that [`driver`] owns. Our
//! objects are recognised by name (`meshwork0`, `meshwork-vx`, `meshwork-vx6`, `mw` plus 11 hex digits, `inet
//! meshwork`, `inet meshwork-services`) or by routing protocol 83. Only [`host_firewall`] adds to objects of other
//! software. [`layout`] declares the chains, the order of their rules, the marks and the routing tables.
//!
//! [`underlay::prepare`] runs before the tunnel starts. [`purge`] runs only on request: an exiting daemon leaves
//! everything installed, so that pod traffic fails closed.

pub(crate) mod add_on;
pub(crate) mod announced;
pub(crate) mod balancer;
mod change_log;
mod compat;
pub mod desired;
pub mod driver;
mod filters;
pub(crate) mod flow_cache;
pub mod guard;
mod host_firewall;
pub(crate) mod iptables_save;
pub(crate) mod isolation;
pub(crate) mod layout;
pub(crate) mod legacy_tables;
mod migration;
pub(crate) mod native;
mod nexthop_ids;
pub(crate) mod node_traffic;
mod overlap;
pub(crate) mod perimeter;
mod pods;
mod policy_interlock;
mod policy_routing;
pub(crate) mod probe;
mod proxy_source;
pub mod purge;
mod reconcile;
mod route_table;
mod rules;
pub(crate) mod ruleset;
pub(crate) mod service_flows;
pub mod services;
pub(crate) mod subnet_traffic;
mod sysctls;
pub mod underlay;
mod unreachable;
mod uplink;
pub mod vxlan;
mod watcher;
mod worker;

#[doc(hidden)]
pub use host_firewall::plan_host_firewall;
#[doc(hidden)]
pub use overlap::overlaps;
pub(crate) use policy_interlock::POLICY_TABLE;
pub use reconcile::held_by_pods;
pub(crate) use uplink::is_host_local;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The TUN device of the encrypted path.
pub const TUN_NAME: &str = "meshwork0";

/// Routing protocol number of our routes, routing rules and nexthop objects.
pub const ROUTE_PROTOCOL: u8 = 83;

/// Prefix of the host ends of pod links; 11 hex digits follow.
pub const POD_LINK_PREFIX: &str = "mw";

/// The `inet` table of the service proxy.
pub(crate) const PROXY_TABLE: &str = "meshwork-proxy";

/// Prefix of the temporary devices through which a trace injects packets; 5 hex digits follow.
pub(crate) const TRACE_LINK_PREFIX: &str = "meshwork-t";

/// IPv4 gateway of every pod. It is assigned to `lo`, so the kernel answers ARP for it on every link.
pub const GATEWAY4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// IPv6 gateway of every pod, on each link's host end.
pub const GATEWAY6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// Whether a name is one of our pod links.
#[must_use]
pub fn is_pod_link(name: &str) -> bool {
    name.strip_prefix(POD_LINK_PREFIX)
        .is_some_and(|rest| rest.len() == 11 && rest.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')))
}

/// Whether an interface name is one of ours.
pub(crate) fn is_ours(name: &str) -> bool {
    let is_probe = name == meshwork_api::health::PROBE_LINK || name.starts_with(TRACE_LINK_PREFIX);
    name == TUN_NAME || vxlan::is_vxlan_link(name) || is_pod_link(name) || is_probe
}

/// Host prefix of an address.
fn host_prefix(address: IpAddr) -> ipnet::IpNet {
    ipnet::IpNet::from(address)
}

/// The locally administered MAC address of a peer's VXLAN devices, derived from its id so that no lookup is needed. Two
/// peers collide with probability 2^-40, and then stay encrypted.
#[must_use]
pub fn mac_of(peer: meshwork_wire::PeerId) -> [u8; 6] {
    let [a, b, c, d, e, ..] = peer.0;
    [0x02, a, b, c, d, e]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_form_of_name_is_a_pod_link() {
        assert!(is_pod_link("mw0123456789a"));
        for name in ["mw0123456789", "mw0123456789ab", "mw0123456789G", "mw0123456789A", "eth0", "mw"] {
            assert!(!is_pod_link(name), "{name}");
        }
    }
}
