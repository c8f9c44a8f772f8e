//! Checks whether a CNI configuration that the runtime loads instead of ours still puts pods on the mesh.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use serde_json::Value;

use crate::network::PLUGIN;

const MAX_CONFIG_BYTES: u64 = 1 << 20;

/// Describes the fault if the file `first` does not lead to the file `ours`.
pub(crate) fn conflict(directory: &Path, first: &str, ours: &str) -> Option<String> {
    let config = read(&directory.join(first));
    let plugin = main_plugin(&config);
    let remedy = match plugin["type"].as_str() {
        Some(PLUGIN) => return None,
        Some("multus" | "multus-shim") if delegates_elsewhere(plugin, ours) => {
            "make Meshwork the default network of Multus"
        }
        Some("multus" | "multus-shim") => return None,
        None if first.contains("multus") => "it is not valid, so restart Multus to regenerate it",
        _ => "remove that file and its network plugin",
    };
    Some(format!("new pods are not on the mesh: the CNI configuration {first} takes precedence over {ours}; {remedy}"))
}

/// The `type` of the first plugin in a configuration file.
pub(crate) fn main_plugin_type(path: &Path) -> Option<String> {
    main_plugin(&read(path))["type"].as_str().map(str::to_owned)
}

/// Null if the file is unreadable or invalid.
pub(crate) fn read(path: &Path) -> Value {
    let file = File::open(path).ok();
    file.and_then(|file| serde_json::from_reader(BufReader::new(file.take(MAX_CONFIG_BYTES))).ok()).unwrap_or_default()
}

fn main_plugin(config: &Value) -> &Value {
    config["plugins"].get(0).unwrap_or(config)
}

/// False if the file does not show it, as when the default network is a NetworkAttachmentDefinition.
fn delegates_elsewhere(multus: &Value, ours: &str) -> bool {
    match multus["clusterNetwork"].as_str().filter(|network| !network.is_empty()) {
        Some(network) => [".conf", ".conflist"].iter().any(|end| network.ends_with(end)) && !network.ends_with(ours),
        None => multus["delegates"].get(0).is_some_and(|default| main_plugin(default)["type"] != PLUGIN),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn multus_is_a_fault_only_if_its_default_network_is_another_plugin() {
        let directory = tempfile::tempdir().unwrap();
        let check = |config: Value| {
            std::fs::write(directory.path().join("00-multus.conf"), config.to_string()).unwrap();
            conflict(directory.path(), "00-multus.conf", "10-meshwork.conflist")
        };
        let list = |plugin: Value| json!({ "plugins": [plugin] });
        let thin = |name| json!({ "type": "multus", "delegates": [list(json!({ "type": name }))] });
        let thick = |network| json!({ "type": "multus-shim", "clusterNetwork": network });
        for config in [
            thin(PLUGIN),
            list(thin(PLUGIN)),
            thick("/net.d/10-meshwork.conflist"),
            thick("default"),
            json!({ "type": PLUGIN }),
        ] {
            assert_eq!(check(config), None);
        }
        for config in [thin("flannel"), thick("/net.d/10-calico.conflist"), json!(7)] {
            let fault = check(config).unwrap();
            assert!(fault.contains("Multus") && !fault.contains("remove"), "{fault}");
        }
        assert!(check(json!({ "type": "flannel" })).unwrap().contains("remove"));
    }
}
