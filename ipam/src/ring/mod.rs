//! The address ring: a CRDT that maps every IPv4 address to its owner.

pub(crate) mod blocks;
pub(crate) mod discard;
pub(crate) mod interval;
pub(crate) mod map;
pub(crate) mod prefix;
pub(crate) mod range_change;
pub(crate) mod ranges;
pub(crate) mod remote;
pub(crate) mod select;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnet::Ipv4Net;
use meshwork_wire::record::RingBlock;
use meshwork_wire::{Order, PeerId, Version};

use crate::RingId;
use crate::config::Config;
use crate::distrust::Distrust;
use crate::input::Member;
use crate::ring::map::Ring;
use crate::ring::prefix::{remainder, size, span, to_prefixes};
use crate::ring::remote::RemoteEntries;
use crate::snapshot::Snapshot;

/// Each owner's prefixes in ascending order.
pub type Ownership = BTreeMap<PeerId, Vec<Ipv4Net>>;

/// The ring as stored locally, as received from peers, and merged.
#[derive(Debug)]
pub(crate) struct RingState {
    me: PeerId,
    remote: RemoteEntries,
    held: Ring,
    merged: Ring,
    /// The claims of distrusted peers, from gossip and from `held`. They are in `merged` only where they are undisputed.
    discarded: Ring,
    /// Caches that are derived from `merged` on demand.
    owners: OnceCell<BTreeSet<PeerId>>,
    ownership: OnceCell<Arc<Ownership>>,
    /// The number of addresses that this node owns in `held`.
    owned: u64,
    cache: Cache,
}

/// Values that the daemon reads after every decision. Caching keeps the cost of a lease independent of the ring's size.
#[derive(Debug, Default)]
struct Cache {
    other_ranges: OnceCell<Arc<Ownership>>,
    conflict: OnceCell<Option<String>>,
    rejected: OnceCell<(usize, usize)>,
    stranded: OnceCell<u64>,
}

impl RingState {
    pub(crate) fn new(config: &Config, id: Option<RingId>) -> Self {
        let remote = RemoteEntries::new(config.range4, id);
        let (me, held, merged) = (config.identity.peer_id(), Ring::default(), Ring::default());
        Self {
            me,
            remote,
            held,
            merged,
            discarded: Ring::default(),
            owners: OnceCell::new(),
            ownership: OnceCell::new(),
            owned: 0,
            cache: Cache::default(),
        }
    }

    /// Reloads the held blocks.
    pub(crate) fn rebuild(&mut self, snapshot: &Snapshot) {
        self.held = snapshot.ring();
        self.owned = self.blocks_of(self.me).map(size).sum();
        self.merge();
    }

    /// Replaces one peer's entries. Returns whether the ring changed.
    pub(crate) fn on_entries(&mut self, origin: PeerId, entries: Vec<(Ipv4Net, RingBlock)>) -> bool {
        let changed = self.remote.update(origin, entries);
        self.clear_cache();
        if changed && self.discarded.iter().chain(self.remote.discarded().iter()).next().is_some() {
            self.merge();
        } else if changed {
            // Merging is commutative and idempotent, so this equals a full merge.
            for (prefix, order) in self.remote.valid_entries(origin) {
                self.merged.merge(prefix, order);
            }
            (self.owners, self.ownership) = Default::default();
        }
        changed
    }

    /// Revalidates entries against all members' keys and ranges. Returns whether the ring changed.
    pub(crate) fn on_members(&mut self, members: &BTreeMap<PeerId, Member>) -> bool {
        let changed = self.remote.set_keys(members.iter().map(|(peer, member)| (*peer, member.key)).collect());
        self.remote.set_ranges(members.iter().filter_map(|(peer, member)| Some((*peer, member.ranges?.v4))));
        self.clear_cache();
        if changed {
            self.merge();
        }
        changed
    }

    pub(crate) fn set_distrust(&mut self, distrust: Distrust) {
        self.remote.set_distrust(distrust);
        self.merge();
    }

    pub(crate) fn switch(&mut self, id: RingId) {
        self.remote.switch(Some(id));
        self.merge();
    }

    /// Joins the ring of a transfer, which can arrive before the donor's gossip.
    pub(crate) fn join_if_none(&mut self, id: RingId) {
        if !self.exists() {
            self.switch(id);
        }
    }

    fn clear_cache(&mut self) {
        self.cache = Cache::default();
    }

    fn merge(&mut self) {
        self.clear_cache();
        self.merged = self.remote.ring().clone();
        self.discarded = self.remote.discarded().clone();
        let distrust = self.remote.distrust();
        // The default version marks a declined transfer, whose owner only gossip knows.
        for (prefix, order) in self.held.iter().filter(|(_, order)| order.version != Version::default()) {
            match distrust.excludes(order.peer) {
                true => self.discarded.merge(prefix, distrust.lower(order)),
                false => self.merged.merge(prefix, order),
            };
        }
        for (prefix, order) in self.discarded.iter() {
            for piece in self.unclaimed(prefix) {
                self.merged.merge(piece, order);
            }
        }
        (self.owners, self.ownership) = Default::default();
    }

    pub(crate) fn id(&self) -> Option<RingId> {
        self.remote.current()
    }

    /// Whether this node has created or joined a ring.
    pub(crate) fn exists(&self) -> bool {
        self.id().is_some()
    }

    pub(crate) fn remote(&self) -> &RemoteEntries {
        &self.remote
    }

    pub(crate) fn held(&self) -> &Ring {
        &self.held
    }

    pub(crate) fn merged(&self) -> &Ring {
        &self.merged
    }

    pub(crate) fn discarded(&self) -> &Ring {
        &self.discarded
    }

    /// The parts of a prefix that neither this node nor a believed peer claims.
    fn unclaimed(&self, prefix: Ipv4Net) -> Vec<Ipv4Net> {
        let own = self.held.within(prefix).into_iter().filter(|(_, order)| order.peer == self.me);
        remainder(prefix, own.chain(self.remote.ring().within(prefix)).map(|(piece, _)| piece))
    }

    pub(crate) fn owners(&self) -> &BTreeSet<PeerId> {
        self.owners.get_or_init(|| self.merged.iter().map(|(_, order)| order.peer).collect())
    }

    pub(crate) fn is_owner(&self, peer: PeerId) -> bool {
        self.owners().contains(&peer)
    }

    pub(crate) fn owned(&self) -> u64 {
        self.owned
    }

    /// Whether this node owns an address according to its snapshot.
    pub(crate) fn owns(&self, address: u32) -> bool {
        self.held.owner(address) == Some(self.me)
    }

    /// One owner's blocks. This node's come from its snapshot alone.
    pub(crate) fn blocks_of(&self, peer: PeerId) -> impl Iterator<Item = Ipv4Net> {
        let ring = if peer == self.me { &self.held } else { &self.merged };
        ring.iter().filter(move |(_, order)| order.peer == peer).map(|(prefix, _)| prefix)
    }

    /// The number of addresses that each node owns within a prefix.
    pub(crate) fn owned_within(&self, prefix: Ipv4Net) -> BTreeMap<PeerId, u64> {
        let mut owned: BTreeMap<PeerId, u64> = BTreeMap::new();
        for (piece, order) in self.merged.within(prefix) {
            *owned.entry(order.peer).or_default() += size(piece);
        }
        owned
    }

    pub(crate) fn ownership(&self) -> Arc<Ownership> {
        Arc::clone(self.ownership.get_or_init(|| aggregate(&self.merged)))
    }

    pub(crate) fn other_ranges_ownership(&self) -> Arc<Ownership> {
        Arc::clone(self.cache.other_ranges.get_or_init(|| aggregate(&self.remote.other_ranges_ring())))
    }

    /// The numbers of forged and of malformed entries.
    pub(crate) fn rejected(&self) -> (usize, usize) {
        *self.cache.rejected.get_or_init(|| self.remote.rejected())
    }

    /// Caches the description of a conflict until the ring or the members change.
    pub(crate) fn cached_conflict(&self, describe: impl FnOnce() -> Option<String>) -> Option<String> {
        self.cache.conflict.get_or_init(describe).clone()
    }

    /// Caches the number of unreachable peers' addresses in the same way.
    pub(crate) fn cached_stranded(&self, count: impl FnOnce() -> u64) -> u64 {
        *self.cache.stranded.get_or_init(count)
    }
}

fn aggregate(ring: &Ring) -> Arc<Ownership> {
    let mut spans: Vec<(PeerId, u32, u32)> = Vec::new();
    for (prefix, Order { peer, .. }) in ring.iter() {
        let (first, last) = span(prefix);
        match spans.last_mut() {
            Some((owner, _, end)) if *owner == peer && end.checked_add(1) == Some(first) => *end = last,
            _ => spans.push((peer, first, last)),
        }
    }
    let mut owners = Ownership::new();
    for (owner, first, last) in spans {
        owners.entry(owner).or_default().extend(to_prefixes(first, last));
    }
    Arc::new(owners)
}
