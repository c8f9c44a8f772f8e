//! Networks behind members of the mesh.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::PeerName;
#[cfg(test)]
use crate::openapi::schema;

/// `GET /v1/routes`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SubnetRoutes {
    /// API version.
    pub api: u32,
    /// This node's `--accept-route` settings.
    pub accepted: Vec<String>,
    /// The advertised routes, sorted by prefix.
    pub routes: Vec<SubnetRoute>,
    /// Overlaps and missing advertisers, each with a remedy. They also appear in the node's status.
    pub problems: Vec<String>,
    /// How often this process has moved a route to another advertiser.
    pub failovers: u64,
}

/// One prefix and its advertisers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SubnetRoute {
    /// The advertised prefix, or the part of it that this node accepts.
    #[cfg_attr(test, schemars(with = "schema::Cidr"))]
    pub prefix: IpNet,
    /// State on this node.
    pub state: RouteState,
    /// The advertiser that this node sends the route's traffic to.
    pub active: Option<PeerName>,
    /// All nodes that advertise the prefix.
    pub advertisers: Vec<RouteAdvertiser>,
}

/// State of a subnet route on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RouteState {
    /// Traffic goes to an advertiser that responds.
    Up,
    /// The route is accepted, but no advertiser responds. Its traffic is dropped.
    Down,
    /// This node advertises the route.
    Advertised,
    /// This node does not use the route.
    Unused,
    /// A state that this release does not know.
    #[serde(other)]
    Unknown,
}

/// A node that advertises a route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RouteAdvertiser {
    /// The node.
    #[serde(flatten)]
    pub peer: PeerName,
    /// Its cluster.
    pub cluster: String,
    /// How this node uses it.
    pub state: AdvertiserState,
    /// Whether it forwards without source NAT.
    pub keeps_source: bool,
    /// Why it is not used; otherwise empty.
    pub reason: String,
}

/// How a node uses an advertiser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AdvertiserState {
    /// It carries the route's traffic.
    Active,
    /// It can take over.
    Standby,
    /// It is accepted, but does not respond.
    Unreachable,
    /// It is not accepted, or the route is not usable on this node.
    Unused,
    /// It is this node.
    Local,
    /// A state that this release does not know.
    #[serde(other)]
    Unknown,
}
