//! Decides which host addresses the overlay carries, and for which node.
//!
//! Kubernetes nodes and nodes with `--node-encryption` publish their addresses. A claim counts only within the node's own
//! cluster, and only if it is unique: nodes behind different NATs can have the same address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use meshwork_api::fault::{Fault, code};
use meshwork_wire::PeerId;
use meshwork_wire::host::{HostRecord, Hosts};

use super::kernel::node_traffic::NodeTraffic;
use super::kernel::ruleset::Ip;
use crate::config::{Config, ExemptPort};
use crate::membership::{MAX_ENDPOINTS, Mesh, OwnedStore, StoreWriter};
use crate::support::saved_file::SavedFile;

const FILE_NAME: &str = "encrypted-hosts";
/// Enough for gossip's member limit, with the most addresses on each.
const MAX_FILE_BYTES: usize = 4 << 20;

/// The number of peers that a fault names. It has no total, which would cause an event at every step of a rollout.
const MAX_NAMED_PEERS: usize = 3;

/// How long a new node assumes that a peer with its own address is the machine that it replaces. By then, that one is unreachable.
const JOINING_TIME: Duration = Duration::from_secs(15);

pub(crate) struct NodeAddresses {
    enabled: bool,
    /// `None` without node encryption.
    exempt_ports: Option<Vec<ExemptPort>>,
    /// Includes this node's record.
    records: BTreeMap<PeerId, HostRecord>,
    /// The peers that node encryption covers. They are saved, so that it fails closed until gossip knows them again.
    covered: BTreeMap<PeerId, HostRecord>,
    file: SavedFile,
    /// The families in which this node has ever published an address.
    families: Vec<Ip>,
    has_synced: bool,
    /// Whether node encryption covered no peer before this process, and [`JOINING_TIME`] has not passed since `synced_at`.
    is_joining: bool,
    synced_at: Option<Instant>,
    /// The peers of this cluster that node encryption does not cover.
    uncovered: Vec<PeerId>,
    /// The duplicate addresses that were last logged.
    duplicates: Vec<IpAddr>,
}

impl OwnedStore for Hosts {
    type Writer = NodeAddresses;
}

impl NodeAddresses {
    pub(crate) fn new(config: &Config, exempt_ports: Option<Vec<ExemptPort>>) -> Self {
        let enabled = !config.node_uid.is_empty() || exempt_ports.is_some();
        let (file, mut covered) =
            SavedFile::open::<BTreeMap<_, HostRecord>>(config.state_dir.join(FILE_NAME), MAX_FILE_BYTES);
        // The settings may have changed since the file was written.
        covered.values_mut().for_each(|record| record.addresses.retain(|address| is_host_address(config, *address)));
        if exempt_ports.is_none() && !std::mem::take(&mut covered).is_empty() {
            file.mark_outdated();
        }
        Self {
            enabled,
            is_joining: exempt_ports.is_some() && covered.is_empty(),
            synced_at: None,
            exempt_ports,
            records: BTreeMap::new(),
            covered,
            file,
            families: Vec::new(),
            has_synced: false,
            uncovered: Vec::new(),
            duplicates: Vec::new(),
        }
    }

    pub(crate) fn encrypts(&self) -> bool {
        self.exempt_ports.is_some()
    }

    pub(crate) fn publish(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, addresses: &[IpAddr]) {
        if !self.enabled {
            return;
        }
        let addresses = addresses.iter().copied().take(MAX_ENDPOINTS).collect();
        let record = HostRecord { addresses, encrypts: self.exempt_ports.is_some() };
        if let Err(error) = mesh.put::<Hosts>(now, &(), &record) {
            tracing::error!(%error, "failed to publish this node's host addresses");
        }
        self.reload(mesh, mesh.me());
    }

    /// Rereads a node's record. Returns whether [`Self::desired`] may have changed.
    pub(crate) fn reload(&mut self, mesh: &Mesh, node: PeerId) -> bool {
        let Some(mut record) = mesh.gossip().get::<Hosts>(node, &()).filter(|_| self.enabled) else {
            return self.records.remove(&node).is_some();
        };
        record.addresses.truncate(MAX_ENDPOINTS);
        record.addresses.retain(|address| is_host_address(mesh.config(), *address));
        self.records.insert(node, record.clone()) != Some(record)
    }

    pub(crate) fn awaits_sync(&self) -> bool {
        self.enabled && !self.has_synced
    }

    /// Returns whether [`Self::desired`] may have changed.
    pub(crate) fn poll_joined(&mut self, now: Instant) -> bool {
        let is_due = self.has_synced && now >= *self.synced_at.get_or_insert(now) + JOINING_TIME;
        is_due && std::mem::take(&mut self.is_joining)
    }

    /// `None` if this node carries no host addresses.
    pub(crate) fn desired(&mut self, mesh: &Mesh) -> Option<NodeTraffic> {
        let own = self.records.get(&mesh.me())?;
        self.has_synced = self.has_synced || mesh.is_synced();
        let has_address = |ip: &Ip| own.addresses.iter().any(|address| Ip::of(*address) == *ip);
        self.families =
            [Ip::V4, Ip::V6].into_iter().filter(|ip| has_address(ip) || self.families.contains(ip)).collect();
        let mut traffic = NodeTraffic {
            lost_families: self.families.iter().copied().filter(|ip| !has_address(ip)).collect(),
            own: own.addresses.clone(),
            exempt_ports: self.exempt_ports.clone(),
            is_complete: self.has_synced,
            ..NodeTraffic::default()
        };
        let mut claims = BTreeMap::<IpAddr, Vec<PeerId>>::new();
        let saved = self.covered.iter().filter(|(node, _)| mesh.remembered().contains_key(node));
        let current = self.records.iter().filter(|(node, _)| !mesh.is_in_other_cluster(**node));
        for (&node, record) in current.chain(saved) {
            if node != mesh.me() {
                if !mesh.is_active(node) {
                    continue;
                }
                traffic.peers.insert(node, HostRecord { addresses: vec![], encrypts: own.encrypts && record.encrypts });
            }
            record.addresses.iter().for_each(|address| claims.entry(*address).or_default().push(node));
        }
        // A peer whose link has just returned may still publish no address of a family.
        for (node, before) in &self.covered {
            let still_encrypts = traffic.peers.get(node).is_some_and(|peer| peer.encrypts);
            let Some(record) = self.records.get(node).filter(|_| still_encrypts) else { continue };
            let is_lost = |old: &&IpAddr| record.addresses.iter().all(|new| new.is_ipv4() != old.is_ipv4());
            for address in before.addresses.iter().filter(is_lost) {
                claims.entry(*address).or_insert_with(|| vec![*node]);
            }
        }
        let mut duplicates = Vec::new();
        for (address, mut nodes) in claims {
            nodes.dedup();
            let encrypts = |node: &PeerId| traffic.peers.get(node).is_some_and(|peer| peer.encrypts);
            let was_covered = |node: &PeerId| self.covered.get(node).is_some_and(|it| it.addresses.contains(&address));
            let holder = nodes.iter().copied().find(was_covered).filter(|_| nodes.iter().all(encrypts));
            // A floating or reassigned address follows the live node. An undisputed one stays with a dead node.
            if nodes.len() > 1 {
                nodes.retain(|node| *node == mesh.me() || !mesh.is_dead_or_unknown(*node));
            }
            // A replacement can join before its predecessor counts as dead.
            if nodes.len() > 1 {
                nodes.retain(|node| *node == mesh.me() || mesh.is_alive(*node));
            }
            // A dispute among encrypting peers must not take an address out of the tunnel.
            let owner = match (&nodes[..], holder) {
                ([only], _) => Some(*only),
                ([first, ..], Some(holder)) if !nodes.contains(&holder) => Some(*first),
                _ => holder,
            };
            if let Some(node) = owner {
                traffic.peers.get_mut(&node).map_or(&mut traffic.sources, |peer| &mut peer.addresses).push(address);
            }
            if nodes.len() != 1 {
                duplicates.push(address);
                traffic.lost_families.extend((self.is_joining && nodes.contains(&mesh.me())).then(|| Ip::of(address)));
            }
        }
        if own.encrypts && self.has_synced {
            let peers = mesh.active().map(|member| member.id).filter(|peer| !mesh.is_in_other_cluster(*peer));
            self.uncovered = peers.filter(|peer| !traffic.encrypts_to(*peer)).collect();
            if duplicates.iter().any(|address| !self.duplicates.contains(address)) {
                tracing::warn!(
                    ?duplicates,
                    "node encryption may not cover addresses that several nodes have; make them unique"
                );
            }
            self.duplicates = duplicates;
        }
        let covered = traffic.peers.iter().filter(|(_, record)| record.encrypts);
        if !covered.clone().eq(&self.covered) {
            self.covered = covered.map(|(node, record)| (*node, record.clone())).collect();
            self.file.mark_outdated();
        }
        Some(traffic)
    }

    pub(crate) fn save(&mut self, now: Instant) {
        self.file.save(now, &self.covered);
    }

    /// Names the live peers that node encryption does not cover.
    pub(crate) fn fault(&self, mesh: &Mesh) -> Option<Fault> {
        // A peer without a record is still joining.
        let is_live =
            |peer: &PeerId| mesh.is_alive(*peer) && mesh.record(*peer).is_some() && !mesh.trust().is_limited(*peer);
        let mut live = self.uncovered.iter().copied().filter(is_live);
        let names: Vec<String> = live.by_ref().take(MAX_NAMED_PEERS).map(|peer| mesh.label(peer)).collect();
        let others = if live.next().is_some() { " and others" } else { "" };
        (!names.is_empty()).then(|| {
            let cause = format!(
                "cannot encrypt traffic to the host addresses of {}{others}: node encryption is off there, or the \
                 nodes have no unique addresses of the same IP family",
                names.join(", ")
            );
            Fault::new(code::NODE_ENCRYPTION_INCOMPLETE, cause)
                .with_remedy("give every node --node-encryption and a unique address")
        })
    }
}

/// A claim must not capture a pod's or Service's traffic, or an address with a local meaning.
fn is_host_address(config: &Config, address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    let is_overlay = config.overlay_ranges().iter().any(|range| range.contains(&address));
    !(is_special || is_overlay || address.is_loopback() || address.is_multicast() || address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, host_address, identity};

    #[test]
    fn a_live_peer_without_node_encryption_is_a_fault() {
        let mut net = Fixture::new(&[]);
        let mut nodes = NodeAddresses::new(net.mesh.config(), Some(Vec::new()));
        let peer = net.join(2, &[]);
        net.join(3, &["--cluster", "east"]);
        net.mesh.neighbour_synced();
        nodes.publish(net.now, &mut net.mesh.writer(), &[host_address(1)]);
        for (address, encrypts, is_covered) in [(2, true, true), (1, true, false), (2, false, false)] {
            net.publish::<Hosts>(peer, &(), &HostRecord { addresses: vec![host_address(address)], encrypts });
            nodes.reload(&net.mesh, peer);
            nodes.desired(&net.mesh);
            let names_peer = nodes.fault(&net.mesh).map(|fault| fault.text.contains(&net.mesh.label(peer)));
            assert_eq!(names_peer, (!is_covered).then_some(true), "{address} {encrypts}");
        }
        net.unlink(peer);
        net.run(120);
        assert_eq!(nodes.fault(&net.mesh), None);
    }

    #[test]
    fn a_stored_peer_stays_covered_until_gossip_knows_better() {
        let mut net = Fixture::new(&[]);
        let mut nodes = NodeAddresses::new(net.mesh.config(), Some(Vec::new()));
        let [stored, forgotten] = [2, 3].map(|number| identity(number).peer_id());
        let record = |number| HostRecord { addresses: vec![host_address(number)], encrypts: true };
        nodes.covered = [(stored, record(2)), (forgotten, record(3))].into();
        net.mesh.remember([(stored, Default::default())].into());
        nodes.publish(net.now, &mut net.mesh.writer(), &[host_address(1)]);
        assert_eq!(nodes.desired(&net.mesh).unwrap().peers, [(stored, record(2))].into());

        net.join(2, &[]);
        assert_eq!(nodes.desired(&net.mesh).unwrap().peers, [].into(), "it has turned node encryption off");
    }

    #[test]
    fn an_address_stays_covered_while_a_replacement_and_its_predecessor_claim_it() {
        let mut net = Fixture::new(&[]);
        let mut nodes = NodeAddresses::new(net.mesh.config(), Some(Vec::new()));
        nodes.publish(net.now, &mut net.mesh.writer(), &[host_address(1)]);
        let [old, new] = [2, 3].map(|number| net.join(number, &[]));
        for peer in [old, new] {
            net.publish::<Hosts>(peer, &(), &HostRecord { addresses: vec![host_address(2)], encrypts: true });
            nodes.reload(&net.mesh, peer);
            assert!(nodes.desired(&net.mesh).unwrap().encrypts_to(old));
        }
        net.unlink(old);
        net.run(10);
        assert!(nodes.desired(&net.mesh).unwrap().encrypts_to(new));
    }

    #[test]
    fn a_new_node_whose_address_is_disputed_blocks_host_traffic_for_a_limited_time() {
        let mut net = Fixture::new(&[]);
        let (mut nodes, rival) = (NodeAddresses::new(net.mesh.config(), Some(Vec::new())), net.join(2, &[]));
        net.mesh.neighbour_synced();
        nodes.publish(net.now, &mut net.mesh.writer(), &[host_address(1)]);
        net.publish::<Hosts>(rival, &(), &HostRecord { addresses: vec![host_address(1)], encrypts: true });
        nodes.reload(&net.mesh, rival);
        assert!(nodes.desired(&net.mesh).unwrap().lost_families == [Ip::V4]);
        assert_eq!([0, 1, 2].map(|periods| nodes.poll_joined(net.now + JOINING_TIME * periods)), [false, true, false]);
        assert!(nodes.desired(&net.mesh).unwrap().lost_families.is_empty());
    }

    #[test]
    fn only_unique_host_addresses_of_this_cluster_are_carried() {
        let mut net = Fixture::new(&["--node-uid", "1"]);
        let mut nodes = NodeAddresses::new(net.mesh.config(), None);
        let (peer, remote) = (net.join(2, &[]), net.join(3, &["--cluster", "east"]));
        let [own, theirs, shared] = [1, 2, 9].map(host_address);
        nodes.publish(net.now, &mut net.mesh.writer(), &[own, shared]);
        for node in [peer, remote] {
            let addresses = vec![theirs, shared, [10, 32, 0, 7].into(), [127, 0, 0, 1].into()];
            net.publish::<Hosts>(node, &(), &HostRecord { addresses, encrypts: true });
            nodes.reload(&net.mesh, node);
        }
        let expected = BTreeMap::from([(peer, HostRecord { addresses: vec![theirs], encrypts: false })]);
        let traffic = nodes.desired(&net.mesh).unwrap();
        assert_eq!((traffic.sources, &traffic.peers), (vec![own], &expected));

        net.unlink(peer);
        net.run(120);
        let traffic = nodes.desired(&net.mesh).unwrap();
        assert_eq!((traffic.sources, &traffic.peers), (vec![own, shared], &expected));
    }
}
