//! The CNI configuration list. It is written last, because the runtime considers the network ready once it exists.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::cni::{self, CHAINED, Plugins};
use crate::error::ClusterError;
use crate::files::{PUBLIC, put, remove};
use crate::flags::CniDirectories;

/// File name of the plugin.
pub(crate) const PLUGIN: &str = "mesh-cni";

/// Runtimes load the first file in name order.
const LIST: &str = "10-meshwork.conflist";

/// The list's name during a migration: after that of Multus, and before those of flannel and Weave Net.
const OVERRIDING_LIST: &str = "05-meshwork.conflist";

/// Removes the configuration list.
pub(crate) fn withdraw(runtime: &CniDirectories) -> Result<(), ClusterError> {
    [LIST, OVERRIDING_LIST].iter().try_for_each(|name| remove(&runtime.networks.join(name)))
}

/// Installs the configuration list, or restores it if it was changed or removed.
pub(crate) fn install(
    runtime: &CniDirectories,
    socket: &Path,
    plugins: &Plugins,
    overrides: bool,
) -> Result<bool, ClusterError> {
    let mut list = list(socket, |plugin| plugins.has(plugin));
    plugins.set_versions(&mut list);
    let name = if overrides { OVERRIDING_LIST } else { LIST };
    let changed = put(&runtime.networks.join(name), format!("{list:#}\n").as_bytes(), PUBLIC)?;
    if !overrides && runtime.networks.join(OVERRIDING_LIST).exists() {
        remove(&runtime.networks.join(OVERRIDING_LIST))?;
    }
    Ok(changed)
}

/// Returns a warning if another CNI configuration takes precedence.
pub(crate) fn conflicting_config(runtime: &CniDirectories) -> Option<String> {
    let lists =
        fs::read_dir(&runtime.networks).ok()?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let is_list = |name: &str| [".conf", ".conflist", ".json"].iter().any(|end| name.ends_with(end));
    let first = lists.filter(|name| is_list(name)).min().filter(|first| first.as_str() < LIST)?;
    cni::conflict(&runtime.networks, &first, LIST)
}

/// Chains only installed plugins, because a missing one would fail every pod.
fn list(socket: &Path, has: impl Fn(&str) -> bool) -> Value {
    let chained = CHAINED.into_iter().filter(|(plugin, _)| has(plugin));
    let chained = chained.map(|(plugin, given)| json!({ "type": plugin, "capabilities": { given: true } }));
    let capabilities = json!({ meshwork_api::annotations::CAPABILITY: true });
    let main = json!({ "type": PLUGIN, "socket": socket, "capabilities": capabilities });
    let plugins: Vec<Value> = [main].into_iter().chain(chained).collect();
    json!({ "name": "meshwork", "plugins": plugins })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plugins_that_are_there_are_chained() {
        let names = |has: &dyn Fn(&str) -> bool| {
            let list = list(Path::new("/run/s"), has);
            let plugins = list["plugins"].as_array().unwrap().iter();
            plugins.map(|plugin| plugin["type"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(names(&|_| false), ["mesh-cni"]);
        assert_eq!(names(&|plugin| plugin == "portmap"), ["mesh-cni", "portmap"]);
    }

    #[test]
    fn a_list_that_comes_before_ours_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let runtime = CniDirectories { plugins: "/none".into(), networks: folder.path().to_owned() };
        for name in [LIST, ".10-a.conflist.new", "87-podman.conflist", "00-readme"] {
            fs::write(folder.path().join(name), "").unwrap();
        }
        assert_eq!(conflicting_config(&runtime), None);
        fs::write(folder.path().join("10-flannel.conflist"), "").unwrap();
        assert!(conflicting_config(&runtime).unwrap().contains("10-flannel.conflist"));
    }
}
