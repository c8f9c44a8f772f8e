//! Undoes a failed `meshctl join`, and keeps what was on the host before it.

use std::fs;

use anyhow::Context as _;
use meshwork_identity::MAX_CLUSTER_SECRETS;

use super::paths::{self, InstallPaths};
use super::{purge, service};
use crate::cli::Global;
use crate::units::sanitize;

const FORWARDING: [&str; 2] = ["/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding"];

/// The state of the host before the join.
pub(super) struct Snapshot {
    had_secret: bool,
    had_datapath: bool,
    disabled_forwarding: Vec<&'static str>,
}

impl Snapshot {
    pub(super) fn take(paths: &InstallPaths) -> Self {
        let is_disabled = |path: &&str| fs::read_to_string(path).is_ok_and(|value| value.trim() == "0");
        Self {
            had_secret: paths.secret().exists(),
            had_datapath: has_datapath(),
            disabled_forwarding: FORWARDING.into_iter().filter(is_disabled).collect(),
        }
    }

    /// Attempts every step and prints failures, so that they do not replace the error of the join.
    pub(super) fn restore(&self, global: &Global, paths: &InstallPaths) {
        let mut results = vec![service::disable(paths), paths.remove_config()];
        // Kernel objects of an earlier daemon may still serve pods.
        if !self.had_datapath && has_datapath() {
            // The purge removes the transit filter, which would leave the host a router.
            let disable = |path| fs::write(path, "0").with_context(|| format!("cannot reset {path}"));
            results.extend(self.disabled_forwarding.iter().map(disable));
            results.push(purge(global));
        }
        if !self.had_secret {
            results.push(paths::remove(&paths.secret()));
            results.push(paths::remove(&paths.registry()));
            results.extend((0..MAX_CLUSTER_SECRETS).map(|number| paths::remove(&paths.cluster_secret(number))));
        }
        for error in results.into_iter().filter_map(Result::err) {
            eprintln!("meshctl: failed to roll back: {}", sanitize(&format!("{error:#}")));
        }
    }
}

/// Whether the TUN device exists. It outlives the daemon.
fn has_datapath() -> bool {
    let devices = fs::read_to_string("/proc/net/dev").unwrap_or_default();
    devices.lines().any(|line| line.trim_start().starts_with("meshwork0:"))
}
