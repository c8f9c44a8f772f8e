//! Floating addresses: IPv4 addresses that move between the pods that declare them, for example with VRRP.
//!
//! Each node publishes its pods' declarations and, from [`arp`] probes, which pod has an address. All nodes keep
//! declared addresses from their allocators, and the owner of the block confirms that with a reservation. Every node then
//! picks the same holder from its [`table`], and routes the address to it. Without a declaration there is no socket,
//! timer or file.

mod admission;
mod arp;
pub(crate) mod fuzzing;
mod holders;
mod local;
mod record;
mod saved;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_wire::PeerId;
use meshwork_wire::record::PodKey;

use self::admission::check_pools;
pub(crate) use self::admission::{Context, FloatingError};
use self::arp::Prober;
pub(crate) use self::holders::Holders;
pub(crate) use self::local::Declaration;
use self::record::Entry;
pub(crate) use self::record::FloatingEntries;
pub(crate) use self::saved::saved_addresses;
use self::saved::{Files, State};
use self::table::Assignment;
use crate::datapath::pods::{LocalPods, host_interface};
use crate::ipam::allocator::Allocator;
use crate::ipam::owners::Owners;
use crate::membership::{Mesh, OwnedStore, StoreWriter};

/// The longest time until a node notices that a pod has taken an address.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Floating {
    state: State,
    files: Files,
    is_dirty: bool,
    /// The addresses that the allocator was last told to withhold, and the number of that request.
    requested: Option<BTreeSet<Ipv4Addr>>,
    request_number: u64,
    published: BTreeMap<Ipv4Addr, Entry>,
    /// The addresses whose declarations or reservations do not fit in gossip.
    unpublished: BTreeSet<Ipv4Addr>,
    /// By namespace, the last pod that exceeded its share, and until when that is reported.
    refused: BTreeMap<String, (String, Instant)>,
    assignments: BTreeMap<Ipv4Addr, Assignment>,
    prober: Option<Prober>,
    socket_error: Option<FloatingError>,
    next_probe: Instant,
}

impl OwnedStore for FloatingEntries {
    type Writer = Floating;
}

impl Floating {
    /// Continues with the state of the previous process.
    pub(crate) fn new(now: Instant, mesh: &Mesh) -> Self {
        let mut files = Files::new(mesh.config());
        let mut state = files.load();
        state.table.retain_nodes(|node| node == mesh.me() || mesh.remembered().contains_key(&node));
        Self {
            state,
            files,
            is_dirty: true,
            requested: None,
            request_number: 0,
            published: BTreeMap::new(),
            unpublished: BTreeSet::new(),
            refused: BTreeMap::new(),
            assignments: BTreeMap::new(),
            prober: None,
            socket_error: None,
            next_probe: now,
        }
    }

    /// A peer's entries, record or state changed.
    pub(crate) fn peer_changed(&mut self, mesh: &Mesh, peer: PeerId) {
        self.is_dirty |= peer != mesh.me() && self.state.table.reload(mesh, peer);
    }

    /// Leases, ownership or the withheld addresses changed.
    pub(crate) fn view_changed(&mut self) {
        self.is_dirty |= !self.state.is_empty();
    }

    /// Publishes a declaration ahead of its lease, so that the owners reserve its addresses.
    pub(crate) fn begin(&mut self, now: Instant, context: Context<'_>, new: Declaration) -> Result<(), FloatingError> {
        let checked = self.check(context, &new);
        if checked == Err(FloatingError::OverShare) {
            self.note_refusal(now, &new);
        }
        checked?;
        self.open_prober()?;
        self.state.local.begin(now, new);
        self.is_dirty = true;
        Ok(())
    }

    pub(crate) fn abort(&mut self, key: &PodKey) {
        self.state.local.abort(key);
        self.is_dirty = true;
    }

    /// Replaces the declaration of a pod that now has its lease.
    pub(crate) fn commit(&mut self, allocator: &Allocator, declaration: Declaration) -> Result<(), FloatingError> {
        if !declaration.addresses.is_empty() {
            check_pools(allocator, &declaration)?;
        } else if self.state.local.all().all(|other| other.key != declaration.key) {
            return Ok(());
        }
        self.state.local.commit(declaration);
        self.is_dirty = true;
        Ok(())
    }

    fn open_prober(&mut self) -> Result<(), FloatingError> {
        if self.prober.is_none() {
            self.prober = Some(Prober::open().map_err(|error| FloatingError::Socket(error.to_string()))?);
        }
        Ok(())
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let probe = self.state.local.committed().next().map(|_| self.next_probe);
        probe.into_iter().chain(self.next_expiry()).min()
    }

    fn next_expiry(&self) -> Option<Instant> {
        self.state.local.poll_timeout().into_iter().chain(self.state.table.poll_timeout()).min()
    }

    /// Asks the local pods for their addresses, if that is due.
    pub(crate) fn probe(
        &mut self,
        now: Instant,
        allocator: &Allocator,
        pods: &LocalPods,
        index_of: impl FnMut(&str) -> Option<u32>,
    ) {
        if self.state.local.is_empty() {
            (self.prober, self.socket_error) = (None, None);
            return;
        }
        if now < self.next_probe {
            return;
        }
        self.next_probe = now + PROBE_INTERVAL;
        self.socket_error = self.open_prober().err();
        let view = allocator.view();
        let may_hold = |pod: &&Declaration| {
            let is_running = pods.is_confirmed(&host_interface(&pod.key)) && !view.quarantined.contains_key(&pod.key);
            is_running && check_pools(allocator, pod).is_ok()
        };
        let pods = self.state.local.committed().filter(may_hold);
        let targets = pods.flat_map(|pod| pod.addresses.iter().map(|address| (pod.key.clone(), *address))).collect();
        let answered = self.prober.as_mut().map(|prober| prober.probe(targets, index_of)).unwrap_or_default();
        let State { local, table } = &mut self.state;
        self.is_dirty |= local.observe(answered, |address| table.next_generation(address));
    }

    /// Lets all changes take effect. Returns the nodes that gained or lost an address.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        allocator: &Allocator,
        owners: &Owners,
    ) -> BTreeSet<PeerId> {
        let mut changed = BTreeSet::new();
        if std::mem::take(&mut self.is_dirty) || self.next_expiry().is_some_and(|at| at <= now) {
            self.state.local.prune(now, &allocator.view().leases);
            let entries = self.own_entries(mesh, allocator);
            self.state.table.prune(|node| node == mesh.me() || mesh.record(node).is_some());
            self.state.table.review_reservations(now, |address| owners.owner(address.into()));
            self.files.save(&self.state);
            self.publish(now, mesh, entries);
            changed = self.assign(mesh);
        }
        self.files.flush(&self.state);
        changed
    }

    /// Enters this node's declarations and reservations in the table, and tells the allocator what to withhold.
    fn own_entries(&mut self, mesh: &Mesh, allocator: &Allocator) -> BTreeMap<Ipv4Addr, Entry> {
        let (me, range, cluster) = (mesh.me(), mesh.config().range4, &mesh.config().cluster);
        let (mut entries, table) = (self.state.local.entries(), &mut self.state.table);
        table.replace(me, range, cluster, entries.clone());
        let (wanted, withheld) = (table.declared_in(range), allocator.withheld());
        // An answer to an earlier request holds only for addresses that every request since has named.
        let is_first = self.requested.is_none();
        let is_answered = withheld.request == self.request_number && self.requested.as_ref() == Some(&wanted);
        let is_reserved =
            |address| self.published.get(address).is_some_and(|entry: &Entry| entry.reserved_for.is_some());
        let unused = withheld.unused.intersection(&wanted);
        let unused = unused.filter(|address| is_first || is_answered || is_reserved(*address));
        let (reservations, over_budget) = table.choose_reservations(unused.copied(), range);
        for (address, scope) in reservations {
            entries.entry(address).or_default().reserved_for = Some(scope);
        }
        self.unpublished = over_budget;
        table.replace(me, range, cluster, entries.clone());
        if self.requested.as_ref() != Some(&wanted) {
            if allocator.withhold(self.request_number + 1, wanted.clone()) {
                (self.requested, self.request_number) = (Some(wanted), self.request_number + 1);
            } else {
                self.is_dirty = true;
            }
        }
        entries
    }

    fn publish(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, entries: BTreeMap<Ipv4Addr, Entry>) {
        for address in self.published.keys().filter(|address| !entries.contains_key(*address)) {
            mesh.remove::<FloatingEntries>(now, address);
        }
        self.published.retain(|address, _| entries.contains_key(address));
        for (address, entry) in entries {
            // Like pods, new entries leave the end of the gossip limit to the ring.
            let has_room = mesh.gossip().own_bytes() <= record::GROWTH_LIMIT;
            let is_new = self.published.get(&address).is_none_or(|old| entry.extends(old));
            if (has_room || !is_new) && mesh.put::<FloatingEntries>(now, &address, &entry).is_ok() {
                self.published.insert(address, entry);
            } else {
                self.unpublished.insert(address);
                // A reservation that has ended must not stay in force.
                if self
                    .published
                    .get(&address)
                    .is_some_and(|old| old.reserved_for.is_some() && old.reserved_for != entry.reserved_for)
                {
                    mesh.remove::<FloatingEntries>(now, &address);
                    self.published.remove(&address);
                }
            }
        }
    }

    fn assign(&mut self, mesh: &Mesh) -> BTreeSet<PeerId> {
        let mut new = self.state.table.assignments(|node| node == mesh.me() || mesh.is_alive(node));
        new.retain(|address, _| mesh.is_overlay(IpAddr::V4(*address)));
        let old = std::mem::replace(&mut self.assignments, new);
        let mut changed = BTreeSet::new();
        for (address, assigned) in old.iter().chain(&self.assignments) {
            if old.get(address) != self.assignments.get(address) {
                changed.insert(assigned.node);
            }
            if assigned.is_held && old.get(address) != Some(assigned) {
                let (node, sandbox) = (mesh.label(assigned.node), &assigned.pod.sandbox);
                tracing::info!(%address, node, sandbox, "a floating address has a new holder");
            }
        }
        changed
    }

    fn held(&self) -> impl Iterator<Item = (IpAddr, &Assignment)> {
        let held = self.assignments.iter().filter(|(_, assigned)| assigned.is_held);
        held.map(|(address, assigned)| (IpAddr::V4(*address), assigned))
    }

    /// The addresses that local pods hold.
    pub(crate) fn local_holders(&self, me: PeerId) -> BTreeMap<PodKey, Vec<IpAddr>> {
        let mut holders = BTreeMap::<_, Vec<_>>::new();
        for (address, assigned) in self.held().filter(|(_, assigned)| assigned.node == me) {
            holders.entry(assigned.pod.clone()).or_default().push(address);
        }
        holders
    }

    pub(crate) fn holders(&self) -> Holders {
        Holders(self.held().map(|(address, assigned)| (address, assigned.node)).collect())
    }

    /// This node's prefixes with the addresses that it holds, and without those that peers hold.
    pub(crate) fn adjust_local(&self, me: PeerId, mut prefixes: BTreeSet<IpNet>) -> BTreeSet<IpNet> {
        for (address, assigned) in self.held() {
            let around = prefixes.iter().find(|prefix| prefix.contains(&address)).copied();
            match around {
                None if assigned.node == me => drop(prefixes.insert(address.into())),
                Some(around) if assigned.node != me => {
                    prefixes.remove(&around);
                    prefixes.extend(without(around, address));
                }
                _ => {}
            }
        }
        prefixes
    }

    /// The addresses that network policy counts as a pod's.
    pub(crate) fn of_pod(&self, node: PeerId, pod: &PodKey) -> Vec<IpAddr> {
        let own = self.assignments.iter().filter(|(_, assigned)| assigned.node == node && assigned.pod == *pod);
        own.map(|(address, _)| IpAddr::V4(*address)).collect()
    }
}

/// The fewest prefixes that cover `prefix` except for `address`.
fn without(prefix: IpNet, address: IpAddr) -> Vec<IpNet> {
    if !prefix.contains(&address) {
        return vec![prefix];
    }
    prefix.subnets(prefix.prefix_len() + 1).into_iter().flatten().flat_map(|half| without(half, address)).collect()
}
