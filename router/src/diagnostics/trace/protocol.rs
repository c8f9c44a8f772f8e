//! The coordinator's requests to agents. They send packets as a pod or reveal rules, so `access` limits the callers.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use meshwork_api::model::{PathKind, PeerName};
use meshwork_api::trace::{PacketVerdicts, TraceStep};
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use super::flow::{Flow, Header};
use crate::diagnostics::loss::Loss;
use crate::diagnostics::packet::Protocol;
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
    /// Why a packet seems to have been lost ahead of its leg or behind it. This holds only if nobody saw it later,
    /// because it may also have been delayed or redirected.
    #[serde(default)]
    pub(super) lost_request: Option<TraceStep>,
    #[serde(default)]
    pub(super) lost_reply: Option<TraceStep>,
    /// The rule of other software that changed the request's destination.
    #[serde(default)]
    pub(super) translation: Option<TraceStep>,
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

/// The other node that wrote a response.
pub(super) struct Author {
    pub(super) name: String,
    /// It holds a mesh secret, or is in this node's cluster.
    pub(super) is_trusted: bool,
}

impl Author {
    fn quote(&self, remedy: &str) -> String {
        match self.is_trusted {
            true => format!("suggested by {}, so check any command before you run it: {remedy}", self.name),
            false => "not shown, because that node has only its own cluster's secret; run the trace there".to_owned(),
        }
    }
}

/// A response that may hold remedies. Operators run them as root, so another node's are marked as such, and shown
/// only if it is trusted.
pub(super) trait Remedies {
    fn attribute(&mut self, author: &Author);
}

impl Remedies for TraceStep {
    fn attribute(&mut self, author: &Author) {
        if !author.is_trusted {
            self.detail = format!("according to that node: {}", self.detail);
        }
        self.remedy = self.remedy.as_deref().map(|remedy| author.quote(remedy));
    }
}

impl Remedies for Resolved {
    fn attribute(&mut self, author: &Author) {
        self.step.attribute(author);
    }
}

impl Remedies for Result<Source, TraceStep> {
    fn attribute(&mut self, author: &Author) {
        if let Err(step) = self {
            step.attribute(author);
        }
    }
}

impl Remedies for SessionId {
    fn attribute(&mut self, _: &Author) {}
}

impl Remedies for Option<RouteFacts> {
    fn attribute(&mut self, _: &Author) {}
}

impl Remedies for Option<Loss> {
    fn attribute(&mut self, _: &Author) {}
}

impl Remedies for Observation {
    fn attribute(&mut self, author: &Author) {
        for step in [&mut self.lost_request, &mut self.lost_reply, &mut self.translation].into_iter().flatten() {
            step.attribute(author);
        }
        for leg in self.request.iter_mut().chain(&mut self.reply) {
            if let End::Dropped(step) = &mut leg.end {
                step.attribute(author);
            }
        }
    }
}

impl Remedies for PathFacts {
    fn attribute(&mut self, author: &Author) {
        if let Some((detail, remedy)) = self.blocked_port.as_ref().and_then(|finding| finding.split_once("; ")) {
            self.blocked_port = Some(format!("{detail}; {}", author.quote(remedy)));
        }
    }
}
