//! Runs one trace: resolves the names, sends the probes and collects the evidence within the time limit.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use meshwork_api::trace::{
    DEFAULT_TIMEOUT_S, MAX_TIMEOUT_S, TraceCause as Cause, TraceReport, TraceRequest, TraceStage as Stage,
    TraceStep as Step, TraceVerdict,
};
use meshwork_wire::PeerId;

use super::directory::{Ambiguous, Destination, Directory, Endpoint};
use super::flow::Flow;
use super::protocol::{
    Close, DescribePath, End, Observation, Observe, OpenSource, OpenWatch, Probe, Resolve, SessionId, Source,
};
use super::verdict::{Evidence, diagnose_path, has_failed, on_node, unobservable};
use crate::health::packet::Protocol;
use crate::node::{NodeGone, NodeHandle};
use crate::rpc::{Method, RpcError};

const MAX_NAME_BYTES: usize = 512;

/// Probes per packet size, so that a single loss is not reported as a fault.
const ATTEMPTS: usize = 2;

/// The time limit is divided by these for the wait for a reply, for a request to a node and for DNS.
const REPLY_SHARE: u32 = 12;
const CALL_SHARE: u32 = 5;
const DNS_SHARE: u32 = 3;

/// A request that cannot be traced.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TraceError {
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Ambiguous(#[from] Ambiguous),
    #[error(transparent)]
    Gone(#[from] NodeGone),
}

/// Why there is no evidence.
enum Abort {
    Step(Box<Step>),
    Invalid(String),
}

pub(crate) async fn run(node: &NodeHandle, request: &TraceRequest) -> Result<TraceReport, TraceError> {
    let (protocol, limit) = validate(request).map_err(|reason| TraceError::Invalid(reason.to_owned()))?;
    let deadline = Instant::now() + limit;
    let (nodes, peers) = (node.all_node_pods().await?, node.peers().await?.peers);
    let directory = Directory { nodes, peers, services: node.shared_services().await?.services };
    let unknown = || TraceError::Invalid(format!("the source {} is no pod or node of this mesh", request.source));
    let source = directory.endpoint(&request.source)?.ok_or_else(unknown)?;
    let destination = directory.destination(&request.destination)?;
    let mut trace = Trace { node, directory, source, limit, deadline, refusals: BTreeMap::new(), steps: Vec::new() };
    match trace.run(request, protocol, destination).await {
        Ok(()) => {}
        Err(Abort::Step(step)) => trace.steps.push(*step),
        Err(Abort::Invalid(reason)) => return Err(TraceError::Invalid(reason)),
    }
    Ok(TraceReport::new(trace.steps))
}

fn validate(request: &TraceRequest) -> Result<(Protocol, Duration), &'static str> {
    if [&request.source, &request.destination].iter().any(|name| !(1..=MAX_NAME_BYTES).contains(&name.len())) {
        return Err("the source and the destination must have 1 to 512 bytes");
    }
    let seconds = request.timeout_s.unwrap_or(DEFAULT_TIMEOUT_S);
    if !(1..=MAX_TIMEOUT_S).contains(&seconds) {
        return Err("the time limit of a trace must be 1 to 60 seconds");
    }
    let protocol = match (request.port, request.udp) {
        (Some(0), _) => return Err("the port must be 1 to 65535"),
        (None, true) => return Err("UDP needs a destination port"),
        (None, false) => Protocol::Icmp,
        (Some(_), false) => Protocol::Tcp,
        (Some(_), true) => Protocol::Udp,
    };
    Ok((protocol, Duration::from_secs(seconds.into())))
}

struct Trace<'a> {
    node: &'a NodeHandle,
    directory: Directory,
    source: Endpoint,
    limit: Duration,
    deadline: Instant,
    /// Destination nodes that failed a request. They are not asked again.
    refusals: BTreeMap<PeerId, RpcError>,
    steps: Vec<Step>,
}

impl Trace<'_> {
    async fn run(&mut self, request: &TraceRequest, protocol: Protocol, destination: Destination) -> Result<(), Abort> {
        let is_ipv6 = |name: &String| name.parse().is_ok_and(|address: IpAddr| address.is_ipv6());
        let ipv6 = request.ipv6 || is_ipv6(&request.source) || is_ipv6(&request.destination);
        let of_family = |name: &str, addresses: &[IpAddr]| {
            let lacking = || Abort::Invalid(format!("{name} has no IPv{} address", if ipv6 { 6 } else { 4 }));
            addresses.iter().copied().find(|address| address.is_ipv6() == ipv6).ok_or_else(lacking)
        };
        let pod =
            self.source.namespace.as_ref().map(|_| of_family(&request.source, &self.source.addresses)).transpose()?;
        let address = match destination {
            Destination::Addresses(addresses) => of_family(&request.destination, &addresses)?,
            Destination::Name(name) => self.resolve(name, pod, ipv6).await?,
        };
        if address.is_multicast()
            || address.is_unspecified()
            || address == IpAddr::from([255; 4])
            || pod == Some(address)
        {
            return Err(Abort::Invalid(format!(
                "cannot trace to {address}: it is not the unicast address of another host or pod"
            )));
        }
        let server = SocketAddr::new(address, request.port.unwrap_or_default());
        let small = self.probe(pod, protocol, server, request.size).await?;
        let mut steps = small.steps();
        if let Some(last) = steps.last_mut().filter(|last| last.cause == Some(Cause::PathDown))
            && let Some(refined) = self.check_underlay(&small).await
        {
            *last = refined;
        }
        let is_reachable = TraceReport::new(steps.clone()).verdict == TraceVerdict::Reachable;
        self.steps.extend(steps);
        if is_reachable && request.size.is_none() {
            let step = self.check_mtu(pod, &small).await.map_err(at(Stage::Mtu))?;
            self.steps.push(step);
        }
        Ok(())
    }

    async fn resolve(&mut self, name: String, pod: Option<IpAddr>, ipv6: bool) -> Result<IpAddr, Abort> {
        let (namespace, wait) = (self.source.namespace.clone().unwrap_or_default(), self.limit / DNS_SHARE);
        let request = Resolve { name, namespace, ipv6, timeout_ms: milliseconds(wait) };
        let resolved = self.ask_source(request, wait).await.map_err(at(Stage::Dns))?;
        // The lookup ran inside the daemon, so a real query checks the pod's way to it.
        if let Some(server) = resolved.server.filter(|_| pod.is_some()) {
            let mut last = self.probe(pod, Protocol::Udp, server, None).await?.last_step();
            if has_failed(&last) {
                (last.stage, last.detail) = (Stage::Dns, format!("the pod's query to {server}: {}", last.detail));
                return Err(Abort::Step(last.into()));
            }
        }
        let step = on_node(resolved.step, &self.source.node.nickname);
        let Some(address) = resolved.address else { return Err(Abort::Step(step.into())) };
        self.steps.push(step);
        Ok(address)
    }

    async fn check_mtu(&mut self, pod: Option<IpAddr>, small: &Evidence) -> Result<Step, Abort> {
        let Flow { protocol, server, .. } = small.flow;
        let large = self.probe(pod, protocol, server, Some(small.mtu)).await?;
        // Some hosts and firewalls ignore a SYN with data or a padded datagram, whatever its size.
        if protocol != Protocol::Icmp
            && large.last_step().cause == Some(Cause::NoReply)
            && self.probe(pod, protocol, server, Some(small.size + 1)).await?.last_step().cause.is_some()
        {
            let detail = "not tested: the destination ignores padded packets; trace without a port instead";
            return Ok(Step::ok(Stage::Mtu, &self.source.node.nickname, detail).unknown(Cause::Other));
        }
        Ok(large.mtu_step(small))
    }

    /// Finds out why the tunnel to the target's node carries nothing. `None` if it seems to work.
    async fn check_underlay(&self, evidence: &Evidence) -> Option<Step> {
        let path = evidence.path.as_ref().filter(|path| !path.is_up || matches!(evidence.at_target, Some(Err(_))))?;
        let endpoint = path.endpoint?;
        let probe = async |protocol| {
            let (session, _) = self.open_source(None, protocol, endpoint).await.ok()?;
            self.send(&session, Probe { size: 0, is_scout: false }).await.ok()
        };
        let (udp, echo) = tokio::join!(probe(Protocol::Udp), probe(Protocol::Icmp));
        Some(diagnose_path(evidence, endpoint, &udp?, &echo?))
    }

    async fn probe(
        &mut self,
        pod: Option<IpAddr>,
        protocol: Protocol,
        server: SocketAddr,
        size: Option<u16>,
    ) -> Result<Evidence, Abort> {
        let (session, Source { flow, mtu, .. }) = self.open_source(pod, protocol, server).await?;
        let (min, size) = (flow.min_size(), size.unwrap_or(flow.min_size()));
        if !(min..=mtu).contains(&size) {
            return Err(Abort::Invalid(format!("the size must be {min} to {mtu} bytes for this source and protocol")));
        }
        let at_source = self.send(&session, Probe { size, is_scout: true }).await?;
        let (source, service) = (self.source.clone(), self.directory.service(server.ip()));
        let mut evidence =
            Evidence { flow, size, mtu, source, at_source, service, target: None, at_target: None, path: None };
        evidence.target = self.directory.holder(evidence.backend().ip());
        let Some(scout) = evidence.at_source.request.clone() else { return Ok(evidence) };
        let peer = match scout.end {
            End::Mesh(_) | End::Outside(_) => evidence.target.as_ref().map(|target| target.node.id),
            _ if evidence.may_be_loss() => None,
            _ => return Ok(evidence),
        };
        let peer = peer.filter(|peer| *peer != self.source.node.id);
        let arriving = Flow { protocol, client: scout.last.source, server: scout.last.destination };
        let watch = match peer {
            Some(peer) => Some(self.open_watch(peer, arriving).await),
            None => None,
        };
        for _ in 0..ATTEMPTS {
            evidence.at_source = self.send(&session, Probe { size, is_scout: false }).await?;
            let header = evidence.at_source.request.as_ref().map(|request| request.last);
            // An answered scout leaves a closed connection, after which NAT may choose differently.
            if header.is_some_and(|now| (now.source, now.destination) != (arriving.client, arriving.server)) {
                (evidence.target, evidence.at_target) = (self.directory.holder(evidence.backend().ip()), None);
            } else if let Some(watch) = &watch {
                evidence.at_target = Some(self.collect(watch).await);
            }
            if !evidence.may_be_loss() {
                break;
            }
        }
        if let Some(peer) = peer.filter(|_| matches!(scout.end, End::Mesh(_))) {
            evidence.path = self.ask_source(DescribePath { peer }, Duration::ZERO).await.ok();
        }
        Ok(evidence)
    }

    async fn open_source(
        &self,
        pod: Option<IpAddr>,
        protocol: Protocol,
        server: SocketAddr,
    ) -> Result<(OpenSession, Source), Abort> {
        let request = OpenSource { pod, protocol, server, lifetime_ms: milliseconds(self.remaining()) };
        match self.ask_source(request, Duration::ZERO).await? {
            Ok(source) => {
                Ok((OpenSession { node: self.node.clone(), peer: self.source.node.id, id: source.session }, source))
            }
            Err(step) => Err(Abort::Step(on_node(step, &self.source.node.nickname).into())),
        }
    }

    async fn send(&self, session: &OpenSession, probe: Probe) -> Result<Observation, Abort> {
        let wait = self.limit / REPLY_SHARE;
        self.ask_source(Observe { session: session.id, probe: Some(probe), wait_ms: milliseconds(wait) }, wait).await
    }

    async fn open_watch(&mut self, peer: PeerId, flow: Flow) -> Result<OpenSession, RpcError> {
        let id = self.ask_target(peer, OpenWatch { flow, lifetime_ms: milliseconds(self.remaining()) }).await?;
        Ok(OpenSession { node: self.node.clone(), peer, id })
    }

    /// The source has already waited, so the target's events are queued.
    async fn collect(&mut self, watch: &Result<OpenSession, RpcError>) -> Result<Observation, RpcError> {
        let watch = watch.as_ref().map_err(Clone::clone)?;
        self.ask_target(watch.peer, Observe { session: watch.id, probe: None, wait_ms: 0 }).await
    }

    /// `wait` is how long the request itself is expected to take.
    async fn ask_source<M: Method<Request = M>>(&self, request: M, wait: Duration) -> Result<M::Response, Abort> {
        let response = self.node.call::<M>(self.source.node.id, request, self.timeout(wait)).await;
        response.map_err(|error| {
            let node = &self.source.node.nickname;
            Abort::Step(Box::new(match self.remaining() {
                Duration::ZERO => {
                    Step::ok(Stage::Source, node, "the time limit expired; raise --timeout").unknown(Cause::Other)
                }
                _ => unobservable(Stage::Source, node, &error),
            }))
        })
    }

    async fn ask_target<M: Method<Request = M>>(&mut self, peer: PeerId, request: M) -> Result<M::Response, RpcError> {
        if let Some(error) = self.refusals.get(&peer) {
            return Err(error.clone());
        }
        let response = self.node.call::<M>(peer, request, self.timeout(Duration::ZERO)).await;
        self.refusals.extend(response.as_ref().err().map(|error| (peer, error.clone())));
        response
    }

    fn timeout(&self, wait: Duration) -> Duration {
        (wait + self.limit / CALL_SHARE).min(self.remaining())
    }

    fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// Assigns an aborting step to a stage.
fn at(stage: Stage) -> impl Fn(Abort) -> Abort {
    move |mut abort| {
        if let Abort::Step(step) = &mut abort {
            step.stage = stage;
        }
        abort
    }
}

fn milliseconds(duration: Duration) -> u32 {
    duration.as_millis().try_into().unwrap_or(u32::MAX)
}

/// Closes the session when dropped, as it is when the client disconnects.
struct OpenSession {
    node: NodeHandle,
    peer: PeerId,
    id: SessionId,
}

impl Drop for OpenSession {
    fn drop(&mut self) {
        const TIMEOUT: Duration = Duration::from_secs(2);
        let (node, peer, session) = (self.node.clone(), self.peer, self.id);
        // If this fails, the session expires by itself.
        tokio::spawn(async move { node.call::<Close>(peer, Close { session }, TIMEOUT).await });
    }
}
