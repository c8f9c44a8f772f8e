//! Derives dial targets and peer removals from the cluster's Nodes. Sans-I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use meshwork_api::model::{Peer, PeerState};

/// Each node dials its successors in name order. The resulting ring survives two consecutive failures.
const NEIGHBOURS: usize = 3;

/// The number of targets doubles after this many passes without a connection.
const PASSES_PER_DOUBLING: u32 = 5;

/// Former Node addresses to remember, so that their dial targets can be removed.
const MAX_FORMER_ADDRESSES: usize = 1000;

/// Delay before the next peer also attempts a removal.
const REMOVAL_STAGGER: Duration = Duration::from_secs(10);

/// A removal is refused while the peer was recently seen, so it is retried at this interval for 30 s. Capped exponential
/// backoff follows, because such failures tend to last and each attempt queries every peer.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const RETRIES_BEFORE_BACKOFF: u32 = 15;
const MAX_BACKOFF_EXPONENT: u32 = 5;

/// All Nodes of the cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct Nodes {
    nodes: BTreeMap<String, NodeInfo>,
    former: BTreeSet<IpAddr>,
}

/// The relevant fields of a Node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NodeInfo {
    uid: String,
    addresses: Vec<IpAddr>,
}

impl Nodes {
    /// Stores a Node. Returns whether a relevant field changed. Without a status, its addresses are kept.
    pub(super) fn put(&mut self, node: &Node) -> bool {
        let name = node.metadata.name.clone().unwrap_or_default();
        if node.status.is_none() && self.uid_of(&name) == node.metadata.uid.as_deref() {
            return false;
        }
        let addresses = node.status.as_ref().and_then(|status| status.addresses.as_ref());
        let internal = addresses.into_iter().flatten().filter(|address| address.type_ == "InternalIP");
        let addresses: Vec<IpAddr> = internal.filter_map(|address| address.address.parse().ok()).collect();
        for address in &addresses {
            self.former.remove(address);
        }
        let facts = NodeInfo { uid: node.metadata.uid.clone().unwrap_or_default(), addresses };
        match self.nodes.insert(name, facts.clone()) {
            Some(before) if before == facts => false,
            before => {
                self.leave(before.into_iter().flat_map(|before| before.addresses));
                true
            }
        }
    }

    /// Removes a Node. Returns whether it was present.
    pub(super) fn remove(&mut self, name: &str) -> bool {
        let gone = self.nodes.remove(name);
        let was_there = gone.is_some();
        self.leave(gone.into_iter().flat_map(|gone| gone.addresses));
        was_there
    }

    fn leave(&mut self, addresses: impl Iterator<Item = IpAddr>) {
        let left: Vec<IpAddr> = addresses.filter(|address| !self.have(*address)).collect();
        self.former.extend(left);
        while self.former.len() > MAX_FORMER_ADDRESSES {
            self.former.pop_first();
        }
    }

    fn have(&self, address: IpAddr) -> bool {
        self.nodes.values().any(|facts| facts.addresses.contains(&address))
    }

    /// The dial targets of a node that has had no connection for `isolated_passes` passes.
    pub(super) fn dial_targets(&self, own: &str, isolated_passes: u32, port: u16) -> Vec<SocketAddr> {
        let addresses = self.successors(own, isolated_passes).filter_map(|(_, address)| address);
        addresses.map(|address| SocketAddr::new(address, port)).collect()
    }

    /// The Nodes that are dial targets, or would be if they had an address.
    pub(super) fn successors(&self, own: &str, isolated_passes: u32) -> impl Iterator<Item = (&str, Option<IpAddr>)> {
        let behind = self.nodes.iter().filter(move |(name, _)| name.as_str() > own);
        let before = self.nodes.iter().filter(move |(name, _)| name.as_str() < own);
        let mut missing = NEIGHBOURS << (isolated_passes / PASSES_PER_DOUBLING).min(16);
        behind.chain(before).map_while(move |(name, facts)| {
            let address = facts.addresses.first().copied();
            (missing > 0).then(|| {
                missing -= usize::from(address.is_some());
                (name.as_str(), address)
            })
        })
    }

    /// Whether a target is a current or former Node address that is no longer wanted. Other targets are kept.
    pub(super) fn is_obsolete(&self, target: &str, wanted: &[SocketAddr]) -> bool {
        target.parse::<SocketAddr>().is_ok_and(|target| {
            !wanted.contains(&target) && (self.former.contains(&target.ip()) || self.have(target.ip()))
        })
    }

    fn uid_of(&self, name: &str) -> Option<&str> {
        self.nodes.get(name).map(|facts| facts.uid.as_str())
    }

    fn has_uid(&self, uid: &str) -> bool {
        self.nodes.values().any(|facts| facts.uid == uid)
    }
}

/// Schedules the removal of peers whose Node was deleted. Every node attempts it, staggered by peer id to avoid contention.
#[derive(Debug, Default)]
pub(super) struct RemovalSchedule(BTreeMap<String, NextAttempt>);

#[derive(Debug)]
struct NextAttempt {
    at: Instant,
    /// Attempts since the peer was declared dead.
    tries: u32,
}

impl RemovalSchedule {
    /// The Node UIDs due for removal. Other clusters remove their own peers.
    pub(super) fn due(&mut self, now: Instant, nodes: &Nodes, peers: &[Peer], cluster: &str) -> Vec<String> {
        let own = peers.iter().find(|peer| peer.is_self);
        // Another cluster may have the same name by mistake. Its Nodes are unknown here, but not deleted.
        let is_of_another = |peer: &Peer| {
            let known = own.map(|own| &own.cluster_uid).filter(|uid| !uid.is_empty() && !peer.cluster_uid.is_empty());
            known.is_some_and(|uid| *uid != peer.cluster_uid)
        };
        let is_gone = |peer: &&Peer| {
            let is_ours = peer.cluster == cluster && !peer.is_self && !peer.node_uid.is_empty() && !is_of_another(peer);
            // A re-registered Node is the same machine, unless another peer reports the new UID.
            let lives_on =
                nodes.uid_of(&peer.nickname).is_some_and(|uid| peers.iter().all(|other| other.node_uid != uid));
            is_ours && peer.state != PeerState::Removed && !nodes.has_uid(&peer.node_uid) && !lives_on
        };
        let gone: BTreeSet<String> = peers.iter().filter(is_gone).map(|peer| peer.node_uid.clone()).collect();
        self.0.retain(|uid, _| gone.contains(uid));
        let own = own.map(|peer| peer.id);
        // Other clusters and plain hosts do not take part.
        let is_node = |peer: &&Peer| peer.cluster == cluster && !peer.node_uid.is_empty();
        let lives = |peer: &&Peer| peer.state == PeerState::Alive && !gone.contains(&peer.node_uid);
        let before = peers.iter().filter(is_node).filter(lives).filter(|peer| Some(peer.id) < own).count();
        let first = now + REMOVAL_STAGGER * u32::try_from(before).unwrap_or(u32::MAX).min(1000);
        let mut due = Vec::new();
        for uid in gone {
            let attempt = self.0.entry(uid.clone()).or_insert(NextAttempt { at: first, tries: 0 });
            if now >= attempt.at {
                attempt.at = now
                    + RETRY_INTERVAL
                        * 2_u32.pow(attempt.tries.saturating_sub(RETRIES_BEFORE_BACKOFF).min(MAX_BACKOFF_EXPONENT));
                let is_dead = peers.iter().any(|peer| peer.node_uid == uid && peer.state == PeerState::Dead);
                attempt.tries += u32::from(is_dead);
                due.push(uid);
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, uid: &str, address: &str) -> Node {
        let addresses = json!([{ "type": "Hostname", "address": name }, { "type": "InternalIP", "address": address }]);
        serde_json::from_value(
            json!({ "metadata": { "name": name, "uid": uid }, "status": { "addresses": addresses } }),
        )
        .unwrap()
    }

    fn nodes(count: u8) -> Nodes {
        let mut nodes = Nodes::default();
        for number in 0..count {
            assert!(nodes.put(&node(&format!("n{number}"), &format!("u{number}"), &format!("192.0.2.{number}"))));
        }
        nodes
    }

    #[test]
    fn a_node_dials_its_successors_and_more_while_isolated() {
        let nodes = nodes(8);
        let from = |own: &str, isolated_passes| {
            nodes.dial_targets(own, isolated_passes, 6783).iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(from("n6", 0), ["192.0.2.7:6783", "192.0.2.0:6783", "192.0.2.1:6783"]);
        assert_eq!(from("n6", PASSES_PER_DOUBLING).len(), 6);
        assert_eq!(from("n6", u32::MAX).len(), 7, "all others");
    }

    #[test]
    fn only_targets_of_nodes_are_left() {
        let mut nodes = nodes(5);
        let wanted = nodes.dial_targets("n0", 0, 6783);
        assert!(!nodes.put(&node("n1", "u1", "192.0.2.1")), "nothing new");
        assert!(nodes.remove("n1") && !nodes.remove("n1"));
        let later = nodes.dial_targets("n0", 0, 6783);
        assert!(nodes.is_obsolete("192.0.2.1:6783", &later), "a former Node");
        assert!(nodes.is_obsolete("192.0.2.4:6783", &wanted), "a Node that is not needed any more");
        for target in ["192.0.2.2:6783", "198.51.100.1:6783", "east.example:6783"] {
            assert!(!nodes.is_obsolete(target, &later), "{target}");
        }
    }

    fn peer(id: u8, uid: &str, state: PeerState) -> Peer {
        peer_named("", id, uid, state)
    }

    fn peer_named(name: &str, id: u8, uid: &str, state: PeerState) -> Peer {
        serde_json::from_value(json!({
            "id": format!("{id:02x}").repeat(16), "nickname": name, "cluster": "default", "self": id == 2, "state": state,
            "endpoints": [], "overlay": [], "age_s": 0.0, "incarnation": 1, "version": "", "node_uid": uid,
        }))
        .unwrap()
    }

    #[test]
    fn members_without_a_node_are_removed_by_one_after_the_other() {
        let nodes = nodes(4);
        let peers = [
            peer(2, "u0", PeerState::Alive),
            peer(1, "u1", PeerState::Alive),
            peer(3, "gone", PeerState::Dead),
            peer(4, "gone too", PeerState::Removed),
            peer(5, "", PeerState::Dead),
        ];
        let (mut removals, start) = (RemovalSchedule::default(), Instant::now());
        let mut due =
            |seconds, cluster: &str| removals.due(start + Duration::from_secs(seconds), &nodes, &peers, cluster);
        assert!(due(0, "default").is_empty(), "the first living member tries first");
        assert_eq!(due(10, "default"), ["gone"]);
        assert!(due(11, "default").is_empty());
        assert_eq!(due(12, "default"), ["gone"], "and again");
        let tries =
            |due: &mut dyn FnMut(u64) -> bool, from: u64| (from..from + 60).filter(|second| due(*second)).count();
        let mut is_due = |second| !due(second, "default").is_empty();
        assert_eq!([13, 600].map(|from| tries(&mut is_due, from)), [18, 1], "ever less often");
        assert!(due(700, "east").is_empty(), "another cluster's Nodes are not known here");
    }

    #[test]
    fn no_node_waits_for_members_that_remove_none() {
        let foreign = Peer { cluster: "east".to_owned(), ..peer(1, "u1", PeerState::Alive) };
        for idle in [foreign, peer(1, "", PeerState::Alive)] {
            let peers = [peer(2, "u0", PeerState::Alive), idle, peer(3, "gone", PeerState::Dead)];
            assert_eq!(RemovalSchedule::default().due(Instant::now(), &nodes(4), &peers, "default"), ["gone"]);
        }
    }

    #[test]
    fn members_of_another_cluster_of_the_same_name_are_left_alone() {
        let (nodes, now) = (nodes(4), Instant::now());
        let of = |uid: &str, peer: Peer| Peer { cluster_uid: uid.to_owned(), ..peer };
        let due = |uid: &str| {
            let peers = [of("one", peer(2, "u0", PeerState::Alive)), of(uid, peer(3, "unknown here", PeerState::Dead))];
            RemovalSchedule::default().due(now, &nodes, &peers, "default")
        };
        assert!(due("other").is_empty());
        assert_eq!([due("one"), due("")], [["unknown here"], ["unknown here"]]);
    }

    #[test]
    fn a_node_that_was_registered_anew_is_replaced_only_once_another_member_has_its_uid() {
        let (nodes, now) = (nodes(4), Instant::now());
        let old = peer_named("n3", 3, "before", PeerState::Dead);
        let due = |peers: &[Peer]| RemovalSchedule::default().due(now, &nodes, peers, "default");
        let own = peer(2, "u0", PeerState::Alive);
        assert!(due(&[own.clone(), old.clone()]).is_empty());
        assert_eq!(due(&[own, old, peer_named("n3", 9, "u3", PeerState::Alive)]), ["before"]);
    }
}
