//! Packet traces: `POST /v1/trace`.

use serde::{Deserialize, Serialize};

use crate::model::API_VERSION;

/// The default time limit of a trace, in seconds.
pub const DEFAULT_TIMEOUT_S: u32 = 9;

/// The longest time limit, in seconds.
pub const MAX_TIMEOUT_S: u32 = 60;

/// How far a slow path can extend the default time limit, in seconds.
pub const MAX_EXTENDED_TIMEOUT_S: u32 = 120;

/// Body of `POST /v1/trace`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct TraceRequest {
    /// A pod as `[[CLUSTER/]NAMESPACE/]NAME`, a node, or the address of either. At most 512 bytes.
    pub source: String,
    /// Like `source`, or a Service as `NAMESPACE/NAME`, a DNS name or any unicast address.
    pub destination: String,
    /// Destination port. Without one, an ICMP echo request is sent. A Service needs one.
    #[serde(default)]
    pub port: Option<u16>,
    /// Send UDP instead of a TCP SYN.
    #[serde(default)]
    pub udp: bool,
    /// Use IPv6. An IPv6 address as source or destination implies it.
    #[serde(default)]
    pub ipv6: bool,
    /// Size of the IP packet in bytes. By default, a small packet is followed by one of the source's MTU.
    #[serde(default)]
    pub size: Option<u16>,
    /// Time limit in seconds, from 1 to 60. By default it is 9, and grows with the round-trip time.
    #[serde(default)]
    pub timeout_s: Option<u32>,
}

/// The result of a trace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct TraceReport {
    /// API version.
    pub api: u32,
    /// The overall result.
    pub verdict: TraceVerdict,
    /// The steps in the packet's order. A failed step is the last one.
    pub steps: Vec<TraceStep>,
}

impl TraceReport {
    /// Derives the verdict from the steps.
    #[must_use]
    pub fn new(steps: Vec<TraceStep>) -> Self {
        let arrived = |step: &TraceStep| {
            matches!(step.stage, TraceStage::Delivery | TraceStage::Reply) && step.status == TraceStatus::Ok
        };
        let verdict = match steps.last() {
            Some(last) if last.status == TraceStatus::Failed => TraceVerdict::Unreachable,
            _ if steps.iter().any(arrived) => TraceVerdict::Reachable,
            _ => TraceVerdict::Inconclusive,
        };
        Self { api: API_VERSION, verdict, steps }
    }
}

/// The overall result of a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum TraceVerdict {
    /// The destination answered, or a UDP packet was delivered and not refused.
    Reachable,
    /// A step failed.
    Unreachable,
    /// No step failed, but the packet's arrival was not observed.
    Inconclusive,
}

/// One step of a trace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct TraceStep {
    /// Which step this is.
    pub stage: TraceStage,
    /// Nickname of the node; empty for a step outside the mesh.
    pub node: String,
    /// The step's result.
    pub status: TraceStatus,
    /// What happened.
    pub detail: String,
    /// Why the step is not `ok`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<TraceCause>,
    /// The firewall or policy rule that dropped the packet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// What to do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

impl TraceStep {
    /// A step that succeeded.
    #[must_use]
    pub fn ok(stage: TraceStage, node: &str, detail: impl Into<String>) -> Self {
        let (node, detail) = (node.to_owned(), detail.into());
        Self { stage, node, status: TraceStatus::Ok, detail, cause: None, rule: None, remedy: None }
    }

    /// Marks the step as failed.
    #[must_use]
    pub fn failed(self, cause: TraceCause, remedy: impl Into<String>) -> Self {
        Self { status: TraceStatus::Failed, cause: Some(cause), remedy: Some(remedy.into()), ..self }
    }

    /// Marks the step as working, but degraded.
    #[must_use]
    pub fn warning(self, cause: TraceCause, remedy: impl Into<String>) -> Self {
        Self { status: TraceStatus::Warning, ..self.failed(cause, remedy) }
    }

    /// Marks the step as not observed.
    #[must_use]
    pub fn unknown(self, cause: TraceCause) -> Self {
        Self { status: TraceStatus::Unknown, cause: Some(cause), ..self }
    }
}

/// A part of a packet's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TraceStage {
    /// Resolving the destination's name.
    Dns,
    /// Sending the packet.
    Source,
    /// Translation of a Service address to an endpoint.
    Service,
    /// The source pod's network policies.
    EgressPolicy,
    /// A firewall on either node. Listed only if it drops the packet.
    Firewall,
    /// The routing decision.
    Route,
    /// The path between the nodes.
    Path,
    /// The destination pod's network policies.
    IngressPolicy,
    /// Handing the packet to the destination.
    Delivery,
    /// The return path.
    Reply,
    /// The same trace with a full-size packet.
    Mtu,
}

/// The result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum TraceStatus {
    /// The packet passed.
    Ok,
    /// The packet passed, but the step is degraded.
    Warning,
    /// The packet got no further.
    Failed,
    /// The step could not be observed.
    Unknown,
}

/// Why a step failed, is degraded or was not observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TraceCause {
    /// The name has no address.
    UnknownName,
    /// The DNS server or its upstream servers failed.
    DnsFailure,
    /// The Service has no ready endpoint for the port.
    NoEndpoints,
    /// Network policy denies the connection.
    Policy,
    /// One end is in an isolated pool, and the other is not in that pool.
    PoolIsolation,
    /// A firewall of other software dropped the packet.
    Firewall,
    /// One of Meshwork's own filters dropped the packet.
    MeshFilter,
    /// The source is outside the mesh, and no setting permits it.
    OutsideSource,
    /// The destination is a node that is not exposed.
    HostHidden,
    /// The kernel has no usable route.
    NoRoute,
    /// IP forwarding is off.
    ForwardingDisabled,
    /// The pod's interface is down or missing.
    PodLinkDown,
    /// No pod or node has the address.
    UnknownAddress,
    /// The packet was lost between the nodes.
    PathDown,
    /// The peer's host is up, but the mesh's UDP port does not answer.
    PortBlocked,
    /// The peer's daemon or host is down.
    PeerDown,
    /// Nothing listens on the port.
    NoListener,
    /// The destination or a router answered with an ICMP error.
    Rejected,
    /// The destination did not answer.
    NoReply,
    /// The packet exceeds an MTU, and the sender was told so.
    TooBig,
    /// Large packets are lost without an ICMP error.
    MtuBlackHole,
    /// The tunnel fragments full-size packets.
    ReducedMtu,
    /// Packets take a relay.
    Relayed,
    /// This cluster's secret does not cover the node.
    Forbidden,
    /// The node's daemon is too old to trace.
    PeerTooOld,
    /// The node did not answer the trace's requests.
    NodeUnreachable,
    /// Some packets get through, but many are lost.
    PacketLoss = 27,
    /// A tc filter or a qdisc dropped the packet, or still holds it.
    TrafficControl = 28,
    /// An IPsec policy dropped the packet.
    Ipsec = 29,
    /// A NAT rule of other software sent the packet elsewhere.
    Nat = 30,
    /// The packet was lost on a node, and nothing shows why.
    Unknown = 31,
    /// Any other reason.
    // Serde needs this variant last, and its number is released.
    #[serde(other)]
    Other = 26,
}

/// The policy controller's `GET /v1/policy/packet`: the verdicts for a packet between any two addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PacketVerdicts {
    /// Of the source's policies.
    pub egress: PolicyVerdict,
    /// Of the destination's policies.
    pub ingress: PolicyVerdict,
}

/// The verdict of one pod's policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyVerdict {
    /// Whether the packet may pass.
    pub allowed: bool,
    /// The deciding policy and rule.
    pub reason: String,
}

/// The query of `GET /v1/policy/packet`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PacketQuery {
    /// Source address.
    pub from: std::net::IpAddr,
    /// Destination address.
    pub to: std::net::IpAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// Destination port; ignored for protocols without ports.
    pub port: u16,
}
