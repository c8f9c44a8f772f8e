//! What this node's pods declare, and which of those addresses they have (sans-I/O).

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use meshwork_ipam::Leases;
use meshwork_wire::record::PodKey;
use serde::{Deserialize, Serialize};

use super::record::{Declarer, Entry};

/// Outlasts a lease request, whose client may disconnect at any point.
const PENDING_TIMEOUT: Duration = Duration::from_secs(30);

/// A pod has given up an address after this many unanswered probes.
const MAX_MISSED_PROBES: u8 = 3;

/// The floating addresses of one pod interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Declaration {
    pub(crate) key: PodKey,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) addresses: BTreeSet<Ipv4Addr>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Local {
    /// The declarations of pods with a lease.
    committed: BTreeMap<PodKey, Declaration>,
    held: BTreeMap<(PodKey, Ipv4Addr), Possession>,
    /// Declarations that wait for their reservations or their lease, with their deadlines.
    #[serde(skip)]
    pending: BTreeMap<PodKey, (Declaration, Instant)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Possession {
    generation: u64,
    missed: u8,
}

impl Local {
    pub(super) fn is_empty(&self) -> bool {
        self.committed.is_empty() && self.pending.is_empty()
    }

    pub(super) fn committed(&self) -> impl Iterator<Item = &Declaration> {
        self.committed.values()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Declaration> {
        self.committed.values().chain(self.pending.values().map(|(declaration, _)| declaration))
    }

    pub(super) fn begin(&mut self, now: Instant, declaration: Declaration) {
        self.pending.insert(declaration.key.clone(), (declaration, now + PENDING_TIMEOUT));
    }

    pub(super) fn abort(&mut self, key: &PodKey) {
        self.pending.remove(key);
    }

    /// Replaces the pod's declaration.
    pub(super) fn commit(&mut self, declaration: Declaration) {
        self.pending.remove(&declaration.key);
        self.committed.insert(declaration.key.clone(), declaration);
    }

    /// Drops what has no lease any more, is no longer declared or has timed out.
    pub(super) fn prune(&mut self, now: Instant, leases: &Leases) {
        self.pending.retain(|_, (_, deadline)| now < *deadline);
        self.committed.retain(|key, declaration| !declaration.addresses.is_empty() && leases.get(key).is_some());
        let committed = &self.committed;
        self.held.retain(|(key, address), _| committed.get(key).is_some_and(|of| of.addresses.contains(address)));
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.pending.values().map(|(_, deadline)| *deadline).min()
    }

    /// Records the answers to one round of probes. Returns whether a pod took or gave up an address.
    pub(super) fn observe(
        &mut self,
        answered: BTreeSet<(PodKey, Ipv4Addr)>,
        next_generation: impl Fn(Ipv4Addr) -> u64,
    ) -> bool {
        let before = self.held.len();
        self.held.retain(|target, possession| {
            possession.missed = if answered.contains(target) { 0 } else { possession.missed.saturating_add(1) };
            possession.missed < MAX_MISSED_PROBES
        });
        let remaining = self.held.len();
        for target in answered {
            let generation = next_generation(target.1);
            self.held.entry(target).or_insert(Possession { generation, missed: 0 });
        }
        before != remaining || remaining != self.held.len()
    }

    /// This node's entries, without reservations.
    pub(super) fn entries(&self) -> BTreeMap<Ipv4Addr, Entry> {
        let mut entries = BTreeMap::<Ipv4Addr, Entry>::new();
        for Declaration { key, namespace, name, addresses } in self.all() {
            for address in addresses {
                let entry = entries.entry(*address);
                let entry = entry.or_insert_with(|| Entry { namespace: namespace.clone(), ..Entry::default() });
                if entry.namespace == *namespace && entry.pods.iter().all(|pod| pod.key != *key) {
                    let generation = self.held.get(&(key.clone(), *address)).map(|held| held.generation);
                    entry.pods.push(Declarer { key: key.clone(), name: name.clone(), generation });
                }
            }
        }
        entries
    }
}
