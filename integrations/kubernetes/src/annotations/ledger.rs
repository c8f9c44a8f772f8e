//! The data of the ConfigMap with kept addresses: `NAMESPACE.POD: ADDRESS STATEFULSET-UID`. No I/O.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use k8s_openapi::api::apps::v1::StatefulSet;
use meshwork_api::annotations::{KEEP_IP, KeptAddress, ordinal, parse_bool};
use meshwork_kubernetes::ObjectKey;

/// An entry has at most 200 bytes, and a ConfigMap 1 MiB.
const MAX_ENTRIES: usize = 4096;

/// Malformed entries are ignored and preserved.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ledger(BTreeMap<String, String>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) namespace: String,
    pub(super) stateful_set: String,
    ordinal: u32,
    pub(super) address: Ipv4Addr,
    /// The StatefulSet's UID, so that a new one of the same name inherits nothing.
    owner: String,
}

impl Ledger {
    pub(super) fn new(data: BTreeMap<String, String>) -> Self {
        Self(data)
    }

    pub(super) fn into_data(self) -> BTreeMap<String, String> {
        self.0
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.0.iter().filter_map(|(key, value)| Entry::parse(key, value))
    }

    /// What a pod is to request, given the UID of its StatefulSet.
    pub(super) fn lookup(&self, pod: &ObjectKey, owner: Option<&str>) -> KeptAddress {
        let Some(owner) = owner else { return KeptAddress::NotInStatefulSet };
        let key = key_of(pod);
        match self.0.get(&key).map(|value| Entry::parse(&key, value)) {
            Some(Some(entry)) if entry.owner == owner => KeptAddress::Stored(entry.address),
            None if self.0.len() >= MAX_ENTRIES => KeptAddress::LimitReached,
            _ => KeptAddress::Unassigned,
        }
    }

    /// Stores a pod's address, unless one is stored already.
    pub(super) fn record(&mut self, pod: &ObjectKey, owner: &str, address: Ipv4Addr) {
        if self.lookup(pod, Some(owner)) == KeptAddress::Unassigned {
            self.0.insert(key_of(pod), format!("{address} {owner}"));
        }
    }

    /// Removes these entries, unless they have changed.
    pub(super) fn remove(&mut self, entries: &[Entry]) {
        self.0.retain(|key, value| Entry::parse(key, value).is_none_or(|entry| !entries.contains(&entry)));
    }
}

impl Entry {
    fn parse(key: &str, value: &str) -> Option<Self> {
        // A namespace's name has no dots.
        let ((namespace, pod), (address, owner)) = (key.split_once('.')?, value.trim().split_once(' ')?);
        Some(Self {
            namespace: namespace.to_owned(),
            stateful_set: pod.rsplit_once('-')?.0.to_owned(),
            ordinal: ordinal(pod)?,
            address: address.parse().ok()?,
            owner: owner.trim().to_owned(),
        })
    }

    /// Whether the StatefulSet still has this replica, and still asks to keep its address.
    pub(super) fn is_wanted_by(&self, set: &StatefulSet) -> bool {
        let Some(spec) = &set.spec else { return false };
        let first = i64::from(spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0));
        let annotations = spec.template.metadata.as_ref().and_then(|metadata| metadata.annotations.as_ref());
        set.metadata.uid.as_ref() == Some(&self.owner)
            && (first..first + i64::from(spec.replicas.unwrap_or(1))).contains(&i64::from(self.ordinal))
            // A typing error in the template must not cost the address.
            && annotations.and_then(|all| all.get(KEEP_IP)).is_some_and(|value| parse_bool(value) != Some(false))
    }
}

fn key_of(pod: &ObjectKey) -> String {
    format!("{}.{}", pod.namespace.as_deref().unwrap_or_default(), pod.name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 9);

    fn pod(ordinal: usize) -> ObjectKey {
        ObjectKey { namespace: Some("shop".to_owned()), name: format!("my-db-{ordinal}") }
    }

    #[test]
    fn the_first_address_is_kept_for_the_same_stateful_set_up_to_the_limit() {
        let mut ledger = Ledger::new([(key_of(&pod(0)), "malformed".to_owned())].into());
        ledger.record(&pod(0), "one", ADDRESS);
        ledger.record(&pod(0), "one", Ipv4Addr::LOCALHOST);
        assert_eq!(
            [Some("one"), Some("other"), None].map(|owner| ledger.lookup(&pod(0), owner)),
            [KeptAddress::Stored(ADDRESS), KeptAddress::Unassigned, KeptAddress::NotInStatefulSet]
        );
        (1..=MAX_ENTRIES).for_each(|ordinal| ledger.record(&pod(ordinal), "one", ADDRESS));
        assert_eq!(ledger.lookup(&pod(MAX_ENTRIES), Some("one")), KeptAddress::LimitReached);
    }

    #[test]
    fn an_entry_ends_with_its_replica_or_the_annotation() {
        let entry = Entry::parse("shop.my-db-2", "10.32.0.9 one").unwrap();
        assert_eq!(entry.stateful_set, "my-db");
        for (uid, start, replicas, keep, wanted) in [
            ("one", 0, 3, "true", true),
            ("one", 2, 1, "true", true),
            ("one", 0, 2, "true", false),
            ("one", 3, 3, "true", false),
            ("one", 0, 3, "false", false),
            ("other", 0, 3, "true", false),
        ] {
            let template = json!({ "metadata": { "annotations": { KEEP_IP: keep } } });
            let spec =
                json!({ "replicas": replicas, "ordinals": { "start": start }, "selector": {}, "template": template });
            let set = serde_json::from_value(json!({ "metadata": { "uid": uid }, "spec": spec })).unwrap();
            assert_eq!(entry.is_wanted_by(&set), wanted, "{uid} {start} {replicas} {keep}");
        }
    }
}
