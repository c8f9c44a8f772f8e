//! Default values and limits of the settings.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::Ipv6Net;
pub use meshwork_api::model::{DEFAULT_PORT, DEFAULT_RANGE4};

/// UDP port of the VXLAN path. Weave Net's fast datapath uses it too, so existing firewall rules apply.
pub const DEFAULT_VXLAN_PORT: u16 = 6784;

/// Maximum number of trusted subnets. They are gossiped to every node.
pub const MAX_TRUSTED_SUBNETS: usize = 32;

/// A unique local prefix that spells "meshw" (`6d 65 73 68 77`).
pub const DEFAULT_RANGE6: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfd4d, 0x6573, 0x6877, 0, 0, 0, 0, 0), 48);

/// The largest IPv6 range. A hash of the peer id fills the bits between the range and a node's /112.
pub const RANGE6_PREFIX: u8 = 48;

/// The smallest IPv6 range, which leaves 48 bits for the hash.
pub const MAX_RANGE6_PREFIX: u8 = 64;

/// Smaller ranges have too few addresses to split among nodes.
pub const MAX_RANGE4_PREFIX: u8 = 28;

/// Directory of persistent state.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/meshwork";

/// Loopback only, because metrics reveal details of the mesh.
pub const DEFAULT_METRICS_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6782);

/// The DNS addresses are the same on every node, so a pod's resolver configuration does not depend on its node. The
/// IPv4 address is link-local; the IPv6 address is in the default range, outside every node's prefix.
pub const DEFAULT_DNS_LISTEN: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(169, 254, 67, 53)), 53),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0xfd4d, 0x6573, 0x6877, 0, 0, 0, 0, 0x53)), 53),
];

/// The DNS address for the host's `resolv.conf`. On loopback, queries fail immediately while the daemon is down.
pub const HOST_DNS_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 67, 53)), 53);

/// DNS domain of the mesh.
pub const DEFAULT_DNS_DOMAIN: &str = "mesh.local";

/// Default DNS domain of a Kubernetes cluster.
pub const DEFAULT_CLUSTER_DOMAIN: &str = "cluster.local";

/// The host's resolver configuration (resolv.conf(5)).
pub const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Relay rate limit in Mbit/s: a typical link speed, and too low to starve the node's own traffic.
pub const DEFAULT_RELAY_LIMIT: u32 = 1000;

/// Multicast rate limit per pod in Mbit/s, counting every copy. Keeps one faulty sender from saturating the links of
/// all subscribed nodes.
pub const DEFAULT_MULTICAST_LIMIT: u32 = 1000;

/// Converts Mbit/s to bytes per second.
pub const BYTES_PER_MBIT: u64 = 1_000_000 / 8;

/// Maximum encapsulation overhead in bytes: IPv6 40, UDP 8, header 16, tag 16, relay label 20.
pub const ENCAPSULATION_BUDGET: u32 = 100;

/// The minimum IPv6 link MTU (RFC 8200, section 5).
pub const MIN_POD_MTU: u32 = 1280;

/// The largest pod packet that fits an IP packet after encapsulation.
pub const MAX_POD_MTU: u32 = 65_535 - ENCAPSULATION_BUDGET;

/// Whether the kernel supports IPv6.
#[must_use]
pub fn has_ipv6() -> bool {
    std::path::Path::new("/proc/net/if_inet6").exists()
}
