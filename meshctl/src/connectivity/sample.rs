//! Chooses the nodes and pairs to test. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use anyhow::{bail, ensure};
use meshwork_api::model::{Peer, PeerState};

/// Each tested node costs one thread here, and a few requests per second.
pub(super) const MAX_NODES: usize = 64;
pub(super) const MAX_PAIRS: usize = 1024;

/// As in the daemon.
const MIN_ID_PREFIX: usize = 8;

#[derive(Debug)]
pub(super) struct Sample {
    /// Sorted by cluster and nickname.
    pub(super) nodes: Vec<Peer>,
    /// Dead and refused members, which a random sample leaves out.
    pub(super) excluded: Vec<Peer>,
    /// The number of nodes and of clusters that could have been tested.
    pub(super) available_nodes: usize,
    pub(super) available_clusters: usize,
}

/// A suspect node is tested, because its pods should still be reachable.
fn is_testable(peer: &Peer) -> bool {
    matches!(peer.state, PeerState::Alive | PeerState::Suspect) && peer.refused.is_empty()
}

impl Sample {
    /// Takes nodes from each cluster in turn, beginning with this node. `seed` decides which.
    pub(super) fn random(peers: &[Peer], size: usize, seed: u32) -> Self {
        let mut candidates: Vec<&Peer> = peers.iter().filter(|peer| is_testable(peer)).collect();
        candidates.sort_by_cached_key(|peer| {
            let mut hasher = DefaultHasher::new();
            (seed, peer.id).hash(&mut hasher);
            (!peer.is_self, hasher.finish())
        });
        let mut taken = BTreeMap::<&str, usize>::new();
        let mut by_turn = Vec::new();
        for peer in candidates {
            let turn = taken.entry(&peer.cluster).or_default();
            by_turn.push((*turn, peer));
            *turn += 1;
        }
        by_turn.sort_by_key(|(turn, _)| *turn);
        let nodes = by_turn.into_iter().take(size.max(taken.len()).min(MAX_NODES)).map(|(_, peer)| peer.clone());
        let excluded = peers.iter().filter(|peer| !is_testable(peer) && peer.state != PeerState::Removed);
        Self::new(peers, nodes.collect(), excluded.cloned().collect())
    }

    /// Takes exactly these nodes.
    pub(super) fn named(peers: &[Peer], names: &[String]) -> anyhow::Result<Self> {
        let mut nodes = BTreeMap::new();
        for name in names {
            let has_id = |peer: &Peer| name.len() >= MIN_ID_PREFIX && peer.id.to_string().starts_with(name);
            let members = peers.iter().filter(|peer| peer.state != PeerState::Removed);
            match members.filter(|peer| peer.nickname == *name || has_id(peer)).collect::<Vec<_>>()[..] {
                [peer] => nodes.insert(peer.id, peer.clone()),
                [] => bail!("cannot test {name}: there is no such node; see `meshctl peer list`"),
                _ => bail!("cannot test {name}: several nodes have this name; use an ID from `meshctl peer list`"),
            };
        }
        ensure!(nodes.len() <= MAX_NODES, "cannot test {} nodes at once: name at most {MAX_NODES}", nodes.len());
        Ok(Self::new(peers, nodes.into_values().collect(), Vec::new()))
    }

    fn new(peers: &[Peer], mut nodes: Vec<Peer>, excluded: Vec<Peer>) -> Self {
        nodes.sort_by(|one, other| {
            (&one.cluster, &one.nickname, one.id).cmp(&(&other.cluster, &other.nickname, other.id))
        });
        let is_chosen = |peer: &Peer| nodes.iter().any(|node| node.id == peer.id);
        let available: Vec<_> = peers.iter().filter(|peer| is_testable(peer) || is_chosen(peer)).collect();
        let clusters: BTreeSet<_> = available.iter().map(|peer| &peer.cluster).collect();
        Self { available_nodes: available.len(), available_clusters: clusters.len(), nodes, excluded }
    }
}

/// Chooses up to `limit` ordered pairs of the nodes in `sources` and `destinations`, which are indices into `clusters`.
///
/// Regardless of the limit, a ring makes every node a source and a destination. Next come the combinations of clusters that
/// the ring lacks, and then the remaining pairs, spread evenly over the sources.
pub(super) fn pairs(clusters: &[&str], sources: &[usize], destinations: &[usize], limit: usize) -> Vec<(usize, usize)> {
    let count = destinations.len();
    let with_offset = |offset: usize| {
        sources.iter().filter_map(move |from| {
            let position = destinations.iter().position(|to| to == from)?;
            Some((*from, destinations[(position + offset) % count]))
        })
    };
    let mut chosen: BTreeSet<_> = with_offset(1).collect();
    for (to, from) in destinations.iter().zip(sources.iter().cycle()) {
        if !chosen.iter().any(|(_, reached)| reached == to) {
            chosen.insert((*from, *to));
        }
    }
    let all: Vec<_> = (0..count).flat_map(with_offset).collect();
    let kind = |&(from, to): &(usize, usize)| (clusters[from], clusters[to], from == to);
    let mut kinds: BTreeSet<_> = chosen.iter().map(kind).collect();
    let (mut new_kinds, rest): (Vec<_>, Vec<_>) = all.into_iter().partition(|pair| kinds.insert(kind(pair)));
    new_kinds.sort_by_key(|(from, to)| from == to);
    for pair in new_kinds.into_iter().chain(rest) {
        if chosen.len() >= limit {
            break;
        }
        chosen.insert(pair);
    }
    chosen.into_iter().collect()
}

#[cfg(test)]
pub(super) mod tests {
    use meshwork_wire::PeerId;

    use super::*;

    /// Clusters `c0`, `c1`, … of these sizes, with nodes `n0`, `n1`, …. The last node is this one.
    pub(in crate::connectivity) fn mesh(sizes: &[usize]) -> Vec<Peer> {
        let clusters = sizes.iter().enumerate().flat_map(|(cluster, size)| std::iter::repeat_n(cluster, *size));
        let peer = |(number, cluster): (usize, usize)| Peer {
            id: PeerId((number as u128).to_le_bytes()),
            nickname: format!("n{number}"),
            cluster: format!("c{cluster}"),
            is_self: number + 1 == sizes.iter().sum::<usize>(),
            state: PeerState::Alive,
            endpoints: Vec::new(),
            overlay: Vec::new(),
            age_s: 0.0,
            incarnation: 1,
            version: String::new(),
            node_uid: String::new(),
            cluster_uid: String::new(),
            refused: String::new(),
        };
        clusters.enumerate().map(peer).collect()
    }

    fn clusters(sample: &Sample) -> Vec<&str> {
        sample.nodes.iter().map(|node| node.cluster.as_str()).collect()
    }

    fn names(nodes: &[Peer]) -> Vec<&str> {
        nodes.iter().map(|node| node.nickname.as_str()).collect()
    }

    #[test]
    fn a_sample_has_this_node_and_every_cluster_and_varies_with_the_seed() {
        let peers = mesh(&[1, 9, 990]);
        let samples = [1, 2].map(|seed| Sample::random(&peers, 7, seed));
        for sample in &samples {
            assert_eq!(clusters(sample), ["c0", "c1", "c1", "c1", "c2", "c2", "c2"]);
            assert!(sample.nodes.iter().any(|node| node.is_self));
            assert_eq!((sample.available_nodes, sample.available_clusters), (1000, 3));
        }
        assert_ne!(names(&samples[0].nodes), names(&samples[1].nodes));
        assert_eq!(clusters(&Sample::random(&peers, 1, 1)), ["c0", "c1", "c2"]);
        let many = Sample::random(&mesh(&[2; 100]), 8, 1);
        assert_eq!((BTreeSet::from_iter(clusters(&many)).len(), many.available_clusters), (MAX_NODES, 100));
        assert!(many.nodes.iter().any(|node| node.is_self));
    }

    #[test]
    fn dead_and_refused_nodes_are_reported_and_tested_only_by_name() {
        let mut peers = mesh(&[5]);
        (peers[0].state, peers[1].state, peers[2].state) = (PeerState::Dead, PeerState::Removed, PeerState::Suspect);
        peers[3].refused = "wrong secret".to_owned();
        let sample = Sample::random(&peers, 8, 1);
        assert_eq!((names(&sample.nodes), names(&sample.excluded)), (vec!["n2", "n4"], vec!["n0", "n3"]));
        let named = Sample::named(&peers, &["n4", "n0", "04000000"].map(str::to_owned)).unwrap();
        assert_eq!(names(&named.nodes), ["n0", "n4"]);
    }

    #[test]
    fn unknown_ambiguous_and_too_many_names_are_rejected() {
        let mut peers = mesh(&[70]);
        let all: Vec<_> = peers.iter().map(|peer| peer.nickname.clone()).collect();
        assert!(Sample::named(&peers, &all[..MAX_NODES]).is_ok() && Sample::named(&peers, &all).is_err());
        peers[1].nickname = "n0".to_owned();
        for name in ["n0", "n70", "0400", ""] {
            assert!(Sample::named(&peers, &[name.to_owned()]).is_err(), "{name}");
        }
    }

    #[test]
    fn pairs_are_bounded_and_cover_every_node_and_combination_of_clusters() {
        let sample = Sample::random(&mesh(&[20, 20, 20, 4]), MAX_NODES, 1);
        let (clusters, all) = (clusters(&sample), Vec::from_iter(0..MAX_NODES));
        for (limit, expected) in [(1, MAX_NODES), (80, 80), (MAX_PAIRS, MAX_PAIRS)] {
            let pairs = pairs(&clusters, &all, &all, limit);
            let remote = || pairs.iter().filter(|(from, to)| from != to);
            assert_eq!(pairs.len(), expected);
            assert_eq!(BTreeSet::from_iter(remote().map(|pair| pair.0)).len(), MAX_NODES);
            assert_eq!(BTreeSet::from_iter(remote().map(|pair| pair.1)).len(), MAX_NODES);
            let combinations = BTreeSet::from_iter(remote().map(|(from, to)| (clusters[*from], clusters[*to])));
            assert!(limit == 1 || combinations.len() == 16);
            assert!(
                all.iter().all(|node| pairs.iter().filter(|pair| pair.0 == *node).count() <= expected / MAX_NODES + 4)
            );
        }
    }

    #[test]
    fn a_small_mesh_is_tested_completely_and_only_sources_send() {
        assert_eq!(pairs(&["a"; 8], &Vec::from_iter(0..8), &Vec::from_iter(0..8), 64).len(), 64);
        assert_eq!(pairs(&["a"], &[0], &[0], 64), [(0, 0)]);
        assert_eq!(pairs(&["a", "a", "b", "b"], &[3], &[0, 1, 3], 1), [(3, 0), (3, 1), (3, 3)]);
        assert_eq!(pairs(&["a"], &[], &[0], 64), []);
    }
}
