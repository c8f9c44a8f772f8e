//! The part of `--purge` that concerns no kernel object: runtime files are removed, and host-wide sysctls are reported.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use meshwork_api::docker::DockerStatus;
use meshwork_api::policy::controller_socket;
use meshwork_api::sidecar::{self, Sidecar};
use meshwork_api::vpc::{REPORT_INTERVAL, VpcRoutes};
use meshwork_kubernetes::{DiskCache, Health};
use meshwork_sys::sysctl;

use crate::diagnostics::flows::accounting;
use crate::support::runtime_files;

/// Suffixes of the files that the daemon keeps beside its control socket.
const RUNTIME_FILES: [&str; 12] = [
    "alive",
    "alive.new",
    "external",
    "floating",
    "floating.damaged",
    "floating.new",
    "links",
    "links.new",
    "native",
    "native.new",
    "routes",
    "routes.new",
];

/// Host-wide sysctls, with the values that the daemon sets.
const SYSCTLS: [(&str, &str); 3] =
    [("net.ipv4.ip_forward", "1"), ("net.ipv4.conf.all.rp_filter", "2"), ("net.ipv6.conf.all.forwarding", "1")];

/// Removes stale sockets and runtime files, and their directory if it is ours and empty. Files of a running process stay.
pub(super) fn remove_runtime_files(socket: &Path) {
    if UnixStream::connect(socket).is_ok() {
        return;
    }
    accounting::restore(&controller_socket(socket));
    let sockets = [socket.to_owned(), controller_socket(socket)].into_iter().filter(|path| is_stale_socket(path));
    for path in sockets
        .chain([Health::sidecar_report(socket), VpcRoutes::path(socket), DockerStatus::path(socket)])
        .chain(RUNTIME_FILES.map(|suffix| runtime_files::beside(socket, suffix)))
    {
        if let Err(error) = runtime_files::remove(&path) {
            tracing::warn!(%error, path = %path.display(), "failed to remove a runtime file");
        }
    }
    if !controller_socket(socket).exists() {
        // mesh-npc's copies of manifests, which exist only if it read policies from files.
        let _ = fs::remove_dir_all(socket.with_file_name(".mesh-npc-manifests"));
    }
    for sidecar in Sidecar::ALL {
        let restricted = sidecar.socket(socket);
        // A running sidecar would keep the deleted directory mounted, and never see a socket again.
        let reported = fs::symlink_metadata(VpcRoutes::path(&restricted)).and_then(|report| report.modified());
        let is_reporting = reported.is_ok_and(|at| at.elapsed().unwrap_or_default() < 6 * REPORT_INTERVAL);
        if !is_reporting && UnixStream::connect(controller_socket(&restricted)).is_err() {
            let _ = fs::remove_dir_all(restricted.with_file_name(""));
        }
    }
    let _ = fs::remove_dir(sidecar::directory(socket));
    if let Some(directory) = socket.parent().filter(|directory| directory.ends_with("meshwork")) {
        // Fails, as intended, if it holds other files or is a mount point.
        let _ = fs::remove_dir(directory);
    }
}

/// Removes cached Kubernetes objects, except those of a running `mesh-npc`.
pub(super) fn remove_caches(socket: &Path, state_dir: &Path) {
    meshwork_dns::Dns::purge_cache(state_dir);
    if !controller_socket(socket).exists() {
        DiskCache::purge(&state_dir.join("policy-cache"));
    }
}

/// The daemon has no AWS credentials, so it can only point to the routes that `mesh-aws` has recorded.
pub(super) fn report_vpc_routes(state_dir: &Path) {
    if state_dir.join("aws/routes.json").exists() {
        eprintln!("AWS route tables may still have routes to this node; remove them with `mesh-aws --purge`");
    }
}

fn is_stale_socket(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) && UnixStream::connect(path).is_err()
}

/// Lists the sysctls that still have the daemon's values on standard error, which `meshctl leave` passes on.
pub(super) fn report_sysctls() {
    let interfaces = fs::read_dir("/proc/sys/net/ipv6/conf").into_iter().flatten().flatten();
    // Slashes, because an interface name may contain dots.
    let accept_ra = interfaces.map(|entry| (format!("net/ipv6/conf/{}/accept_ra", entry.file_name().display()), "2"));
    let remaining: Vec<_> = (SYSCTLS.into_iter().map(|(key, value)| (key.to_owned(), value)))
        .chain(accept_ra)
        .filter(|(key, value)| sysctl::read(key).is_ok_and(|current| current.trim() == *value))
        .map(|(key, value)| format!("  {key} = {value}"))
        .collect();
    if !remaining.is_empty() {
        eprintln!(
            "these sysctls were left as meshd sets them, because other software may need them; if not, reset them with \
             `sysctl -w` or reboot:\n{}",
            remaining.join("\n")
        );
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn files_of_a_running_daemon_and_foreign_files_stay() {
        let directory = tempfile::tempdir().expect("a directory");
        let [running, stopped] = ["running", "stopped"].map(|name| directory.path().join(name));
        let _listener = UnixListener::bind(&running).expect("bound");
        let files = ["running.alive", "stopped.alive", "stopped.toml"].map(|name| directory.path().join(name));
        files.iter().for_each(|file| fs::write(file, "").expect("written"));
        remove_runtime_files(&running);
        remove_runtime_files(&stopped);
        assert_eq!(files.map(|file| file.exists()), [true, false, true]);
    }

    #[test]
    fn the_directory_of_a_running_sidecar_stays() {
        let directory = tempfile::tempdir().expect("a directory");
        let socket = directory.path().join("meshd.sock");
        let [policy, aws] = [Sidecar::Policy, Sidecar::Aws].map(|sidecar| sidecar.socket(&socket));
        let directories = [&policy, &aws].map(|path| path.with_file_name(""));
        directories.iter().for_each(|path| fs::create_dir_all(path).expect("created"));
        let controller = UnixListener::bind(controller_socket(&policy)).expect("bound");
        let report = fs::File::create(VpcRoutes::path(&aws)).expect("created");
        remove_runtime_files(&socket);
        assert!(directories.iter().all(|path| path.exists()));
        drop(controller);
        report.set_modified(std::time::UNIX_EPOCH).expect("aged");
        remove_runtime_files(&socket);
        assert!(!sidecar::directory(&socket).exists());
    }
}
