//! Records for cross-cluster network policy. Pod labels are published only on request.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use crate::compat::labels::*;
use crate::record::{Layout, PodKey, Store, StoreId, impl_store};

/// Total size limit of one set in [`LabelKeys`], about 100 typical keys.
const MAX_BYTES: usize = 4096;

/// Keys accepted from one peer per set, so that it cannot fill the set alone.
const MAX_KEYS_PER_PEER: usize = 64;

/// The label keys that a peer requests and publishes. At most one entry per origin.
pub struct LabelRequests;

impl Store for LabelRequests {
    const ID: StoreId = StoreId(12);
    const NAME: &'static str = "label-wishes";
    type Key = ();
    type Value = LabelRequest;
    /// The entry must arrive together with the [`PodLabels`] that it describes.
    const LAYOUT: Layout = Layout::SeparateItems;
}

/// The pod labels requested by other clusters. If a key is in [`LabelRequest::told`] but not here, the pod lacks that label.
pub struct PodLabels;

impl_store!(PodLabels, id: 13, name: "pod-labels", key: PodKey, value: LabelRecord, SharedItems: |labels| &mut labels.pod);

/// A peer's entry in [`LabelRequests`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LabelRequest {
    /// Keys that its network policies select on in other clusters.
    pub asked: LabelKeys,
    /// Keys covered by all of its [`PodLabels`] entries.
    pub told: LabelKeys,
}

/// Bounded sets of label keys.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LabelKeys {
    /// Pod label keys.
    pub pods: BTreeSet<String>,
    /// Namespace label keys.
    pub namespaces: BTreeSet<String>,
}

/// A subset of a pod's labels.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LabelRecord {
    /// Pod labels.
    pub pod: BTreeMap<String, String>,
    /// Namespace labels.
    pub namespace: BTreeMap<String, String>,
}

impl LabelKeys {
    /// Whether both sets are empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pods.is_empty() && self.namespaces.is_empty()
    }

    /// Merges another peer's keys. On overflow the shortest are kept, so that a large request displaces few others.
    pub fn add(&mut self, others: Self) {
        for (names, others) in [(&mut self.pods, others.pods), (&mut self.namespaces, others.namespaces)] {
            let mut others: Vec<String> = others.into_iter().collect();
            others.sort_by_key(String::len);
            names.extend(others.into_iter().take(MAX_KEYS_PER_PEER));
            let mut bytes: usize = names.iter().map(|name| name.len() + 1).sum();
            while bytes > MAX_BYTES
                && let Some(longest) = names.iter().max_by_key(|name| name.len()).cloned()
            {
                bytes -= longest.len() + 1;
                names.remove(&longest);
            }
        }
    }

    /// The intersection with `others`.
    #[must_use]
    pub fn common(&self, others: &Self) -> Self {
        Self { pods: &self.pods & &others.pods, namespaces: &self.namespaces & &others.namespaces }
    }
}

impl LabelRecord {
    /// The labels whose keys are in `asked`.
    #[must_use]
    pub fn answer(&self, asked: &LabelKeys) -> Self {
        let of = |labels: &BTreeMap<String, String>, asked: &BTreeSet<String>| {
            let found = asked.iter().filter_map(|name| labels.get_key_value(name));
            found.map(|(name, value)| (name.clone(), value.clone())).collect()
        };
        Self { pod: of(&self.pod, &asked.pods), namespace: of(&self.namespace, &asked.namespaces) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(ToString::to_string).collect()
    }

    /// Pins the wire encoding. Fields may only be appended, with a new format version.
    #[test]
    fn label_encoding_is_stable() {
        let hex = |bytes: Vec<u8>| data_encoding::HEXLOWER.encode(&bytes);
        let asked = LabelKeys { pods: names(&["a", "b"]), namespaces: names(&["n"]) };
        let request = LabelRequest { told: LabelKeys { pods: names(&["c"]), ..LabelKeys::default() }, asked };
        let label = |name: &str, value: &str| BTreeMap::from([(name.to_owned(), value.to_owned())]);
        let record = LabelRecord { pod: label("a", "x"), namespace: label("n", "y") };
        insta::assert_snapshot!(hex(frame::encode(&request)), @"01020161016201016e01016300");
        insta::assert_snapshot!(hex(frame::encode(&record)), @"01010161017801016e0179");
    }

    #[test]
    fn an_oversized_request_does_not_starve_others() {
        let mut asked = LabelKeys { pods: names(&["app", "example.com/tier"]), ..LabelKeys::default() };
        let greedy = |length: usize| LabelKeys {
            pods: (0..999).map(|number| format!("{number:0length$}")).collect(),
            namespaces: names(&["team"]),
        };
        [3, 60, 61].into_iter().for_each(|length| asked.add(greedy(length)));
        assert!(asked.pods.is_superset(&names(&["app", "example.com/tier"])));
        assert!(asked.pods.iter().map(String::len).sum::<usize>() <= MAX_BYTES && asked.pods.len() > 100);
        assert_eq!(asked.namespaces, names(&["team"]));
    }

    #[test]
    fn only_requested_labels_are_returned() {
        let labels = |names: &[&str]| names.iter().map(|name| ((*name).to_owned(), String::new())).collect();
        let record = LabelRecord { pod: labels(&["app", "secret"]), namespace: labels(&["app"]) };
        let asked = LabelKeys { pods: names(&["app", "tier"]), ..LabelKeys::default() };
        assert_eq!(record.answer(&asked), LabelRecord { pod: labels(&["app"]), ..LabelRecord::default() });
    }
}
