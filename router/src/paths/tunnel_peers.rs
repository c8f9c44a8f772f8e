//! Maintains the tunnel's peer table, recomputing only the peers that changed.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use meshwork_gossip::MemberState;
use meshwork_tunnel::TunnelPeer;
use meshwork_wire::PeerId;
use meshwork_wire::host::HostRecord;

use crate::ipam::allocator::View;
use crate::ipam::owners::{Owners, prefixes_of};
use crate::membership::Mesh;
use crate::peering::links::Links;

/// Up to this many nodes, sessions are opened in advance. In larger meshes, traffic opens them.
const MAX_EAGER_NODES: usize = 32;

#[derive(Default)]
pub(crate) struct TunnelPeers {
    peers: BTreeMap<PeerId, TunnelPeer>,
    changed: BTreeSet<PeerId>,
    owners: Owners,
    hosts: BTreeMap<PeerId, HostRecord>,
    is_small: bool,
}

impl TunnelPeers {
    /// A peer's state, record, admission or control link changed.
    pub(crate) fn peer_changed(&mut self, peer: PeerId) {
        self.changed.insert(peer);
    }

    /// Sets the host addresses that each peer may use inside the tunnel.
    pub(crate) fn set_hosts(&mut self, hosts: &BTreeMap<PeerId, HostRecord>) {
        if self.hosts != *hosts {
            let old = std::mem::replace(&mut self.hosts, hosts.clone());
            self.changed.extend(old.keys().chain(hosts.keys()).filter(|peer| old.get(*peer) != hosts.get(*peer)));
        }
    }

    /// The peers to add or update, and those to remove.
    pub(crate) fn take_changes(&mut self, mesh: &Mesh, view: &View, links: &Links) -> (Vec<TunnelPeer>, Vec<PeerId>) {
        self.changed.extend(self.owners.update(view));
        let is_small = mesh.records().len() <= MAX_EAGER_NODES;
        if std::mem::replace(&mut self.is_small, is_small) != is_small {
            self.changed.extend(self.peers.keys());
        }
        let (mut changed, mut removed) = (Vec::new(), Vec::new());
        for id in std::mem::take(&mut self.changed) {
            let peer = tunnel_peer(mesh, view, links, id).map(|mut peer| {
                let host = self.hosts.get(&id).into_iter().flat_map(|host| &host.addresses);
                // After a takeover, the first IPv4 prefix replaces the inherited ones, so it must wait for the peer's blocks.
                let awaits_blocks = !peer.prefixes.iter().any(|prefix| prefix.addr().is_ipv4())
                    && mesh.record(id).is_some_and(|record| record.overlay.iter().any(std::net::IpAddr::is_ipv4));
                peer.prefixes
                    .extend(host.copied().filter(|address| address.is_ipv6() || !awaits_blocks).map(IpNet::from));
                TunnelPeer { eager: peer.eager && is_small, ..peer }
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

fn tunnel_peer(mesh: &Mesh, view: &View, links: &Links, id: PeerId) -> Option<TunnelPeer> {
    let (member, record) = (mesh.gossip().member(id).filter(|_| mesh.is_active(id))?, mesh.record(id)?);
    // The control link's address goes first: it is known to work, at least for the side that dialled.
    let linked = links.address(id);
    let advertised = record.endpoints.iter().copied().filter(|endpoint| Some(*endpoint) != linked);
    Some(TunnelPeer {
        id,
        noise_key: record.noise_key,
        prefers_aes: record.prefers_aes,
        incarnation: member.incarnation,
        endpoints: linked.into_iter().chain(advertised).collect(),
        prefixes: Vec::from_iter(prefixes_of(mesh.config(), view, id)),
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
        assert!(table.take_changes(&net.mesh, &ring(&[]), &links).0[0].eager);
        let view = ring(&[(peer, "10.32.2.0/24")]);
        assert_eq!(table.take_changes(&net.mesh, &view, &links).0[0].prefixes.len(), 1);
        net.unlink(peer);
        table.peer_changed(peer);
        assert!(!table.take_changes(&net.mesh, &view, &links).0[0].eager);
    }

    #[test]
    fn a_join_updates_one_peer_except_when_it_ends_eager_sessions() {
        let (mut net, mut table, links) = (Fixture::new(&[]), TunnelPeers::default(), Links::default());
        for nodes in 2..=MAX_EAGER_NODES + 2 {
            let peer = net.join(u8::try_from(nodes).unwrap(), &[]);
            table.peer_changed(peer);
            let (changed, _) = table.take_changes(&net.mesh, &ring(&[]), &links);
            assert_eq!(changed.len(), if nodes == MAX_EAGER_NODES + 1 { MAX_EAGER_NODES } else { 1 });
            assert!(changed.iter().all(|peer| peer.eager == (nodes <= MAX_EAGER_NODES)));
            table.peer_changed(peer);
            assert_eq!(table.take_changes(&net.mesh, &ring(&[]), &links), (Vec::new(), Vec::new()));
        }
    }
}
