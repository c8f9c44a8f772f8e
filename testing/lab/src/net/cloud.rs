//! Cloud-style 1:1 NAT.
//!
//! The host has only a private address, in a subnet that no other host shares or reaches. Its gateway translates all IPv4
//! traffic to and from one public address and keeps the ports. Nothing on the host reveals that address.
//!
//! ```text
//! fabric, hN ── eth0, gateway, inside ── eth0, host
//!         198.18.0.x                 172.20.N.10
//! ```

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use meshwork_sys::netlink::Route;
use meshwork_sys::nft;

use crate::error::Result;
use crate::net::fabric::Fabric;
use crate::net::namespace::Namespace;
use crate::net::nat::Subnet;
use crate::net::topology::{HostNumber, LabName};

/// Has a /24 for each host, and avoids Docker's default networks.
const PRIVATE: Ipv4Addr = Ipv4Addr::new(172, 20, 0, 0);

pub(crate) fn subnet(host: HostNumber) -> Subnet {
    let address = |last| Ipv4Addr::from_bits(PRIVATE.to_bits() + (u32::from(host.get()) << 8) + last);
    Subnet { gateway: address(1), host: address(10) }
}

/// Creates a host's gateway, without links.
pub(crate) fn create(lab: &LabName, host: HostNumber) -> Result<()> {
    let gateway = Namespace::create(lab.cloud(host))?;
    gateway.sysctl("net.ipv4.ip_forward", "1")?;
    translate(&gateway, host, host.address4())
}

/// Replaces a host's public address, and returns the new one. It is in the other half of the lab's range.
pub(crate) fn renumber(fabric: &Fabric, gateway: &Namespace, host: HostNumber) -> Result<Ipv4Addr> {
    let public = Ipv4Addr::from_bits(host.address4().to_bits() + (1 << 16));
    let route = Route { gateway: Some(host.address4().into()), ..Route::new(Ipv4Net::from(public).into()) };
    fabric.namespace().netlink()?.replace_route(&route)?;
    translate(gateway, host, public)?;
    // Established flows would keep the old address.
    gateway.exec(["conntrack", "--flush"])?;
    Ok(public)
}

/// As on the internet, packets to other private networks and to an unassigned address vanish without an ICMP error.
fn translate(gateway: &Namespace, host: HostNumber, public: Ipv4Addr) -> Result<()> {
    let private = subnet(host).host;
    let script = format!(
        "table inet meshlab
delete table inet meshlab
table inet meshlab {{
    chain prerouting {{
        type nat hook prerouting priority -100
        ip daddr {public} dnat ip to {private}
    }}
    chain input {{
        type filter hook input priority 0
        ip daddr {} drop
    }}
    chain forward {{
        type filter hook forward priority 0
        ct status dnat accept
        ip daddr {{ 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 }} ct direction original drop
    }}
    chain postrouting {{
        type nat hook postrouting priority 100
        ip saddr {private} snat ip to {public}
    }}
}}
",
        host.address4()
    );
    Ok(gateway.run(|| nft::apply(&script))??)
}
