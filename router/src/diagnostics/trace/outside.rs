//! Traces whose source is a machine outside the mesh. The probe is injected where that machine's packets would arrive.

use std::net::IpAddr;

use meshwork_api::model::{Bgp, BgpState, PeerName};
use meshwork_api::trace::{TraceCause as Cause, TraceStage as Stage, TraceStep as Step};
use meshwork_sys::inject::Injector;
use meshwork_sys::netlink::Netlink;

use super::directory::Endpoint;
use crate::datapath::kernel::{TRACE_LINK_PREFIX, is_ours};

/// The Ethernet source of the probe. Replies follow the routing table, so it need not be the router's.
const SENDER: [u8; 6] = [0x02, 0, 0, 0, 0, 1];

/// The source of a trace that enters the mesh at `node`.
pub(super) fn endpoint(address: IpAddr, node: PeerName) -> Endpoint {
    Endpoint { label: format!("outside machine {address}"), node, namespace: None, addresses: vec![address] }
}

/// Injects on the interface that has `local`, the address from which this node reaches the machine.
pub(super) fn injector(client: IpAddr, local: IpAddr) -> meshwork_sys::Result<Result<Injector, Step>> {
    let mut netlink = Netlink::connect()?;
    let index = netlink.all_addresses()?.into_iter().find(|(_, own)| own.net.addr() == local).map(|(index, _)| index);
    let link = netlink.links()?.into_iter().find(|link| Some(link.index) == index);
    let Some(link) = link.filter(|link| link.name != "lo" && !is_ours(&link.name) && link.mac.is_some()) else {
        let detail =
            format!("cannot send as {client}: this node does not reach it from the address of an Ethernet uplink");
        return Ok(Err(Step::ok(Stage::Source, "", detail).unknown(Cause::Other)));
    };
    let device = format!("{TRACE_LINK_PREFIX}{:05x}", crate::support::random::number() & 0xf_ffff);
    Injector::on_link(&device, &link, SENDER).map(Ok)
}

/// Whether routers have learned from this node where `address` is.
pub(super) fn announcement(bgp: &Bgp, address: IpAddr) -> Step {
    let step = |detail: String| Step::ok(Stage::Route, "", detail);
    let covering = bgp.prefixes.iter().map(|announced| announced.prefix).filter(|prefix| prefix.contains(&address));
    let Some(prefix) = covering.max_by_key(ipnet::IpNet::prefix_len) else {
        return step(format!("this node does not announce {address} with BGP")).warning(
            Cause::NoRoute,
            "unless the machine has a static route through this node, see `meshctl route bgp` there",
        );
    };
    let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
    let sessions = bgp.sessions.iter().filter(|session| session.state == BgpState::Established);
    let routers = sessions.filter(|session| session.families.iter().any(|name| name == family));
    match routers.map(|session| session.peer.to_string()).reduce(|list, router| format!("{list}, {router}")) {
        Some(routers) => step(format!("{prefix} is announced to {routers} with BGP")),
        None => step(format!("no established BGP session carries {prefix}"))
            .failed(Cause::NoRoute, "see the sessions' errors and families in `meshctl route bgp` on that node"),
    }
}
