//! The gossip store of floating addresses.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use meshwork_wire::record::{PodKey, Store, StoreId};
use serde::{Deserialize, Serialize};

/// The most addresses that the pods of one node may declare.
pub(super) const MAX_DECLARED: usize = 64;

/// The most pods of one node that may declare an address, so that its entry fits in gossip.
pub(super) const MAX_PODS: usize = 8;

/// The most entries that are read from one node: its declarations and its reservations for other nodes.
pub(super) const MAX_ENTRIES: usize = 512;

/// One entry per address that a node declares or reserves. Older releases relay it unread.
pub(crate) struct FloatingEntries;

impl Store for FloatingEntries {
    const ID: StoreId = StoreId(31);
    const NAME: &'static str = "floating";
    type Key = Ipv4Addr;
    type Value = Entry;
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
