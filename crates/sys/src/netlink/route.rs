//! Routes, by default of the main table.
//!
//! Listed and desired routes are compared by value, so both use [`Route::canonical`], which omits kernel defaults.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteScope, RouteType, RouteVia,
};

use super::{Family, MAIN_TABLE, Netlink, Scope};
use crate::{Error, Result};

/// The default metric of IPv6 routes (`IP6_RT_PRIO_USER`).
const IPV6_DEFAULT_METRIC: u32 = 1024;

/// The lock bit of `RTAX_MTU`.
const MTU_LOCK: u32 = 1 << 2;

/// A route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Route {
    /// The destination prefix.
    pub destination: IpNet,
    /// The route type.
    pub kind: RouteKind,
    /// The output interface.
    pub output: Option<u32>,
    /// The gateway. An IPv4 route may have an IPv6 gateway.
    pub gateway: Option<IpAddr>,
    /// Treat the gateway as on-link even without a route to it.
    pub onlink: bool,
    /// The source address of packets from this host.
    pub source: Option<IpAddr>,
    /// The scope (IPv4 only).
    pub scope: Scope,
    /// The lowest metric wins among routes to one destination. Zero selects the default: none for IPv4, 1024 for IPv6.
    pub metric: u32,
    /// Routing protocol number of its creator (`RTPROT_*`).
    pub protocol: u8,
    /// A nexthop object, which replaces `output`, `gateway` and `onlink`.
    pub nexthop: Option<u32>,
    /// The route's MTU.
    pub mtu: Option<RouteMtu>,
}

/// The route type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum RouteKind {
    /// Forward packets.
    #[default]
    Unicast,
    /// Reject packets with an ICMP error.
    Unreachable,
    /// Drop packets silently.
    Blackhole,
}

/// The route's MTU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteMtu {
    /// In bytes, IP header included.
    pub bytes: u32,
    /// Disables path MTU discovery, and the "don't fragment" flag that it would set.
    pub locked: bool,
}

/// Which routes to list; all of them by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RouteFilter {
    /// Only those made by this protocol.
    pub protocol: Option<u8>,
}

impl Route {
    /// A route without a next hop, for use as `..Route::new(destination)`.
    pub fn new(destination: IpNet) -> Self {
        Self {
            destination,
            kind: RouteKind::Unicast,
            output: None,
            gateway: None,
            onlink: false,
            source: None,
            scope: Scope::Global,
            metric: 0,
            protocol: libc::RTPROT_STATIC,
            nexthop: None,
            mtu: None,
        }
    }

    /// The same route as [`Netlink::routes`] would list it.
    #[must_use]
    pub fn canonical(mut self) -> Self {
        self.destination = self.destination.trunc();
        if self.nexthop.is_some() || self.kind != RouteKind::Unicast {
            (self.output, self.gateway, self.onlink) = (None, None, false);
        }
        if let IpNet::V6(_) = self.destination {
            self.scope = Scope::Global;
            self.metric = if self.metric == IPV6_DEFAULT_METRIC { 0 } else { self.metric };
        }
        self
    }
}

impl Netlink {
    /// Lists the main table in canonical form, IPv4 first. Multipath routes appear without next hops. Types other than
    /// [`RouteKind`] are omitted.
    pub fn routes(&mut self, filter: RouteFilter) -> Result<Vec<Route>> {
        self.routes_in(MAIN_TABLE, filter)
    }

    /// [`Self::routes`] for any table.
    pub fn routes_in(&mut self, table: u32, filter: RouteFilter) -> Result<Vec<Route>> {
        let mut routes = Vec::new();
        for family in [Family::V4, Family::V6] {
            let mut request = in_table(table, message(family));
            request.header.protocol = filter.protocol.unwrap_or_default().into();
            let answers = self.list(RouteNetlinkMessage::GetRoute(request), "list routes")?;
            routes.extend(answers.iter().filter_map(|answer| read_in(table, answer)));
        }
        routes.retain(|route| filter.protocol.is_none_or(|protocol| protocol == route.protocol));
        Ok(routes)
    }

    /// Adds a route. Fails with [`Error::is_exists`] if any route has the same destination and metric.
    pub fn add_route(&mut self, route: &Route) -> Result<()> {
        let request = RouteNetlinkMessage::NewRoute(write(route));
        self.request(request, NLM_F_CREATE | NLM_F_EXCL, &format!("add route to {}", route.destination))
    }

    /// Adds a route, replacing one with the same destination and metric.
    pub fn replace_route(&mut self, route: &Route) -> Result<()> {
        self.replace_route_in(MAIN_TABLE, route)
    }

    /// [`Self::replace_route`] for any table.
    pub fn replace_route_in(&mut self, table: u32, route: &Route) -> Result<()> {
        let request = RouteNetlinkMessage::NewRoute(in_table(table, write(route)));
        self.request(request, NLM_F_CREATE | NLM_F_REPLACE, &format!("set route to {}", route.destination))
    }

    /// Deletes a route. Succeeds if it is absent. Routes with a different next hop or protocol are kept.
    pub fn delete_route(&mut self, route: &Route) -> Result<()> {
        self.delete_route_in(MAIN_TABLE, route)
    }

    /// [`Self::delete_route`] for any table.
    pub fn delete_route_in(&mut self, table: u32, route: &Route) -> Result<()> {
        // The kernel matches every attribute given, but source, MTU and scope do not identify a route.
        let mut message = write(&Route { source: None, mtu: None, ..route.clone() });
        message.header.scope = RouteScope::NoWhere;
        let operation = format!("delete route to {}", route.destination);
        match self.request(RouteNetlinkMessage::DelRoute(in_table(table, message)), 0, &operation) {
            Err(error) if error.is_not_found() || self.nexthop_was_deleted(route, &error)? => Ok(()),
            outcome => outcome,
        }
    }

    /// Referring to a deleted nexthop object gives `EINVAL`. Its routes were deleted with it.
    fn nexthop_was_deleted(&mut self, route: &Route, error: &Error) -> Result<bool> {
        match route.nexthop {
            Some(id) if error.errno() == Some(libc::EINVAL) => Ok(!self.has_nexthop(id)?),
            _ => Ok(false),
        }
    }
}

fn message(family: Family) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family.address_family();
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message
}

/// The attribute overrides the header's 8-bit table number.
fn in_table(table: u32, mut message: RouteMessage) -> RouteMessage {
    message.attributes.push(RouteAttribute::Table(table));
    message
}

fn write(route: &Route) -> RouteMessage {
    let route = route.clone().canonical();
    let mut message = message(Family::of(route.destination.addr()));
    let header = &mut message.header;
    header.destination_prefix_length = route.destination.prefix_len();
    header.protocol = route.protocol.into();
    header.scope = route.scope.number().into();
    header.kind = match route.kind {
        RouteKind::Unicast => RouteType::Unicast,
        RouteKind::Unreachable => RouteType::Unreachable,
        RouteKind::Blackhole => RouteType::BlackHole,
    };
    if route.onlink {
        header.flags = RouteFlags::Onlink;
    }
    message.attributes = attributes(&route);
    message
}

fn attributes(route: &Route) -> Vec<RouteAttribute> {
    let mut attributes = vec![RouteAttribute::Destination(route.destination.addr().into())];
    attributes.extend(route.output.map(RouteAttribute::Oif));
    attributes.extend(route.gateway.map(|gateway| match Family::of(gateway) == Family::of(route.destination.addr()) {
        true => RouteAttribute::Gateway(gateway.into()),
        false => RouteAttribute::Via(gateway.into()),
    }));
    attributes.extend(route.source.map(|source| RouteAttribute::PrefSource(source.into())));
    attributes.extend(Some(route.metric).filter(|&metric| metric != 0).map(RouteAttribute::Priority));
    attributes.extend(route.nexthop.map(RouteAttribute::NhId));
    attributes.extend(route.mtu.map(|mtu| {
        let lock = mtu.locked.then_some(RouteMetric::Lock(MTU_LOCK));
        RouteAttribute::Metrics(lock.into_iter().chain([RouteMetric::Mtu(mtu.bytes)]).collect())
    }));
    attributes
}

pub(super) fn read(answer: &RouteNetlinkMessage) -> Option<Route> {
    read_in(MAIN_TABLE, answer)
}

fn read_in(wanted: u32, answer: &RouteNetlinkMessage) -> Option<Route> {
    read_any(answer).filter(|(table, _)| *table == wanted).map(|(_, route)| route.canonical())
}

/// A route as the kernel reports it, with the number of its table.
pub(super) fn read_any(answer: &RouteNetlinkMessage) -> Option<(u32, Route)> {
    let RouteNetlinkMessage::NewRoute(message) = answer else { return None };
    let header = &message.header;
    let mut route = Route::new(destination(message)?);
    route.kind = kind(header.kind)?;
    route.onlink = header.flags.contains(RouteFlags::Onlink);
    route.scope = Scope::from_number(header.scope.into());
    route.protocol = header.protocol.into();
    let mut table = u32::from(header.table);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => route.output = Some(*index),
            RouteAttribute::Gateway(gateway) => route.gateway = address(gateway),
            RouteAttribute::Via(RouteVia::Inet(gateway)) => route.gateway = Some(IpAddr::V4(*gateway)),
            RouteAttribute::Via(RouteVia::Inet6(gateway)) => route.gateway = Some(IpAddr::V6(*gateway)),
            RouteAttribute::PrefSource(source) => route.source = address(source),
            RouteAttribute::Priority(metric) => route.metric = *metric,
            RouteAttribute::NhId(id) => route.nexthop = Some(*id),
            RouteAttribute::Metrics(metrics) => route.mtu = mtu(metrics),
            RouteAttribute::Table(number) => table = *number,
            _ => {}
        }
    }
    Some((table, route))
}

/// The destination; a default route is listed without one.
pub(super) fn destination(message: &RouteMessage) -> Option<IpNet> {
    let given = message.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(destination) => Some(address(destination)),
        _ => None,
    });
    let family = [Family::V4, Family::V6].into_iter().find(|f| f.address_family() == message.header.address_family)?;
    let unspecified = match family {
        Family::V4 => IpAddr::from([0; 4]),
        Family::V6 => IpAddr::from([0; 16]),
    };
    IpNet::new(given.unwrap_or(Some(unspecified))?, message.header.destination_prefix_length).ok()
}

fn kind(kind: RouteType) -> Option<RouteKind> {
    match kind {
        RouteType::Unicast => Some(RouteKind::Unicast),
        RouteType::Unreachable => Some(RouteKind::Unreachable),
        RouteType::BlackHole => Some(RouteKind::Blackhole),
        _ => None,
    }
}

fn address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
        _ => None,
    }
}

fn mtu(metrics: &[RouteMetric]) -> Option<RouteMtu> {
    let bytes = metrics.iter().find_map(|metric| match metric {
        RouteMetric::Mtu(bytes) => Some(*bytes),
        _ => None,
    })?;
    let locked = metrics.iter().any(|metric| matches!(metric, RouteMetric::Lock(locks) if locks & MTU_LOCK != 0));
    Some(RouteMtu { bytes, locked })
}
