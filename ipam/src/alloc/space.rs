//! The index of this node's free, leased and quarantined addresses, derived from the snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{Ipv4Net, Ipv6Net};
use meshwork_wire::PeerId;
use meshwork_wire::record::PodKey;
use tracing::warn;

use crate::alloc::free_list::{FreeList, Scope};
use crate::alloc::lease::{Lease, PodFamilies};
use crate::alloc::pools::Pools;
use crate::alloc::prefix6::{OwnPrefixes, Prefixes6};
use crate::config::Config;
use crate::effect::{Decision, Effect};
use crate::ring::RingState;
use crate::ring::interval::IntervalSet;
use crate::ring::prefix::span;
use crate::snapshot::{Change, Snapshot};

/// This node's addresses in both families.
#[derive(Debug)]
pub(crate) struct AddressSpace {
    me: PeerId,
    range4: Ipv4Net,
    own6: OwnPrefixes,
    prefixes6: Arc<Prefixes6>,
    pools: Pools,
    /// Free addresses that only a request for them gets.
    reservations: BTreeSet<Ipv4Addr>,
    families: PodFamilies,
    free4: FreeList,
    free6: FreeList,
    holders: BTreeMap<IpAddr, PodKey>,
    /// Addresses that are in use on this host without a lease.
    avoided: BTreeSet<IpAddr>,
    /// Addresses that are in use without a lease anywhere in the mesh.
    withheld: BTreeSet<Ipv4Addr>,
    /// Owned addresses that peers may be using. See [`crate::recovery::claims`].
    contested: IntervalSet,
    quarantined: BTreeSet<PodKey>,
}

impl AddressSpace {
    /// An empty index, to be filled by [`Self::rebuild`].
    pub(crate) fn new(config: &Config, snapshot: &Snapshot) -> Self {
        let me = config.identity.peer_id();
        let leased = snapshot.leases.values().flat_map(|lease| lease.pod.addresses.iter().copied());
        Self {
            me,
            range4: config.range4,
            own6: OwnPrefixes::new(config.range6, me, leased),
            prefixes6: Arc::default(),
            pools: Pools::default(),
            reservations: BTreeSet::new(),
            families: PodFamilies::Dual,
            free4: FreeList::default(),
            free6: FreeList::default(),
            holders: BTreeMap::new(),
            avoided: BTreeSet::new(),
            withheld: BTreeSet::new(),
            contested: IntervalSet::default(),
            quarantined: BTreeSet::new(),
        }
    }

    pub(crate) fn reserve(&mut self, addresses: BTreeSet<Ipv4Addr>) {
        if self.reservations != addresses {
            tracing::info!(addresses = addresses.len(), "address reservations changed");
            self.reservations = addresses;
        }
    }

    /// The next unreserved IPv4 address, from the pool with this span or from outside all pools.
    pub(crate) fn next4(&self, pool: Option<(u32, u32)>) -> Option<u32> {
        let next = self.free4.next(pool)?;
        if !self.reservations.contains(&next.into()) {
            return Some(next);
        }
        let mut unreserved = self.free4.clone();
        self.reservations.iter().for_each(|address| unreserved.take((*address).into()));
        unreserved.next(pool)
    }

    /// Whether at least `count` IPv4 addresses outside pools are free and unreserved.
    pub(crate) fn has_unreserved4(&self, count: u64) -> bool {
        let Some(surplus) = self.free4.free().checked_sub(count) else { return false };
        let is_counted = |number: &u32| self.free4.is_in(Scope::Common, *number) && self.free4.is_free(*number);
        let reserved = self.reservations.iter().map(|address| u32::from(*address)).filter(is_counted);
        self.reservations.len() as u64 <= surplus || reserved.count() as u64 <= surplus
    }

    pub(crate) fn set_families(&mut self, families: PodFamilies) {
        self.families = families;
    }

    pub(crate) fn families(&self) -> PodFamilies {
        self.families
    }

    /// Takes effect at the next rebuild.
    pub(crate) fn set_pools(&mut self, pools: Pools) {
        self.pools = pools;
    }

    /// Takes effect at the next rebuild.
    pub(crate) fn avoid(&mut self, mut addresses: BTreeSet<IpAddr>) {
        addresses.retain(|address| address.is_ipv4() || self.own6.contain(*address));
        self.avoided = addresses;
    }

    /// Takes effect at the next rebuild.
    pub(crate) fn withhold(&mut self, addresses: BTreeSet<Ipv4Addr>) {
        self.withheld = addresses;
    }

    pub(crate) fn withholds_any(&self, block: Ipv4Net) -> bool {
        self.withheld.range(block.network()..=block.broadcast()).next().is_some()
    }

    /// The withheld addresses that would otherwise be free on this node.
    pub(crate) fn unused_withheld<'a>(&'a self, ring: &'a RingState) -> impl Iterator<Item = Ipv4Addr> + 'a {
        self.withheld.iter().copied().filter(move |address| {
            let (number, address) = (u32::from(*address), IpAddr::V4(*address));
            let is_used = self.holders.contains_key(&address) || self.avoided.contains(&address);
            ring.owns(number) && !is_used && !self.contested.contains(number)
        })
    }

    /// Resolves IPv6 prefix collisions in favour of the lower ID. Returns whether this node's prefix changed, which
    /// requires a rebuild.
    pub(crate) fn update_prefixes6(&mut self, mut prefixes: Prefixes6) -> bool {
        let lost = self.own6.used();
        let lower = |wanted: Ipv6Net| prefixes.range(..self.me).find(|(_, prefix)| **prefix == wanted);
        if let Some((holder, _)) = lower(lost)
            && self.own6.advance(|prefix| lower(prefix).is_none())
        {
            warn!(%holder, %lost, used = %self.own6.used(), "switching IPv6 prefix after a collision");
        }
        prefixes.insert(self.me, self.own6.used());
        let mut seen = BTreeSet::new();
        prefixes.retain(|_, prefix| seen.insert(*prefix));
        if *self.prefixes6 != prefixes {
            self.prefixes6 = Arc::new(prefixes);
        }
        self.own6.used() != lost
    }

    pub(crate) fn rebuild(&mut self, snapshot: &Snapshot, ring: &RingState, contested: IntervalSet) {
        let mut usable: IntervalSet = ring.blocks_of(self.me).map(span).collect();
        contested.spans().for_each(|(first, last)| usable.remove(first, last));
        self.contested = contested;
        let reclaimed = ring.held().iter().filter(|(_, order)| order.epoch > 0).map(|(prefix, _)| span(prefix));
        self.free4 = FreeList::new(usable.spans(), reclaimed.collect(), self.pools.spans());
        self.free6 = self.own6.free_list();
        self.holders.clear();
        self.quarantined.clear();
        snapshot.leases.values().for_each(|lease| self.insert(ring, lease));
        let reserved = [self.range4.network(), self.range4.broadcast()].map(IpAddr::V4);
        for address in self.avoided.clone().into_iter().chain(reserved) {
            let (list, number) = self.locate_mut(address);
            list.take(number);
        }
        self.withheld.iter().for_each(|address| self.free4.take((*address).into()));
        for (sequence, address) in &snapshot.freed {
            let (list, number) = self.locate_mut(*address);
            if list.is_free(number) {
                list.enqueue(*sequence, number);
            }
        }
    }

    /// Updates the index for a change that `before` does not contain yet. Block changes need a rebuild instead.
    pub(crate) fn on_change(&mut self, before: &Snapshot, ring: &RingState, change: &Change) {
        match change {
            Change::PutLease(lease) => self.insert(ring, lease),
            Change::DropLease(name) => {
                self.quarantined.remove(name);
                for address in before.leases.get(name).into_iter().flat_map(|lease| &lease.pod.addresses) {
                    self.holders.remove(address);
                    self.avoided.remove(address);
                }
            }
            Change::PutFreed { address: IpAddr::V4(address), .. } if self.withheld.contains(address) => {}
            Change::PutFreed { sequence, address } => {
                let (list, number) = self.locate_mut(*address);
                list.enqueue(*sequence, number);
            }
            Change::DropFreed { sequence } => {
                if let Some(address) = before.freed.get(sequence) {
                    self.locate_mut(*address).0.dequeue(*sequence);
                }
            }
            _ => {}
        }
    }

    fn insert(&mut self, ring: &RingState, lease: &Lease) {
        self.quarantined.remove(&lease.name);
        if let Some(own) = lease.ipv4().filter(|_| lease.is_node()) {
            self.free4.start_at(own.into());
        }
        for address in &lease.pod.addresses {
            let (list, number) = self.locate_mut(*address);
            list.take(number);
            self.holders.insert(*address, lease.name.clone());
            if self.is_lost(ring, *address) {
                self.quarantined.insert(lease.name.clone());
            }
        }
    }

    /// Emits the changes that end leases and queue their addresses for reuse.
    pub(crate) fn release(&self, snapshot: &Snapshot, ring: &RingState, leases: &[Lease], out: &mut Decision) {
        for lease in leases {
            out.changes.push(Change::DropLease(lease.name.clone()));
            if !lease.is_node() {
                out.effects.push(Effect::WithdrawPod(lease.name.clone()));
            }
        }
        let freed = leases.iter().flat_map(|lease| lease.pod.addresses.iter().copied());
        let (mut v4, v6): (Vec<_>, Vec<_>) = freed.partition(IpAddr::is_ipv4);
        v4.retain(|address| !self.is_lost(ring, *address) && !self.contested.contains(self.number_of(*address)));
        let mut sequence = snapshot.freed.keys().next_back().map_or(0, |last| last + 1);
        for (list, addresses) in [(&self.free4, v4), (&self.free6, v6)] {
            let numbers: Vec<u32> = addresses.iter().map(|address| self.number_of(*address)).collect();
            out.changes.extend(list.evictions(&numbers).into_iter().map(|sequence| Change::DropFreed { sequence }));
            for address in addresses {
                out.changes.push(Change::PutFreed { sequence, address });
                sequence += 1;
            }
        }
    }

    /// Emits the changes that take addresses out of the reuse queue.
    pub(crate) fn unqueue(&self, addresses: &[IpAddr], out: &mut Decision) {
        for address in addresses {
            let list = if address.is_ipv4() { &self.free4 } else { &self.free6 };
            out.changes.extend(list.position(self.number_of(*address)).map(|sequence| Change::DropFreed { sequence }));
        }
    }

    pub(crate) fn free4(&self) -> &FreeList {
        &self.free4
    }

    pub(crate) fn next6(&self) -> Option<Ipv6Addr> {
        self.free6.next(None).map(|number| self.own6.address(number))
    }

    pub(crate) fn is_free6(&self, address: Ipv6Addr) -> bool {
        self.own6.used().contains(&address) && self.free6.is_free(self.own6.number_of(address))
    }

    pub(crate) fn own6(&self) -> &OwnPrefixes {
        &self.own6
    }

    pub(crate) fn prefixes6(&self) -> &Arc<Prefixes6> {
        &self.prefixes6
    }

    pub(crate) fn pools(&self) -> &Pools {
        &self.pools
    }

    pub(crate) fn holder(&self, address: IpAddr) -> Option<&PodKey> {
        self.holders.get(&address)
    }

    /// Whether an address is in use on this host without a lease.
    pub(crate) fn is_orphaned(&self, address: IpAddr) -> bool {
        self.avoided.contains(&address) && !self.holders.contains_key(&address)
    }

    /// Whether an address is outside this node's blocks and IPv6 prefix.
    pub(crate) fn is_lost(&self, ring: &RingState, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => !ring.owns(address.into()),
            IpAddr::V6(address) => !self.own6.used().contains(&address),
        }
    }

    /// The lost addresses of a lease, with their owners if known.
    pub(crate) fn lost(&self, ring: &RingState, lease: &Lease) -> BTreeMap<IpAddr, Option<PeerId>> {
        let owner = |address| match address {
            IpAddr::V4(address) => ring.merged().owner(address.into()),
            IpAddr::V6(address) => self.owner6(address),
        };
        let lost = lease.pod.addresses.iter().filter(|address| self.is_lost(ring, **address));
        lost.map(|address| (*address, owner(*address))).collect()
    }

    pub(crate) fn owner6(&self, address: Ipv6Addr) -> Option<PeerId> {
        self.prefixes6.iter().find(|(_, prefix)| prefix.contains(&address)).map(|(peer, _)| *peer)
    }

    pub(crate) fn is_quarantined(&self, name: &PodKey) -> bool {
        self.quarantined.contains(name)
    }

    /// The leases that have a lost address.
    pub(crate) fn quarantined<'a>(&self, snapshot: &'a Snapshot) -> impl Iterator<Item = &'a Lease> {
        self.quarantined.iter().filter_map(|name| snapshot.leases.get(name))
    }

    fn locate_mut(&mut self, address: IpAddr) -> (&mut FreeList, u32) {
        let number = self.number_of(address);
        (if address.is_ipv4() { &mut self.free4 } else { &mut self.free6 }, number)
    }

    /// An address's number in its family's free list.
    fn number_of(&self, address: IpAddr) -> u32 {
        match address {
            IpAddr::V4(address) => address.into(),
            IpAddr::V6(address) => self.own6.number_of(address),
        }
    }
}
