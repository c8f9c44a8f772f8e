//! Asks the kernel how it would route a packet, like `ip route get`.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteType};

use super::{Family, Netlink, RouteKind, route, table};
use crate::Result;

/// The result of a route lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NextHop {
    /// The output interface.
    pub output: u32,
    /// `None` if the destination is on the link.
    pub gateway: Option<IpAddr>,
    /// The source address that the kernel would choose.
    pub source: Option<IpAddr>,
    /// The output interfaces of all next hops of the matching route.
    pub outputs: Vec<u32>,
}

impl Netlink {
    /// Whether routing refuses an unmarked packet that arrives on the interface `input`, or without one, a local packet.
    pub fn lacks_route(&mut self, protocol: u8, from: SocketAddr, to: SocketAddr, input: Option<u32>) -> Result<bool> {
        /// A blackhole route gives `EINVAL`, and the reverse-path filter that or `EXDEV`.
        const REFUSALS: [i32; 5] = [libc::ENETUNREACH, libc::EHOSTUNREACH, libc::EACCES, libc::EINVAL, libc::EXDEV];
        let (mut request, length) = (RouteMessage::default(), IpNet::from(to.ip()).prefix_len());
        request.header.address_family = Family::of(to.ip()).address_family();
        (request.header.source_prefix_length, request.header.destination_prefix_length) = (length, length);
        request.attributes = vec![
            RouteAttribute::Source(from.ip().into()),
            RouteAttribute::Destination(to.ip().into()),
            RouteAttribute::IpProto(protocol),
            RouteAttribute::Sport(from.port()),
            RouteAttribute::Dport(to.port()),
        ];
        request.attributes.extend(input.map(RouteAttribute::Iif));
        let refuses = |answer: &RouteNetlinkMessage| {
            let RouteNetlinkMessage::NewRoute(route) = answer else { return false };
            matches!(route.header.kind, RouteType::BlackHole | RouteType::Unreachable | RouteType::Prohibit)
        };
        match self.query(RouteNetlinkMessage::GetRoute(request), 0, "look up a packet's route") {
            Err(error) if error.errno().is_some_and(|errno| REFUSALS.contains(&errno)) => Ok(true),
            answers => Ok(answers?.iter().any(refuses)),
        }
    }

    /// Whether ARP or neighbour discovery for `address` is pending or has failed. Without an entry, the result is an error.
    pub fn is_unresolved(&mut self, interface: u32, address: IpAddr) -> Result<bool> {
        let mut request = NeighbourMessage::default();
        (request.header.family, request.header.ifindex) = (Family::of(address).address_family(), interface);
        request.attributes.push(NeighbourAttribute::Destination(match address {
            IpAddr::V4(address) => NeighbourAddress::Inet(address),
            IpAddr::V6(address) => NeighbourAddress::Inet6(address),
        }));
        Ok(self.query(RouteNetlinkMessage::GetNeighbour(request), 0, "look up a neighbour")?.iter().any(|answer| {
            let RouteNetlinkMessage::NewNeighbour(entry) = answer else { return false };
            matches!(entry.header.state, NeighbourState::Incomplete | NeighbourState::Failed)
        }))
    }

    /// The next hop of this host's UDP packets to `destination` and `port`. `None` if they would not leave the host.
    /// Without a route, the result is an error.
    pub fn next_hop(&mut self, destination: IpAddr, port: u16) -> Result<Option<NextHop>> {
        let mut request = RouteMessage::default();
        request.header.address_family = Family::of(destination).address_family();
        request.header.destination_prefix_length = IpNet::from(destination).prefix_len();
        request.attributes = vec![
            RouteAttribute::Destination(destination.into()),
            RouteAttribute::IpProto(libc::IPPROTO_UDP as u8),
            RouteAttribute::Dport(port),
        ];
        let operation = format!("look up the route to {destination}");
        let resolved = self.query(RouteNetlinkMessage::GetRoute(request.clone()), 0, &operation)?;
        let resolved = resolved.iter().find_map(route::read_any).filter(|(_, route)| route.kind == RouteKind::Unicast);
        let Some((output, route)) = resolved.and_then(|(_, route)| Some((route.output?, route))) else {
            return Ok(None);
        };
        request.header.flags = RouteFlags::FibMatch;
        let matching = self.query(RouteNetlinkMessage::GetRoute(request), 0, &operation)?;
        let mut outputs = matching.iter().find_map(table::read).map(|route| route.outputs).unwrap_or_default();
        outputs.push(output);
        outputs.sort_unstable();
        outputs.dedup();
        Ok(Some(NextHop { output, gateway: route.gateway, source: route.source, outputs }))
    }
}
