//! The traffic that a host firewall has to accept, independent of its syntax.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;

use crate::datapath::kernel::POD_LINK_PREFIX;
use crate::datapath::kernel::desired::Overlay;
use crate::datapath::kernel::layout::{HEALTH_CHECK_MARK, SERVICE_MARK};
use crate::datapath::kernel::native::PROBE_PORT;

/// Name prefixes of our interfaces: pod links, and the TUN and VXLAN devices.
pub(super) const INTERFACE_PREFIXES: [&str; 2] = [POD_LINK_PREFIX, TUNNEL_PREFIX];
const TUNNEL_PREFIX: &str = "meshwork";

const MULTICAST: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// Filter hooks, by the names of iptables' built-in chains.
pub(super) const HOOKS: [&str; 3] = [INPUT, FORWARD, OUTPUT];
const INPUT: &str = "INPUT";
const FORWARD: &str = "FORWARD";
const OUTPUT: &str = "OUTPUT";

/// Interfaces by direction and name prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interfaces {
    In(&'static str),
    Out(&'static str),
    Any,
}

/// One accept rule. All but those for the TCP listener, native routing and the service proxy are limited to our
/// interfaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Accept {
    pub(super) hook: &'static str,
    pub(super) interfaces: Interfaces,
    /// Only with a destination of the same family.
    pub(super) source: Option<IpNet>,
    pub(super) destination: Option<IpNet>,
    /// Protocol name and destination port.
    pub(super) port: Option<(&'static str, u16)>,
    /// A bit of the connection mark.
    pub(super) mark: Option<u32>,
}

impl Accept {
    fn all(hook: &'static str, interfaces: Interfaces) -> Self {
        Self { hook, interfaces, source: None, destination: None, port: None, mark: None }
    }

    /// `[::]` listens in both families, and `0.0.0.0` only in IPv4.
    pub(super) fn tcp_listener(address: SocketAddr) -> Self {
        let destination = match address.ip().to_canonical() {
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => None,
            any @ IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Some(IpNet::new_assert(any, 0)),
            specific => Some(specific.into()),
        };
        Self { destination, port: Some(("tcp", address.port())), ..Self::all(INPUT, Interfaces::Any) }
    }

    fn input(prefix: &'static str, destination: IpNet) -> Self {
        Self { destination: Some(destination), ..Self::all(INPUT, Interfaces::In(prefix)) }
    }
}

/// Rules that do not depend on the node's addresses. Our own tables still filter this traffic.
pub(super) fn fixed() -> Vec<Accept> {
    let of_prefix = |prefix| {
        [(FORWARD, Interfaces::In(prefix)), (FORWARD, Interfaces::Out(prefix)), (OUTPUT, Interfaces::Out(prefix))]
    };
    INTERFACE_PREFIXES.into_iter().flat_map(of_prefix).map(|(hook, interfaces)| Accept::all(hook, interfaces)).collect()
}

/// Health checks, and Service traffic between other machines. Endpoints on the host's own addresses are not opened, because
/// any tenant can write an EndpointSlice.
pub(super) fn service_proxy() -> [Accept; 2] {
    [(FORWARD, SERVICE_MARK.bit), (INPUT, HEALTH_CHECK_MARK.bit)]
        .map(|(hook, bit)| Accept { mark: Some(bit), ..Accept::all(hook, Interfaces::Any) })
}

/// All rules. Input is opened for DNS and for the node's overlay addresses, which the `hide` chain protects until the
/// host is exposed. The host's other addresses stay under the host's policy.
pub(super) fn required(overlay: &Overlay) -> Vec<Accept> {
    let mut rules = fixed();
    rules.extend(dns(overlay, Interfaces::In(POD_LINK_PREFIX)));
    for own in [overlay.own4.map(IpAddr::from), overlay.own6.map(IpAddr::from)].into_iter().flatten() {
        rules.extend(INTERFACE_PREFIXES.map(|prefix| Accept::input(prefix, own.into())));
    }
    if overlay.exposed {
        rules.extend(MULTICAST.map(|groups| Accept::input(TUNNEL_PREFIX, groups)));
    }
    rules
}

/// Outgoing probes, and traffic between the uplink and the links of other plugins. The guard validates its sources.
pub(super) fn native_routing(overlay: &Overlay) -> Vec<Accept> {
    let mut rules = Vec::new();
    for range in overlay.ranges() {
        let to_range = |hook| Accept { destination: Some(range), ..Accept::all(hook, Interfaces::Any) };
        rules.push(Accept { port: Some(("udp", PROBE_PORT)), ..to_range(OUTPUT) });
        let sources = overlay.ranges().filter(|source| source.addr().is_ipv4() == range.addr().is_ipv4());
        rules.extend(sources.map(|source| Accept { source: Some(source), ..to_range(FORWARD) }));
    }
    rules
}

/// Queries to the DNS server, which checks its clients itself.
pub(super) fn dns(overlay: &Overlay, interfaces: Interfaces) -> Vec<Accept> {
    let mut rules = Vec::new();
    for server in &overlay.dns {
        for protocol in ["udp", "tcp"] {
            let destination = (!server.ip().is_unspecified()).then(|| server.ip().into());
            let port = Some((protocol, server.port()));
            rules.push(Accept { destination, port, ..Accept::all(INPUT, interfaces) });
        }
    }
    rules
}
