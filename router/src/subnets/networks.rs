//! Reads the networks that the host is attached to, which no subnet route may capture, and the state of those that it
//! advertises.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use ipnet::IpNet;
use meshwork_sys::netlink::{Netlink, RouteFilter};

use super::gateway::{Gateway, Reaches};
use crate::config::AcceptRule;
use crate::datapath::kernel::is_ours;
use crate::datapath::prefixes::intersects;

/// Prefixes with their interface names.
pub(super) type Networks = BTreeMap<IpNet, String>;

/// The host's networks within the accepted and advertised ranges. Clones share the latest reading.
#[derive(Clone)]
pub(crate) struct HostNetworks {
    ranges: Vec<IpNet>,
    latest: Arc<Mutex<Networks>>,
    /// Locked during a whole reading, so the event loop uses `reaches`.
    gateway: Arc<Mutex<Gateway>>,
    reaches: Arc<Mutex<Reaches>>,
}

impl HostNetworks {
    pub(super) fn new(rules: &[AcceptRule], gateway: Gateway) -> Self {
        let (reaches, gateway) = (Arc::new(Mutex::new(gateway.unread())), Arc::new(Mutex::new(gateway)));
        Self { ranges: rules.iter().map(|rule| rule.range).collect(), latest: Arc::default(), gateway, reaches }
    }

    /// Reads interface prefixes and gateways. The destinations of other routes do not count, so a pushed route takes nothing
    /// out of the tunnel. An interface prefix does: a DHCP server, router or VPN that assigns one over an accepted range
    /// removes both the route and the guard for those addresses.
    pub(crate) fn refresh(&self, netlink: &mut Netlink) -> meshwork_sys::Result<()> {
        let reaches = self.gateway.lock().unwrap_or_else(PoisonError::into_inner).refresh(netlink)?;
        *self.reaches.lock().unwrap_or_else(PoisonError::into_inner) = reaches;
        if self.ranges.is_empty() {
            return Ok(());
        }
        let links = netlink.links()?.into_iter().filter(|link| link.up && !is_ours(&link.name));
        let names: BTreeMap<u32, String> = links.map(|link| (link.index, link.name)).collect();
        let addresses = netlink.all_addresses()?.into_iter().map(|(index, address)| (index, address.net.trunc()));
        let routes = netlink.routes(RouteFilter::default())?;
        let gateways = routes.iter().filter_map(|route| Some((route.output?, route.gateway?.into())));
        let relevant =
            addresses.chain(gateways).filter(|(_, net)| self.ranges.iter().any(|range| intersects(*range, *net)));
        let networks = relevant.filter_map(|(index, network)| Some((network, names.get(&index)?.clone()))).collect();
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner) = networks;
        Ok(())
    }

    pub(super) fn reaches(&self) -> Reaches {
        self.reaches.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn latest(&self) -> Networks {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
