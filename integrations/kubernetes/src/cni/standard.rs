//! Installs the standard plugins that a node lacks. Distributions leave them out when their own pod network is off.
//!
//! A file is ours only while it has a checksum that we recorded, so one that the host provides or replaces is never touched.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use serde_json::json;

use crate::error::ClusterError;
use crate::files::{PROGRAM, PUBLIC, put, remove};
use crate::network::PLUGIN;

/// containerd runs this for every pod, whatever the configuration says.
const LOOPBACK: &str = "loopback";

const NAMES: [&str; 3] = [LOOPBACK, "portmap", "bandwidth"];

/// The file with the checksums, in the plugin directory.
const RECORD: &str = ".meshwork-installed";

type Record = BTreeMap<String, BTreeSet<String>>;

fn checksum(content: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(digest(&SHA256, content).as_ref())
}

fn read_record(directory: &Path) -> Record {
    fs::read(directory.join(RECORD)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// The checksum of a plugin, if we installed it.
fn own_checksum(directory: &Path, name: &str, record: &Record) -> Option<String> {
    let known = record.get(name)?;
    Some(checksum(&fs::read(directory.join(name)).ok()?)).filter(|found| known.contains(found))
}

/// Also true for a link to another directory of the host, which this container cannot follow.
pub(crate) fn exists(directory: &Path, name: &str) -> bool {
    directory.join(name).symlink_metadata().is_ok()
}

/// Copies the plugins in `shipped` that are missing from `directory`, and upgrades those that we installed.
pub(crate) fn install(shipped: &Path, directory: &Path) -> Result<(), ClusterError> {
    let mut record = read_record(directory);
    for name in NAMES.into_iter().filter(|name| exists(shipped, name)) {
        let installed = own_checksum(directory, name, &record);
        if installed.is_none() && exists(directory, name) {
            continue;
        }
        let path = shipped.join(name);
        let content = fs::read(&path).map_err(|source| ClusterError::File { path, source })?;
        // Both versions are recorded first, so that the file is ours whenever this is interrupted.
        record.insert(name.to_owned(), installed.into_iter().chain([checksum(&content)]).collect());
        put(&directory.join(RECORD), json!(record).to_string().as_bytes(), PUBLIC)?;
        if put(&directory.join(name), &content, PROGRAM)? {
            tracing::info!(plugin = name, "installed a standard CNI plugin");
        }
    }
    Ok(())
}

pub(crate) fn uninstall(directory: &Path) -> Result<(), ClusterError> {
    let record = read_record(directory);
    let mut own = NAMES.into_iter().filter(|name| own_checksum(directory, name, &record).is_some());
    own.try_for_each(|name| remove(&directory.join(name)))?;
    remove(&directory.join(RECORD))
}

/// Reports a plugin that the init container ensured, and without which no pod starts.
pub(crate) fn deletion_fault(shipped: &Path, directory: &Path) -> Option<String> {
    let missing = [PLUGIN, LOOPBACK].into_iter().find(|name| exists(shipped, LOOPBACK) && !exists(directory, name))?;
    Some(format!(
        "no pod can start, because the CNI plugin {missing} was deleted; delete this node's meshwork pod to install it again"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_plugins_are_neither_overwritten_nor_removed() {
        let [shipped, host] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (shipped, host) = (shipped.path(), host.path());
        let ship = |version: &str| {
            NAMES.iter().for_each(|name| fs::write(shipped.join(name), version).unwrap());
            install(shipped, host).unwrap();
        };
        let found = || NAMES.map(|name| fs::read_to_string(host.join(name)).unwrap_or_default());
        // Even the same build as ours is the host's.
        fs::write(host.join("portmap"), "1").unwrap();
        ship("1");
        assert_eq!(found(), ["1", "1", "1"]);
        fs::write(host.join("bandwidth"), "host").unwrap();
        ship("2");
        assert_eq!(found(), ["2", "1", "host"]);

        fs::write(host.join(PLUGIN), "").unwrap();
        assert_eq!(deletion_fault(shipped, host), None);
        uninstall(host).unwrap();
        assert_eq!(found(), ["", "1", "host"]);
        assert!(!exists(host, RECORD) && deletion_fault(shipped, host).unwrap().contains(LOOPBACK));
    }
}
