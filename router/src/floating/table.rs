//! All nodes' entries, and the holders that follow from them (sans-I/O).
//!
//! An address is usable only while the owner of its block reserves it. An owner never reserves a leased address, so a
//! declaration alone cannot divert a pod's traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;
use meshwork_wire::record::PodKey;
use serde::{Deserialize, Serialize};

use super::record::{Declarer, Entry, FloatingEntries, MAX_ENTRIES, MAX_PODS, MAX_RESERVED_BYTES, MAX_TEXT, Scope};
use crate::membership::Mesh;

/// How long a reservation outlasts a change of owner, so that the new owner can renew it without an outage.
pub(super) const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Table {
    /// Includes this node. A peer's entries stay while gossip has no record of it, as after a restart.
    entries: BTreeMap<Ipv4Addr, BTreeMap<PeerId, NodeEntry>>,
    reservations: BTreeMap<Ipv4Addr, Reservation>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NodeEntry {
    /// The scope of its pods. Range and cluster come from the node's record.
    scope: Scope,
    entry: Entry,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Reservation {
    owner: PeerId,
    scope: Scope,
    /// Set once the block has another owner.
    #[serde(skip)]
    expires: Option<Instant>,
}

/// The pod that an address belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) node: PeerId,
    pub(super) pod: PodKey,
    /// False if no pod has the address. It is then not routed, but network policy already knows it.
    pub(super) is_held: bool,
}

impl Table {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Rereads a peer's entries. Returns whether it has or had any.
    pub(super) fn reload(&mut self, mesh: &Mesh, peer: PeerId) -> bool {
        let mut entries: BTreeMap<_, _> = mesh.gossip().entries_of::<FloatingEntries>(peer).take(MAX_ENTRIES).collect();
        let is_concerned = !entries.is_empty() || self.entries.values().any(|nodes| nodes.contains_key(&peer));
        if mesh.trust().excludes(peer) {
            self.retain_nodes(|node| node != peer);
            return is_concerned;
        }
        if let Some(record) = mesh.record(peer) {
            let cluster = mesh.cluster_of(peer);
            entries.retain(|address, entry| {
                record.ranges.v4.contains(address) && entry.has_valid_names() && cluster.len() <= MAX_TEXT
            });
            entries.values_mut().for_each(|entry| entry.pods.truncate(MAX_PODS));
            self.replace(peer, record.ranges.v4, cluster, entries);
        }
        // A removed peer's reservations stay valid until its blocks are reclaimed.
        if !mesh.is_active(peer) {
            self.entries.values_mut().filter_map(|nodes| nodes.get_mut(&peer)).for_each(|node| node.entry.pods.clear());
        }
        is_concerned
    }

    pub(super) fn replace(&mut self, node: PeerId, range: Ipv4Net, cluster: &str, entries: BTreeMap<Ipv4Addr, Entry>) {
        self.retain_nodes(|other| other != node);
        for (address, entry) in entries {
            let scope = Scope { range, cluster: cluster.to_owned(), namespace: entry.namespace.clone() };
            self.entries.entry(address).or_default().insert(node, NodeEntry { scope, entry });
        }
    }

    pub(super) fn retain_nodes(&mut self, keep: impl Fn(PeerId) -> bool) {
        self.entries.values_mut().for_each(|nodes| nodes.retain(|node, _| keep(*node)));
        self.entries.retain(|_, nodes| !nodes.is_empty());
    }

    /// Drops the addresses that only absent nodes still reserve.
    pub(super) fn prune(&mut self, is_present: impl Fn(PeerId) -> bool) {
        self.entries.retain(|_, nodes| nodes.iter().any(|(node, of)| !of.entry.pods.is_empty() || is_present(*node)));
    }

    /// Every pod that declares an address, with its node and scope.
    pub(super) fn declarers(&self, address: Ipv4Addr) -> impl Iterator<Item = (PeerId, &Scope, &Declarer)> {
        let nodes = self.entries.get(&address).into_iter().flatten();
        nodes.flat_map(|(node, of)| of.entry.pods.iter().map(move |pod| (*node, &of.scope, pod)))
    }

    pub(super) fn declared(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.entries.keys().copied().filter(|address| self.declarers(*address).next().is_some())
    }

    /// The addresses that nodes with this range declare.
    pub(super) fn declared_in(&self, range: Ipv4Net) -> BTreeSet<Ipv4Addr> {
        self.declared().filter(|address| self.declarers(*address).any(|(_, scope, _)| scope.range == range)).collect()
    }

    /// The scope for which an address is reserved.
    pub(super) fn scope(&self, address: Ipv4Addr) -> Option<&Scope> {
        self.reservations.get(&address).map(|reservation| &reservation.scope)
    }

    /// The scope that an owner with this range should reserve an address for: the current one while it has a pod.
    pub(super) fn choose_scope(&self, address: Ipv4Addr, range: Ipv4Net) -> Option<Scope> {
        let scopes = self.declarers(address).map(|(_, scope, _)| scope).filter(|scope| scope.range == range);
        scopes.min_by_key(|scope| Some(*scope) != self.scope(address)).cloned()
    }

    /// The reservations that fit in an owner's budget, existing ones first, and the addresses that do not. A new one
    /// must also leave a fifth of what other namespaces have left.
    pub(super) fn choose_reservations(
        &self,
        addresses: impl Iterator<Item = Ipv4Addr>,
        range: Ipv4Net,
    ) -> (Vec<(Ipv4Addr, Scope)>, BTreeSet<Ipv4Addr>) {
        let mut chosen: Vec<_> =
            addresses.filter_map(|address| Some((address, self.choose_scope(address, range)?))).collect();
        chosen.sort_by_key(|(address, scope)| (self.scope(*address) != Some(scope), scope.cost()));
        let (mut bytes, mut by_namespace) = (0, BTreeMap::<(String, String), usize>::new());
        let (fitting, rest): (Vec<_>, Vec<_>) = chosen.into_iter().partition(|(address, scope)| {
            let own = by_namespace.entry((scope.cluster.clone(), scope.namespace.clone())).or_default();
            let left = MAX_RESERVED_BYTES - (bytes - *own);
            let is_new = self.scope(*address) != Some(scope);
            let fits = *own + scope.cost() <= if is_new { left / 5 * 4 } else { left };
            if fits {
                (bytes, *own) = (bytes + scope.cost(), *own + scope.cost());
            }
            fits
        });
        (fitting, rest.into_iter().map(|(address, _)| address).collect())
    }

    pub(super) fn next_generation(&self, address: Ipv4Addr) -> u64 {
        self.eligible(address).filter_map(|(_, pod)| pod.generation).max().map_or(0, |last| last.saturating_add(1))
    }

    /// Accepts the owners' reservations and ends the others. One whose block has no known owner stays.
    pub(super) fn review_reservations(&mut self, now: Instant, owner_of: impl Fn(Ipv4Addr) -> Option<PeerId>) {
        self.reservations.retain(|address, _| self.entries.contains_key(address));
        for (address, nodes) in &self.entries {
            let Some(owner) = owner_of(*address) else { continue };
            if let Some(scope) = nodes.get(&owner).and_then(|node| node.entry.reserved_for.clone()) {
                self.reservations.insert(*address, Reservation { owner, scope, expires: None });
            } else if let Some(old) = self.reservations.get_mut(address)
                && (old.owner == owner || now >= *old.expires.get_or_insert(now + RENEWAL_TIMEOUT))
            {
                self.reservations.remove(address);
            }
        }
        self.reservations.retain(|_, reservation| reservation.expires.is_none_or(|expires| now < expires));
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.reservations.values().filter_map(|reservation| reservation.expires).min()
    }

    /// If several pods have an address, one on a reachable node wins, and then the one that took it last.
    pub(super) fn assignments(&self, is_reachable: impl Fn(PeerId) -> bool) -> BTreeMap<Ipv4Addr, Assignment> {
        let assign = |address: &Ipv4Addr| {
            let rank =
                |(node, pod): &(PeerId, &Declarer)| (pod.generation.is_some(), is_reachable(*node), pod.generation);
            let (node, pod) = self.eligible(*address).max_by_key(rank)?;
            Some((*address, Assignment { node, pod: pod.key.clone(), is_held: pod.generation.is_some() }))
        };
        self.reservations.keys().filter_map(assign).collect()
    }

    /// The declaring pods in the reserved scope.
    pub(super) fn eligible(&self, address: Ipv4Addr) -> impl Iterator<Item = (PeerId, &Declarer)> {
        let reserved = self.scope(address);
        self.declarers(address).filter(move |(_, scope, _)| Some(*scope) == reserved).map(|(node, _, pod)| (node, pod))
    }
}
