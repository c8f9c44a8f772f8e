//! Native routing: pod traffic that crosses the underlay without encapsulation.

use ipnet::IpNet;
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

/// Native routing in `GET /v1/status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NativeSummary {
    /// Peers with which the settings of both nodes allow native routing.
    pub eligible: usize,
    /// Those with at least one native route.
    pub routed: usize,
}

/// Native routing in `GET /v1/paths`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NativeRouting {
    /// The peers with which the settings of both nodes allow native routing.
    pub peers: Vec<NativePeer>,
    /// Bytes of IP packets sent natively.
    pub sent_bytes: u64,
    /// Bytes of IP packets received natively.
    pub received_bytes: u64,
    /// How often a prefix has left a native path because its probes failed.
    pub failovers: u64,
}

/// How the prefixes of one peer are routed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NativePeer {
    /// The peer.
    #[cfg_attr(test, schemars(with = "crate::openapi::schema::PeerId"))]
    pub peer: PeerId,
    /// Its prefixes that are routed natively.
    #[cfg_attr(test, schemars(with = "Vec<crate::openapi::schema::Cidr>"))]
    pub routed: Vec<IpNet>,
    /// Its prefixes that use VXLAN or the tunnel. The path's `reason` says why.
    #[cfg_attr(test, schemars(with = "Vec<crate::openapi::schema::Cidr>"))]
    pub encapsulated: Vec<IpNet>,
}
