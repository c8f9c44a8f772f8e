//! The optional properties of an exported service. They have their own store, which earlier releases relay unread.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::record::{Layout, Store, StoreId};
use crate::service::{MAX_LABEL_LEN, ServiceKey};

/// The longest session affinity, as in Kubernetes.
const MAX_AFFINITY_S: u32 = 86_400;

/// Bytes of one export's labels and annotations, keys included.
const MAX_METADATA_BYTES: usize = 4096;

/// Labels and annotations of one export.
const MAX_METADATA_ENTRIES: usize = 64;

/// The longest DNS name, which is also the longest prefix of a key.
const MAX_PREFIX_LEN: usize = 253;

/// The properties of a peer's exports. An export without an entry has the defaults.
#[non_exhaustive]
pub struct ExportProperties;

impl Store for ExportProperties {
    const ID: StoreId = StoreId(60);
    const NAME: &'static str = "export-properties";
    type Key = ServiceKey;
    type Value = ServiceProperties;
    const LAYOUT: Layout = Layout::SeparateItems;
}

/// Pairs of service name and properties.
pub type PropertyList = Vec<(ServiceKey, ServiceProperties)>;

/// How a service is balanced, and what its ServiceImport shows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceProperties {
    /// Whether a ServiceExport object made the export. Its type and properties then yield to an older export (KEP-1645).
    pub is_service_export: bool,
    /// Whether clients use the endpoints of all clusters instead of preferring their own.
    pub spread: bool,
    /// For how many seconds after its last new connection a client keeps its endpoint.
    pub affinity_s: Option<u32>,
    /// Whether `internalTrafficPolicy` is `Local`. It is only copied to the ServiceImport.
    pub is_node_local: bool,
    /// The Service's `trafficDistribution`. It is only copied to the ServiceImport.
    pub traffic_distribution: Option<String>,
    /// Labels for the ServiceImport.
    pub labels: BTreeMap<String, String>,
    /// Annotations for the ServiceImport.
    pub annotations: BTreeMap<String, String>,
}

/// Why properties are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PropertyError {
    /// The timeout is out of range.
    #[error("session affinity must last from 1 to {MAX_AFFINITY_S} seconds")]
    Affinity,
    /// The traffic distribution is malformed.
    #[error("the traffic distribution must be a name such as PreferClose")]
    TrafficDistribution,
    /// There are too many labels and annotations.
    #[error("labels and annotations are limited to {MAX_METADATA_ENTRIES} entries and {MAX_METADATA_BYTES} bytes")]
    TooLarge,
    /// An API server would refuse the entry with this key.
    #[error("the label or annotation {0:?} is not valid in Kubernetes")]
    Syntax(String),
}

impl ServiceProperties {
    /// Checks the limits, and that an API server would accept the labels and annotations.
    ///
    /// # Errors
    /// The first defect.
    pub fn validate(&self) -> Result<(), PropertyError> {
        if self.affinity_s.is_some_and(|seconds| !(1..=MAX_AFFINITY_S).contains(&seconds)) {
            return Err(PropertyError::Affinity);
        }
        if !self.traffic_distribution.as_deref().is_none_or(is_key) {
            return Err(PropertyError::TrafficDistribution);
        }
        let entries = || self.labels.iter().chain(&self.annotations);
        let bytes: usize = entries().map(|(key, value)| key.len() + value.len()).sum();
        if entries().count() > MAX_METADATA_ENTRIES || bytes > MAX_METADATA_BYTES {
            return Err(PropertyError::TooLarge);
        }
        let bad_value = self.labels.iter().find(|(_, value)| !value.is_empty() && !is_name(value));
        let invalid = entries().find(|(key, _)| !is_key(key)).or(bad_value);
        invalid.map_or(Ok(()), |(key, _)| Err(PropertyError::Syntax(key.clone())))
    }

    /// The properties that differ. With the suffix `Conflict`, each name is a reason of a ServiceExport condition.
    pub fn differences(&self, other: &Self) -> impl Iterator<Item = &'static str> + use<> {
        let all = [
            ("SessionAffinity", self.affinity_s.is_some() != other.affinity_s.is_some()),
            ("SessionAffinityConfig", self.affinity_s.zip(other.affinity_s).is_some_and(|(one, other)| one != other)),
            ("InternalTrafficPolicy", self.is_node_local != other.is_node_local),
            ("TrafficDistribution", self.traffic_distribution != other.traffic_distribution),
            ("Labels", self.labels != other.labels),
            ("Annotations", self.annotations != other.annotations),
            ("Spread", self.spread != other.spread),
        ];
        all.into_iter().filter_map(|(name, differs)| differs.then_some(name))
    }
}

/// Whether the text is a name with an optional DNS prefix, such as `example.com/tier`.
fn is_key(text: &str) -> bool {
    let Some((prefix, name)) = text.split_once('/') else { return is_name(text) };
    let is_dns_label = |part: &str| is_name(part) && !part.contains(|it: char| it == '_' || it.is_ascii_uppercase());
    prefix.len() <= MAX_PREFIX_LEN && prefix.split('.').all(is_dns_label) && is_name(name)
}

fn is_name(text: &str) -> bool {
    let is_alphanumeric = |letter: char| letter.is_ascii_alphanumeric();
    text.len() <= MAX_LABEL_LEN
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|letter| is_alphanumeric(letter) || "-_.".contains(letter))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labelled(key: &str, value: &str) -> ServiceProperties {
        ServiceProperties { labels: [(key.to_owned(), value.to_owned())].into(), ..Default::default() }
    }

    #[test]
    fn invalid_and_oversized_properties_are_refused() {
        for (key, value) in [("a", ""), ("example.com/Tier_1", "v1.2")] {
            assert_eq!(labelled(key, value).validate(), Ok(()));
        }
        for (key, value) in [("", "a"), ("a/b/c", "a"), ("A/b", "a"), ("a..b/c", "a"), ("a", "b c"), ("a", "b-")] {
            assert_eq!(labelled(key, value).validate(), Err(PropertyError::Syntax(key.to_owned())));
        }
        assert_eq!(labelled("a", &"b".repeat(MAX_METADATA_BYTES)).validate(), Err(PropertyError::TooLarge));
        for affinity_s in [0, MAX_AFFINITY_S + 1].map(Some) {
            assert_eq!(ServiceProperties { affinity_s, ..Default::default() }.validate(), Err(PropertyError::Affinity));
        }
    }

    #[test]
    fn the_encoding_is_stable() {
        let properties = ServiceProperties { spread: true, affinity_s: Some(10), ..labelled("a", "b") };
        let hex = data_encoding::HEXLOWER.encode(&crate::frame::encode(&properties));
        insta::assert_snapshot!(hex, @"010001010a0000010161016200");
    }
}
