//! Invariants of a converged mesh: every address has exactly one owner, and leases match running pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use ipnet::Ipv4Net;
use meshwork_ipam::{Ipam, Lease, RECOVERY_TIMEOUT};
use meshwork_wire::PeerId;

use super::{Node, World};

/// A donor with more free addresses than this has some left after all other nodes have asked.
const SPARE: u64 = 16;

impl World {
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
            if self.disputed(first, node).any(|address| !self.may_lack_space(address)) {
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
        if let Some(address) = lost.find(|address| self.is_known(*address) && !self.may_lack_space(*address)) {
            let owners = self.owners(first);
            self.fail(|| format!("space was lost, including {address}: {owners:?}"));
        }
    }

    /// The addresses whose owner two nodes disagree on.
    fn disputed(&self, one: usize, other: usize) -> impl Iterator<Item = Ipv4Addr> {
        let views = [one, other].map(|node| self.ipam(node).ownership());
        let differ = views[0] != views[1];
        let addresses = (self.range.network().to_bits()..=self.range.broadcast().to_bits()).map(Ipv4Addr::from_bits);
        addresses.take_while(move |_| differ).filter(move |address| {
            let has_address =
                |(_, blocks): &(&PeerId, &Vec<Ipv4Net>)| blocks.iter().any(|block| block.contains(address));
            let [first, second] = views.each_ref().map(|view| view.iter().find(has_address).map(|(owner, _)| owner));
            first != second
        })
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

    /// While partitions and outages persist, every node can lease if a node on its side has addresses to give.
    pub fn check_transfer_liveness(&mut self) {
        if self.settings.is_strict() {
            return;
        }
        self.loss = 0;
        self.run_for(15);
        for node in 0..self.nodes.len() {
            let is_sound = |node: &Node| node.is_running() && !node.leaves && !node.is_tainted;
            let can_give = |other: usize| {
                self.linked(node, other) && is_sound(&self.nodes[other]) && self.ipam(other).status().free > SPARE
            };
            if is_sound(&self.nodes[node]) && (0..self.nodes.len()).any(can_give) {
                self.expect_lease(node, "given");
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
            self.expect_lease(node, "last");
        }
    }

    /// Fails unless a node leases an address within a minute.
    pub fn expect_lease(&mut self, node: usize, sandbox: &str) {
        let granted = self.stats.granted;
        self.lease(node, sandbox, Duration::from_secs(60));
        for _ in 0..61 {
            if self.stats.granted == granted {
                self.run_for(1);
            }
        }
        if self.stats.granted == granted {
            let (status, owners) = (self.nodes[node].ipam.as_ref().map(Ipam::status), self.owners(node));
            self.fail(|| format!("node {node} gets no address: {status:?}, {owners:?}"));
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
