//! Asks the kernel how it would route a packet, like `ip route get`.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage};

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
