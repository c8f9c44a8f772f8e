//! The gossip store of floating addresses.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use meshwork_gossip::limits::{ENTRY_OVERHEAD, MAX_ORIGIN};
use meshwork_wire::record::{PodKey, Store, StoreId};
use serde::{Deserialize, Serialize};

use crate::membership::Importer;

/// The most addresses that the pods of one namespace may declare on one node.
pub(super) const MAX_DECLARED: usize = 64;

/// The least that one pod's declaration of one address is charged, in gossip bytes. Usual names take less.
pub(super) const MIN_DECLARATION_BYTES: usize = 160;

/// The gossip bytes that namespaces share for a node's declarations. One alone may hold half.
pub(super) const MAX_DECLARED_BYTES: usize = 2 * MAX_DECLARED * MIN_DECLARATION_BYTES;

/// The most pods of one node that may declare an address, so that its entry fits in gossip.
pub(super) const MAX_PODS: usize = 8;

/// The most entries that are read from one node: its declarations and its reservations for other nodes.
pub(super) const MAX_ENTRIES: usize = 512;

/// The longest name in an entry, in bytes. The API has the same limit.
pub(super) const MAX_TEXT: usize = 512;

/// The most gossip bytes that a node spends on reservations, since other nodes decide their number and size.
pub(super) const MAX_RESERVED_BYTES: usize = MAX_ORIGIN / 16 * 5;

/// Entries are added up to this size of the node's base map. The rest is reserved for the ring and the node's record.
pub(super) const GROWTH_LIMIT: usize = MAX_ORIGIN / 4 * 3;

/// The least that a reservation is charged, which keeps their number within [`MAX_ENTRIES`].
const MIN_RESERVATION_BYTES: usize = 56;

/// One entry per address that a node declares or reserves. Older releases relay it unread.
pub(crate) struct FloatingEntries;

impl Store for FloatingEntries {
    const ID: StoreId = StoreId(31);
    const NAME: &'static str = "floating";
    type Key = Ipv4Addr;
    type Value = Entry;
}

impl FloatingEntries {
    /// Rewrites an entry of a connected mesh.
    pub(crate) fn translate(importer: &Importer<'_>, address: &mut Ipv4Addr, entry: &mut Entry) -> Option<()> {
        *address = importer.ipv4(*address)?;
        if let Some(scope) = &mut entry.reserved_for {
            (scope.range, scope.cluster) = (importer.prefix(scope.range)?, importer.cluster(&scope.cluster));
        }
        Some(())
    }
}

/// What one node says about one address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The namespace of `pods`.
    pub(super) namespace: String,
    /// The node's pods that declare the address.
    pub(super) pods: Vec<Declarer>,
    /// The promise of the block's owner not to lease the address, and who may use it.
    pub(super) reserved_for: Option<Scope>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Declarer {
    pub(super) key: PodKey,
    pub(super) name: String,
    /// Set while the pod has the address: one above the highest that its node knew when the pod took it.
    pub(super) generation: Option<u64>,
}

/// The pods that may share an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Scope {
    pub(super) range: Ipv4Net,
    pub(super) cluster: String,
    pub(super) namespace: String,
}

impl Entry {
    /// Whether its pods, if any, are in a permitted namespace. A block's owner keeps reservations for all namespaces.
    pub(crate) fn is_in(&self, is_permitted: impl Fn(&str) -> bool) -> bool {
        self.pods.is_empty() || is_permitted(&self.namespace)
    }

    pub(super) fn has_valid_names(&self) -> bool {
        let of_pods = self.pods.iter().flat_map(|pod| [&pod.name, &pod.key.sandbox, &pod.key.interface]);
        let of_scope = self.reserved_for.iter().flat_map(|scope| [&scope.cluster, &scope.namespace]);
        of_pods.chain(of_scope).chain([&self.namespace]).all(|text| text.len() <= MAX_TEXT)
    }

    /// Whether this adds a pod or a reservation to `old`. A failover does neither.
    pub(super) fn extends(&self, old: &Self) -> bool {
        self.pods.len() > old.pods.len() || (self.reserved_for.is_some() && self.reserved_for != old.reserved_for)
    }
}

impl Scope {
    /// An upper bound on the gossip bytes of an entry that has only this reservation.
    pub(super) fn cost(&self) -> usize {
        const FIXED_FIELDS: usize = 24;
        MIN_RESERVATION_BYTES.max(ENTRY_OVERHEAD + FIXED_FIELDS + self.cluster.len() + self.namespace.len())
    }
}

impl Declarer {
    /// `NAMESPACE/NAME`, the name alone, or the sandbox.
    pub(super) fn describe(&self, namespace: &str) -> String {
        match (namespace, self.name.as_str()) {
            (_, "") => self.key.sandbox.clone(),
            ("", name) => name.to_owned(),
            (namespace, name) => format!("{namespace}/{name}"),
        }
    }
}
