//! Releases clients whose session affinity points at a backend that their frontend no longer uses, and finds out
//! who has filled a map.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meshwork_api::quota::Overflow;
use meshwork_sys::Result;
use meshwork_sys::netlink::{Batch, Element, Family, Tuple, visit_map};

use super::catalog::Change;
use super::chains::{MAX_AFFINITY_ENTRIES, SCOPES};
use super::plan::Binding;
use crate::datapath::kernel::PROXY_TABLE;
use crate::datapath::kernel::balancer::{self, FAMILIES, Scope};

/// An entry that expires after it was listed fails its whole transaction, so transactions are small.
const ENTRIES_PER_BATCH: usize = 64;

/// A map with this many entries counts as full. Expired entries take room until they are collected, but are not listed.
const FULL_ENTRIES: usize = MAX_AFFINITY_ENTRIES as usize / 16 * 15;

/// The number of clients in one map, by the key of their frontend.
type Clients = BTreeMap<Tuple, usize>;

#[derive(Default)]
pub(super) struct Affinity {
    /// The frontends that have affinity, by their key.
    bindings: BTreeMap<Tuple, Arc<Binding>>,
    /// The maps that may have stale entries.
    dirty: BTreeSet<(Scope, Family)>,
}

impl Affinity {
    pub(super) fn observe(&mut self, change: &Change) {
        let has_affinity = |binding: &&Arc<Binding>| binding.service.affinity().is_some();
        let (before, after) = (change.before.as_ref().filter(has_affinity), change.after.as_ref().filter(has_affinity));
        match after {
            Some(after) => self.bindings.insert(balancer::key(change.frontend), Arc::clone(after)),
            None => before.and_then(|_| self.bindings.remove(&balancer::key(change.frontend))),
        };
        for scope in SCOPES {
            let mut used = before.and_then(|before| before.backends_in(scope)).unwrap_or_default().iter();
            let kept = after.and_then(|after| after.backends_in(scope)).unwrap_or_default();
            if used.any(|backend| kept.binary_search(backend).is_err()) {
                self.dirty.insert((scope, Family::of(change.frontend.address)));
            }
        }
    }

    /// After a reload, the entries may be those of a previous process.
    pub(super) fn distrust_all(&mut self) {
        self.dirty.extend(SCOPES.into_iter().flat_map(|scope| FAMILIES.map(|(family, ..)| (scope, family))));
    }

    pub(super) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// The transactions that delete stale entries. A map stays dirty until a listing shows none, because a connection that
    /// is being set up can put an entry back.
    pub(super) fn sweep(&mut self) -> Result<Vec<Batch>> {
        let mut batches = Vec::new();
        for (scope, family) in self.dirty.clone() {
            let (map, mut stale) = (scope.affinity_map(family), Vec::new());
            let mut valid = BTreeMap::<Tuple, BTreeSet<Tuple>>::new();
            visit_map(PROXY_TABLE, &map, |key, backend| {
                let backends = valid.entry(key.without_address(family)).or_insert_with_key(|frontend| {
                    let backends = self.bindings.get(frontend).and_then(|binding| binding.backends_in(scope));
                    backends.unwrap_or_default().iter().copied().map(balancer::value).collect()
                });
                if !backends.contains(&backend) {
                    stale.push(Element::Key(key));
                }
            })?;
            if stale.is_empty() {
                self.dirty.remove(&(scope, family));
            }
            for elements in stale.chunks(ENTRIES_PER_BATCH) {
                let mut batch = Batch::new(PROXY_TABLE);
                elements.iter().for_each(|element| batch.delete(&map, element));
                batches.push(batch);
            }
        }
        Ok(batches)
    }
}

/// Lists the maps, and returns those that are full. The kernel keeps no count that all supported versions report.
pub(super) fn full_maps() -> Result<Vec<Clients>> {
    let mut maps = Vec::new();
    for (scope, family) in SCOPES.into_iter().flat_map(|scope| FAMILIES.map(|(family, ..)| (scope, family))) {
        let mut clients = Clients::new();
        visit_map(PROXY_TABLE, &scope.affinity_map(family), |key, _| {
            *clients.entry(key.without_address(family)).or_default() += 1;
        })?;
        maps.push(clients);
    }
    maps.retain(|clients| clients.values().sum::<usize>() >= FULL_ENTRIES);
    Ok(maps)
}

/// The largest Service of each namespace that has at least an equal share of one of these maps.
pub(super) fn overflows<'a>(maps: &[Clients], bindings: impl Iterator<Item = &'a Arc<Binding>>) -> Vec<Overflow> {
    let mut usage = vec![BTreeMap::<&str, BTreeMap<&str, usize>>::new(); maps.len()];
    for binding in bindings.filter(|binding| binding.service.affinity().is_some()) {
        let (key, metadata) = (balancer::key(binding.frontend), &binding.service.metadata);
        for (clients, namespaces) in maps.iter().zip(&mut usage) {
            let services = namespaces.entry(metadata.namespace.as_deref().unwrap_or_default()).or_default();
            *services.entry(&metadata.name).or_default() += clients.get(&key).copied().unwrap_or(0);
        }
    }
    let mut largest = Vec::new();
    for namespaces in &usage {
        let share = namespaces.values().flat_map(BTreeMap::values).sum::<usize>() / namespaces.len().max(1);
        for (namespace, services) in namespaces {
            let service = services.iter().max_by_key(|(_, clients)| **clients).map(|(name, _)| (*namespace, *name));
            largest.extend(service.filter(|_| services.values().sum::<usize>() >= share.max(1)));
        }
    }
    let message = format!(
        "its namespace is among the largest users of a node's {MAX_AFFINITY_ENTRIES} session affinity entries, which are \
         nearly used up, and then new clients of all Services get no affinity; shorten sessionAffinityConfig.clientIP.timeoutSeconds"
    );
    Overflow::of_node("Service", largest, &message)
}
