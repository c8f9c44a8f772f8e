//! The files through which `mesh-cluster` passes Kubernetes annotations to `mesh-cni`.
//!
//! They are beside the daemon's socket, one per object, so that a pod starts without a request to the API server or to the
//! sidecar. A missing file means that the object is not known yet. This is not a stable interface.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// The prefix of all Meshwork annotations.
pub const PREFIX: &str = "meshwork/";

/// The Pod annotation for which `mesh-cluster` writes a [`KeptAddress`].
pub const KEEP_IP: &str = "meshwork/keep-ip";

/// The Namespace annotation with the addresses that only its pods may request. Earlier releases ignore it.
pub const RESERVED_IPS: &str = "meshwork/reserved-ips";

/// The CNI capability with which containerd and CRI-O pass a Pod's annotations themselves. Multus does not forward it.
pub const CAPABILITY: &str = "io.kubernetes.cri.pod-annotations";

/// The ConfigMap that stores kept addresses.
pub const KEPT_ADDRESSES: &str = "meshwork-addresses";

/// The subdirectory with the [`Annotations`] of each Namespace, by name.
pub const NAMESPACES: &str = "namespaces";
/// The subdirectory with the [`Annotations`] of this node's Pods, by the UID that the kubelet uses.
pub const PODS: &str = "pods";
/// The subdirectory with the JSON string `NAMESPACE/NAME` of each of those Pods, by UID, for runtimes that pass no UID.
pub const POD_NAMES: &str = "pod-names";
/// The subdirectory with a [`KeptAddress`] for each of those Pods that sets [`KEEP_IP`], by UID.
pub const KEPT: &str = "kept";
/// The subdirectory with the [`Owners`] of addresses, in the files [`KEPT`] and [`RESERVED`].
pub const OWNERS: &str = "owners";
/// The file with each Namespace's [`RESERVED_IPS`].
pub const RESERVED: &str = "reserved";
/// The subdirectory that the init container writes.
pub const SETTINGS: &str = "settings";
/// Its file with the [`NamespaceAccess`].
pub const ACCESS: &str = "namespace-access";

/// Addresses by namespace.
pub type Owners = BTreeMap<String, Vec<Ipv4Net>>;

/// What pods may use without an annotation on their Namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NamespaceAccess {
    /// No isolated pool, and no fixed or floating address.
    Restricted,
    /// Any pool, and any address that is not kept or reserved for another Namespace.
    Open,
    /// As `Open`, but only because the installation is older than the setting.
    OpenSinceUpgrade,
}

/// An object's annotations. Their file is JSON, or empty if there are none.
pub type Annotations = BTreeMap<String, String>;

/// The result of looking up a Pod's kept address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum KeptAddress {
    /// The Pod takes any address, which is then stored.
    Unassigned,
    /// An earlier Pod of this name had this address.
    Stored(Ipv4Addr),
    /// The Pod has no stable identity.
    NotInStatefulSet,
    /// No more addresses can be stored.
    LimitReached,
}

/// The directory of these files, given another file of the runtime directory. It exists only on Kubernetes nodes.
#[must_use]
pub fn directory(beside: &Path) -> PathBuf {
    beside.with_file_name("annotations")
}

/// Parses the value of a boolean annotation.
#[must_use]
pub fn parse_bool(value: &str) -> Option<bool> {
    value.trim().to_ascii_lowercase().parse().ok()
}

/// The items of a list that is separated by commas or white space, or written as a JSON array.
pub fn list_items(list: &str) -> impl Iterator<Item = &str> {
    list.split(|letter: char| letter.is_whitespace() || ",[]\"'".contains(letter)).filter(|item| !item.is_empty())
}

/// Parses a list of IPv4 addresses and CIDRs.
///
/// # Errors
/// Returns the first item that is neither, or that has bits set beyond its prefix.
pub fn parse_ranges(list: &str) -> Result<Vec<Ipv4Net>, &str> {
    let range = |item: &str| item.parse::<Ipv4Net>().ok().filter(|range| range.trunc() == *range);
    list_items(list)
        .map(|item| item.parse::<Ipv4Addr>().ok().map(Ipv4Net::from).or_else(|| range(item)).ok_or(item))
        .collect()
}

/// The ordinal at the end of a StatefulSet pod's name.
#[must_use]
pub fn ordinal(pod: &str) -> Option<u32> {
    pod.rsplit_once('-')?.1.parse().ok()
}
