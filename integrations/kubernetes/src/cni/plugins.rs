//! Finds the standard plugins to chain, and the CNI versions that they and other software's plugins support.
//!
//! A runtime picks the highest of `cniVersions` that it knows, without asking the plugins. Offering a version that one of them
//! lacks would therefore fail every pod.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// Standard plugins to chain, with their capabilities: host ports and bandwidth limits.
pub(crate) const CHAINED: [(&str, &str); 2] = [("portmap", "portMappings"), ("bandwidth", "bandwidth")];

/// The versions of `mesh-cni`, in ascending order.
const VERSIONS: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", WITH_STATUS_AND_GC];
const WITH_STATUS_AND_GC: &str = "1.1.0";

/// The highest version for runtimes that ignore `cniVersions`. It is also assumed for a plugin that cannot be queried.
const BASELINE: &str = "1.0.0";

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: u64 = 4096;

const NO_PORTMAP: &str = "hostPort has no effect because the CNI plugin portmap is missing; copy it into the node's CNI \
    plugin directory and recreate the pods that use hostPort";

/// The installed plugins by name; `None` before the first scan.
#[derive(Default)]
pub(crate) struct Plugins(Option<BTreeMap<String, Plugin>>);

struct Plugin {
    /// Inode, size and change time, to notice a replacement.
    file: (u64, u64, i64),
    versions: Vec<String>,
    /// When the query failed, as it can on a busy node.
    failed_at: Option<Instant>,
}

impl Plugins {
    /// Queries the standard plugins and `others` if they are new or changed. Call it on a blocking thread of the runtime.
    pub(crate) fn scan(&mut self, directory: &Path, others: &[&str]) {
        let mut before = self.0.take().unwrap_or_default();
        let find = |name: &str| {
            let path = directory.join(name);
            // A link to another directory of the host works for the runtime, although this container cannot follow it.
            let leads_out = || path.read_link().is_ok_and(|target| target.parent() != Some(Path::new("")));
            let metadata = path.metadata().ok().or_else(|| path.symlink_metadata().ok().filter(|_| leads_out()));
            let metadata = metadata.filter(|file| !file.is_dir() && file.mode() & 0o111 != 0)?;
            let file = (metadata.ino(), metadata.size(), metadata.ctime());
            let known = before.remove(name).filter(|plugin| plugin.file == file);
            let is_retry = known.is_some();
            if let Some(known) = known.filter(|plugin| plugin.failed_at.is_none_or(|at| at.elapsed() < RETRY_INTERVAL))
            {
                return Some((name.to_owned(), known));
            }
            let versions = Handle::current().block_on(query(&path));
            if let Err(error) = &versions
                && !is_retry
            {
                tracing::warn!(%error, plugin = name, "cannot query the plugin's CNI versions; assuming {BASELINE} and retrying");
            }
            let failed_at = versions.is_err().then(Instant::now);
            Some((
                name.to_owned(),
                Plugin { file, failed_at, versions: versions.unwrap_or_else(|_| vec![BASELINE.to_owned()]) },
            ))
        };
        self.0 = Some(CHAINED.iter().map(|(name, _)| *name).chain(others.iter().copied()).filter_map(find).collect());
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.as_ref().is_some_and(|plugins| plugins.contains_key(name))
    }

    /// The features that missing or outdated plugins disable.
    pub(crate) fn warning(&self) -> Option<String> {
        let is_outdated = |plugin: &Plugin| !plugin.versions.iter().any(|version| version == WITH_STATUS_AND_GC);
        let outdated: Vec<&str> =
            self.0.as_ref()?.iter().filter(|(_, plugin)| is_outdated(plugin)).map(|(name, _)| name.as_str()).collect();
        let mut warnings = Vec::from_iter((!self.has("portmap")).then(|| NO_PORTMAP.to_owned()));
        if !outdated.is_empty() {
            warnings.push(format!(
                "the runtime cannot call CNI STATUS and GC because version {WITH_STATUS_AND_GC} is not offered by {}; \
                 upgrade that in the node's CNI plugin directory, or replace a link to another directory with a copy",
                outdated.join(" and ")
            ));
        }
        (!warnings.is_empty()).then(|| warnings.join(". Also, "))
    }

    /// Writes the versions that all plugins support into a configuration list.
    pub(crate) fn set_versions(&self, list: &mut Value) {
        let mut common = VERSIONS.to_vec();
        for (_, plugin) in self.0.iter().flatten() {
            common.retain(|version| plugin.versions.iter().any(|supported| supported == version));
        }
        list["cniVersion"] = common.iter().copied().rfind(|version| *version <= BASELINE).unwrap_or(BASELINE).into();
        list["cniVersions"] = common.into();
    }
}

/// Runs the VERSION operation.
async fn query(plugin: &Path) -> std::io::Result<Vec<String>> {
    let mut command = Command::new(plugin);
    command.env_clear().env("CNI_COMMAND", "VERSION").stdin(Stdio::null()).stdout(Stdio::piped());
    let (mut child, mut response) = (command.kill_on_drop(true).spawn()?, Vec::new());
    let mut output = child.stdout.take().expect("it is piped").take(MAX_RESPONSE_BYTES);
    timeout(QUERY_TIMEOUT, output.read_to_end(&mut response)).await??;
    let response: Value = serde_json::from_slice(&response)?;
    Ok(serde_json::from_value(response["supportedVersions"].clone())?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::files::{PROGRAM, put};

    #[test]
    fn a_link_that_only_the_host_can_follow_is_chained() {
        let (directory, runtime) = (tempfile::tempdir().unwrap(), tokio::runtime::Runtime::new().unwrap());
        let (_context, mut plugins) = (runtime.enter(), Plugins::default());
        std::os::unix::fs::symlink(directory.path().join("unmounted/cni"), directory.path().join("portmap")).unwrap();
        std::os::unix::fs::symlink("deleted", directory.path().join("bandwidth")).unwrap();
        plugins.scan(directory.path(), &[]);
        assert!(plugins.has("portmap") && !plugins.has("bandwidth"));
    }

    #[test]
    fn only_versions_that_every_plugin_supports_are_offered() {
        let (directory, runtime) = (tempfile::tempdir().unwrap(), tokio::runtime::Runtime::new().unwrap());
        let (_context, mut plugins) = (runtime.enter(), Plugins::default());
        for (name, supported, fallback, offered) in [
            ("bandwidth", json!(["0.4.0", "1.0.0", "1.1.0", "2.0.0"]), "1.0.0", json!(["0.4.0", "1.0.0", "1.1.0"])),
            ("portmap", json!(["1.0.0", "1.1.0"]), "1.0.0", json!(["1.0.0", "1.1.0"])),
            ("portmap", json!(["0.4.0", "1.0.0"]), "1.0.0", json!(["0.4.0", "1.0.0"])),
            ("portmap", json!(["0.3.1", "0.4.0"]), "0.4.0", json!(["0.4.0"])),
            ("portmap", json!("invalid"), "1.0.0", json!(["1.0.0"])),
        ] {
            let script = format!("#!/bin/sh\necho '{}'", json!({ "supportedVersions": supported }));
            put(&directory.path().join(name), script.as_bytes(), PROGRAM).unwrap();
            plugins.scan(directory.path(), &[]);
            let mut list = json!({});
            plugins.set_versions(&mut list);
            assert_eq!(list, json!({ "cniVersion": fallback, "cniVersions": offered }));
            let warning = plugins.warning().unwrap_or_default();
            assert_eq!(warning.contains(NO_PORTMAP), name != "portmap");
            assert_eq!(
                warning.contains("not offered by portmap;"),
                !offered.to_string().contains("1.1.0"),
                "{warning}"
            );
        }
    }
}
