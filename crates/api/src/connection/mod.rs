//! Connections between meshes that keep their own rings and secrets.

mod plan;
#[cfg(test)]
mod tests;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use self::plan::{PlanError, PlanOptions, plan};
#[cfg(test)]
use crate::openapi::schema;

/// One pod range of a mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Mapping {
    /// The range in its own mesh.
    #[cfg_attr(test, schemars(with = "schema::Cidr"))]
    pub range: IpNet,
    /// The range in the other mesh: the same one, or an alias of the same size.
    #[cfg_attr(test, schemars(with = "schema::Cidr"))]
    pub seen_as: IpNet,
}

impl Mapping {
    /// Whether addresses are translated.
    #[must_use]
    pub fn has_alias(&self) -> bool {
        self.range != self.seen_as
    }
}

/// One mesh's part in a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Side {
    /// The ID of its address ring, which identifies the mesh.
    pub mesh: String,
    /// Its own cluster name.
    pub cluster: String,
    /// Its cluster name in the other mesh.
    pub name: String,
    /// Its IPv4 range and its IPv6 range.
    pub ranges: Vec<Mapping>,
    /// In add-on mode, the pod ranges of the other CNI whose addresses are not translated.
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub external_ranges: Vec<IpNet>,
    /// Nodes to dial, as HOST or HOST:PORT.
    pub addresses: Vec<String>,
}

impl Side {
    /// Whether the other mesh knows one of this mesh's clusters by that name.
    #[must_use]
    pub fn includes(&self, cluster: &str) -> bool {
        cluster.strip_suffix(&self.name).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    }

    /// The ranges at which the other mesh reaches this one.
    pub fn visible_ranges(&self) -> impl Iterator<Item = IpNet> {
        self.ranges.iter().map(|mapping| mapping.seen_as).chain(self.external_ranges.iter().copied())
    }
}

/// What two meshes have agreed, from the view of one of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Terms {
    /// This mesh.
    pub local: Side,
    /// The other mesh.
    pub remote: Side,
}

impl Terms {
    /// The other mesh's view.
    #[must_use]
    pub fn mirrored(&self) -> Self {
        Self { local: self.remote.clone(), remote: self.local.clone() }
    }

    /// The ranges that this mesh routes to the other, which excludes an IPv6 range that they share.
    pub fn routed_ranges(&self) -> impl Iterator<Item = IpNet> {
        self.remote.visible_ranges().filter(|range| Some(*range) != self.shared_range())
    }

    /// IPv6 prefixes derive from peer IDs, so equal ranges need no alias.
    fn shared_range(&self) -> Option<IpNet> {
        let local = self.local.ranges.get(1).filter(|local| !local.has_alias())?;
        (self.remote.ranges.get(1) == Some(local)).then_some(local.range)
    }
}

/// A connection as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ConnectedCluster {
    /// The same in both meshes.
    pub id: String,
    /// What was agreed.
    pub terms: Terms,
    /// The number of the other mesh's nodes that are reachable.
    pub reachable: usize,
    /// Running nodes of this mesh that have not applied the connection.
    pub pending: Vec<String>,
}

/// `GET /v1/clusters/profile`: what is needed to plan a connection to this mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Profile {
    /// The ID of its address ring.
    pub mesh: String,
    /// This node's cluster.
    pub cluster: String,
    /// Its IPv4 range and its IPv6 range.
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub ranges: Vec<IpNet>,
    /// In add-on mode, the pod ranges of the other CNI, unless nodes have addresses in them.
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub external_ranges: Vec<IpNet>,
    /// The other networks in use: those of Services, nodes, routes and other clusters.
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub networks: Vec<IpNet>,
    /// The cluster names in use.
    pub names: Vec<String>,
    /// Nodes to dial. The client chooses them.
    pub addresses: Vec<String>,
    /// Its connections.
    pub connections: Vec<ConnectedCluster>,
    /// Why it cannot make another.
    pub obstacles: Vec<String>,
    /// The name that the other mesh must take, if a token prescribes one.
    pub remote_name: Option<String>,
}

impl Profile {
    /// Its connection to another mesh.
    #[must_use]
    pub fn connection_to(&self, other: &Self) -> Option<&ConnectedCluster> {
        self.connections.iter().find(|connection| connection.terms.remote.mesh == other.mesh)
    }
}

/// Body of `POST /v1/clusters/connect`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ConnectRequest {
    /// The planned connection.
    pub terms: Terms,
    /// The connection's secret as 64 hex digits, if the client sends a request to each mesh.
    pub secret: Option<String>,
    /// Otherwise, a token with which this node sends the request to the other mesh.
    pub token: Option<String>,
}

/// Body of `POST /v1/clusters/disconnect`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct DisconnectRequest {
    /// The other mesh's cluster name.
    pub name: String,
    /// Stop routing its ranges at once instead of blocking them for an hour. This also works after a disconnection.
    #[serde(default)]
    pub release: bool,
}

/// A token that connects a mesh to its issuer's.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Offer {
    /// Its text.
    pub token: String,
}
