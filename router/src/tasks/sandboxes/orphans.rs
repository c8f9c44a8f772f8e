//! Detects leases that have outlived their sandbox (sans-I/O).
//!
//! A lease is orphaned only if its namespace file is missing or replaced and its link, which the kernel deletes with
//! the namespace, is gone too. A daemon that cannot see the namespace files therefore releases nothing. An address-only
//! lease has no such link, so its namespace must have been seen before.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use meshwork_ipam::{BootId, Lease};
use meshwork_sys::netns::NetNsId;
use meshwork_wire::record::PodKey;

/// Consecutive scans that must find a sandbox gone. Replacing a namespace file or creating a link takes less than one
/// interval.
const SCANS: u32 = 3;

/// The same for `meshctl ipam reclaim`, where an operator waits and sees the result.
pub(super) const MANUAL_SCANS: u32 = 2;

/// What is at a lease's namespace path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    /// Nothing, or the plain file that an unmounted namespace leaves.
    Nothing,
    Namespace(NetNsId),
    /// The path could not be examined.
    Unclear,
}

/// The result of scanning one lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) lease: Arc<Lease>,
    pub(super) found: Found,
    /// Whether the host end of its link exists.
    pub(super) linked: bool,
}

/// Why a sandbox is considered gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The machine has rebooted.
    Rebooted,
    /// Its namespace and its link are gone.
    NamespaceGone,
    /// Another namespace has its path, and its link is gone.
    NamespaceReplaced,
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Rebooted => "it was created before the machine's last boot",
            Self::NamespaceGone => "its network namespace and its link are gone",
            Self::NamespaceReplaced => "another network namespace has its path, and its link is gone",
        })
    }
}

/// Counts the consecutive scans in which each sandbox was missing.
#[derive(Debug)]
pub(super) struct OrphanDetector {
    boot: Option<BootId>,
    scans: u32,
    missing: BTreeMap<PodKey, (Arc<Lease>, u32)>,
}

impl OrphanDetector {
    /// Without a boot id, reboots are not detected.
    pub(super) fn new(boot: Option<BootId>) -> Self {
        Self { boot, scans: SCANS, missing: BTreeMap::new() }
    }

    /// Decides after [`MANUAL_SCANS`].
    pub(super) fn manual(boot: Option<BootId>) -> Self {
        Self { scans: MANUAL_SCANS, ..Self::new(boot) }
    }

    /// Takes a scan of all leases and returns those to release.
    pub(super) fn scan(&mut self, all: Vec<Seen>) -> Vec<(Arc<Lease>, Reason)> {
        let mut gone = Vec::new();
        let mut missing = BTreeMap::new();
        for seen in all {
            let Some(reason) = self.suspect(&seen) else { continue };
            let before = self.missing.get(&seen.lease.name).filter(|(lease, _)| *lease == seen.lease);
            let scans = before.map_or(0, |(_, scans)| *scans).saturating_add(1);
            if reason == Reason::Rebooted || scans >= self.scans {
                gone.push((Arc::clone(&seen.lease), reason));
            }
            missing.insert(seen.lease.name.clone(), (seen.lease, scans));
        }
        self.missing = missing;
        gone
    }

    /// Why this sandbox may be gone.
    pub(super) fn suspect(&self, Seen { lease, found, linked }: &Seen) -> Option<Reason> {
        if lease.is_node() || lease.netns.is_empty() {
            return None;
        }
        let seen_before = lease.origin.namespace;
        if seen_before.is_some_and(|seen| self.boot.is_some_and(|boot| seen.boot != boot)) {
            return Some(Reason::Rebooted);
        }
        if *linked || (lease.origin.address_only && seen_before.is_none()) {
            return None;
        }
        match (found, seen_before) {
            (Found::Nothing, _) => Some(Reason::NamespaceGone),
            (Found::Namespace(now), Some(then)) if (now.dev, now.inode) != (then.device, then.inode) => {
                Some(Reason::NamespaceReplaced)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use meshwork_ipam::{NODE_SANDBOX, Origin, SeenNamespace};
    use meshwork_wire::record::PodRecord;

    use super::*;

    const BOOT: BootId = [1; 16];
    const SAME: Found = Found::Namespace(NetNsId { dev: 4, inode: 17 });
    const OTHER: Found = Found::Namespace(NetNsId { dev: 4, inode: 18 });

    fn lease(sandbox: &str) -> Lease {
        let name = PodKey { sandbox: sandbox.to_owned(), interface: "eth0".to_owned() };
        let pod = PodRecord {
            namespace: String::new(),
            name: String::new(),
            labels: BTreeMap::new(),
            addresses: vec!["10.32.0.5".parse().unwrap()],
        };
        let namespace = Some(SeenNamespace { device: 4, inode: 17, boot: BOOT });
        let origin = Origin { namespace, ..Origin::default() };
        Lease { name, netns: "/run/netns/pod".to_owned(), pod, origin }
    }

    fn unseen(sandbox: &str, address_only: bool) -> Lease {
        Lease { origin: Origin { address_only, ..Origin::default() }, ..lease(sandbox) }
    }

    fn at(lease: &Lease, found: Found, linked: bool) -> Vec<Seen> {
        vec![Seen { lease: Arc::new(lease.clone()), found, linked }]
    }

    /// The result after enough identical scans.
    fn verdict(lease: &Lease, found: Found, linked: bool) -> Option<Reason> {
        let mut orphans = OrphanDetector::new(Some(BOOT));
        let verdicts: Vec<_> = (0..SCANS).map(|_| orphans.scan(at(lease, found, linked))).collect();
        let (last, earlier) = verdicts.split_last().unwrap();
        assert!(earlier.iter().all(Vec::is_empty), "{earlier:?}");
        last.first().map(|(_, reason)| *reason)
    }

    #[test]
    fn a_sandbox_is_gone_when_its_namespace_and_its_link_are() {
        assert_eq!(verdict(&lease("a"), Found::Nothing, false), Some(Reason::NamespaceGone));
        assert_eq!(verdict(&lease("a"), OTHER, false), Some(Reason::NamespaceReplaced));
    }

    #[test]
    fn manual_reclaim_uses_the_same_criteria_with_two_scans() {
        let mut orphans = OrphanDetector::manual(Some(BOOT));
        for lease in [lease("living"), lease("gone")] {
            let gone = lease.name.sandbox == "gone";
            let scan = || at(&lease, if gone { Found::Nothing } else { SAME }, false);
            assert_eq!((orphans.scan(scan()).len(), orphans.scan(scan()).len()), (0, usize::from(gone)));
        }
    }

    #[test]
    fn an_existing_link_or_namespace_keeps_the_lease() {
        for found in [Found::Nothing, Found::Unclear, SAME, OTHER] {
            assert_eq!(verdict(&lease("a"), found, true), None, "{found:?}");
        }
        assert_eq!(verdict(&lease("a"), SAME, false), None);
        assert_eq!(verdict(&lease("a"), Found::Unclear, false), None);
    }

    #[test]
    fn an_unrecorded_namespace_is_checked_by_path_and_link() {
        assert_eq!(verdict(&unseen("a", false), Found::Nothing, false), Some(Reason::NamespaceGone));
        assert_eq!(verdict(&unseen("a", false), OTHER, false), None);
        assert_eq!(verdict(&unseen("a", true), Found::Nothing, false), None, "nothing else speaks for it");
    }

    #[test]
    fn an_address_only_lease_is_freed_with_its_namespace() {
        let mut lease = lease("a");
        lease.origin.address_only = true;
        assert_eq!(verdict(&lease, Found::Nothing, false), Some(Reason::NamespaceGone));
        assert_eq!(verdict(&lease, SAME, false), None);
    }

    #[test]
    fn a_file_that_is_briefly_absent_frees_nothing() {
        let (lease, mut orphans) = (lease("a"), OrphanDetector::new(Some(BOOT)));
        for _ in 0..3 {
            for _ in 1..SCANS {
                assert_eq!(orphans.scan(at(&lease, Found::Nothing, false)), []);
            }
            assert_eq!(orphans.scan(at(&lease, SAME, false)), []);
        }
        println!("figure: {} looks without the file of a living sandbox, 0 leases freed", 3 * (SCANS - 1));
    }

    #[test]
    fn reattaching_resets_the_scan_count() {
        let (old, mut orphans) = (lease("a"), OrphanDetector::new(Some(BOOT)));
        let mut new = old.clone();
        new.origin.namespace = Some(SeenNamespace { device: 4, inode: 18, boot: BOOT });
        for _ in 1..SCANS {
            orphans.scan(at(&old, Found::Nothing, false));
        }
        assert_eq!(orphans.scan(at(&new, Found::Nothing, false)), []);
    }

    #[test]
    fn after_a_boot_every_earlier_sandbox_is_gone_at_once() {
        let mut orphans = OrphanDetector::new(Some([2; 16]));
        assert_eq!(orphans.scan(at(&lease("a"), SAME, true)), [(Arc::new(lease("a")), Reason::Rebooted)]);
        assert_eq!(
            OrphanDetector::new(None).scan(at(&lease("a"), SAME, true)),
            [],
            "a boot without a name proves nothing"
        );
        assert_eq!(orphans.scan(at(&unseen("a", false), SAME, true)), []);
    }

    #[test]
    fn the_nodes_own_lease_and_those_without_a_path_stay() {
        let pathless = Lease { netns: String::new(), ..lease("a") };
        for lease in [lease(NODE_SANDBOX), pathless] {
            assert_eq!(verdict(&lease, Found::Nothing, false), None);
        }
    }
}
