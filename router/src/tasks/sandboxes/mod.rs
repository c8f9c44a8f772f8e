//! Releases the leases of sandboxes that are gone. No CNI DEL follows a runtime crash or a reboot.
//!
//! This task scans at startup and every [`SCAN_INTERVAL`], and [`orphans`] decides. A lease that changed since the scan is
//! kept.

mod orphans;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use meshwork_ipam::{Lease, LeaseError, SeenNamespace};
use meshwork_sys::boot;
use meshwork_sys::netlink::Netlink;
use meshwork_sys::netns::{NetNs, NetNsId};
use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval, sleep};

pub use self::orphans::Reason;
use self::orphans::{Found, MANUAL_SCANS, OrphanDetector, Seen};
use crate::ipam::allocator::{Allocator, View};
use crate::node::{NodeHandle, host_interface};

/// A scan lists the links and opens one file per lease. Three scans still finish before a crashed runtime is back.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The interval for `meshctl ipam reclaim`: longer than replacing a file or creating a link takes.
const MANUAL_INTERVAL: Duration = Duration::from_secs(1);

/// Scans until the daemon stops.
pub async fn reconcile(allocator: Allocator, node: NodeHandle) {
    let mut orphans = OrphanDetector::new(boot::id().ok());
    let mut scans = interval(SCAN_INTERVAL);
    scans.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        scans.tick().await;
        let view = allocator.view();
        if view.leases.values().all(Lease::is_node) {
            // Forgets the suspects of earlier scans.
            orphans.scan(Vec::new());
            continue;
        }
        let seen = match spawn_blocking(move || scan(&view)).await {
            Ok(Ok(seen)) => seen,
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to scan for orphaned leases");
                continue;
            }
            // The runtime is shutting down.
            Err(_) => return,
        };
        for (lease, reason) in orphans.scan(seen) {
            free(&allocator, &node, Lease::clone(&lease), reason).await;
        }
    }
}

/// Releases now what [`reconcile`] would release later, and returns the leases with reasons. `dry_run` only reports
/// them.
///
/// # Errors
/// If the links cannot be listed.
pub async fn reclaim(
    allocator: &Allocator,
    node: &NodeHandle,
    dry_run: bool,
) -> meshwork_sys::Result<Vec<(Arc<Lease>, Reason)>> {
    let (mut orphans, mut gone) = (OrphanDetector::manual(boot::id().ok()), Vec::new());
    for number in 0..MANUAL_SCANS {
        if number > 0 {
            sleep(MANUAL_INTERVAL).await;
        }
        let view = allocator.view();
        // The task is cancelled only at shutdown.
        gone = orphans.scan(spawn_blocking(move || scan(&view)).await.unwrap_or_else(|_| Ok(Vec::new()))?);
    }
    if !dry_run {
        for (lease, reason) in &gone {
            free(allocator, node, Lease::clone(lease), *reason).await;
        }
    }
    Ok(gone)
}

/// Leases whose sandboxes look gone now.
///
/// # Errors
/// If the links cannot be listed.
pub fn doubtful(view: &Arc<View>) -> meshwork_sys::Result<Vec<(Arc<Lease>, Reason)>> {
    let orphans = OrphanDetector::new(boot::id().ok());
    let doubted = scan(view)?.into_iter().filter_map(|seen| Some((Arc::clone(&seen.lease), orphans.suspect(&seen)?)));
    Ok(doubted.collect())
}

/// The namespace at `path`, as this node sees it now.
pub async fn see(path: String) -> Option<SeenNamespace> {
    let scan = move || match (find(&path), boot::id()) {
        (Found::Namespace(NetNsId { dev: device, inode }), Ok(boot)) => Some(SeenNamespace { device, inode, boot }),
        _ => None,
    };
    spawn_blocking(scan).await.ok().flatten()
}

fn scan(view: &Arc<View>) -> meshwork_sys::Result<Vec<Seen>> {
    let links: BTreeSet<String> = Netlink::connect()?.links()?.into_iter().map(|link| link.name).collect();
    let seen = |lease: &Arc<Lease>| Seen {
        found: find(&lease.netns),
        linked: links.contains(&host_interface(&lease.name)),
        lease: Arc::clone(lease),
    };
    Ok(view.leases.shared().filter(|lease| !lease.is_node()).map(seen).collect())
}

fn find(path: &str) -> Found {
    match NetNs::open(path).and_then(|namespace| namespace.identity()) {
        Ok(identity) => Found::Namespace(identity),
        Err(error) if error.is_not_found() || matches!(error, meshwork_sys::Error::Invalid { .. }) => Found::Nothing,
        Err(_) => Found::Unclear,
    }
}

async fn free(allocator: &Allocator, node: &NodeHandle, lease: Lease, reason: Reason) {
    let (judged, name) = (lease.clone(), lease.name.clone());
    if node.begin_reclaim(judged, reason.to_string()).await.is_err() {
        return;
    }
    match allocator.release_unchanged(lease).await {
        Ok(freed) => freed.iter().for_each(|lease| log_release(lease, reason)),
        // The next scan retries.
        Err(error @ LeaseError::Storage(_)) => tracing::warn!(%error, "failed to release an orphaned lease"),
        Err(error) => tracing::error!(%error, "failed to release an orphaned lease"),
    }
    // Fails only at shutdown.
    let _ = node.end_reclaim(name).await;
}

fn log_release(lease: &Lease, reason: Reason) {
    let (name, addresses) = (&lease.name, &lease.pod.addresses);
    tracing::info!(sandbox = name.sandbox, interface = name.interface, ?addresses, %reason, "freed a lease whose sandbox is gone");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_namespace_paths_resolve() {
        assert!(matches!(find("/proc/self/ns/net"), Found::Namespace(_)));
        for path in ["/nonexistent", "/etc/passwd", "", "/etc/passwd/x"] {
            let found = find(path);
            assert!(matches!(found, Found::Nothing | Found::Unclear), "{path}: {found:?}");
        }
        assert_eq!(find("/nonexistent"), Found::Nothing);
    }
}
