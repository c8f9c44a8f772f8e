//! Maintains the tunnel's peer table, recomputing only the peers that changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::model::Path;
use meshwork_gossip::MemberState;
use meshwork_gossip::limits::FULL_MESH;
use meshwork_tunnel::{TunnelPeer, is_stream_address, stream_address};
use meshwork_wire::PeerId;
use meshwork_wire::host::HostRecord;

use super::on_demand::OnDemand;
use crate::floating::Holders;
use crate::ipam::allocator::View;
use crate::ipam::owners::{Owners, addresses_of};
use crate::membership::Mesh;
use crate::peering::links::Links;

/// Up to this many nodes, sessions are opened in advance. In larger meshes, traffic opens them.
const MAX_EAGER_NODES: usize = 32;

/// Beyond a full mesh, they wait until no node has joined for this long. A mass start would outgrow them at once.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct TunnelPeers {
    peers: BTreeMap<PeerId, TunnelPeer>,
    changed: BTreeSet<PeerId>,
    owners: Owners,
    hosts: BTreeMap<PeerId, HostRecord>,
    /// The monitored advertisers, each with the subnets that are routed to it.
    advertisers: BTreeMap<PeerId, Vec<IpNet>>,
    floating: Holders,
    on_demand: OnDemand,
    nodes: usize,
    growing_until: Option<Instant>,
}

impl TunnelPeers {
    /// A peer's state, record, admission or control link changed.
    pub(crate) fn peer_changed(&mut self, peer: PeerId) {
        self.changed.insert(peer);
    }

    /// Sets the host addresses that each peer may use inside the tunnel.
    pub(crate) fn set_hosts(&mut self, hosts: &BTreeMap<PeerId, HostRecord>) {
        if self.hosts != *hosts {
            self.changed.extend(differences(&self.hosts, hosts));
            self.hosts.clone_from(hosts);
        }
    }

    /// Sets the subnet routes. Sessions to `monitored` advertisers stay open in a mesh of any size.
    pub(crate) fn set_subnets(&mut self, routes: &BTreeMap<IpNet, PeerId>, monitored: &BTreeSet<PeerId>) {
        let mut advertisers: BTreeMap<_, _> = monitored.iter().map(|peer| (*peer, Vec::new())).collect();
        routes.iter().for_each(|(prefix, peer)| advertisers.entry(*peer).or_default().push(*prefix));
        self.changed.extend(differences(&self.advertisers, &advertisers));
        self.advertisers = advertisers;
    }

    pub(crate) fn set_floating(&mut self, floating: Holders) {
        for (address, holder) in self.floating.differences(&floating) {
            self.changed.extend(self.owners.owner(address).into_iter().chain([holder]));
        }
        self.floating = floating;
    }

    /// Takes a sample of all paths. Returns whether that changes which sessions are kept open.
    pub(crate) fn paths_sampled(&mut self, now: Instant, paths: &[Path]) -> bool {
        let changed = self.on_demand.update(now, if self.nodes <= MAX_EAGER_NODES { paths } else { &[] });
        self.changed.extend(&changed);
        !changed.is_empty()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.growing_until
    }

    /// Returns whether postponed sessions are to be opened.
    pub(crate) fn handle_timeout(&mut self, now: Instant) -> bool {
        let is_due = self.growing_until.take_if(|until| now >= *until).is_some();
        if is_due {
            self.changed.extend(self.peers.keys());
        }
        is_due
    }

    /// The peers to add or update, and those to remove.
    pub(crate) fn take_changes(
        &mut self,
        now: Instant,
        mesh: &Mesh,
        view: &View,
        links: &Links,
    ) -> (Vec<TunnelPeer>, Vec<PeerId>) {
        self.changed.extend(self.owners.update(view));
        let before = std::mem::replace(&mut self.nodes, mesh.records().len());
        let is_small = self.nodes <= MAX_EAGER_NODES;
        if is_small && self.nodes > before.max(FULL_MESH + 1) {
            self.growing_until = Some(now + GROWTH_TIMEOUT);
        }
        if is_small != (before <= MAX_EAGER_NODES) {
            self.changed.extend(self.peers.keys());
        }
        let (mut changed, mut removed) = (Vec::new(), Vec::new());
        for id in std::mem::take(&mut self.changed) {
            let eager = is_small
                && !self.on_demand.contains(id)
                && (self.growing_until.is_none() || self.peers.get(&id).is_some_and(|peer| peer.eager));
            let peer = tunnel_peer(mesh, view, links, id).map(|mut peer| {
                let host = self.hosts.get(&id).into_iter().flat_map(|host| &host.addresses);
                // After a takeover, the first IPv4 prefix replaces the inherited ones, so it must wait for the peer's blocks.
                let awaits_blocks = !peer.prefixes.iter().any(|prefix| prefix.addr().is_ipv4())
                    && mesh.record(id).is_some_and(|record| record.overlay.iter().any(std::net::IpAddr::is_ipv4));
                let subnets = self.advertisers.get(&id);
                let extra = host.copied().map(IpNet::from).chain(subnets.into_iter().flatten().copied());
                if !awaits_blocks {
                    peer.prefixes = Vec::from_iter(self.floating.apply(id, BTreeSet::from_iter(peer.prefixes)));
                }
                peer.prefixes.extend(extra.filter(|prefix| prefix.addr().is_ipv6() || !awaits_blocks));
                // A session on a TCP connection is kept open, because its probes find out when UDP works again.
                TunnelPeer { eager: peer.eager && (eager || links.stream(id).is_some()) || subnets.is_some(), ..peer }
            });
            match peer {
                Some(peer) if self.peers.get(&id) == Some(&peer) => {}
                Some(peer) => {
                    self.peers.insert(id, peer.clone());
                    changed.push(peer);
                }
                // A peer that the tunnel inherited in a takeover is not in this table, and so is kept.
                None => removed.extend(self.peers.remove(&id).map(|_| id)),
            }
        }
        (changed, removed)
    }
}

/// The peers whose entries differ.
fn differences<T: PartialEq>(old: &BTreeMap<PeerId, T>, new: &BTreeMap<PeerId, T>) -> Vec<PeerId> {
    old.keys().chain(new.keys()).copied().filter(|peer| old.get(peer) != new.get(peer)).collect()
}

fn tunnel_peer(mesh: &Mesh, view: &View, links: &Links, id: PeerId) -> Option<TunnelPeer> {
    let (member, record) = (mesh.gossip().member(id).filter(|_| mesh.is_active(id))?, mesh.record(id)?);
    // The control link's address goes first: it is known to work, at least for the side that dialled.
    let linked = links.address(id).filter(|address| !is_stream_address(*address));
    let stream = links.stream(id).map(|_| stream_address(id));
    let advertised = record.endpoints.iter().copied().filter(|endpoint| Some(*endpoint) != linked);
    Some(TunnelPeer {
        id,
        noise_key: record.noise_key,
        prefers_aes: record.prefers_aes,
        incarnation: member.incarnation,
        endpoints: linked.into_iter().chain(stream).chain(advertised).collect(),
        prefixes: Vec::from_iter(addresses_of(mesh, view, id)),
        eager: member.state == MemberState::Alive,
        limited: mesh.trust().cluster_keys(id).to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, ring};

    #[test]
    fn a_peer_follows_its_blocks_and_stays_while_unreachable() {
        let (mut net, mut table, links) = (Fixture::new(&[]), TunnelPeers::default(), Links::default());
        let peer = net.join(2, &[]);
        table.peer_changed(peer);
        assert!(table.take_changes(net.now, &net.mesh, &ring(&[]), &links).0[0].eager);
        let view = ring(&[(peer, "10.32.2.0/24")]);
        assert_eq!(table.take_changes(net.now, &net.mesh, &view, &links).0[0].prefixes.len(), 1);
        net.unlink(peer);
        table.peer_changed(peer);
        assert!(!table.take_changes(net.now, &net.mesh, &view, &links).0[0].eager);
    }

    #[test]
    fn a_floating_address_in_a_block_of_its_own_has_one_peer() {
        let (mut net, mut table, links) = (Fixture::new(&[]), TunnelPeers::default(), Links::default());
        let (owner, holder) = (net.join(2, &[]), net.join(3, &[]));
        let view = ring(&[(owner, "10.32.0.11/32"), (holder, "10.32.2.0/24")]);
        let single: IpNet = "10.32.0.11/32".parse().unwrap();
        let steps =
            [(None, Some(owner)), (Some(holder), Some(holder)), (Some(net.mesh.me()), None), (None, Some(owner))];
        for (held_by, routed_to) in steps {
            table.set_floating(Holders(held_by.map(|node| (single.addr(), node)).into_iter().collect()));
            table.take_changes(net.now, &net.mesh, &view, &links);
            let peers = table.peers.values().filter(|peer| peer.prefixes.contains(&single));
            assert_eq!(peers.map(|peer| peer.id).collect::<Vec<_>>(), Vec::from_iter(routed_to));
        }
    }

    #[test]
    fn a_join_updates_one_peer_except_when_it_ends_eager_sessions() {
        let (mut net, mut table, links) = (Fixture::new(&[]), TunnelPeers::default(), Links::default());
        for nodes in 2..=MAX_EAGER_NODES + 2 {
            let peer = net.join(u8::try_from(nodes).unwrap(), &[]);
            table.peer_changed(peer);
            let (mut changed, _) = table.take_changes(net.now, &net.mesh, &ring(&[]), &links);
            if (FULL_MESH + 2..=MAX_EAGER_NODES).contains(&nodes) {
                assert!(
                    matches!(&changed[..], [peer] if !peer.eager) && table.handle_timeout(net.now + GROWTH_TIMEOUT)
                );
                (changed, _) = table.take_changes(net.now + GROWTH_TIMEOUT, &net.mesh, &ring(&[]), &links);
            }
            assert_eq!(changed.len(), if nodes == MAX_EAGER_NODES + 1 { MAX_EAGER_NODES } else { 1 });
            assert!(changed.iter().all(|peer| peer.eager == (nodes <= MAX_EAGER_NODES)));
            table.peer_changed(peer);
            assert_eq!(table.take_changes(net.now, &net.mesh, &ring(&[]), &links), (Vec::new(), Vec::new()));
        }
        let standby = *table.peers.keys().next().unwrap();
        table.set_subnets(&BTreeMap::new(), &BTreeSet::from([standby]));
        let (changed, _) = table.take_changes(net.now, &net.mesh, &ring(&[]), &links);
        assert!(matches!(&changed[..], [peer] if peer.eager), "an advertiser's session stays open");
    }
}
