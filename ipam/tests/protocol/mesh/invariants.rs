//! Invariants of a converged mesh: every address has exactly one owner, and leases match running pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use ipnet::Ipv4Net;
use meshwork_ipam::{Ipam, Lease, RECOVERY_TIMEOUT};
use meshwork_wire::PeerId;
use meshwork_wire::record::RingBlock;

use super::{Node, World};

impl World {
    /// Whether blocks may legitimately be lost: a machine was destroyed and a disk rolled back, a majority confirmed a
    /// rolled-back record, or a node was removed after it had forced a removal.
    fn may_lack_space(&self) -> bool {
        let any = |predicate: fn(&Node) -> bool| self.nodes.iter().any(predicate);
        any(|node| node.is_rolled_back) && any(|node| node.is_destroyed)
            || any(|node| node.has_lost_writes)
            || any(|node| !node.forced.is_empty() && (node.is_destroyed || node.may_be_removed))
    }

    /// Allows duplicates in a block that was reclaimed by force, but only within the removed peer's former blocks.
    pub fn taint_reclaimed(&mut self, remover: usize, prefix: Ipv4Net, part: &RingBlock) {
        let is_inherited = part.gift.as_ref().is_some_and(|gift| gift.giver == self.id(remover));
        let was_owned = |peer: &usize| {
            let former = &self.nodes[*peer].former;
            prefix.subnets(32).unwrap().all(|address| former.iter().any(|part| part.contains(&address)))
        };
        if is_inherited && self.nodes[remover].forced.iter().any(was_owned) {
            self.tainted.insert(prefix);
        }
        if is_inherited {
            self.tainted.extend(self.untraceable(remover, prefix));
        }
    }

    /// The blocks within `prefix` that went to a newcomer whom the remover does not know, from a donor that was removed
    /// together with a write quorum of its witnesses.
    fn untraceable(&self, remover: usize, prefix: Ipv4Net) -> Vec<Ipv4Net> {
        let removed = || self.nodes.iter().filter(|node| node.may_be_removed);
        let is_lost = |donor: &Node| removed().filter(|node| node.disk.wards.contains_key(&donor.id)).count() >= 2;
        let has_lost_donor = |block: &&Ipv4Net| {
            removed().any(|donor| donor.former.iter().any(|own| own.contains(*block)) && is_lost(donor))
        };
        let this = &self.nodes[remover];
        let is_unknown =
            |node: &usize| *node != remover && !this.seen.contains_key(node) && !this.roster.contains(node);
        let blocks = (0..self.nodes.len()).filter(is_unknown).flat_map(|node| &self.nodes[node].former);
        let overlaps = |block: &&Ipv4Net| prefix.contains(*block) || block.contains(&prefix);
        blocks.filter(overlaps).filter(has_lost_donor).copied().collect()
    }

    /// Whether the only node that knew the ring was destroyed.
    fn has_lost_ring(&self) -> bool {
        !self.is_known(self.range.network())
    }

    /// Panics if any invariant is or was violated.
    pub fn assert_invariants(&mut self) {
        self.check_invariants();
        assert_eq!(self.fault(), None);
    }

    /// Checks ownership, open requests, leases and quarantine.
    pub fn check_invariants(&mut self) {
        let running: Vec<usize> = (0..self.nodes.len()).filter(|node| self.nodes[*node].is_running()).collect();
        let mut owners: BTreeMap<u32, usize> = BTreeMap::new();
        let first = running[0];
        for node in running {
            if !self.nodes[node].open.is_empty() {
                self.fail(|| format!("node {node} left requests open"));
            }
            if self.ipam(node).ownership() != self.ipam(first).ownership() && !self.may_lack_space() {
                let owners = [first, node].map(|node| self.owners(node));
                self.fail(|| format!("nodes {first} and {node} disagree on ownership: {owners:?}"));
            }
            for prefix in self.ipam(node).parts_of(self.id(node)) {
                for address in prefix.network().to_bits()..=prefix.broadcast().to_bits() {
                    if owners.insert(address, node).is_some() {
                        self.fail(|| format!("{prefix} is owned twice"));
                    }
                }
            }
            self.check_leases(node);
            self.check_quarantine(node);
        }
        let range = self.range.network().to_bits()..=self.range.broadcast().to_bits();
        let mut lost = range.map(Ipv4Addr::from_bits).filter(|address| !owners.contains_key(&address.to_bits()));
        if let Some(address) = lost.find(|address| self.is_known(*address)).filter(|_| !self.may_lack_space()) {
            let owners = self.owners(first);
            self.fail(|| format!("space was lost, including {address}: {owners:?}"));
        }
    }

    /// Whether any running node has a trace of an address's owner.
    fn is_known(&self, address: Ipv4Addr) -> bool {
        let is_published = |node: &Node| {
            let mut parts = node.replicas.values().flat_map(|state| state.parts.keys());
            parts.any(|part| part.contains(&address))
        };
        let is_stored = |node: &Node| {
            let mut deeds = node.disk.wards.values().filter_map(|ward| ward.deed.as_ref());
            deeds.any(|deed| deed.owned.iter().any(|block| block.prefix.contains(&address)))
        };
        let is_held = |node: &Node| node.disk.parts.keys().any(|part| part.contains(&address));
        self.nodes.iter().any(|node| node.is_running() && (is_published(node) || is_stored(node) || is_held(node)))
    }

    fn check_leases(&mut self, node: usize) {
        let name = |lease: &Lease| (lease.name.clone(), lease.pod.addresses.clone());
        let leased: Vec<_> = self.ipam(node).leases().map(name).collect();
        let on_disk: Vec<_> = self.nodes[node].disk.leases.values().map(name).collect();
        let running: Vec<_> =
            self.pods.of(node).map(|(name, running)| (name.clone(), running.addresses.clone())).collect();
        if leased != on_disk || leased != running {
            self.fail(|| format!("node {node} has {leased:?} in memory, {on_disk:?} on disk and {running:?} in use"));
        }
    }

    /// Exactly the leases in peers' blocks are quarantined, and only where duplicates are allowed.
    fn check_quarantine(&mut self, node: usize) {
        let v4 = |lease: &Lease| lease.ipv4();
        let leased: BTreeSet<Ipv4Addr> = self.ipam(node).leases().filter_map(v4).collect();
        let quarantined: BTreeSet<Ipv4Addr> = self.ipam(node).quarantined().filter_map(v4).collect();
        let own = self.ipam(node).parts_of(self.id(node));
        let foreign: BTreeSet<Ipv4Addr> =
            leased.into_iter().filter(|address| !own.iter().any(|part| part.contains(address))).collect();
        if quarantined != foreign {
            self.fail(|| format!("node {node} quarantines {quarantined:?}, but peers own {foreign:?}"));
        }
        if let Some(address) = foreign.iter().find(|address| !self.is_tainted(**address)).copied() {
            self.fail(|| format!("{address} was taken from node {node} without an unsafe fault"));
        }
    }

    /// While partitions and outages persist, every running node can lease its free addresses. Only strict recovery, a
    /// removal or a rollback may keep an unconfirmed node waiting.
    pub fn check_local_liveness(&mut self) {
        self.crashes = false;
        self.advance(RECOVERY_TIMEOUT + Duration::from_secs(1));
        for node in 0..self.nodes.len() {
            let this = &self.nodes[node];
            if !this.is_running() || this.leaves {
                continue;
            }
            let may_wait = !self.ipam(node).is_proven() && (self.settings.is_strict() || this.is_tainted);
            let (status, granted) = (self.ipam(node).status(), self.stats.granted);
            self.lease(node, "local", Duration::from_secs(1));
            if status.free > 0 && !may_wait && self.stats.granted == granted {
                self.fail(|| format!("node {node} does not lease its free addresses: {status:?}"));
            }
        }
    }

    /// Every node that is not drained can lease while the range has enough free addresses.
    pub fn check_liveness(&mut self) {
        let whole = 1 << (32 - self.range.prefix_len());
        let kept = 2 + 2 * self.nodes.len();
        for node in (0..self.nodes.len()).filter(|node| self.nodes[*node].is_running()).collect::<Vec<_>>() {
            let leased: usize = (0..self.nodes.len()).map(|node| self.pods.of(node).count()).sum();
            if self.nodes[node].leaves || leased + kept >= whole || self.has_lost_ring() {
                continue;
            }
            let granted = self.stats.granted;
            self.lease(node, "last", Duration::from_secs(60));
            for _ in 0..61 {
                if self.stats.granted == granted {
                    self.run_for(1);
                }
            }
            if self.stats.granted == granted {
                let (status, owners) = (self.ipam(node).status(), self.owners(node));
                let (owned, free) = (status.owned, status.free);
                self.fail(|| {
                    format!("node {node} gets no address, {leased} of {whole} in use, {free} of its {owned} free: {owners:?}")
                });
            }
        }
    }

    /// Ownership as one node sees it.
    pub fn owners(&self, node: usize) -> Vec<(Option<usize>, Vec<String>)> {
        let ownership = self.nodes[node].ipam.as_ref().map(Ipam::ownership).unwrap_or_default();
        let named = |(peer, parts): (&PeerId, &Vec<Ipv4Net>)| {
            (self.index(*peer), parts.iter().map(ToString::to_string).collect())
        };
        ownership.iter().map(named).collect()
    }
}
