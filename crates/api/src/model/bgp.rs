//! BGP sessions and the prefixes that they announce.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::openapi::schema;

/// `GET /v1/bgp`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct Bgp {
    /// API version.
    pub api: u32,
    /// Whether any router is configured, even if only for other nodes.
    pub enabled: bool,
    /// One session per router that is configured for this node.
    pub sessions: Vec<BgpSession>,
    /// What the node announces on every established session that has the prefix's family.
    pub prefixes: Vec<BgpPrefix>,
    /// The machines outside the mesh that may reach them, unencrypted.
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub allowed_sources: Vec<IpNet>,
    /// Problems, each with its remedy. They also make the node unhealthy.
    pub problems: Vec<String>,
}

impl Bgp {
    /// The figures for `status`; `None` while BGP is off.
    #[must_use]
    pub fn summary(&self) -> Option<BgpSummary> {
        self.enabled.then(|| BgpSummary {
            sessions: self.sessions.len(),
            established: self.sessions.iter().filter(|session| session.state == BgpState::Established).count(),
            prefixes: self.prefixes.len(),
            allowed_sources: self.allowed_sources.clone(),
        })
    }
}

/// BGP in `status` and `paths`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct BgpSummary {
    /// Number of routers that are configured for this node.
    pub sessions: usize,
    /// Number of established sessions.
    pub established: usize,
    /// Number of prefixes to announce.
    pub prefixes: usize,
    /// The machines outside the mesh that may reach them, unencrypted.
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub allowed_sources: Vec<IpNet>,
}

/// The session with one router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct BgpSession {
    /// The router's address.
    pub peer: IpAddr,
    /// The router's AS.
    pub peer_as: u32,
    /// This node's AS.
    pub local_as: u32,
    /// Whether the session uses TCP MD5 signatures.
    pub md5: bool,
    /// The communities on its routes.
    pub communities: Vec<String>,
    /// Its state.
    pub state: BgpState,
    /// When it was established, in seconds since the Unix epoch; null unless it is.
    pub established_at: Option<u64>,
    /// `ipv4` and `ipv6`, as far as both sides support them.
    pub families: Vec<String>,
    /// The next hops of its routes.
    pub next_hops: Vec<IpAddr>,
    /// The negotiated hold time.
    pub hold_time_s: Option<u16>,
    /// Whether both sides support graceful restart.
    pub graceful_restart: bool,
    /// Number of prefixes sent. The router's filters may still reject them.
    pub announced: usize,
    /// Failed attempts and lost sessions since the daemon started.
    pub failures: u64,
    /// The latest of them, with its remedy. It stays after the session has recovered.
    pub last_error: Option<String>,
}

impl BgpSession {
    /// A session that has not started.
    #[must_use]
    pub fn new(peer: IpAddr, peer_as: u32, local_as: u32) -> Self {
        Self {
            peer,
            peer_as,
            local_as,
            md5: false,
            communities: Vec::new(),
            state: BgpState::Waiting,
            established_at: None,
            families: Vec::new(),
            next_hops: Vec::new(),
            hold_time_s: None,
            graceful_restart: false,
            announced: 0,
            failures: 0,
            last_error: None,
        }
    }
}

/// The state of a BGP session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BgpState {
    /// The node does not know its prefixes yet.
    Waiting,
    /// The first attempt is running.
    Connecting,
    /// Routes are being announced.
    Established,
    /// The session failed, and the node keeps trying.
    Retrying,
}

/// An announced prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct BgpPrefix {
    /// The prefix.
    #[cfg_attr(test, schemars(with = "schema::Cidr"))]
    pub prefix: IpNet,
    /// What it contains.
    pub kind: BgpPrefixKind,
}

impl BgpPrefix {
    /// A prefix of this kind.
    #[must_use]
    pub const fn new(prefix: IpNet, kind: BgpPrefixKind) -> Self {
        Self { prefix, kind }
    }
}

/// What an announced prefix contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BgpPrefixKind {
    /// This node's address blocks, or a floating address that one of its pods holds.
    Pods,
    /// The cluster IP of a Service.
    ClusterIp,
    /// An external IP of a Service.
    ExternalIp,
    /// The address of a LoadBalancer Service.
    LoadBalancer,
}
