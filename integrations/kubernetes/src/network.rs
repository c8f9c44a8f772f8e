//! The CNI configuration list. It is written last, because the runtime considers the network ready once it exists.

use std::fs;
use std::path::Path;

use meshwork_migration::items;
use serde_json::{Value, json};

use crate::cni::{self, CHAINED, Plugins, standard};
use crate::error::ClusterError;
use crate::files::{PUBLIC, put, remove};
use crate::flags::CniDirectories;

/// File name of the plugin.
pub(crate) const PLUGIN: &str = "mesh-cni";

/// Runtimes load the first file in name order.
const LIST: &str = "10-meshwork.conflist";

/// The list's name during a migration: after that of Multus, and before those of flannel and Weave Net.
const OVERRIDING_LIST: &str = "05-meshwork.conflist";

/// Far more than any chain has. Further entries are kept, but not asked for their versions.
const MAX_QUERIED_PLUGINS: usize = 16;

/// Removes the configuration list.
pub(crate) fn withdraw(runtime: &CniDirectories) -> Result<(), ClusterError> {
    [LIST, OVERRIDING_LIST].iter().try_for_each(|name| remove(&runtime.networks.join(name)))
}

/// Maintains our entries in the configuration list, and preserves those of other software, such as a service mesh.
#[derive(Default)]
pub(crate) struct Installer {
    pub(crate) plugins: Plugins,
    /// The last valid list, from which a deleted or damaged file is restored.
    list: Value,
    was_invalid: bool,
}

impl Installer {
    /// Returns whether the file was written. Call it on a blocking thread of the runtime.
    pub(crate) fn install(
        &mut self,
        runtime: &CniDirectories,
        socket: &Path,
        overrides: bool,
    ) -> Result<bool, ClusterError> {
        let [path, other] = if overrides { [OVERRIDING_LIST, LIST] } else { [LIST, OVERRIDING_LIST] }
            .map(|name| runtime.networks.join(name));
        // The list changes its name at the end of a migration.
        let source = if path.exists() { &path } else { &other };
        let found = cni::read(source);
        let is_invalid = source.exists() && !found["plugins"].is_array();
        // Another installer may be in the middle of writing it.
        if !std::mem::replace(&mut self.was_invalid, is_invalid) && is_invalid {
            return Ok(false);
        }
        if found["plugins"].is_array() {
            self.list.clone_from(&found);
        }
        let others = Vec::from_iter(other_plugins(&self.list).take(MAX_QUERIED_PLUGINS));
        self.plugins.scan(&runtime.plugins, &others);
        self.list = merged(&self.list, own_entries(socket, |plugin| self.plugins.has(plugin)));
        self.plugins.set_versions(&mut self.list);
        // Other installers react to every write, so their formatting stays. A change during the scan waits for the next pass.
        let is_due = (self.list != found || *source != path) && cni::read(source) == found;
        if is_due {
            put(&path, format!("{:#}\n", self.list).as_bytes(), PUBLIC)?;
        }
        if !overrides && path.exists() && other.exists() {
            remove(&other)?;
        }
        Ok(is_due)
    }

    /// Why no pod can start with the list as last seen.
    pub(crate) fn fault(&self, runtime: &CniDirectories) -> Option<String> {
        let missing = other_plugins(&self.list).find(|name| !standard::exists(&runtime.plugins, name));
        let fault = missing.map(|name| {
            format!(
                "no pod can start, because other software has added the CNI plugin {name:.64} to {LIST}, and it is not in the \
                 plugin directory; install it there, or remove its entry from that file"
            )
        });
        fault.or_else(|| standard::deletion_fault(&runtime.standard_plugins, &runtime.plugins))
    }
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
fn own_entries(socket: &Path, has: impl Fn(&str) -> bool) -> Vec<Value> {
    let chained = CHAINED.into_iter().filter(|(plugin, _)| has(plugin));
    let chained = chained.map(|(plugin, given)| json!({ "type": plugin, "capabilities": { given: true } }));
    let capabilities = json!({ meshwork_api::annotations::CAPABILITY: true });
    let main = json!({ "type": PLUGIN, "socket": socket, "capabilities": capabilities });
    [main].into_iter().chain(chained).collect()
}

fn is_own(name: &str) -> bool {
    name == PLUGIN || CHAINED.iter().any(|(plugin, _)| *plugin == name)
}

/// The programs that other software's entries name. Runtimes refuse a path.
fn other_plugins(list: &Value) -> impl Iterator<Item = &str> {
    items(&list["plugins"])
        .filter_map(|entry| entry["type"].as_str())
        .filter(|name| !is_own(name) && !name.contains('/'))
}

/// Replaces our entries in place, and adds missing ones after the entry of ours that precedes them.
fn merged(found: &Value, own: Vec<Value>) -> Value {
    let mut entries = Vec::from_iter(items(&found["plugins"]).cloned());
    entries.retain(|entry| {
        entry["type"].as_str().is_some_and(|name| !is_own(name) || own.iter().any(|own| own["type"] == name))
    });
    let mut next = 0;
    for entry in own {
        if let Some(index) = entries.iter().position(|found| found["type"] == entry["type"]) {
            (entries[index], next) = (entry, index + 1);
        } else {
            entries.insert(next, entry);
            next += 1;
        }
    }
    let mut list = found.clone();
    (list["name"], list["plugins"]) = ("meshwork".into(), entries.into());
    // CRI-O runs CHECK after every ADD, and `bandwidth` up to 1.9.0 crashes in it for a pod without a limit.
    list["disableCheck"] = true.into();
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(list: &Value) -> String {
        Vec::from_iter(items(&list["plugins"]).map(|entry| entry["type"].as_str().unwrap())).join(" ")
    }

    #[test]
    fn only_plugins_that_are_there_are_chained_and_others_keep_their_place() {
        for (found, installed, expected) in [
            ("", "", "mesh-cni"),
            ("", "portmap", "mesh-cni portmap"),
            ("mesh-cni istio-cni", "portmap bandwidth", "mesh-cni portmap bandwidth istio-cni"),
            ("mesh-cni tuning portmap bandwidth linkerd-cni", "portmap", "mesh-cni tuning portmap linkerd-cni"),
            ("tuning", "", "mesh-cni tuning"),
        ] {
            let found =
                json!({ "plugins": Vec::from_iter(found.split_whitespace().map(|name| json!({ "type": name }))) });
            assert_eq!(
                names(&merged(&found, own_entries(Path::new("/run/s"), |name| installed.contains(name)))),
                expected
            );
        }
    }

    #[test]
    fn another_plugins_entry_survives_a_restart_damage_deletion_and_renaming() {
        let (folder, tokio) = (tempfile::tempdir().unwrap(), tokio::runtime::Runtime::new().unwrap());
        let (_context, at) = (tokio.enter(), |name| folder.path().join(name));
        let runtime = CniDirectories { plugins: at("bin"), networks: at(""), standard_plugins: at("none") };
        let install =
            |installer: &mut Installer, overrides| installer.install(&runtime, Path::new("/run/s"), overrides).unwrap();
        assert!(install(&mut Installer::default(), true));
        let (mut list, mut installer) = (cni::read(&at(OVERRIDING_LIST)), Installer::default());
        list["plugins"].as_array_mut().unwrap().push(json!({ "type": "sidecar", "port": 4143 }));
        fs::write(at(OVERRIDING_LIST), list.to_string()).unwrap();
        assert!(!install(&mut installer, true), "only the formatting differs");
        assert!(installer.fault(&runtime).unwrap().contains("sidecar"));

        assert!(install(&mut installer, false) && !at(OVERRIDING_LIST).exists());
        fs::write(at(LIST), "{").unwrap();
        assert!(!install(&mut installer, false) && install(&mut installer, false));
        fs::remove_file(at(LIST)).unwrap();
        assert!(install(&mut installer, false));
        assert_eq!(cni::read(&at(LIST)), list);

        let script = "#!/bin/sh\necho '{\"supportedVersions\": [\"0.3.1\", \"0.4.0\"]}'";
        put(&at("bin/sidecar"), script.as_bytes(), crate::files::PROGRAM).unwrap();
        assert!(install(&mut installer, false));
        assert_eq!((&cni::read(&at(LIST))["cniVersion"], installer.fault(&runtime)), (&json!("0.4.0"), None));
    }

    #[test]
    fn a_list_that_comes_before_ours_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let runtime = CniDirectories {
            plugins: "/none".into(),
            networks: folder.path().to_owned(),
            standard_plugins: "/none".into(),
        };
        for name in [LIST, ".10-a.conflist.meshwork-new", "87-podman.conflist", "00-readme"] {
            fs::write(folder.path().join(name), "").unwrap();
        }
        assert_eq!(conflicting_config(&runtime), None);
        fs::write(folder.path().join("10-flannel.conflist"), "").unwrap();
        assert!(conflicting_config(&runtime).unwrap().contains("10-flannel.conflist"));
    }
}
