//! Two pods on a bridge, as flannel sets it up: with a masquerade rule and bridge netfilter.

use std::net::Ipv4Addr;

use crate::bench::tunnels::baselines::{ip, masquerade};
use crate::bench::tunnels::measure::Endpoints;
use crate::bench::tunnels::tcp::PORT;
use crate::error::Result;
use crate::host::Host;
use crate::net::namespace::Namespace;

const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 1);
const CLIENT: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 2);
const SERVER: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 3);
const SERVICE: Ipv4Addr = Ipv4Addr::new(172, 31, 0, 1);

/// Creates the bridge and its pods. Needs the `br_netfilter` module.
pub(in crate::bench::tunnels) fn direct(host: &Host) -> Result<Endpoints> {
    let on_host = host.namespace();
    ip(on_host, "link add cni0 up type bridge")?;
    ip(on_host, &format!("address add {GATEWAY}/24 dev cni0"))?;
    on_host.sysctl("net.ipv4.ip_forward", "1")?;
    on_host.sysctl("net.bridge.bridge-nf-call-iptables", "1")?;
    masquerade(host)?;
    Ok(Endpoints { from: pod(on_host, "client", CLIENT)?, to: pod(on_host, "server", SERVER)?, address: SERVER.into() })
}

/// Like [`direct`], with one DNAT rule in place of a Service.
pub(in crate::bench::tunnels) fn through_dnat(host: &Host) -> Result<Endpoints> {
    let ends = direct(host)?;
    host.exec(["nft", "add chain ip plain services { type nat hook prerouting priority -100; }"])?;
    host.exec(["nft", &format!("add rule ip plain services ip daddr {SERVICE} tcp dport {PORT} dnat to {SERVER}")])?;
    Ok(Endpoints { address: SERVICE.into(), ..ends })
}

fn pod(host: &Namespace, name: &str, address: Ipv4Addr) -> Result<Namespace> {
    let pod = Namespace::create(format!("{}-{name}", host.name()))?;
    ip(host, &format!("link add {name} up master cni0 type veth peer name eth0 netns {}", pod.name()))?;
    ip(&pod, "link set eth0 up")?;
    ip(&pod, &format!("address add {address}/24 dev eth0"))?;
    ip(&pod, &format!("route add default via {GATEWAY}"))?;
    Ok(pod)
}
