//! Address pools that are created at run time, and their isolation.
//!
//! [`catalog`] replicates the definitions, [`resolve`] settles their conflicts and [`plan`] judges requests. Isolation belongs to
//! a lease, not to the catalog: the allocator stores it with the lease, so no conflict or removal can lift it. [`members`] tells
//! other nodes about such leases.

mod catalog;
pub(crate) mod fuzzing;
mod members;
mod plan;
mod resolve;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::fault::{Fault, code, texts};
use meshwork_api::model::{self, API_VERSION, PoolRemoval, PoolRequest, PoolSource, PoolState};
use meshwork_ipam::Leases;
use meshwork_tunnel::{MulticastIsolation, MulticastScope};
use meshwork_wire::PeerId;
use meshwork_wire::record::{Layout, Store, StoreId, decode_item, encode_items};

use self::catalog::{Catalog, Definition, Entry, PoolId};
use self::members::{MAX_PUBLISHED, Members};
pub(crate) use self::plan::PoolError;
use self::plan::{Holders, Planner, RELEASED_POOLS};
use self::resolve::Resolution;
use crate::config::Config;
use crate::datapath::kernel::isolation::{IsolatedPool, Isolation};
use crate::datapath::pods::host_interface;
use crate::ipam::allocator::{LocalPool, LocalPools, PoolTable, View};
use crate::ipam::holders::{Holder, NODE_HOLDER, holders};
use crate::membership::{INITIAL_SYNC_TIMEOUT, Mesh, OwnedStore, StoreWriter};

/// How long a restarted daemon keeps the members that its predecessor installed, if it cannot synchronise.
const MAX_SYNC_TIME: Duration = Duration::from_secs(30);

/// The gossip store of each node's copy of the catalog. Older releases relay it unread.
pub(crate) struct PoolDefinitions;

impl Store for PoolDefinitions {
    const ID: StoreId = StoreId(29);
    const NAME: &'static str = "pools";
    type Key = PoolId;
    type Value = Entry;
    const LAYOUT: Layout = Layout::SeparateItems;
}

/// The gossip store of each node's members of isolated pools. Older releases publish none, so their pods are never members.
pub(crate) struct PoolMembers;

impl Store for PoolMembers {
    const ID: StoreId = StoreId(30);
    const NAME: &'static str = "pool members";
    type Key = PoolId;
    type Value = Members;
    const LAYOUT: Layout = Layout::SeparateItems;

    fn take_items(members: &mut Members) -> Vec<Vec<u8>> {
        encode_items(&mut members.ipv6)
    }

    fn add_item(members: &mut Members, item: &[u8]) -> Option<()> {
        decode_item(&mut members.ipv6, item)
    }
}

impl OwnedStore for PoolDefinitions {
    type Writer = Pools;
}

impl OwnedStore for PoolMembers {
    type Writer = Pools;
}

/// The pools that the allocator must know before its first lease.
pub(crate) fn restored_table(config: &Config, stored: Option<&[u8]>) -> PoolTable {
    Resolution::new(config.range4, &config.pools, &restore(config, stored)).table
}

fn restore(config: &Config, stored: Option<&[u8]>) -> Catalog {
    let decoded = stored.map(|bytes| Catalog::decode(config.range4, bytes)).transpose();
    let decoded =
        decoded.inspect_err(|error| tracing::error!(%error, "failed to read the pools; peers will resend them"));
    decoded.ok().flatten().unwrap_or(Catalog::new(config.range4))
}

pub(crate) struct Pools {
    catalog: Catalog,
    resolution: Resolution,
    /// Whether the allocator has yet to receive and store the catalog.
    is_unsaved: bool,
    /// The peers whose entries or standing have changed.
    changed_peers: BTreeSet<PeerId>,
    local: Arc<LocalPools>,
    remote: BTreeMap<PeerId, BTreeMap<PoolId, Members>>,
    published_catalog: BTreeMap<PoolId, Entry>,
    published_members: BTreeMap<PoolId, Members>,
    /// Whether the gossip quota had no room for an entry.
    is_unpublished: bool,
    /// The label of a member that serves only [`RELEASED_POOLS`].
    older_member: Option<String>,
    isolation: Isolation,
    started: Instant,
    /// Whether this process has learned the members on all reachable peers.
    has_synced: bool,
    /// The pool of each member link, by interface index and name.
    multicast_links: BTreeMap<u32, (String, u64)>,
    is_multicast_outdated: bool,
}

impl Pools {
    /// Publishes at once, because an incarnation's first state replaces the previous one.
    pub(crate) fn new(
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        stored: Option<&[u8]>,
        local: Arc<LocalPools>,
    ) -> Self {
        let catalog = restore(mesh.config(), stored);
        let mut pools = Self {
            resolution: Resolution::new(mesh.config().range4, &mesh.config().pools, &catalog),
            catalog,
            is_unsaved: false,
            changed_peers: BTreeSet::new(),
            local,
            remote: BTreeMap::new(),
            published_catalog: BTreeMap::new(),
            published_members: BTreeMap::new(),
            is_unpublished: false,
            older_member: None,
            isolation: Isolation::default(),
            started: now,
            has_synced: false,
            multicast_links: BTreeMap::new(),
            is_multicast_outdated: false,
        };
        pools.publish(now, mesh);
        pools
    }

    /// A peer's entries, state or admission changed. Returns whether [`Self::update`] is due.
    pub(crate) fn peer_changed(&mut self, mesh: &Mesh, peer: PeerId) -> bool {
        let has_entries = mesh.gossip().entries_of::<PoolDefinitions>(peer).next().is_some()
            || mesh.gossip().entries_of::<PoolMembers>(peer).next().is_some();
        let has_other_releases =
            !self.catalog.entries().is_empty() && self.older_member.is_some() != older_member(mesh).is_some();
        peer != mesh.me()
            && (has_entries || has_other_releases || self.remote.contains_key(&peer))
            && self.changed_peers.insert(peer)
    }

    /// Whether any pool is isolated or has isolated pods on this node.
    fn has_isolation(&self) -> bool {
        !self.local.is_empty()
    }

    /// Takes the allocator's isolated leases. Returns whether they changed.
    pub(crate) fn set_local(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, local: Arc<LocalPools>) -> bool {
        let changed = std::mem::replace(&mut self.local, local) != self.local;
        self.is_multicast_outdated |= changed;
        if changed || self.is_unpublished {
            self.publish(now, mesh);
        }
        changed
    }

    /// Reads the peers that changed.
    pub(crate) fn update(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>) {
        let changed = std::mem::take(&mut self.changed_peers);
        if changed.is_empty() {
            return;
        }
        for peer in changed.iter().copied() {
            let members: BTreeMap<_, _> = mesh.gossip().entries_of::<PoolMembers>(peer).collect();
            match !members.is_empty() && shares_pools(mesh, peer) {
                true => self.remote.insert(peer, members),
                false => self.remote.remove(&peer),
            };
        }
        let mut merged = self.catalog.clone();
        merged.merge(definitions_of(mesh, changed.into_iter()));
        if merged.is_full() && merged != self.catalog {
            merged = self.catalog.clone();
            merged.merge(definitions_of(mesh, mesh.records().keys().copied()));
        }
        if merged != self.catalog {
            self.catalog = merged;
            self.catalog_changed(now, mesh);
        } else if self.older_member.is_some() || older_member(mesh).is_some() {
            self.publish(now, mesh);
        }
    }

    /// Passes a changed catalog to the allocator. `send` returns false if its queue is full.
    pub(crate) fn flush(&mut self, send: impl FnOnce(PoolTable, Vec<u8>) -> bool) {
        self.is_unsaved = self.is_unsaved && !send(self.resolution.table.clone(), self.catalog.encode());
    }

    /// Like [`Self::flush`], but also if nothing changed, so that a repeated request can retry a failed write.
    pub(crate) fn save<T>(&mut self, send: impl FnOnce(PoolTable, Vec<u8>) -> Option<T>) -> Option<T> {
        let sent = send(self.resolution.table.clone(), self.catalog.encode());
        self.is_unsaved = sent.is_none();
        sent
    }

    /// `POST /v1/pools`
    pub(crate) fn create(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        leases: &Leases,
        request: &PoolRequest,
    ) -> Result<model::Pool, PoolError> {
        self.update(now, mesh);
        let holders = Holders { members: self.isolated_pods(mesh, leases), ..collect_holders(mesh, leases) };
        let definition = self.planner(mesh, &holders).create(request)?;
        let known = self.resolution.all.iter().find(|known| known.definition == definition);
        let source = if known.is_some_and(|known| known.is_flag) { PoolSource::Flag } else { PoolSource::Mesh };
        if known.is_none() {
            if let Some(peer) = older_member(mesh).filter(|_| self.resolution.active().count() >= RELEASED_POOLS) {
                return Err(PoolError::OlderPeer(mesh.label(peer)));
            }
            self.catalog.insert(definition.clone());
            self.catalog_changed(now, mesh);
        }
        Ok(describe(&definition, source, PoolState::Active, &holders))
    }

    /// `POST /v1/pools/remove`
    pub(crate) fn remove(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        leases: &Leases,
        request: &PoolRemoval,
    ) -> Result<(), PoolError> {
        self.update(now, mesh);
        let removed = self.planner(mesh, &collect_holders(mesh, leases)).remove(request)?;
        removed.iter().for_each(|definition| self.catalog.remove(definition));
        self.catalog_changed(now, mesh);
        Ok(())
    }

    /// Each address with the pools that its node would count it for, if it is inside them.
    fn isolated_pods(&self, mesh: &Mesh, leases: &Leases) -> BTreeSet<(PoolId, Ipv4Addr)> {
        let mut pods = BTreeSet::new();
        for Holder { address, node, .. } in holders(mesh, leases) {
            let IpAddr::V4(address) = address else { continue };
            let pools = if node == mesh.me() { Some(&self.published_members) } else { self.remote.get(&node) };
            let including = pools.into_iter().flatten().filter(|(_, members)| members.includes(address));
            pods.extend(including.map(|(id, _)| (*id, address)));
        }
        pods
    }

    fn planner<'a>(&'a self, mesh: &Mesh, holders: &'a Holders) -> Planner<'a> {
        Planner { range: mesh.config().range4, catalog: &self.catalog, resolution: &self.resolution, holders }
    }

    fn catalog_changed(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>) {
        let resolution = Resolution::new(mesh.config().range4, &mesh.config().pools, &self.catalog);
        let before = std::mem::replace(&mut self.resolution, resolution);
        let [before, after] = [&before, &self.resolution].map(|pools| BTreeSet::from_iter(pools.active()));
        for pool in after.difference(&before) {
            tracing::info!(%pool, "pool is active");
        }
        for pool in before.difference(&after) {
            tracing::info!(%pool, "pool was removed or superseded");
        }
        self.is_unsaved = true;
        self.publish(now, mesh);
    }

    fn publish(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>) {
        let members = self.local.iter().map(|pool| (definition_of(pool).id(), Members::of(pool))).collect();
        let has_members = publish::<PoolMembers>(now, mesh, &mut self.published_members, &members);
        self.older_member = older_member(mesh).map(|peer| mesh.label(peer));
        let reduced = self.older_member.as_ref().map(|_| self.catalog.for_older_release());
        let entries = reduced.as_ref().unwrap_or(&self.catalog).entries();
        let has_catalog = publish::<PoolDefinitions>(now, mesh, &mut self.published_catalog, entries);
        self.is_unpublished = !has_members || !has_catalog;
    }

    /// The firewall's desired state, if it changed.
    pub(crate) fn poll_isolation(&mut self, now: Instant, mesh: &Mesh, view: &View) -> Option<Isolation> {
        self.is_multicast_outdated |= self.has_isolation() || !self.isolation.pools.is_empty();
        let pools = self.local.iter().filter(|pool| !pool.members.is_empty()).map(|pool| {
            let (mut links, mut unlinked) = (BTreeSet::new(), BTreeSet::new());
            for (name, addresses) in &pool.members {
                match view.leases.get(name).is_some_and(|lease| lease.origin.address_only) {
                    true => unlinked.extend(addresses.iter().copied()),
                    false => drop(links.insert(host_interface(name))),
                }
            }
            let id = definition_of(pool).id().into();
            (id, IsolatedPool { name: pool.name.clone(), links, unlinked, members: self.members(mesh, view, pool) })
        });
        let pools: BTreeMap<_, _> = pools.collect();
        let uptime = now.saturating_duration_since(self.started);
        self.has_synced =
            self.has_synced || uptime >= MAX_SYNC_TIME || uptime >= INITIAL_SYNC_TIMEOUT && mesh.is_synced();
        let isolation = Isolation { is_complete: self.has_synced && !pools.is_empty(), pools };
        (isolation != self.isolation).then(|| {
            self.isolation.clone_from(&isolation);
            isolation
        })
    }

    /// Whether work is left that no event announces: the allocator's queue was full, or the firewall still keeps the members
    /// that a previous process installed.
    pub(crate) fn needs_retry(&self) -> bool {
        self.is_unsaved || !self.isolation.pools.is_empty() && !self.isolation.is_complete
    }

    fn members(&self, mesh: &Mesh, view: &View, pool: &LocalPool) -> Vec<IpNet> {
        let id = definition_of(pool).id();
        let remote = self.remote.iter().filter_map(|(peer, all)| Some(all.get(&id)?.prefixes(view, *peer, pool.cidr)));
        let local = pool.members.values().flatten().map(|address| IpNet::from(*address));
        let own = Members::of(pool).prefixes(view, mesh.me(), pool.cidr);
        IpNet::aggregate(&remote.flatten().chain(own).chain(local).collect())
    }

    /// The multicast forwarder's isolation, if it may have changed. `links` lists the pod links by interface index.
    pub(crate) fn poll_multicast(
        &mut self,
        links_changed: bool,
        links: impl FnOnce() -> BTreeMap<u32, String>,
    ) -> Option<MulticastIsolation> {
        if !(std::mem::take(&mut self.is_multicast_outdated) || links_changed && self.has_isolation()) {
            return None;
        }
        let pools = &self.isolation.pools;
        let pool_of = |link: &String| pools.iter().find(|(_, pool)| pool.links.contains(link)).map(|(id, _)| *id);
        // A detached link stays until its lease ends, because the forwarder may still hold a table that has it.
        let known = std::mem::take(&mut self.multicast_links).into_iter().map(|(index, (link, _))| (index, link));
        let all: BTreeMap<u32, String> = known.chain(links()).collect();
        self.multicast_links =
            all.into_iter().filter_map(|(index, link)| pool_of(&link).map(|pool| (index, (link, pool)))).collect();
        let scopes = self.local.iter().map(|pool| {
            let id = definition_of(pool).id();
            let peers = self.remote.iter().filter(|(_, all)| all.get(&id).is_some_and(Members::has_pods));
            let members = pools.get(&u64::from(id)).into_iter().flat_map(|pool| &pool.members);
            let members =
                members.filter_map(|prefix| if let IpNet::V4(prefix) = prefix { Some(*prefix) } else { None });
            (
                id.into(),
                MulticastScope {
                    cidr: pool.cidr,
                    members: members.collect(),
                    peers: peers.map(|(peer, _)| *peer).collect(),
                },
            )
        });
        let links = self.multicast_links.iter().map(|(index, (_, pool))| (*index, *pool)).collect();
        Some(MulticastIsolation { links, scopes: scopes.collect() })
    }

    pub(crate) fn faults(&self) -> Vec<Fault> {
        let crowded = self.local.iter().filter(|pool| pool.members.len() > MAX_PUBLISHED).map(|pool| {
            let cause =
                format!("other nodes may not reach all pods of pool {}: more than {MAX_PUBLISHED} run here", pool.name);
            Fault::new(code::POOL_CROWDED, cause).with_remedy("move some to other nodes")
        });
        let unisolated = self.local.iter().filter(|pool| pool.is_active).filter_map(|pool| {
            let (address, name) = (pool.unisolated.first()?, &pool.name);
            let cause =
                format!("the pod at {address} is not isolated: it got its address before this node knew pool {name}");
            Some(Fault::new(code::POD_NOT_ISOLATED, cause).with_remedy("detach it and attach it again"))
        });
        let unpublished = self.is_unpublished.then(|| {
            Fault::new(code::GOSSIP_QUOTA_FULL, "cannot publish all pools: this node's gossip quota is full")
                .with_remedy("remove unused pools or run fewer pods here")
        });
        let unserved =
            self.older_member.iter().filter(|_| self.resolution.active().count() > RELEASED_POOLS).map(|peer| {
                let cause = format!("{peer} runs an older release, which serves only {RELEASED_POOLS} of the pools");
                Fault::new(code::PEER_INCOMPATIBLE, cause).with_remedy("upgrade it")
            });
        self.resolution.conflicts().chain(unserved).chain(crowded).chain(unisolated).chain(unpublished).collect()
    }

    /// `GET /v1/pools`
    pub(crate) fn report(&self, mesh: &Mesh, leases: &Leases) -> model::Pools {
        let has_pools = !self.resolution.all.is_empty() || self.has_isolation();
        let holders = if has_pools { collect_holders(mesh, leases) } else { Holders::default() };
        let defined = self.resolution.all.iter().map(|pool| {
            let source = if pool.is_flag { PoolSource::Flag } else { PoolSource::Mesh };
            let state = if pool.is_active() { PoolState::Active } else { PoolState::Superseded };
            let conflict = pool.conflict.clone().unwrap_or_default();
            model::Pool { conflict, ..describe(&pool.definition, source, state, &holders) }
        });
        let removed = self.local.iter().filter(|pool| !pool.members.is_empty()).map(definition_of);
        let removed = removed.filter(|pool| self.resolution.all.iter().all(|known| known.definition != *pool));
        let removed = removed.map(|pool| describe(&pool, PoolSource::Mesh, PoolState::Removed, &holders));
        let mut pools: Vec<model::Pool> = defined.chain(removed).collect();
        pools.sort_by(|one, other| (&one.name, one.state).cmp(&(&other.name, other.state)));
        model::Pools { api: API_VERSION, pools, problems: texts(&self.faults()) }
    }
}

/// Whether a peer may define pools in this node's range and have members in them.
fn shares_pools(mesh: &Mesh, peer: PeerId) -> bool {
    let has_range = mesh.record(peer).is_some_and(|record| record.ranges.v4 == mesh.config().range4);
    has_range && mesh.is_trusted(peer) && !mesh.is_gone(peer)
}

fn older_member(mesh: &Mesh) -> Option<PeerId> {
    mesh.older_peers().find(|peer| shares_pools(mesh, *peer))
}

/// A dead node's entries stay in gossip, and could outlast the tombstones of its pools. In a locked mesh, it may be the only source.
fn definitions_of(mesh: &Mesh, peers: impl Iterator<Item = PeerId>) -> impl Iterator<Item = (PoolId, Entry)> {
    let peers = peers.filter(|peer| (mesh.is_alive(*peer) || mesh.trust().enforces()) && shares_pools(mesh, *peer));
    peers.flat_map(|peer| mesh.gossip().entries_of::<PoolDefinitions>(peer))
}

/// Makes this node's entries of a store equal to `wanted`. Returns whether all fit in the quota.
fn publish<S>(
    now: Instant,
    mesh: &mut StoreWriter<'_, Pools>,
    published: &mut BTreeMap<PoolId, S::Value>,
    wanted: &BTreeMap<PoolId, S::Value>,
) -> bool
where
    S: OwnedStore<Writer = Pools> + Store<Key = PoolId>,
    S::Value: Clone + PartialEq,
{
    for (id, _) in published.extract_if(.., |id, _| !wanted.contains_key(id)) {
        mesh.remove::<S>(now, &id);
    }
    for (id, value) in wanted {
        if published.get(id) == Some(value) {
            continue;
        }
        if mesh.put::<S>(now, id, value).is_ok() {
            published.insert(*id, value.clone());
        } else if published.remove(id).is_some() {
            // An outdated entry could name addresses that are no longer members.
            mesh.remove::<S>(now, id);
        }
    }
    published.len() == wanted.len()
}

fn definition_of(pool: &LocalPool) -> Definition {
    Definition { name: pool.name.clone(), cidr: pool.cidr, isolated: true }
}

fn collect_holders(mesh: &Mesh, leases: &Leases) -> Holders {
    let mut all = Holders::default();
    for Holder { address, node, who } in holders(mesh, leases).filter(|holder| !mesh.is_gone(holder.node)) {
        let IpAddr::V4(address) = address else { continue };
        let kind = if who == NODE_HOLDER { &mut all.nodes } else { &mut all.pods };
        kind.insert(address, format!("{who} on {}", mesh.label(node)));
    }
    all
}

fn describe(definition: &Definition, source: PoolSource, state: PoolState, holders: &Holders) -> model::Pool {
    let Definition { name, cidr, isolated } = definition.clone();
    let (size, used) = (1 << (32 - cidr.prefix_len()), holders.pods_in(cidr).count() as u64);
    model::Pool { name, cidr, isolated, source, state, size, used, conflict: String::new() }
}
