//! In-kernel baselines: plain routing and unencrypted VXLAN.

use crate::bench::tunnels::baselines::{addresses, ip, networks};
use crate::bench::tunnels::datapath::Datapath;
use crate::error::Result;
use crate::host::Host;
use crate::net::namespace::Namespace;

const DEVICE: &str = "plainvx";
/// The IANA port, which hardware and drivers recognise.
const PORT: &str = "4789";
const ID: &str = "77";
/// 1,500 minus the IPv4, UDP, VXLAN and Ethernet headers.
pub(super) const MTU: &str = "1450";

/// Adds the rule that every pod network needs for egress, and with it connection tracking.
pub(in crate::bench::tunnels) fn masquerade(host: &Host) -> Result<()> {
    const RULES: &str = "add table ip plain; \
        add chain ip plain out { type nat hook postrouting priority 100; }; \
        add rule ip plain out ip saddr 172.16.0.0/12 ip daddr != 172.16.0.0/12 masquerade fully-random";
    host.exec(["nft", RULES]).map(drop)
}

/// Adds the fabric's routes to a host's pods. Call it again after link changes, which can remove them.
pub(super) fn route(fabric: &Namespace, host: &Host) -> Result<()> {
    let mut datapaths = networks(Datapath::Routing, host).into_iter().zip(host.underlay());
    datapaths.try_for_each(|(network, address)| ip(fabric, &format!("route replace {network} via {address}")))
}

/// Creates a VXLAN device with a static remote and permanent neighbours, so it neither learns nor floods.
pub(super) fn join_by_vxlan(host: &Host, other: &Host) -> Result<()> {
    let on_host = host.namespace();
    let (own, its) = (host.number(), other.number());
    let mac = |number: u16| format!("02:00:00:00:00:{number:02x}");
    ip(
        on_host,
        &format!(
            "link add {DEVICE} address {} mtu {MTU} type vxlan id {ID} local {} remote {} dstport {PORT} nolearning",
            mac(own.get()),
            own.address4(),
            its.address4()
        ),
    )?;
    ip(on_host, &format!("link set {DEVICE} up"))?;
    for (network, gateway) in networks(Datapath::Vxlan, other).into_iter().zip(addresses(Datapath::Vxlan, other, 1)) {
        ip(on_host, &format!("neighbour add {gateway} lladdr {} dev {DEVICE} nud permanent", mac(its.get())))?;
        ip(on_host, &format!("route add {network} via {gateway} dev {DEVICE} onlink"))?;
    }
    masquerade(host)
}
