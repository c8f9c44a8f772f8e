//! Floating addresses, which move between the pods that declare them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Lease, LeaseRequest, PeerName};
use crate::client::{Client, ClientError};

/// The most floating addresses that one interface may declare.
pub const MAX_FLOATING_PER_POD: usize = 16;

/// `POST /v1/pods`: requests a lease. Idempotent per sandbox and interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "LeaseRequest"))]
#[non_exhaustive]
pub struct FloatingLeaseRequest {
    /// The pod and its own address.
    #[serde(flatten)]
    pub request: LeaseRequest,
    /// Floating IPv4 addresses that the pod may take; at most 16. A repeated request replaces them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub floating: Vec<IpAddr>,
    /// With `claim`: the IPv6 address that the sandbox's interface has beside `address`. A new lease gets it if it is free
    /// and in this node's prefix, and another one otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<std::net::Ipv6Addr>,
}

impl FloatingLeaseRequest {
    /// A request that declares these addresses.
    #[must_use]
    pub const fn new(request: LeaseRequest, floating: Vec<IpAddr>) -> Self {
        Self { request, floating, ipv6: None }
    }
}

/// `GET /v1/floating`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FloatingAddresses {
    /// API version.
    pub api: u32,
    /// The addresses that any pod of the mesh declares.
    pub addresses: Vec<FloatingAddress>,
}

/// A floating address as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FloatingAddress {
    /// The address.
    pub address: IpAddr,
    /// The pod that receives its traffic, if any.
    pub holder: Option<FloatingPod>,
    /// All pods that declare it.
    pub pods: Vec<FloatingPod>,
    /// Why the address cannot be used, if that is so.
    pub problem: Option<String>,
}

/// A pod that declares a floating address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FloatingPod {
    /// `NAMESPACE/NAME`, the name alone, or the sandbox ID of a pod without a name.
    pub pod: String,
    /// Its node.
    pub node: PeerName,
}

impl Client {
    /// Requests a lease and declares the pod's floating addresses.
    ///
    /// # Errors
    /// The daemon is unreachable or refuses the request, or floating addresses are requested and it is too old.
    pub fn lease_with_floating(&self, request: LeaseRequest, floating: &[IpAddr]) -> Result<Lease, ClientError> {
        if !floating.is_empty() {
            // An older daemon lacks this route, and would silently ignore the key.
            self.floating_addresses()?;
        }
        self.post("/v1/pods", &FloatingLeaseRequest::new(request, floating.to_vec()))
    }

    /// Lists the floating addresses and their holders.
    ///
    /// # Errors
    /// The daemon is unreachable or too old.
    pub fn floating_addresses(&self) -> Result<FloatingAddresses, ClientError> {
        self.get("/v1/floating")
    }
}
