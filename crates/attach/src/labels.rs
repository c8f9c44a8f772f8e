//! Converts a container's labels to a pod's.

use std::collections::BTreeMap;

/// Kubernetes' length limit for label values.
const MAX_VALUE_LEN: usize = 63;

/// Keeps the labels that selectors can match. Others, such as image descriptions, are not worth gossiping.
#[must_use]
pub fn selectable_labels(all: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let is_valid = |value: &str| {
        value.len() <= MAX_VALUE_LEN
            && !value.starts_with(['_', '.', '-'])
            && value.chars().all(|character| character.is_ascii_alphanumeric() || matches!(character, '_' | '.' | '-'))
    };
    all.into_iter().filter(|(_, value)| is_valid(value)).collect()
}
