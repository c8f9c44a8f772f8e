//! The controller's `POST /v1/policy/flows`, which the daemon polls while it collects flows.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::PolicyDecision;

/// The controller evaluates at most this many connections per request.
pub const MAX_CONNECTIONS: usize = 256;

/// The request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerQuery {
    /// Sequence number of the last drop that the daemon has, or 0.
    pub after: u64,
    /// Allowed connections whose policies are requested.
    pub connections: Vec<Target>,
}

/// The part of a connection that policies match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Target {
    /// The initiator.
    pub source: IpAddr,
    /// The responder.
    pub destination: IpAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// Destination port.
    pub port: Option<u16>,
}

/// The response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ControllerReport {
    /// All packets dropped since the rules were installed, logged or not; `None` if the counters cannot be read.
    pub dropped_packets: Option<u64>,
    /// Recent drops, oldest first.
    pub drops: Vec<LoggedDrop>,
    /// Egress and ingress decisions for each connection, in order. Only the ends on this node have one.
    pub decisions: Vec<[Option<PolicyDecision>; 2]>,
}

/// A packet from the drop log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LoggedDrop {
    /// Grows with each drop.
    pub sequence: u64,
    /// When it was logged.
    pub unix_s: f64,
    /// Its addresses, protocol and destination port.
    pub target: Target,
    /// Its source port.
    pub source_port: Option<u16>,
    /// Its length.
    pub bytes: u32,
    /// Whether the source's policies dropped it, rather than the destination's.
    pub is_egress: bool,
    /// Why it was dropped.
    pub decision: PolicyDecision,
}
