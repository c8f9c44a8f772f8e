//! Connections of pods, as the nodes observe them.
//!
//! A node collects flows only while it is being read: each request starts collection or keeps it running for [`LEASE`].

pub mod controller;
mod filter;
mod map;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

pub use filter::FlowFilter;
pub use map::{Edge, EdgeKey, MapQuery, NodeMap, Outcome, Totals, Workload, WorkloadKind};
use serde::{Deserialize, Serialize};

/// How long a node keeps collecting after a request.
pub const LEASE: Duration = Duration::from_secs(15);

/// Size limit of a name, as in Kubernetes.
pub const MAX_NAME_BYTES: usize = 253;

/// Limits of a [`PolicyDecision`]. With [`MAX_NAME_BYTES`], they make any flow fit a response between nodes.
const MAX_POLICIES: usize = 4;
const MAX_REASON_BYTES: usize = 512;

/// IP protocol numbers and their names.
const PROTOCOLS: [(u8, &str); 5] = [(1, "icmp"), (6, "tcp"), (17, "udp"), (58, "icmpv6"), (132, "sctp")];

/// Body of `POST /v1/flows`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct FlowQuery {
    /// Nickname or ID of the node to read; this node by default.
    pub node: Option<String>,
    /// Return a flow again whenever it changes. Otherwise, the pages list each flow that existed at the first request once.
    pub follow: bool,
    /// The previous page's cursor.
    pub cursor: Option<Cursor>,
    /// Which flows to return.
    pub filter: FlowFilter,
    /// Also return the flows that may match once they are merged with another node's view of the same connection.
    pub for_merge: bool,
}

/// A reader's position. Pass it back unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Cursor {
    /// Changes whenever the node starts collecting.
    pub session: u32,
    /// Number of the last flow or change that was read.
    pub position: u64,
    /// Number of the last flow of a listing.
    pub end: u64,
    /// The node's total losses at the last read.
    pub lost: Losses,
}

/// Response of `POST /v1/flows`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct FlowPage {
    /// The matching flows, oldest first.
    pub flows: Vec<Flow>,
    /// Where to continue.
    pub cursor: Cursor,
    /// Whether another page is ready.
    pub more: bool,
    /// Losses since the previous page, or since collection started. The filter does not apply to them.
    pub lost: Losses,
    /// Problems that make the data incomplete.
    pub warnings: Vec<String>,
}

/// What a node could not report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Losses {
    /// Flows that were evicted from the node's table while still open, or before they were read.
    pub flows: u64,
    /// End-of-connection events that the kernel discarded.
    pub events: u64,
    /// Packets that policies dropped, but the rate-limited log omitted.
    pub dropped_packets: u64,
}

impl Losses {
    /// Whether nothing was lost.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds other losses.
    pub fn add(&mut self, other: Self) {
        self.flows = self.flows.saturating_add(other.flows);
        self.events = self.events.saturating_add(other.events);
        self.dropped_packets = self.dropped_packets.saturating_add(other.dropped_packets);
    }
}

/// One connection, or the dropped packets of one connection attempt.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Flow {
    /// Identifies the flow on the reporting node until collection stops.
    pub id: u64,
    /// When the node last saw it change, in seconds since the Unix epoch.
    pub unix_s: f64,
    /// The decision of the reporting node.
    pub verdict: Verdict,
    /// Progress of an allowed connection.
    pub state: Option<FlowState>,
    /// `tcp`, `udp`, `sctp`, `icmp`, `icmpv6` or an IP protocol number.
    pub protocol: String,
    /// The initiator.
    pub source: Endpoint,
    /// The responder, after Service translation.
    pub destination: Endpoint,
    /// The address that the initiator connected to, if the reporting node translated it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<SocketAddr>,
    /// IP bytes from the source; null if the connection is older than the collection.
    pub sent_bytes: Option<u64>,
    /// IP bytes from the destination.
    pub received_bytes: Option<u64>,
    /// The decision of the source's policies, if its node reports the flow and runs `mesh-npc`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<PolicyDecision>,
    /// The same for the destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<PolicyDecision>,
}

/// Whether a node passed a connection's first packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The node passed it. The other end's node may still drop it.
    Allowed,
    /// A network policy dropped it.
    Dropped,
}

/// Progress of an allowed connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum FlowState {
    /// The destination has sent nothing.
    NoReply,
    /// The destination refused the connection.
    Refused,
    /// Both ends have sent packets.
    Open,
    /// The connection was closed or has expired.
    Closed,
}

/// One end of a flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Endpoint {
    /// Its address.
    pub address: IpAddr,
    /// Its port, if the protocol has ports.
    pub port: Option<u16>,
    /// Who has the address.
    #[serde(flatten)]
    pub owner: AddressOwner,
}

/// The pod or node that has an address. Unknown names are omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct AddressOwner {
    /// Pod name, or the start of the sandbox ID.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pod: String,
    /// The pod's namespace.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// Nickname of the node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The node's cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
}

/// Why one end's policies allowed or dropped a flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PolicyDecision {
    /// The policy whose rule matched, or up to four that isolate the pod. Empty if no policy applies.
    pub policies: Vec<String>,
    /// The explanation, as in `meshctl policy explain`.
    pub reason: String,
}

impl PolicyDecision {
    /// Applies the size limits.
    #[must_use]
    pub fn new(policies: &[String], reason: &str) -> Self {
        let policies = policies.iter().take(MAX_POLICIES).map(|name| clip(name, MAX_NAME_BYTES)).collect();
        Self { policies, reason: clip(reason, MAX_REASON_BYTES) }
    }
}

/// Truncates text and replaces control characters, so that it has at most twice `max_bytes` in JSON.
#[must_use]
pub fn clip(text: &str, max_bytes: usize) -> String {
    let fitting = text.char_indices().take_while(|(at, character)| at + character.len_utf8() <= max_bytes);
    fitting.map(|(_, character)| if character.is_control() { '?' } else { character }).collect()
}

/// The spelling of an IP protocol in [`Flow::protocol`].
#[must_use]
pub fn protocol_name(number: u8) -> String {
    let known = PROTOCOLS.iter().find(|(known, _)| *known == number);
    known.map_or_else(|| number.to_string(), |(_, name)| (*name).to_owned())
}

/// Parses a protocol's name or number.
#[must_use]
pub fn protocol_number(text: &str) -> Option<u8> {
    let known = PROTOCOLS.iter().find(|(_, name)| name.eq_ignore_ascii_case(text));
    known.map(|(number, _)| *number).or_else(|| text.parse().ok())
}
