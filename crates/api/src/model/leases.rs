//! Address leases of pods.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::PeerName;

/// The `network` of a lease whose container has a second interface that policy does not cover. `mesh-npc` reports such leases.
pub const POLICY_BYPASS_NETWORK: &str = "Docker (published ports)";

/// `GET /v1/pods`: leases of this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Leases {
    /// API version.
    pub api: u32,
    /// One per sandbox and interface.
    pub leases: Vec<Lease>,
}

/// An address held by a sandbox.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Lease {
    /// Sandbox id given by the container runtime.
    pub sandbox: String,
    /// Interface inside the sandbox.
    pub interface: String,
    /// Path of its network namespace.
    pub netns: String,
    /// Namespace, name and labels of the pod.
    #[serde(default)]
    pub pod: PodIdentity,
    /// Name of the link's host end: `mw` and 11 hex digits.
    pub host_interface: String,
    /// One address per family.
    pub addresses: Vec<IpAddr>,
    /// MTU of the pod's interface.
    pub mtu: u32,
    /// IPv4 gateway, reachable on the link.
    pub gateway4: IpAddr,
    /// IPv6 gateway, link-local on the host end.
    pub gateway6: IpAddr,
    /// Whether the host end is routed: the pod can be reached.
    pub routed: bool,
    /// Name of the CNI network; absent for manual attachments and for leases recorded by older daemons.
    #[serde(default)]
    pub network: Option<String>,
    /// Whether another plugin creates the interface, in which case `host_interface` does not exist.
    #[serde(default)]
    pub address_only: bool,
    /// Whether traffic that leaves the overlay is masqueraded.
    #[serde(default = "yes")]
    pub masquerade: bool,
    /// The node that now owns one of the addresses, after this node's removal, a disk rollback or an IPv6 prefix
    /// collision. The address is quarantined and the pod must be restarted.
    #[serde(default)]
    pub lost_to: Option<PeerName>,
    /// The pod's DNS configuration.
    #[serde(default)]
    pub resolver: Resolver,
}

/// The contents of a pod's `resolv.conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Resolver {
    /// DNS servers; empty if the node's DNS server is disabled.
    pub nameservers: Vec<IpAddr>,
    /// Search domains, in order.
    pub search: Vec<String>,
}

/// A pod's namespace, name and labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PodIdentity {
    /// Kubernetes namespace, or empty.
    #[serde(default)]
    pub namespace: String,
    /// Pod name, or empty.
    #[serde(default)]
    pub name: String,
    /// Labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

/// `POST /v1/pods`: requests a lease. Idempotent per sandbox and interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LeaseRequest {
    /// Sandbox id.
    pub sandbox: String,
    /// Interface inside the sandbox.
    pub interface: String,
    /// Path of its network namespace.
    pub netns: String,
    /// Namespace, name and labels of the pod.
    #[serde(default)]
    pub pod: PodIdentity,
    /// Requested IPv4 address.
    #[serde(default)]
    pub address: Option<IpAddr>,
    /// Whether to take the requested address from whichever node owns it, or from the sandbox's link if its lease was
    /// lost. Without it, the address must be in this node's blocks.
    #[serde(default)]
    pub claim: bool,
    /// Pool to allocate the IPv4 address from. By default it is outside all pools.
    #[serde(default)]
    pub pool: Option<String>,
    /// Requested MTU, at most the node's pod MTU.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// Name of the CNI network; absent for manual attachments.
    #[serde(default)]
    pub network: Option<String>,
    /// Whether another plugin creates and routes the interface. Such a lease needs no confirmation.
    #[serde(default)]
    pub address_only: bool,
    /// Whether traffic that leaves the overlay is masqueraded.
    #[serde(default = "yes")]
    pub masquerade: bool,
}

fn yes() -> bool {
    true
}

/// Identifies a lease for `POST /v1/pods/confirm` and `POST /v1/pods/release`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LeaseName {
    /// Sandbox id.
    pub sandbox: String,
    /// Interface inside the sandbox. A release without it applies to all interfaces.
    pub interface: Option<String>,
}
