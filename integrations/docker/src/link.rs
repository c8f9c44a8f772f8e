//! An endpoint's veth pair. Docker moves one end into the container and configures it. The host end stays down, under a
//! provisional name, until the container's lease exists.

use std::net::IpAddr;

use meshwork_api::link::Mac;
use meshwork_sys::netlink::{InterfaceAddress, Link, Netlink, Scope, Veth};
use meshwork_sys::{sysctl, tun};

use crate::error::{Error, Result};
use crate::state::Endpoint;

/// The end that Docker moves. Network managers ignore links named `veth*`.
pub(crate) fn container_end(key: &str) -> String {
    format!("vethc{}", suffix(key))
}

fn provisional_host_end(key: &str) -> String {
    format!("vethh{}", suffix(key))
}

/// The end of the random key, as much as fits in a link's name.
fn suffix(key: &str) -> &str {
    key.get(key.len().saturating_sub(10)..).unwrap_or(key)
}

pub(crate) fn create(key: &str, gateways: &[IpAddr], mtu: u32, container_mac: Mac) -> Result<()> {
    let (host, container) = (provisional_host_end(key), container_end(key));
    let mut netlink = Netlink::connect()?;
    let veth =
        Veth { mtu: Some(mtu), peer_mtu: Some(mtu), peer_mac: Some(container_mac.0), ..Veth::new(&host, &container) };
    netlink.create_veth(&veth)?;
    for name in [&host, &container] {
        let end = netlink.link(name)?.ok_or_else(missing)?;
        netlink.set_offload_limits(end.index, tun::GSO_MAX_SIZE, tun::GSO_MAX_SEGMENTS)?;
        for gateway in gateways.iter().filter(|_| *name == host) {
            if gateway.is_ipv6() {
                sysctl::write(&format!("net/ipv6/conf/{name}/disable_ipv6"), "0")?;
            }
            let net = (*gateway).into();
            netlink.add_address(end.index, &InterfaceAddress { net, scope: Scope::Link, nodad: gateway.is_ipv6() })?;
        }
    }
    Ok(())
}

/// Gives the host end the name by which `meshd` finds it.
pub(crate) fn rename(key: &str, host_interface: &str) -> Result<()> {
    let mut netlink = Netlink::connect()?;
    match netlink.link(&provisional_host_end(key))? {
        Some(link) => Ok(netlink.rename(link.index, host_interface)?),
        None => netlink.link(host_interface)?.map(drop).ok_or_else(missing),
    }
}

pub(crate) fn exists(key: &str, endpoint: &Endpoint) -> Result<bool> {
    Ok(find(&mut Netlink::connect()?, key, endpoint)?.is_some())
}

pub(crate) fn remove(key: &str, endpoint: &Endpoint) -> Result<()> {
    let mut netlink = Netlink::connect()?;
    let Some(link) = find(&mut netlink, key, endpoint)? else { return Ok(()) };
    Ok(netlink.delete_link(&link.name)?)
}

fn find(netlink: &mut Netlink, key: &str, endpoint: &Endpoint) -> Result<Option<Link>> {
    Ok(match (netlink.link(&provisional_host_end(key))?, &endpoint.host_interface) {
        (None, Some(name)) => netlink.link(name)?,
        (provisional, _) => provisional,
    })
}

fn missing() -> Error {
    Error::Invalid("the container's link was deleted; restart the container".to_owned())
}
