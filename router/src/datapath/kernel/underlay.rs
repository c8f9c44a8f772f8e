//! Reads the host's addresses and MTU, and prepares the host at startup.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use meshwork_sys::capability::{self, Capability};
use meshwork_sys::netlink::{InterfaceAddress, MAIN_TABLE, Netlink, RouteFilter, Scope};
use meshwork_sys::{Result, tun};

use super::overlap::overlaps;
use super::uplink::{self, Interface};
use super::{GATEWAY4, POD_LINK_PREFIX, TUN_NAME, host_prefix, is_ours, sysctls};
pub use crate::config::has_ipv6;
use crate::config::{Config, ENCAPSULATION_BUDGET, Listen, MIN_POD_MTU};

/// Ethernet's MTU, assumed if no uplink is found.
const DEFAULT_MTU: u32 = 1500;

/// Name servers of the host (resolv.conf(5)).
const RESOLV_CONF: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// Read limit for each of these files.
const MAX_RESOLV_CONF_BYTES: u64 = 64 * 1024;

/// The host's own network configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// Addresses to advertise, the uplink's first. Container bridges such as `docker0` are omitted.
    pub addresses: Vec<IpAddr>,
    /// MTU of the uplink.
    pub mtu: u32,
    /// Foreign interfaces with our pod link prefix, which the guard treats as pods.
    pub misnamed: Vec<String>,
    /// Descriptions of host routes, addresses and resolvers that overlap the overlay.
    pub overlaps: Vec<String>,
}

impl Underlay {
    /// Reads interfaces and addresses, and checks them for overlap with `ranges`.
    ///
    /// # Errors
    /// A kernel request failed.
    pub fn read(netlink: &mut Netlink, ranges: &[IpNet]) -> Result<Self> {
        Self::read_preferring(netlink, ranges, &[])
    }

    /// Like [`Self::read`], but an interface that holds a `--listen` or `--advertise` address is the uplink. The reader takes the
    /// ranges of connected meshes.
    pub(crate) fn reader(config: &Config) -> impl Fn(&mut Netlink, &[IpNet]) -> Result<Self> + use<> {
        let configured: Vec<_> = match config.listen {
            Listen::Exactly(address) if !address.ip().is_unspecified() => vec![address.ip()],
            _ => config.advertise.iter().map(SocketAddr::ip).collect(),
        };
        let ranges = config.overlay_ranges();
        move |netlink, connected| Self::read_preferring(netlink, &[&ranges, connected].concat(), &configured)
    }

    fn read_preferring(netlink: &mut Netlink, ranges: &[IpNet], configured: &[IpAddr]) -> Result<Self> {
        let mut defaults = netlink.table_routes(MAIN_TABLE)?;
        defaults.retain(|route| route.destination.prefix_len() == 0);
        let (mut interfaces, mut misnamed) = (Vec::new(), Vec::new());
        let (mut held, mut names) = (Vec::new(), BTreeMap::new());
        for link in netlink.links()? {
            names.insert(link.index, link.name.clone());
            if !link.up || link.name == "lo" || is_ours(&link.name) {
                continue;
            }
            if link.name.starts_with(POD_LINK_PREFIX) {
                misnamed.push(link.name.clone());
            }
            let found = netlink.addresses(link.index)?.into_iter().filter(|address| address.scope == Scope::Global);
            let in_overlay = |address: &IpAddr| ranges.iter().any(|range| range.contains(address));
            let (inside, addresses): (Vec<_>, Vec<_>) = found.map(|address| address.net.addr()).partition(in_overlay);
            held.extend(inside.into_iter().map(|address| (address, link.name.clone())));
            let defaults = defaults.iter().filter(|route| route.outputs.contains(&link.index));
            interfaces.push(Interface {
                name: link.name,
                mtu: link.mtu,
                has_carrier: link.running,
                is_internal: matches!(link.kind.as_deref(), Some("bridge" | "dummy")),
                is_tunnel: link.kind.is_some() && link.mac.is_none(),
                is_configured: addresses.iter().any(|address| configured.contains(address)),
                default_route: defaults.map(|route| (route.destination.addr().is_ipv6(), route.metric)).min(),
                addresses,
            });
        }
        let (addresses, mtu) = (uplink::addresses(&interfaces), uplink::mtu(&interfaces));
        let routes = netlink.routes(RouteFilter::default())?;
        let overlaps = overlaps(ranges, &routes, &names, &held, &resolver_configuration());
        Ok(Self { addresses, mtu: mtu.unwrap_or(DEFAULT_MTU), misnamed, overlaps })
    }

    /// The largest pod packet that fits the underlay MTU after encapsulation.
    #[must_use]
    pub fn pod_mtu(&self) -> u32 {
        self.mtu.saturating_sub(ENCAPSULATION_BUDGET).max(MIN_POD_MTU)
    }

    /// The endpoints to advertise for this listen address.
    #[must_use]
    pub fn endpoints(&self, listen: SocketAddr) -> Vec<SocketAddr> {
        let listening = |address: &&IpAddr| match listen.ip() {
            IpAddr::V6(any) if any.is_unspecified() => true,
            IpAddr::V4(any) if any.is_unspecified() => address.is_ipv4(),
            one => **address == one,
        };
        self.addresses.iter().filter(listening).map(|address| SocketAddr::new(*address, listen.port())).collect()
    }
}

/// Names of the required capabilities that this process lacks.
///
/// # Errors
/// A kernel request failed.
pub fn missing_capabilities() -> Result<Vec<String>> {
    let missing = capability::missing(&[Capability::NetAdmin, Capability::NetRaw])?;
    Ok(missing.into_iter().map(|capability| capability.to_string()).collect())
}

/// Enables IP forwarding and assigns the pods' gateway to `lo`.
///
/// # Errors
/// A kernel request failed.
pub fn prepare(netlink: &mut Netlink) -> Result<()> {
    sysctls::configure_host()?;
    if let Some(lo) = netlink.link("lo")? {
        netlink.add_address(lo.index, &gateway())?;
    }
    Ok(())
}

/// The pods' IPv4 gateway.
pub(super) fn gateway() -> InterfaceAddress {
    on_loopback(GATEWAY4.into())
}

/// A host-scoped address for `lo`.
pub(super) fn on_loopback(address: IpAddr) -> InterfaceAddress {
    InterfaceAddress { net: host_prefix(address), scope: Scope::Host, nodad: address.is_ipv6() }
}

/// Configures the TUN after it has been created.
///
/// # Errors
/// A kernel request failed.
pub fn prepare_tun(netlink: &mut Netlink) -> Result<()> {
    let Some(device) = netlink.link(TUN_NAME)? else { return Ok(()) };
    sysctls::configure_device(TUN_NAME)?;
    netlink.set_offload_limits(device.index, tun::GSO_MAX_SIZE, tun::GSO_MAX_SEGMENTS)?;
    if has_ipv6() {
        netlink.set_address_generation_none(device.index)?;
    }
    Ok(())
}

/// The host's resolver configurations, one after the other. A missing file lists no resolvers.
pub(crate) fn resolver_configuration() -> String {
    RESOLV_CONF.map(|file| read_resolv_conf(file).unwrap_or_default()).join("\n")
}

/// Reads a resolver configuration, truncated to the size limit.
fn read_resolv_conf(file: &str) -> io::Result<String> {
    let mut text = Vec::new();
    File::open(file)?.take(MAX_RESOLV_CONF_BYTES).read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}
