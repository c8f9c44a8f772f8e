//! Per-host NAT gateways.
//!
//! The gateway takes the host's underlay addresses. As on home networks, every host behind NAT has
//! the same private address. The gateway admits replies, plus whatever its [`Nat`] type allows. It
//! does not forward IPv6.
//!
//! ```text
//! fabric, hN ── eth0, NAT router, inside ── eth0, host
//!         198.18.0.x                    192.168.1.x
//! ```

use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use meshwork_sys::netlink::{InterfaceAddress, Netlink, Route, Scope, Veth};
use meshwork_sys::nft;

use crate::error::{Error, Result};
use crate::net::namespace::Namespace;
use crate::net::topology::{HOST_LINK, HostNumber, LabName};

/// The gateway's interface towards its host.
const INSIDE_LINK: &str = "inside";
/// Private addresses of the gateway and the host.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 1);
const PRIVATE: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 2);
const PREFIX: u8 = 24;

/// The addresses on the link between a gateway and its host.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Subnet {
    pub(crate) gateway: Ipv4Addr,
    pub(crate) host: Ipv4Addr,
}

/// The subnet behind every [`Nat`].
pub(crate) const HOME: Subnet = Subnet { gateway: GATEWAY, host: PRIVATE };

/// NAT mapping and filtering behaviour (RFC 4787).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nat {
    /// Endpoint-independent mapping and filtering.
    FullCone,
    /// Endpoint-independent mapping with address-dependent filtering.
    Restricted,
    /// Endpoint-independent mapping with address- and port-dependent filtering, as in most home routers. Hole punching
    /// works between two of these.
    PortRestricted,
    /// A random, unpredictable external port for each destination address and port.
    Symmetric,
}

impl Nat {
    /// Source ports are preserved, so admitted inbound traffic is forwarded to the same port.
    fn table(self) -> String {
        let ports = if self == Self::Symmetric { "fully-random" } else { "" };
        let (remembers, lets_in) = match self {
            Self::FullCone => ("add @open { udp sport }", format!("udp dport @open dnat ip to {PRIVATE}")),
            Self::Restricted => {
                let known = format!("ip saddr . udp dport @known dnat ip to {PRIVATE}");
                ("add @known { ip daddr . udp sport }", known)
            }
            Self::PortRestricted | Self::Symmetric => ("accept", "accept".to_owned()),
        };
        format!(
            "table inet meshlab {{
    set open {{ type inet_service; flags dynamic; size 1024; }}
    set known {{ type ipv4_addr . inet_service; flags dynamic; size 1024; }}
    chain prerouting {{
        type nat hook prerouting priority -100
        iifname \"{HOST_LINK}\" meta nfproto ipv4 {lets_in}
    }}
    chain input {{
        type filter hook input priority 0
        iifname \"{HOST_LINK}\" meta l4proto udp drop
    }}
    chain postrouting {{
        type nat hook postrouting priority 100
        oifname \"{HOST_LINK}\" meta nfproto ipv4 masquerade {ports}
    }}
    chain forward {{
        type filter hook forward priority 0; policy drop
        iifname \"{INSIDE_LINK}\" meta nfproto ipv4 meta l4proto udp {remembers}
        iifname \"{INSIDE_LINK}\" accept
        ct status dnat accept
        ct state established,related accept
    }}
}}
"
        )
    }
}

/// Creates a host's NAT gateway, without links.
pub(crate) fn create(lab: &LabName, host: HostNumber, kind: Nat) -> Result<Namespace> {
    let namespace = Namespace::create(lab.nat(host))?;
    namespace.sysctl("net.ipv4.ip_forward", "1")?;
    namespace.run(|| nft::apply(&kind.table()))??;
    Ok(namespace)
}

/// Connects a host to its gateway.
pub(crate) fn attach(gateway: &Namespace, host: &Namespace, subnet: Subnet) -> Result<()> {
    let mut outer = gateway.netlink()?;
    outer.create_veth(&Veth { peer_netns: Some(&host.open()?), ..Veth::new(INSIDE_LINK, HOST_LINK) })?;
    configure(&mut outer, INSIDE_LINK, subnet.gateway)?;
    let mut inner = host.netlink()?;
    configure(&mut inner, HOST_LINK, subnet.host)?;
    Ok(inner.replace_route(&Route { gateway: Some(subnet.gateway.into()), ..Route::new(Ipv4Net::default().into()) })?)
}

/// Removes the link to the host.
pub(crate) fn detach(gateway: &Namespace) -> Result<()> {
    Ok(gateway.netlink()?.delete_link(INSIDE_LINK)?)
}

fn configure(netlink: &mut Netlink, link: &str, address: Ipv4Addr) -> Result<()> {
    let index = netlink.link(link)?.map(|found| found.index);
    let index = index.ok_or_else(|| Error::Unproven(format!("link {link} disappeared during NAT setup")))?;
    let net = IpNet::new_assert(address.into(), PREFIX);
    netlink.add_address(index, &InterfaceAddress { net, scope: Scope::Global, nodad: true })?;
    Ok(netlink.set_up(index)?)
}
