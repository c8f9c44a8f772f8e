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
            // A label's key may contain dots.
            let depth = if path.starts_with("metadata.labels.") { 3 } else { MAX_DEPTH };
            path.splitn(depth, '.').fold(&mut root, |parent, name| parent.0.entry(name).or_default());
        }
        root
    }

    /// Also selects what `other` does.
    pub(crate) fn merge(&mut self, other: &Self) {
        if self.0.is_empty() || other.0.is_empty() {
            return self.0.clear();
        }
        for (name, within) in &other.0 {
            self.0.entry(name).or_insert_with(|| within.clone()).merge(within);
        }
    }

    /// Removes the other fields from a decoded object.
    pub(crate) fn retain(&self, value: &mut Value) {
        match value {
            _ if self.0.is_empty() => {}
            Value::Object(fields) => {
                fields.retain(|name, value| self.0.get(name.as_str()).inspect(|within| within.retain(value)).is_some());
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.retain(item)),
            _ => {}
        }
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
    fn each_selection_can_be_recovered_from_a_union() {
        let text =
            r#"{"metadata": {"labels": {"a.io/b": "", "c": ""}}, "ports": [{"port": 1, "name": "a"}], "spec": 1}"#;
        let object = serde_json::from_str(text).unwrap();
        let all = ["ports", "ports.port", "metadata.labels", "metadata.labels.a.io/b"].map(|path| Fields::new(&[path]));
        assert_eq!(all[3].select(object), json!({ "metadata": { "labels": { "a.io/b": "" } } }));
        for pair in all.iter().flat_map(|first| all.iter().map(move |second| [first, second])) {
            let mut union = pair[0].clone();
            union.merge(pair[1]);
            for fields in pair {
                let mut selected = union.select(object);
                assert!(selected.get("spec").is_none());
                fields.retain(&mut selected);
                assert_eq!(selected, fields.select(object));
            }
        }
    }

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
