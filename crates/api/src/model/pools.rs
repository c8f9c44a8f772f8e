//! Address pools: named parts of the IPv4 range.

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::Done;
use crate::client::{Client, ClientError};
#[cfg(test)]
use crate::openapi::schema;

/// `GET /v1/pools`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Pools {
    /// API version.
    pub api: u32,
    /// All definitions, sorted by name. At most one of each name is active, and it comes first.
    pub pools: Vec<Pool>,
    /// Conflicts and other faults, each with a remedy. They also appear in the node's status.
    #[serde(default)]
    pub problems: Vec<String>,
}

impl Pools {
    /// The definition that serves leases for this name.
    #[must_use]
    pub fn active(&self, name: &str) -> Option<&Pool> {
        self.pools.iter().find(|pool| pool.name == name && pool.state == PoolState::Active)
    }
}

/// One definition of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Pool {
    /// The name that lease requests use.
    pub name: String,
    /// Its addresses. All can be leased, including the first and the last.
    #[cfg_attr(test, schemars(with = "schema::Cidr"))]
    pub cidr: Ipv4Net,
    /// Whether its pods are isolated from all other pods.
    pub isolated: bool,
    /// Where it is defined.
    pub source: PoolSource,
    /// Whether it serves leases.
    pub state: PoolState,
    /// The number of addresses.
    pub size: u64,
    /// The number of pods in the mesh with an address in `cidr`.
    pub used: u64,
    /// What a superseded definition conflicts with; otherwise empty.
    #[serde(default)]
    pub conflict: String,
}

/// Where a pool is defined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PoolSource {
    /// It was created through the API of any node, and spreads by gossip.
    Mesh,
    /// This node's `--ipam-pool` setting.
    Flag,
    /// A source that this release does not know.
    #[serde(other)]
    Unknown,
}

/// Whether a definition serves leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PoolState {
    /// It does.
    Active,
    /// It lost a conflict. Its pods keep their addresses and their isolation.
    Superseded,
    /// It was removed, but still isolates pods on this node.
    Removed,
    /// A state that this release does not know.
    #[serde(other)]
    Unknown,
}

/// `POST /v1/pools`: creates a pool. If an active pool matches the request, that pool is returned.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PoolRequest {
    /// 1 to 63 letters, digits, `-`, `_` or `.`.
    pub name: String,
    /// A prefix inside the IPv4 range. By default a free one is derived from the name.
    #[serde(default)]
    #[cfg_attr(test, schemars(with = "Option<schema::Cidr>"))]
    pub cidr: Option<Ipv4Net>,
    /// The length of the derived prefix: by default 20 in the default range, and more in small ranges.
    #[serde(default)]
    pub prefix_length: Option<u8>,
    /// Isolate the pool's pods from all other pods.
    #[serde(default)]
    pub isolated: bool,
}

/// `POST /v1/pools/remove`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PoolRemoval {
    /// The pool.
    pub name: String,
    /// Remove it even if pods use it. They keep their addresses and their isolation.
    #[serde(default)]
    pub force: bool,
    /// Remove only the definitions of this name that lost a conflict.
    #[serde(default)]
    pub superseded: bool,
}

impl Client {
    /// Lists the pools.
    ///
    /// # Errors
    /// Any [`ClientError`]. An older daemon answers `unknown_noun`.
    pub fn pools(&self) -> Result<Pools, ClientError> {
        self.get("/v1/pools")
    }

    /// Creates a pool, or returns the one that matches the request.
    ///
    /// # Errors
    /// Any [`ClientError`], including `pool_exists`, `pool_overlap` and `pool_limit`.
    pub fn create_pool(&self, request: &PoolRequest) -> Result<Pool, ClientError> {
        self.post("/v1/pools", request)
    }

    /// Removes a pool from all nodes.
    ///
    /// # Errors
    /// Any [`ClientError`], including `unknown_pool`, `pool_in_use` and `pool_is_flag`.
    pub fn remove_pool(&self, request: &PoolRemoval) -> Result<(), ClientError> {
        self.post("/v1/pools/remove", request).map(|Done {}| ())
    }
}
