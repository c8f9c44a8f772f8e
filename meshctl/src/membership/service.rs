//! Runs the daemon as a systemd service.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, bail};

use super::paths::{InstallPaths, remove, write};

const UNIT: &str = "meshwork.service";
const UNIT_FILE: &str = "systemd/system/meshwork.service";
const POLICY_UNIT: &str = "mesh-npc.service";
const DOCKER_UNIT: &str = "mesh-docker.service";
const DOCKER_SOCKET_UNIT: &str = "mesh-docker.socket";
const AWS_UNIT: &str = "mesh-aws.service";
const AWS_PURGE_UNIT: &str = "mesh-aws-purge.service";

/// The package's configuration files, which are written to `/etc` on hosts without the package.
const FILES: [(&str, &str); 10] = [
    (UNIT_FILE, include_str!("../../../deploy/debian/meshwork.service")),
    ("systemd/system/mesh-npc.service", include_str!("../../../deploy/debian/mesh-npc.service")),
    ("systemd/system/mesh-docker.service", include_str!("../../../deploy/debian/mesh-docker.service")),
    ("systemd/system/mesh-docker.socket", include_str!("../../../deploy/debian/mesh-docker.socket")),
    ("systemd/system/mesh-aws.service", include_str!("../../../deploy/debian/mesh-aws.service")),
    ("systemd/system/mesh-aws-purge.service", include_str!("../../../deploy/debian/mesh-aws-purge.service")),
    ("systemd/networkd.conf.d/meshwork.conf", include_str!("../../../deploy/debian/networkd.conf")),
    ("systemd/network/00-meshwork.network", include_str!("../../../deploy/debian/meshwork.network")),
    ("systemd/network/00-meshwork.link", include_str!("../../../deploy/debian/meshwork.link")),
    ("NetworkManager/conf.d/meshwork.conf", include_str!("../../../deploy/debian/network-manager.conf")),
];

/// Distinguishes our files from the administrator's, which are used and never removed.
const MARK: &str = "# Written by `meshctl join`.\n";

/// Starts the daemon, now and at every boot.
pub(super) fn enable(paths: &InstallPaths) -> anyhow::Result<()> {
    if install_files(paths)? {
        systemctl(&["daemon-reload"])?;
    }
    // They must know that our links are unmanaged before the first one appears.
    for manager in ["systemd-networkd.service", "NetworkManager.service"].into_iter().filter(|unit| is_active(unit)) {
        if let Err(error) = systemctl(&["reload", manager]) {
            eprintln!("meshctl: warning: {error:#}; restart that service to make it ignore Meshwork's links");
        }
    }
    systemctl(&["enable", "--now", UNIT])?;
    // Also without Docker, which may be installed later: podman's containers are reattached too.
    if env::current_exe().is_ok_and(|own| own.with_file_name("mesh-docker").exists())
        && let Err(error) = systemctl(&["enable", "--now", DOCKER_UNIT])
    {
        eprintln!("meshctl: warning: {error:#}; Docker networks are unavailable until that service runs");
    }
    Ok(())
}

/// Writes the missing files. Returns whether there were any.
fn install_files(paths: &InstallPaths) -> anyhow::Result<bool> {
    let daemon = env::current_exe().ok().map(|own| own.with_file_name("meshd")).filter(|path| path.exists());
    let daemon = daemon.unwrap_or_else(|| PathBuf::from("/usr/local/bin/meshd"));
    let directory = daemon.with_file_name("").display().to_string();
    let missing: Vec<_> = FILES.iter().filter(|(file, _)| !paths.is_installed(file)).collect();
    for (file, text) in &missing {
        write(&paths.etc(file), &format!("{MARK}{}", text.replace("/usr/bin/", &directory)), 0o644)?;
    }
    Ok(!missing.is_empty())
}

/// Removes what [`install_files`] wrote. Returns whether there was anything.
fn remove_files(paths: &InstallPaths) -> anyhow::Result<bool> {
    let is_marked = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| text.starts_with(MARK));
    let ours: Vec<_> = FILES.iter().map(|(file, _)| paths.etc(file)).filter(is_marked).collect();
    ours.iter().try_for_each(|path| remove(path))?;
    Ok(!ours.is_empty())
}

/// Whether `join` set up the running daemon. Without systemd, the configuration file is the only evidence.
pub(super) fn is_ours(paths: &InstallPaths) -> bool {
    paths.config().exists() && (!paths.systemd().exists() || is_active(UNIT))
}

/// Stops the daemon, the Docker driver and the policy controller. The controller's unit stays enabled and starts only with the daemon's: the node's state
/// remembers the controller, so after another join no pod could start without it.
pub(super) fn disable(paths: &InstallPaths) -> anyhow::Result<()> {
    if !paths.systemd().exists() || !paths.is_installed(UNIT_FILE) {
        return Ok(());
    }
    if paths.is_installed(&format!("systemd/system/{DOCKER_UNIT}")) {
        systemctl(&["disable", "--now", DOCKER_SOCKET_UNIT, DOCKER_UNIT])?;
    }
    if uses_vpc_routes(paths) {
        systemctl(&["stop", AWS_UNIT])?;
    }
    systemctl(&["disable", "--now", UNIT])?;
    if paths.is_installed(&format!("systemd/system/{POLICY_UNIT}")) {
        systemctl(&["stop", POLICY_UNIT])?;
    }
    if remove_files(paths)? {
        systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

/// Removes the node's VPC routes, if it has any. Like the policy controller's, the unit of `mesh-aws` stays enabled.
pub(super) fn purge_vpc_routes(paths: &InstallPaths) {
    if uses_vpc_routes(paths)
        && let Err(error) = systemctl(&["start", AWS_PURGE_UNIT])
    {
        eprintln!("meshctl: warning: {error:#}; remove this node's VPC routes with `mesh-aws --purge`");
    }
}

fn uses_vpc_routes(paths: &InstallPaths) -> bool {
    paths.etc("meshwork/mesh-aws.env").exists() && paths.is_installed(&format!("systemd/system/{AWS_UNIT}"))
}

fn is_active(unit: &str) -> bool {
    systemctl(&["is-active", "--quiet", unit]).is_ok()
}

fn systemctl(words: &[&str]) -> anyhow::Result<()> {
    let line = format!("systemctl {}", words.join(" "));
    let output = Command::new("systemctl").args(words).output().with_context(|| format!("cannot run `{line}`"))?;
    if !output.status.success() {
        bail!("`{line}` failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_administrator_and_the_package_are_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let paths = InstallPaths::under(directory.path());
        let [custom, packaged, missing, ..] = FILES.map(|(file, _)| file);
        write(&paths.etc(custom), "custom", 0o644).unwrap();
        write(&directory.path().join("usr/lib").join(packaged), "", 0o644).unwrap();
        assert!(install_files(&paths).unwrap());
        assert!(paths.etc(missing).exists() && !paths.etc(packaged).exists());
        assert!(remove_files(&paths).unwrap());
        assert!(!paths.etc(missing).exists());
        assert_eq!(fs::read_to_string(paths.etc(custom)).unwrap(), "custom");
    }

    #[test]
    fn a_daemon_is_ours_only_where_this_host_has_joined() {
        let directory = tempfile::tempdir().unwrap();
        let paths = InstallPaths::under(directory.path());
        assert!(!is_ours(&paths), "a DaemonSet's daemon, for example");
        write(&paths.config(), "", 0o644).unwrap();
        assert!(is_ours(&paths));
    }
}
