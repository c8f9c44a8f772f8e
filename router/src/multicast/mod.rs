//! Multicast subscriptions (sans-I/O). Local ones are learned by IGMP/MLD snooping and published; together with those of
//! peers they form the tunnel's forwarding table.

mod published;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use meshwork_api::model::{API_VERSION, Group, GroupSender, Multicast};
use meshwork_api::quota::Overflow;
use meshwork_ipam::Leases;
use meshwork_multicast::{Interest, Snooper};
use meshwork_tunnel::{BROADCAST, HOST, Listeners, MulticastTable, SenderTraffic, Verdicts};
use meshwork_wire::PeerId;
use meshwork_wire::record::{Groups, PodKey};

use self::published::{Published, record, within_quota};
use crate::config::Multicast as Mode;
use crate::datapath::pods::LocalPods;
use crate::ipam::allocator::View;
use crate::ipam::holders::describe_lease;
use crate::membership::{Mesh, OwnedStore, StoreWriter};

#[derive(Default)]
pub(crate) struct Subscriptions {
    is_enabled: bool,
    has_broadcast: bool,
    /// Links are identified by their interface index.
    snooper: Snooper<u32>,
    links: BTreeMap<u32, Link>,
    index_cache: BTreeMap<String, u32>,
    remote: BTreeMap<PeerId, BTreeMap<IpAddr, Interest>>,
    published: Published,
    /// The number of local groups that do not fit in gossip, and their pods.
    unpublished: usize,
    overflows: Vec<Overflow>,
    verdicts: Option<Arc<Verdicts>>,
    table_dirty: bool,
    links_dirty: bool,
}

#[derive(PartialEq)]
struct Link {
    name: String,
    /// `None` for the host.
    pod: Option<PodKey>,
    /// The pod's namespace and name.
    owner: (String, String),
    sources: BTreeSet<IpAddr>,
}

impl OwnedStore for Groups {
    type Writer = Subscriptions;
}

impl Subscriptions {
    /// With `fail_closed`, nothing passes until the policy controller has answered.
    pub(crate) fn new(mode: Mode, fail_closed: bool) -> Self {
        let (is_enabled, has_broadcast) = (mode != Mode::Off, mode == Mode::Broadcast);
        Self { is_enabled, has_broadcast, verdicts: fail_closed.then(Arc::default), ..Self::default() }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.snooper.poll_timeout().into_iter().chain(self.published.poll_timeout()).min()
    }

    /// Pod links or their addresses may have changed, or the host was exposed or hidden.
    pub(crate) fn links_changed(&mut self) {
        self.links_dirty = true;
    }

    /// A link was created, possibly replacing one of the same name.
    pub(crate) fn link_created(&mut self, name: &str) {
        self.index_cache.remove(name);
        self.links_changed();
    }

    pub(crate) fn handle_report(&mut self, now: Instant, link: u32, packet: &[u8]) {
        self.snooper.handle(link, packet, now);
    }

    pub(crate) fn set_verdicts(&mut self, verdicts: Option<Arc<Verdicts>>) {
        (self.verdicts, self.table_dirty) = (verdicts, true);
    }

    /// A peer's subscriptions or state changed.
    pub(crate) fn peer_changed(&mut self, mesh: &Mesh, peer: PeerId) {
        let entries = mesh.gossip().entries_of::<Groups>(peer).filter(|_| !mesh.is_dead_or_unknown(peer));
        let groups =
            entries.map(|(group, record)| (group, Interest::in_sources(record.sources).unwrap_or(Interest::All)));
        let groups: BTreeMap<_, _> = groups.collect();
        let before = if groups.is_empty() { self.remote.remove(&peer) } else { self.remote.insert(peer, groups) };
        self.table_dirty |= before.as_ref() != self.remote.get(&peer);
    }

    /// Rereads the links if necessary and returns whether they changed. `host` is `Some` while the host is exposed.
    pub(crate) fn update_links(
        &mut self,
        now: Instant,
        pods: &LocalPods,
        view: &View,
        host: Option<&[IpAddr]>,
        mut index_of: impl FnMut(&str) -> Option<u32>,
    ) -> bool {
        if !std::mem::take(&mut self.links_dirty) || !self.is_enabled {
            return false;
        }
        let (mut links, cached) = (BTreeMap::new(), std::mem::take(&mut self.index_cache));
        for (name, addresses) in pods.linked(view) {
            let Some(index) = cached.get(&name).copied().or_else(|| index_of(&name)) else { continue };
            self.index_cache.insert(name.clone(), index);
            let pod = pods.lease_of(&name).cloned();
            let lease = pod.as_ref().and_then(|key| view.leases.get(key));
            let owner = lease.map(|lease| (lease.pod.namespace.clone(), lease.pod.name.clone())).unwrap_or_default();
            links.insert(index, Link { pod, owner, name, sources: BTreeSet::from_iter(addresses) });
        }
        if let Some(host) = host {
            links.insert(
                HOST,
                Link {
                    name: String::new(),
                    pod: None,
                    owner: Default::default(),
                    sources: host.iter().copied().collect(),
                },
            );
        }
        let changed = std::mem::replace(&mut self.links, links) != self.links;
        self.table_dirty |= changed;
        self.snooper.set_links(&self.links.keys().copied().collect(), now);
        changed
    }

    /// Runs the timers and publishes changes. Returns the forwarding table if it may have changed.
    pub(crate) fn poll_table(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>) -> Option<MulticastTable> {
        self.snooper.handle_timeout(now);
        let is_due = self.published.poll_timeout().is_some_and(|at| at <= now);
        if !(self.snooper.take_changed() | std::mem::take(&mut self.table_dirty) | is_due) {
            return None;
        }
        let local = self.local();
        let selected = within_quota(&local, self.published.room(mesh), |link| self.owner(link).0);
        self.unpublished = local.len() - selected.len();
        let refused =
            local.iter().filter(|(group, _)| !selected.contains_key(*group)).flat_map(|(_, links)| links.keys());
        let message = "some of its multicast groups get no traffic from other nodes, because its namespace has used up its \
                       share of the groups that the node announces; join fewer groups";
        self.overflows = Overflow::of_node("Pod", refused.map(|link| self.owner(*link)), message);
        for (group, interest) in self.published.update(&selected, now) {
            match interest.map(|interest| mesh.put::<Groups>(now, &group, &record(&interest))) {
                Some(Ok(())) => {}
                Some(Err(error)) => tracing::warn!(%group, %error, "failed to publish a multicast subscription"),
                None => mesh.remove::<Groups>(now, &group),
            }
        }
        let mut listeners: BTreeMap<_, _> =
            local.into_iter().map(|(group, links)| (group, Listeners { links, peers: BTreeMap::new() })).collect();
        for (node, groups) in &self.remote {
            for (group, interest) in groups {
                listeners.entry(*group).or_default().peers.insert(*node, interest.clone());
            }
        }
        let links = self.links.iter().map(|(index, link)| (*index, link.sources.clone())).collect();
        Some(MulticastTable { links, listeners, verdicts: self.verdicts.clone() })
    }

    /// IGMP and MLD queries by link. Send them after installing the table, so that the reports are received.
    pub(crate) fn take_queries(&mut self) -> impl Iterator<Item = (u32, Vec<u8>)> {
        let by_link = self.snooper.take_queries().into_iter();
        by_link.flat_map(|(link, queries)| queries.into_iter().map(move |query| (link, query)))
    }

    pub(crate) fn pod_links(&self) -> BTreeMap<u32, String> {
        self.links
            .iter()
            .filter(|(index, _)| **index != HOST)
            .map(|(index, link)| (*index, link.name.clone()))
            .collect()
    }

    pub(crate) fn overflows(&self) -> Vec<Overflow> {
        self.overflows.clone()
    }

    fn owner(&self, link: u32) -> (&str, &str) {
        self.links.get(&link).map(|link| (link.owner.0.as_str(), link.owner.1.as_str())).unwrap_or_default()
    }

    /// Local subscriptions by group and link.
    fn local(&self) -> BTreeMap<IpAddr, BTreeMap<u32, Interest>> {
        let mut wanted = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (link, group, interest) in self.snooper.groups() {
            wanted.entry(group).or_default().insert(link, interest.clone());
        }
        if self.has_broadcast && !self.links.is_empty() {
            wanted.insert(BROADCAST, self.links.keys().map(|link| (*link, Interest::All)).collect());
        }
        wanted
    }

    pub(crate) fn report(
        &self,
        mesh: &Mesh,
        leases: &Leases,
        senders: BTreeMap<(IpAddr, IpAddr), SenderTraffic>,
        mut drops: BTreeMap<&str, u64>,
    ) -> Multicast {
        let name = |link: &u32| match &self.links.get(link)?.pod {
            Some(pod) => leases.get(pod).map(describe_lease),
            None => Some("host".to_owned()),
        };
        let mut groups = BTreeMap::<IpAddr, Group>::new();
        let group = |group: IpAddr| Group { group, pods: Vec::new(), nodes: Vec::new(), senders: Vec::new() };
        let local = self.local();
        for (&address, links) in &local {
            let (pods, nodes) = (links.keys().filter_map(name).collect(), vec![mesh.nickname_or_id(mesh.me())]);
            groups.insert(address, Group { pods, nodes, ..group(address) });
        }
        for (node, subscribed) in &self.remote {
            for address in subscribed.keys() {
                groups.entry(*address).or_insert_with(|| group(*address)).nodes.push(mesh.nickname_or_id(*node));
            }
        }
        for ((source, address), traffic) in senders {
            let link = self.links.iter().find(|(_, link)| link.sources.contains(&source));
            groups.entry(address).or_insert_with(|| group(address)).senders.push(GroupSender {
                address: source,
                pod: link.and_then(|(link, _)| name(link)).unwrap_or_default(),
                packets: traffic.packets,
                bytes: traffic.bytes,
                age_s: traffic.last.elapsed().as_secs_f64(),
            });
        }
        drops.retain(|reason, _| reason.starts_with("multicast_"));
        Multicast {
            api: API_VERSION,
            enabled: self.is_enabled,
            groups: groups.into_values().collect(),
            drops: drops.into_iter().map(|(reason, count)| (reason.to_owned(), count)).collect(),
            refused: self.snooper.refused().filter_map(|(link, count)| Some((name(&link)?, count))).collect(),
            untold: self.unpublished,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Fixture;

    #[test]
    fn a_subscription_lasts_until_its_peer_is_dead() {
        let (mut net, mut subscriptions) = (Fixture::new(&[]), Subscriptions::new(Mode::Broadcast, false));
        let peer = net.join(2, &[]);
        let mut groups = |net: &mut Fixture| {
            subscriptions.peer_changed(&net.mesh, peer);
            subscriptions.poll_table(net.now, &mut net.mesh.writer()).map(|table| table.listeners.len())
        };
        net.publish::<Groups>(peer, &[239, 1, 2, 3].into(), &record(&Interest::All));
        assert_eq!(groups(&mut net), Some(1));
        net.unlink(peer);
        assert_eq!(groups(&mut net), None);
        net.run(35);
        assert_eq!(groups(&mut net), Some(0));
    }
}
