//! JSON keys, their types, enum values and query parameters. Another test keeps the OpenAPI document current.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;

use super::{Snapshot, repository};

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// The values of keywords that take either one value or a list.
fn values<'a>(schema: &'a Value, keywords: &[&str]) -> Vec<&'a Value> {
    let present = keywords.iter().filter_map(|keyword| schema.get(keyword));
    present.flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)).collect()
}

fn collect(path: &str, schema: &Value, items: &mut BTreeSet<String>) {
    let kinds = values(schema, &["type", "$ref"]).into_iter().filter_map(|kind| kind.as_str()?.rsplit('/').next());
    items.extend(kinds.map(|kind| format!("{path}: {kind}")));
    items.extend(values(schema, &["const", "enum"]).iter().map(|value| format!("{path} = {value}")));
    for inner in values(schema, &["oneOf", "anyOf", "allOf", "items", "additionalProperties"]) {
        collect(path, inner, items);
    }
    members(&schema["properties"]).for_each(|(key, inner)| collect(&format!("{path}.{key}"), inner, items));
}

#[test]
fn released_keys_values_and_parameters_are_described() {
    let text = fs::read_to_string(repository().join("docs/reference/openapi.json")).unwrap();
    let (document, mut current) = (serde_json::from_str::<Value>(&text).unwrap(), BTreeSet::new());
    members(&document["components"]["schemas"]).for_each(|(name, schema)| collect(name, schema, &mut current));
    for (path, operations) in members(&document["paths"]) {
        let parameters = members(operations).flat_map(|(_, operation)| values(operation, &["parameters"]));
        current.extend(parameters.map(|parameter| format!("{path}?{}", parameter["name"].as_str().unwrap())));
    }
    Snapshot::read("openapi").assert_kept_by(&current);
}
