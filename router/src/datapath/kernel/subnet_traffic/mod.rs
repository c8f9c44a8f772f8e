//! Carries traffic to and from the networks behind members.
//!
//! It always uses the tunnel, also between nodes that use VXLAN for pods: only the tunnel authenticates the node that
//! sends from a subnet's addresses. Policy routing ([`routing`]) and nftables ([`firewall`]) each keep it off the underlay.

pub(super) mod firewall;
pub(super) mod routing;

use std::collections::BTreeMap;

use ipnet::IpNet;
use meshwork_wire::PeerId;

/// The desired state for subnet routes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SubnetTraffic {
    /// The accepted ranges, as disjoint prefixes. They are reachable through the tunnel or not at all.
    pub(crate) accepted: Vec<IpNet>,
    /// The parts of `accepted` that have an advertiser.
    pub(crate) routes: BTreeMap<IpNet, PeerId>,
    /// The networks of `--advertise-route`, as disjoint prefixes. Their rules stay while a route is withdrawn.
    pub(crate) configured: Vec<IpNet>,
    /// The parts of `configured` that the host reaches, and that the tunnel therefore delivers.
    pub(crate) advertised: Vec<IpNet>,
    pub(crate) exits: Exits,
    /// Whether it forwards without source NAT.
    pub(crate) keeps_source: bool,
    pub(crate) ports: MeshPorts,
}

/// Where packets for the advertised networks may leave, so that they never fall back to the uplink.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Exits {
    /// The restricted destinations, as disjoint prefixes.
    pub(crate) guarded: Vec<IpNet>,
    /// The destinations that each interface may carry, as disjoint prefixes.
    pub(crate) permitted: BTreeMap<String, Vec<IpNet>>,
}

/// The UDP ports that identify the mesh's own packets. Peers' addresses would not do: they are unknown until the first
/// packet arrives, and a member could claim any address to keep its traffic out of the tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MeshPorts {
    pub(crate) listen: u16,
    /// The tunnel's additional source ports.
    pub(crate) spread: Vec<u16>,
}
