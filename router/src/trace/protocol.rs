//! The coordinator's requests to agents. Only trusted peers may make them: they send packets as a pod or reveal rules.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use meshwork_api::model::{PathKind, PeerName};
use meshwork_api::trace::{PacketVerdicts, TraceStep};
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use super::flow::{Flow, Header};
use crate::health::packet::Protocol;
use crate::loss::Loss;
use crate::rpc::Method;

/// What the names of these methods start with.
pub(crate) const METHOD_PREFIX: &str = "trace.";

macro_rules! methods {
    ($($request:ident = $name:literal -> $response:ty;)*) => {$(
        impl Method for $request {
            const NAME: &'static str = $name;
            type Request = Self;
            type Response = $response;
        }
    )*};
}

methods! {
    Resolve = "trace.resolve" -> Resolved;
    OpenSource = "trace.source" -> Result<Source, TraceStep>;
    OpenOutside = "trace.outside" -> Result<Source, TraceStep>;
    DescribeAnnouncement = "trace.announcement" -> TraceStep;
    OpenWatch = "trace.watch" -> SessionId;
    Observe = "trace.observe" -> Observation;
    MeasureLoss = "trace.loss" -> Option<Loss>;
    Close = "trace.close" -> ();
    DescribePath = "trace.path" -> PathFacts;
    DescribeRoute = "trace.route" -> Option<RouteFacts>;
}

pub(super) type SessionId = u32;

/// Resolves a name as a pod in `namespace` would.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Resolve {
    pub(super) name: String,
    pub(super) namespace: String,
    /// `name` is `SERVICE.NAMESPACE`, which only the cluster and mesh zones can hold.
    #[serde(default)]
    pub(super) is_service: bool,
    pub(super) ipv6: bool,
    pub(super) timeout_ms: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Resolved {
    /// The node's own DNS server.
    pub(super) server: Option<SocketAddr>,
    /// The `kube-dns` Service, to which Kubernetes pods send their queries.
    #[serde(default)]
    pub(super) cluster_servers: Vec<SocketAddr>,
    /// `None` if the step failed.
    pub(super) address: Option<IpAddr>,
    /// Whether the cluster zone holds the address itself, as opposed to an alias.
    #[serde(default)]
    pub(super) is_in_cluster_zone: bool,
    pub(super) step: TraceStep,
}

/// Opens a session that sends probes. The response is a failed step if the source cannot send.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OpenSource {
    /// The address of one of the node's pods; `None` for the node itself.
    pub(super) pod: Option<IpAddr>,
    pub(super) protocol: Protocol,
    pub(super) server: SocketAddr,
    pub(super) lifetime_ms: u32,
}

/// Like [`OpenSource`], whose `pod` is then the address of a machine outside the mesh.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OpenOutside(pub(super) OpenSource);

/// Asks whether the node announces an address with BGP.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DescribeAnnouncement {
    pub(super) address: IpAddr,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Source {
    pub(super) session: SessionId,
    pub(super) flow: Flow,
    pub(super) mtu: u16,
}

/// Opens a session that only observes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OpenWatch {
    pub(super) flow: Flow,
    pub(super) lifetime_ms: u32,
}

/// Sends a probe if one is given, and reports what the node has seen since the last probe.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Observe {
    pub(super) session: SessionId,
    pub(super) probe: Option<Probe>,
    /// The longest wait for events.
    pub(super) wait_ms: u32,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Probe {
    pub(super) size: u16,
    /// The probe expires at the next hop, and only its reply from this node is awaited. It shows which node must watch,
    /// and its conntrack entry keeps later probes on the same Service endpoint.
    pub(super) is_scout: bool,
    /// Sends a DNS query for the server's own name instead of a packet of `size` bytes.
    #[serde(default)]
    pub(super) is_reverse_query: bool,
}

/// Sends a series of echo requests in an ICMP session. The response is `None` if none is answered.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MeasureLoss {
    pub(super) session: SessionId,
    /// The longest wait for the replies to one sample.
    pub(super) wait_ms: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Close {
    pub(super) session: SessionId,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Observation {
    pub(super) request: Option<Leg>,
    pub(super) reply: Option<Leg>,
    /// For the request; `None` if it met no policy rules or `mesh-npc` did not answer.
    pub(super) policy: Option<PacketVerdicts>,
}

/// What one node did with one packet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Leg {
    /// The header before and after NAT.
    pub(super) first: Header,
    pub(super) last: Header,
    pub(super) met_policy: bool,
    pub(super) end: End,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum End {
    /// The node's own sockets.
    Host,
    /// These three hold the name of the output interface.
    Pod(String),
    Mesh(String),
    Outside(String),
    Dropped(TraceStep),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DescribePath {
    pub(super) peer: PeerId,
}

/// The source node's view of its path to a peer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PathFacts {
    pub(super) kind: PathKind,
    pub(super) is_up: bool,
    /// Whether the first hop uses the TCP fallback.
    #[serde(default)]
    pub(super) is_tcp: bool,
    /// Nicknames of the relays.
    pub(super) via: Vec<String>,
    pub(super) reason: String,
    pub(super) rtt_us: Option<u64>,
    pub(super) mtu: u32,
    pub(super) pod_mtu: u32,
    /// The peer's own underlay address, even if a relay is in use.
    pub(super) endpoint: Option<SocketAddr>,
    /// The source node's finding that its own firewall blocks the mesh's port.
    pub(super) blocked_port: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DescribeRoute {
    pub(super) address: IpAddr,
}

/// The subnet route that the source node uses for an address.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RouteFacts {
    pub(super) prefix: IpNet,
    pub(super) advertiser: PeerName,
}

/// A response that may hold remedies. Operators run them as root, so only those of trusted nodes are shown.
pub(super) trait Remedies {
    fn discard_remedies(&mut self);
}

impl Remedies for TraceStep {
    fn discard_remedies(&mut self) {
        self.detail = format!("according to that node: {}", self.detail);
        if let Some(remedy) = &mut self.remedy {
            *remedy = "not shown, because that node has only its own cluster's secret; run the trace there".to_owned();
        }
    }
}

impl Remedies for Resolved {
    fn discard_remedies(&mut self) {
        self.step.discard_remedies();
    }
}

impl Remedies for Result<Source, TraceStep> {
    fn discard_remedies(&mut self) {
        if let Err(step) = self {
            step.discard_remedies();
        }
    }
}

impl Remedies for SessionId {
    fn discard_remedies(&mut self) {}
}

impl Remedies for Option<RouteFacts> {
    fn discard_remedies(&mut self) {}
}

impl Remedies for Option<Loss> {
    fn discard_remedies(&mut self) {}
}

impl Remedies for Observation {
    fn discard_remedies(&mut self) {
        for leg in self.request.iter_mut().chain(&mut self.reply) {
            if let End::Dropped(step) = &mut leg.end {
                step.discard_remedies();
            }
        }
    }
}

impl Remedies for PathFacts {
    fn discard_remedies(&mut self) {
        if let Some(finding) = &mut self.blocked_port {
            finding.truncate(finding.find("; ").unwrap_or(finding.len()));
        }
    }
}
