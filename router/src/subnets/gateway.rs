//! Reads how the host reaches the networks that it advertises, and keeps the known routes in the state directory. They must
//! outlast a reboot, after which a network's interface may be missing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use ipnet::IpNet;
use meshwork_sys::file::{self, Durability};
use meshwork_sys::netlink::{LOCAL_TABLE, MAIN_TABLE, Netlink};
use meshwork_wire::frame;

use super::reach::{HostRoute, HostRouting, KnownRoutes, LinkState, Reach};
use crate::datapath::kernel::{ROUTE_PROTOCOL, is_ours};
use crate::datapath::prefixes::intersects;
use crate::support::runtime_files;

/// Enough for the most routes that are remembered.
const MAX_FILE_BYTES: usize = 1 << 20;

/// The state of each advertised prefix.
pub(super) type Reaches = BTreeMap<IpNet, Reach>;

pub(super) struct Gateway {
    known: BTreeMap<IpNet, KnownRoutes>,
    saved: BTreeMap<IpNet, KnownRoutes>,
    file: PathBuf,
}

impl Gateway {
    /// Forgets the prefixes that are no longer advertised.
    pub(super) fn load(advertised: &[IpNet], file: PathBuf) -> Self {
        let saved: BTreeMap<IpNet, KnownRoutes> = runtime_files::read(&file, MAX_FILE_BYTES).unwrap_or_default();
        let known = advertised.iter().map(|prefix| (*prefix, saved.get(prefix).cloned().unwrap_or_default()));
        Self { known: known.collect(), saved, file }
    }

    /// Until the host has been read, nothing counts as reachable.
    pub(super) fn unread(&self) -> Reaches {
        self.reaches(&HostRouting::default())
    }

    /// Blocks.
    pub(super) fn refresh(&mut self, netlink: &mut Netlink) -> meshwork_sys::Result<Reaches> {
        let host = if self.known.is_empty() { HostRouting::default() } else { self.read(netlink)? };
        self.known.iter_mut().for_each(|(prefix, known)| host.learn(*prefix, known));
        if self.known != self.saved {
            match file::replace(&self.file, &frame::encode(&self.known), file::PRIVATE, Durability::Durable) {
                Ok(()) => self.saved.clone_from(&self.known),
                Err(error) => tracing::warn!(%error, "failed to save the routes to the advertised networks; retrying"),
            }
        }
        Ok(self.reaches(&host))
    }

    fn reaches(&self, host: &HostRouting) -> Reaches {
        self.known.iter().map(|(prefix, known)| (*prefix, host.reach(*prefix, known))).collect()
    }

    fn read(&self, netlink: &mut Netlink) -> meshwork_sys::Result<HostRouting> {
        let (mut host, mut names) = (HostRouting::default(), BTreeMap::new());
        // An nft script cannot quote these characters.
        for link in netlink.links()?.into_iter().filter(|it| !is_ours(&it.name) && !it.name.contains(['"', '*'])) {
            let state = match (link.up, link.running) {
                (false, _) => LinkState::Down,
                (true, false) => LinkState::NoCarrier,
                (true, true) => LinkState::Running,
            };
            host.links.insert(link.name.clone(), state);
            names.insert(link.index, link.name);
        }
        let is_relevant = |network: IpNet| self.known.keys().any(|prefix| intersects(*prefix, network));
        for (index, address) in netlink.all_addresses()?.into_iter().filter(|(_, it)| is_relevant(it.net.trunc())) {
            host.addresses.extend(names.get(&index).map(|name| (address.net, name.clone())));
        }
        let foreign = netlink.rules()?.into_iter().filter(|rule| rule.protocol != ROUTE_PROTOCOL);
        let tables = foreign.filter_map(|rule| rule.table).filter(|table| *table != LOCAL_TABLE);
        for table in BTreeSet::from_iter(tables.chain([MAIN_TABLE])) {
            for route in netlink.table_routes(table)?.into_iter().filter(|route| is_relevant(route.destination)) {
                let (destination, is_main) = (route.destination, table == MAIN_TABLE);
                let outputs = route.outputs.iter().filter_map(|index| names.get(index).cloned()).map(Some);
                let interfaces = outputs.chain(route.outputs.is_empty().then_some(None));
                host.routes.extend(interfaces.map(|interface| HostRoute { destination, interface, is_main }));
            }
        }
        Ok(host)
    }
}
