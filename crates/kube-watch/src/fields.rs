//! Decodes only the fields in use. The API server accepts objects that violate its own schema, such as a condition without
//! its required time, so a field that is not needed must not be able to cause an error.

use std::collections::BTreeMap;

use serde_json::Value;
use serde_json::value::RawValue;

/// Deeper than any supported schema, and well within the recursion limit of `serde_json`.
const MAX_DEPTH: usize = 32;

/// Replaces a value that cannot be represented. It is valid nowhere in a policy, so the rule around it fails closed.
const UNDECODABLE: &str = "<undecodable>";

/// The fields of an EndpointSlice that identify its Service, its ports and its ready endpoints.
pub const ENDPOINT_SLICE_FIELDS: &[&str] = &[
    "metadata.labels",
    "addressType",
    "endpoints.addresses",
    "endpoints.conditions.ready",
    "endpoints.hostname",
    "ports",
];

/// A tree of field names. An empty tree selects everything.
#[derive(Debug, Clone, Default)]
pub(crate) struct Fields(BTreeMap<&'static str, Self>);

impl Fields {
    /// Selects the object's key and these dotted paths. A path applies to each item of a list.
    pub(crate) fn new(paths: &[&'static str]) -> Self {
        let mut root = Self::default();
        for path in paths.iter().chain(&["metadata.name", "metadata.namespace"]) {
            path.split('.').fold(&mut root, |parent, name| parent.0.entry(name).or_default());
        }
        root
    }

    pub(crate) fn select(&self, object: &RawValue) -> Value {
        self.select_at(object, 0)
    }

    fn select_at(&self, value: &RawValue, depth: usize) -> Value {
        let text = value.get();
        let field = |(name, value): (String, &RawValue)| {
            let within = if self.0.is_empty() { self } else { self.0.get(name.as_str())? };
            Some((name, within.select_at(value, depth + 1)))
        };
        let selected = match text.as_bytes().first() {
            _ if depth > MAX_DEPTH => return UNDECODABLE.into(),
            Some(b'{') => serde_json::from_str::<BTreeMap<String, &RawValue>>(text)
                .map(|fields| fields.into_iter().filter_map(field).collect()),
            Some(b'[') => serde_json::from_str::<Vec<&RawValue>>(text)
                .map(|items| items.into_iter().map(|item| self.select_at(item, depth + 1)).collect()),
            _ => serde_json::from_str(text),
        };
        selected.unwrap_or_else(|_| UNDECODABLE.into())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_bad_value_affects_only_its_own_field() {
        let deep = "[".repeat(5000) + &"]".repeat(5000);
        for bad in [deep.as_str(), "1e999", r#""\ud800""#] {
            let object = format!(r#"{{"metadata": {{"name": "a"}}, "ports": [ {{"port": 1, "bad": {bad}}} ]}}"#);
            let select = |path| Fields::new(&[path]).select(serde_json::from_str(&object).unwrap());
            assert_eq!(select("ports.port"), json!({ "metadata": { "name": "a" }, "ports": [{ "port": 1 }] }));
            let port = &select("ports")["ports"][0];
            assert!(port["port"] == 1 && port["bad"].to_string().contains(UNDECODABLE), "{port}");
        }
    }
}
