//! Chooses the pod ranges and IP families of a new installation from a cluster's objects. No I/O.
//!
//! Kubernetes has no API for the pod CIDR, so [`ClusterNetworks`] reads it from where each installer leaves it.
//! `mesh-cluster` stores the choice, and `kubectl meshwork check install` predicts it.

mod choose;
mod objects;
#[cfg(test)]
mod tests;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use objects::{CONFIG_MAPS, ClusterNetworks, SYSTEM_NAMESPACE, controller_manager_pod};

/// The Node label that is `true` once a migration has moved the node's new pods to the mesh.
pub const MIGRATED_LABEL: &str = "meshwork/migrated";

/// The addresses that pods get. The default leaves both decisions to `meshd`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PodNetwork {
    /// At most one range per family. A family without one uses the daemon's default.
    pub ranges: Vec<IpNet>,
    /// The only family of a single-stack cluster.
    pub family: Option<Family>,
    /// Where the ranges come from, for operators.
    #[serde(default)]
    pub source: String,
    /// Whether namespace access and egress to a pod's own node are restricted by default. Earlier releases left both open.
    #[serde(default, alias = "restricts_namespaces")]
    pub has_strict_defaults: bool,
    /// Set in add-on mode: the pod CIDRs of the cluster's own CNI, as far as they are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_ranges: Option<Vec<IpNet>>,
}

/// An IP family, serialized as a value of `meshd --ip-family`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// IPv4.
    Ipv4,
    /// IPv6.
    Ipv6,
}

impl Family {
    fn of(range: &IpNet) -> Self {
        if range.addr().is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }
}
