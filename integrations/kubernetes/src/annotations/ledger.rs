//! The data of the ConfigMap with kept addresses: `NAMESPACE.POD: ADDRESS STATEFULSET-UID`. No I/O.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use k8s_openapi::api::apps::v1::StatefulSet;
use meshwork_api::annotations::{KEEP_IP, KeptAddress, Owners, ordinal, parse_bool};
use meshwork_api::quota::may_hold;
use meshwork_kubernetes::ObjectKey;

use crate::objects::IN_USE;

/// The size limit of a ConfigMap.
const MAX_BYTES: usize = 1 << 20;

/// The least that an entry is charged, so that one namespace can keep 4,096 addresses and all together twice as many.
const MIN_ENTRY_BYTES: usize = 128;

/// The longest address, a space and a UUID.
const MAX_VALUE_BYTES: usize = 15 + 1 + MAX_UID_BYTES;
const MAX_UID_BYTES: usize = 36;

/// A replica's name is also its host name.
const MAX_NAME_BYTES: usize = 63;

/// Malformed entries are ignored, and preserved until their room is needed.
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

    /// Whether it has ever had an entry, and has not been emptied since.
    pub(super) fn is_in_use(&self) -> bool {
        self.0.contains_key(IN_USE)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.0.iter().filter_map(|(key, value)| Entry::parse(key, value))
    }

    pub(super) fn owners(&self) -> Owners {
        let mut owners = Owners::new();
        self.entries().for_each(|entry| owners.entry(entry.namespace).or_default().push(entry.address.into()));
        owners
    }

    /// Whether the pod's namespace may add an entry for it.
    fn has_room(&self, pod: &ObjectKey) -> bool {
        let (mut own, mut others) = (cost(&key_of(pod), MAX_VALUE_BYTES), 0);
        for (key, value) in &self.0 {
            match Entry::parse(key, value) {
                Some(entry) if Some(&entry.namespace) == pod.namespace.as_ref() => own += cost(key, value.len()),
                Some(_) => others += cost(key, value.len()),
                None => {}
            }
        }
        may_hold(MAX_BYTES, others, own)
    }

    /// What a pod is to request, given the UID of its StatefulSet.
    pub(super) fn lookup(&self, pod: &ObjectKey, owner: Option<&str>) -> KeptAddress {
        let Some(owner) = owner else { return KeptAddress::NotInStatefulSet };
        let key = key_of(pod);
        match self.0.get(&key).map(|value| Entry::parse(&key, value)) {
            Some(Some(entry)) if entry.owner == owner => KeptAddress::Stored(entry.address),
            None if !self.has_room(pod) => KeptAddress::LimitReached,
            _ => KeptAddress::Unassigned,
        }
    }

    /// Stores a pod's address, unless one is stored already or another namespace keeps this one.
    pub(super) fn record(&mut self, pod: &ObjectKey, owner: &str, address: Ipv4Addr) {
        let is_foreign = |entry: Entry| entry.address == address && Some(&entry.namespace) != pod.namespace.as_ref();
        if self.lookup(pod, Some(owner)) != KeptAddress::Unassigned || self.entries().any(is_foreign) {
            return;
        }
        self.0.insert(key_of(pod), format!("{address} {owner}"));
        // An earlier release stored entries for pods that are no replicas, and never releases them.
        if self.0.iter().map(|(key, value)| cost(key, value.len())).sum::<usize>() > MAX_BYTES {
            self.0.retain(|key, value| Entry::parse(key, value).is_some());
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

/// Whether the StatefulSet controller could have created this pod. Its creator chooses the name and the owner reference, and
/// only an entry for a replica is valid, small and released again.
pub(super) fn is_replica(pod: &str, stateful_set: &str, uid: &str) -> bool {
    let is_uid = (1..=MAX_UID_BYTES).contains(&uid.len()) && uid.bytes().all(|byte| byte.is_ascii_graphic());
    is_uid
        && pod.len() <= MAX_NAME_BYTES
        && ordinal(pod).is_some_and(|ordinal| pod == format!("{stateful_set}-{ordinal}"))
}

/// The API server stores a key a second time, in the object's managed fields.
fn cost(key: &str, value_bytes: usize) -> usize {
    MIN_ENTRY_BYTES.max(2 * key.len() + value_bytes)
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
    fn the_first_address_is_kept_for_the_same_stateful_set() {
        let mut ledger = Ledger::new([(key_of(&pod(0)), "malformed".to_owned())].into());
        ledger.record(&pod(0), "one", ADDRESS);
        ledger.record(&pod(0), "one", Ipv4Addr::LOCALHOST);
        assert_eq!(
            [Some("one"), Some("other"), None].map(|owner| ledger.lookup(&pod(0), owner)),
            [KeptAddress::Stored(ADDRESS), KeptAddress::Unassigned, KeptAddress::NotInStatefulSet]
        );
    }

    #[test]
    fn a_namespace_at_its_limit_or_with_unusable_entries_leaves_room_for_another() {
        let other = ObjectKey { namespace: Some("other".to_owned()), name: "db-0".to_owned() };
        let filled = |count: usize| (0..count).map(|ordinal| (key_of(&pod(ordinal)), format!("{ADDRESS} one")));
        assert_eq!(Ledger::new(filled(4095).collect()).lookup(&pod(4096), Some("one")), KeptAddress::Unassigned);
        let unusable = (0..4096).map(|number| (format!("shop.x{number}"), format!("{ADDRESS} one")));
        let mut ledger = Ledger::new(filled(4096).chain(unusable).collect());
        assert_eq!(ledger.lookup(&pod(4096), Some("one")), KeptAddress::LimitReached);
        ledger.record(&other, "two", ADDRESS);
        assert_eq!(ledger.lookup(&other, Some("two")), KeptAddress::Unassigned, "the address is another namespace's");
        ledger.record(&other, "two", Ipv4Addr::LOCALHOST);
        assert_eq!(ledger.lookup(&other, Some("two")), KeptAddress::Stored(Ipv4Addr::LOCALHOST));
        assert_eq!((ledger.entries().count(), ledger.into_data().len()), (4097, 4097));
    }

    #[test]
    fn only_names_and_owners_that_the_controller_writes_are_replicas() {
        assert!(is_replica("my-db-10", "my-db", "5b0d3c1e-8a57-4f0e-9d55-0e6f1c2a7b34"));
        let long = "x".repeat(62);
        for (pod, set, uid) in [
            ("db", "db", "one"),
            ("db-01", "db", "one"),
            ("web-1", "db", "one"),
            (&format!("{long}-1"), &long, "one"),
            ("db-1", "db", &long),
            ("db-1", "db", "one "),
        ] {
            assert!(!is_replica(pod, set, uid), "{pod} {set} {uid}");
        }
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
