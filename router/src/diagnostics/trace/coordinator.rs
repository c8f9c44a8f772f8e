//! Runs one trace: resolves the names, sends the probes and collects the evidence within the time limit.

mod loss;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use meshwork_api::model::{Peer, PeerState};
use meshwork_api::trace::{
    MAX_TIMEOUT_S, TraceCause as Cause, TraceReport, TraceRequest, TraceStage as Stage, TraceStatus, TraceStep as Step,
    TraceVerdict,
};
use meshwork_dns::Dns;
use meshwork_sys::netlink::Family;
use meshwork_sys::packet::HeaderCapture;
use meshwork_wire::PeerId;
use meshwork_wire::service::protocol_number;

use super::directory::{Ambiguous, Destination, Directory, DnsName, Endpoint};
use super::flow::{Flow, refusals_of};
use super::lookup::is_cluster_service;
use super::protocol::{
    Author, Close, DescribeAnnouncement, DescribePath, DescribeRoute, End, Observation, Observe, OpenOutside,
    OpenSource, OpenWatch, Probe, Remedies, Resolve, SessionId, Source,
};
use super::timing::Timing;
use super::verdict::{Evidence, diagnose_path, on_node, unobservable};
use crate::diagnostics::packet::Protocol;
use crate::node::{NodeGone, NodeHandle};
use crate::rpc::{Method, RpcError, make_printable};
use crate::service_proxy::ServiceProxy;
use crate::services::Frontend;

const MAX_NAME_BYTES: usize = 512;

/// Probes per packet size, so that a single loss is not reported as a fault.
const ATTEMPTS: usize = 2;

/// Linux sends one ICMP error per second to a host, and the tunnel's own packets to a dead daemon compete for them.
const UNDERLAY_ATTEMPTS: usize = 5;

/// Assumed for a live peer that has not been measured yet. Timeouts allow for twice as much.
const UNKNOWN_RTT: Duration = Duration::from_secs(2);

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

#[derive(Clone, Copy)]
enum Payload {
    /// Padded to this packet size, if one is given.
    Padding(Option<u16>),
    /// A DNS query that needs a reply.
    ReverseQuery,
}

pub(crate) async fn run(
    node: &NodeHandle,
    dns: Option<&Dns>,
    proxy: Option<&ServiceProxy>,
    request: &TraceRequest,
) -> Result<TraceReport, TraceError> {
    let protocol = validate(request).map_err(|reason| TraceError::Invalid(reason.to_owned()))?;
    let mut timing = Timing::new(request.timeout_s);
    // Whatever delays every link of this node, such as the queue of its uplink, delays packets to the outside too.
    let links = node.connections().await?.connections;
    timing.allow_for(Duration::from_micros(links.iter().filter_map(|link| link.rtt_us).min().unwrap_or_default()));
    let (nodes, peers) = (node.all_node_pods().await?, node.peers().await?.peers);
    let directory = Directory::new(nodes, peers, node.shared_services().await?.services);
    let unknown = || {
        TraceError::Invalid(format!(
            "the source {} is not a pod or node of this mesh; an outside address needs a pod or an announced Service address as the destination",
            request.source
        ))
    };
    let (source, outsider) = match (directory.endpoint(&request.source)?, request.source.parse::<IpAddr>()) {
        (Some(source), _) => (source, None),
        (None, Ok(address)) if !node.is_in_pod_range(address).await? => {
            (outside_source(&directory, address, &request.destination)?.ok_or_else(unknown)?, Some(address))
        }
        (None, _) => return Err(unknown()),
    };
    let is_cluster_service = match dns.filter(|_| directory.is_only_remote(&request.destination)) {
        Some(dns) => {
            let query = resolve_request(DnsName::new(&request.destination), &source, request.ipv6, timing.dns());
            // Only an ExternalName Service waits for upstream servers.
            tokio::time::timeout(timing.dns(), is_cluster_service(dns, &query)).await.unwrap_or(true)
        }
        None => false,
    };
    let destination = directory.destination(&request.destination, is_cluster_service)?;
    // Clusters may use the same Service range.
    let proxy = proxy.filter(|_| directory.is_in_own_cluster(&source.node));
    let mut trace = Trace {
        node,
        proxy,
        directory,
        source,
        outsider,
        timing,
        timed_peers: BTreeSet::new(),
        has_measured_loss: false,
        refusals: BTreeMap::new(),
        steps: Vec::new(),
    };
    match trace.run(request, protocol, destination).await {
        Ok(()) => {}
        Err(Abort::Step(step)) => trace.steps.push(*step),
        Err(Abort::Invalid(reason)) => return Err(TraceError::Invalid(reason)),
    }
    if !trace.has_measured_loss && trace.steps.last().is_some_and(|last| last.status != TraceStatus::Failed) {
        trace.timing.allow_for_loss();
        if let Some(finding) = trace.check_loss_to_source().await {
            finding.add_to(&mut trace.steps);
        }
    }
    Ok(report(trace.steps))
}

/// Any text of a step may come from another node, and not every client of the API filters it.
fn report(mut steps: Vec<Step>) -> TraceReport {
    for Step { node, detail, rule, remedy, .. } in &mut steps {
        [node, detail].into_iter().chain(rule).chain(remedy).for_each(make_printable);
    }
    TraceReport::new(steps)
}

/// The packet enters at the destination's node, or at this one if the destination is a Service address.
fn outside_source(directory: &Directory, address: IpAddr, destination: &str) -> Result<Option<Endpoint>, Ambiguous> {
    let entry = match directory.endpoint(destination)? {
        Some(target) => target.namespace.map(|_| target.node),
        None => destination.parse::<IpAddr>().ok().and(directory.nodes.first()).map(|own| own.node.clone()),
    };
    Ok(entry.map(|node| super::outside::endpoint(address, node)))
}

fn resolve_request(DnsName { name, is_service }: DnsName, source: &Endpoint, ipv6: bool, wait: Duration) -> Resolve {
    let namespace = source.namespace.clone().unwrap_or_default();
    Resolve { name, namespace, is_service, ipv6, timeout_ms: milliseconds(wait) }
}

fn validate(request: &TraceRequest) -> Result<Protocol, &'static str> {
    if [&request.source, &request.destination].iter().any(|name| !(1..=MAX_NAME_BYTES).contains(&name.len())) {
        return Err("the source and the destination must have 1 to 512 bytes");
    }
    if request.timeout_s.is_some_and(|seconds| !(1..=MAX_TIMEOUT_S).contains(&seconds)) {
        return Err("the time limit of a trace must be 1 to 60 seconds");
    }
    match (request.port, request.udp) {
        (Some(0), _) => Err("the port must be 1 to 65535"),
        (None, true) => Err("UDP needs a destination port"),
        (None, false) => Ok(Protocol::Icmp),
        (Some(_), false) => Ok(Protocol::Tcp),
        (Some(_), true) => Ok(Protocol::Udp),
    }
}

struct Trace<'a> {
    node: &'a NodeHandle,
    proxy: Option<&'a ServiceProxy>,
    directory: Directory,
    source: Endpoint,
    /// The source's address, if it is a machine outside the mesh.
    outsider: Option<IpAddr>,
    timing: Timing,
    /// The nodes whose round-trip time `timing` allows for.
    timed_peers: BTreeSet<PeerId>,
    has_measured_loss: bool,
    /// Destination nodes that refused a watch. They are not asked again.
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
        let pod = pod.or(self.outsider.map(|address| of_family(&request.source, &[address])).transpose()?);
        self.allow_for_own_path(self.source.node.id).await;
        let (address, is_cluster_ip) = match destination {
            Destination::Addresses(addresses) => (of_family(&request.destination, &addresses)?, false),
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
        if protocol == Protocol::Icmp && (is_cluster_ip || self.is_service_address(address).await) {
            let name = &request.destination;
            let host = if name.contains(':') { format!("[{name}]") } else { name.clone() };
            return Err(Abort::Invalid(format!(
                "cannot trace to {name} without a port: a Service's virtual address does not answer pings; use {host}:PORT"
            )));
        }
        if self.outsider.is_some() {
            let step = self.ask_source(DescribeAnnouncement { address }, Duration::ZERO).await?;
            let step = on_node(step, &self.source.node.nickname);
            if step.status == TraceStatus::Failed {
                return Err(Abort::Step(step.into()));
            }
            self.steps.push(step);
        }
        let server = SocketAddr::new(address, request.port.unwrap_or_default());
        let small = self.probe(pod, protocol, server, request.size).await?;
        let mut steps = small.steps();
        let last = small.last_step();
        let is_stopped = last.status == TraceStatus::Failed || last.cause == Some(Cause::Policy);
        let may_lose = self.outsider.is_none() && (!is_stopped || small.may_be_loss());
        self.timing.allow_for_loss();
        let (refined, loss) = tokio::join!(
            async { if last.cause == Some(Cause::PathDown) { self.check_underlay(&small).await } else { None } },
            async { if may_lose { self.check_loss(pod, &small).await } else { None } },
        );
        if let Some((last, refined)) = steps.last_mut().zip(refined) {
            *last = refined;
        }
        self.has_measured_loss = loss.is_some();
        // A full-size probe that heavy loss takes would look like an MTU black hole.
        let tests_mtu = request.size.is_none() && !loss.as_ref().is_some_and(loss::Finding::is_heavy);
        loss.into_iter().for_each(|finding| finding.add_to(&mut steps));
        let is_reachable = TraceReport::new(steps.clone()).verdict == TraceVerdict::Reachable;
        self.steps.extend(steps);
        if is_reachable && tests_mtu {
            let step = self.check_mtu(pod, &small).await.map_err(at(Stage::Mtu))?;
            self.steps.push(step);
        }
        Ok(())
    }

    /// Allows for this node's requests to `peer`.
    async fn allow_for_own_path(&mut self, peer: PeerId) {
        let path = self.node.path(peer).await.ok().flatten();
        let links = self.node.connections().await.map(|all| all.connections).unwrap_or_default();
        let link = links.iter().filter(|link| link.peer == Some(peer)).find_map(|link| link.rtt_us);
        let is_alive = |known: &Peer| known.id == peer && !known.is_self && known.state == PeerState::Alive;
        let assumed = self.directory.peers.iter().any(is_alive).then_some(UNKNOWN_RTT);
        let measured = path.and_then(|path| path.rtt_us).max(link).map(Duration::from_micros);
        self.timing.allow_for(measured.or(assumed).unwrap_or_default());
    }

    /// Allows for the requests to a destination node, and for the source's probes to it.
    async fn allow_for_destination(&mut self, peer: PeerId) {
        if !self.timed_peers.insert(peer) {
            return;
        }
        self.allow_for_own_path(peer).await;
        let own = self.directory.nodes.first().map(|own| own.node.id);
        if own.is_some_and(|own| ![peer, self.source.node.id].contains(&own))
            && let Ok(path) = self.ask_source(DescribePath { peer }, Duration::ZERO).await
        {
            self.timing.allow_for(path.rtt_us.map_or(UNKNOWN_RTT, Duration::from_micros));
        }
    }

    async fn is_service_address(&self, address: IpAddr) -> bool {
        self.directory.service(address).is_some() || self.node.is_in_service_range(address).await.unwrap_or(false)
    }

    /// Returns the address, and whether it is a cluster IP.
    async fn resolve(&mut self, name: DnsName, pod: Option<IpAddr>, ipv6: bool) -> Result<(IpAddr, bool), Abort> {
        let wait = self.timing.dns();
        let request = resolve_request(name, &self.source, ipv6, wait);
        let resolved = self.ask_source(request, wait).await.map_err(at(Stage::Dns))?;
        let mut step = on_node(resolved.step, &self.source.node.nickname);
        // The lookup ran inside the daemon, so real queries check the pod's path to its DNS servers.
        if pod.is_some() {
            let cluster_server = self.check_cluster_dns(&resolved.cluster_servers).await.map_err(at(Stage::Dns))?;
            if let Some(server) = resolved.server
                && let Some(fault) = self.probe(pod, Protocol::Udp, server, None).await?.dns_fault(false)
            {
                // A policy may rightly allow only the server that the pod uses.
                if cluster_server.is_none() {
                    return Err(Abort::Step(fault.into()));
                }
                let mut warning = fault;
                warning.status = TraceStatus::Warning;
                self.steps.push(warning);
            }
            step.detail.extend(cluster_server.map(|server| format!("; kube-dns at {server} replies")));
        }
        let Some(address) = resolved.address else { return Err(Abort::Step(step.into())) };
        self.steps.push(step);
        Ok((address, resolved.is_in_cluster_zone && self.directory.holder(address).is_none()))
    }

    /// Returns the address that replied; `None` if the pod can use none of them. Its family need not be the trace's.
    async fn check_cluster_dns(&mut self, servers: &[SocketAddr]) -> Result<Option<SocketAddr>, Abort> {
        let own = |server: &SocketAddr| self.source.addresses.iter().find(|own| own.is_ipv6() == server.is_ipv6());
        let Some((pod, server)) = servers.iter().find_map(|server| Some((*own(server)?, *server))) else {
            return Ok(None);
        };
        let evidence = self.probe_with(Some(pod), Protocol::Udp, server, Payload::ReverseQuery).await?;
        evidence.dns_fault(true).map_or(Ok(Some(server)), |fault| Err(Abort::Step(fault.into())))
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

    /// Finds out why the tunnel to the target's node carries nothing. `None` if it seems to work, or does not use UDP.
    async fn check_underlay(&self, evidence: &Evidence) -> Option<Step> {
        let path = evidence.path.as_ref().filter(|path| !path.is_up || matches!(evidence.at_target, Some(Err(_))))?;
        let endpoint = path.endpoint.filter(|_| !path.is_tcp)?;
        let probe = async |protocol| {
            let (session, _) = self.open_source(None, protocol, endpoint).await.ok()?;
            let mut seen = self.send(&session, Probe::default()).await.ok()?;
            for _ in 1..UNDERLAY_ATTEMPTS {
                if seen.reply.is_none() {
                    seen = self.send(&session, Probe::default()).await.unwrap_or(seen);
                }
            }
            Some(seen)
        };
        // If the tunnel's packets get all of the host's errors, those show just as well that the port is closed.
        let refusals = HeaderCapture::open(Family::of(endpoint.ip()), &[refusals_of(endpoint)]);
        let (udp, echo) = tokio::join!(probe(Protocol::Udp), probe(Protocol::Icmp));
        let is_refused = refusals.and_then(|capture| capture.receive()).is_ok();
        Some(diagnose_path(evidence, endpoint, &udp?, &echo?, is_refused))
    }

    async fn probe(
        &mut self,
        pod: Option<IpAddr>,
        protocol: Protocol,
        server: SocketAddr,
        size: Option<u16>,
    ) -> Result<Evidence, Abort> {
        self.probe_with(pod, protocol, server, Payload::Padding(size)).await
    }

    async fn probe_with(
        &mut self,
        pod: Option<IpAddr>,
        protocol: Protocol,
        server: SocketAddr,
        payload: Payload,
    ) -> Result<Evidence, Abort> {
        let (size, is_reverse_query) = match payload {
            Payload::Padding(size) => (size, false),
            Payload::ReverseQuery => (None, true),
        };
        let may_be_loss = |evidence: &Evidence| {
            evidence.may_be_loss()
                || is_reverse_query
                    && evidence.dns_fault(true).is_some_and(|step| step.cause == Some(Cause::DnsFailure))
        };
        let (session, Source { flow, mtu, .. }) = self.open_source(pod, protocol, server).await?;
        let (min, size) = (flow.min_size(), size.unwrap_or(flow.min_size()));
        if !(min..=mtu).contains(&size) {
            return Err(Abort::Invalid(format!("the size must be {min} to {mtu} bytes for this source and protocol")));
        }
        let at_source = self.send(&session, Probe { size, is_scout: true, is_reverse_query }).await?;
        let (source, mut service) = (self.source.clone(), self.directory.service(server.ip()));
        if let (None, Some(proxy), Some(protocol)) = (&service, self.proxy, protocol_number(protocol.name())) {
            service = proxy.service_at(Frontend { address: server.ip(), protocol, port: server.port() }).await;
        }
        let mut evidence = Evidence {
            flow,
            size,
            mtu,
            source,
            at_source,
            service,
            is_for_pod: self.directory.holder(server.ip()).is_some_and(|holder| holder.namespace.is_some()),
            target: None,
            at_target: None,
            is_watched: false,
            path: None,
            subnet: None,
        };
        evidence.target = self.directory.holder(evidence.backend().ip());
        let Some(scout) = evidence.at_source.request.clone() else { return Ok(evidence) };
        if evidence.target.is_none() && matches!(scout.end, End::Mesh(_)) {
            let request = DescribeRoute { address: evidence.backend().ip() };
            if let Ok(Some(route)) = self.ask_source(request, Duration::ZERO).await {
                evidence.ends_behind(route);
            }
        }
        let peer = match scout.end {
            End::Mesh(_) | End::Outside(_) => evidence.target.as_ref().map(|target| target.node.id),
            _ if may_be_loss(&evidence) => None,
            _ => return Ok(evidence),
        };
        let peer = peer.filter(|peer| *peer != self.source.node.id);
        let arriving = Flow { protocol, client: scout.last.source, server: scout.last.destination };
        let watch = match peer {
            Some(peer) => {
                self.allow_for_destination(peer).await;
                Some(self.open_watch(peer, arriving).await)
            }
            None => None,
        };
        evidence.is_watched = matches!(watch, Some(Ok(_)));
        for _ in 0..ATTEMPTS {
            evidence.at_source = self.send(&session, Probe { size, is_scout: false, is_reverse_query }).await?;
            let header = evidence.at_source.request.as_ref().map(|request| request.last);
            // An answered scout leaves a closed connection, after which NAT may choose differently.
            if header.is_some_and(|now| (now.source, now.destination) != (arriving.client, arriving.server)) {
                (evidence.target, evidence.at_target) = (self.directory.holder(evidence.backend().ip()), None);
                evidence.subnet = None;
            } else if let Some(watch) = &watch {
                evidence.at_target = Some(self.collect(watch).await);
            }
            if !may_be_loss(&evidence) {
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
        let request = OpenSource { pod, protocol, server, lifetime_ms: milliseconds(self.timing.lifetime()) };
        let opened = match pod.and(self.outsider) {
            Some(_) => self.ask_source(OpenOutside(request), Duration::ZERO).await?,
            None => self.ask_source(request, Duration::ZERO).await?,
        };
        match opened {
            Ok(source) => {
                Ok((OpenSession { node: self.node.clone(), peer: self.source.node.id, id: source.session }, source))
            }
            Err(step) => Err(Abort::Step(on_node(step, &self.source.node.nickname).into())),
        }
    }

    async fn send(&self, session: &OpenSession, probe: Probe) -> Result<Observation, Abort> {
        let wait = self.timing.reply();
        self.ask_source(Observe { session: session.id, probe: Some(probe), wait_ms: milliseconds(wait) }, wait).await
    }

    async fn open_watch(&mut self, peer: PeerId, flow: Flow) -> Result<OpenSession, RpcError> {
        if let Some(error) = self.refusals.get(&peer) {
            return Err(error.clone());
        }
        let request = OpenWatch { flow, lifetime_ms: milliseconds(self.timing.remaining()) };
        let id = self.call(peer, request, self.timing.call(Duration::ZERO)).await;
        self.refusals.extend(id.as_ref().err().map(|error| (peer, error.clone())));
        Ok(OpenSession { node: self.node.clone(), peer, id: id? })
    }

    /// The source has already waited, so the target's events are queued. Looking up a rule in a large firewall can
    /// still take seconds.
    async fn collect(&self, watch: &Result<OpenSession, RpcError>) -> Result<Observation, RpcError> {
        let watch = watch.as_ref().map_err(Clone::clone)?;
        self.call(watch.peer, Observe { session: watch.id, probe: None, wait_ms: 0 }, self.timing.slow_call()).await
    }

    /// `wait` is how long the request itself is expected to take.
    async fn ask_source<M>(&self, request: M, wait: Duration) -> Result<M::Response, Abort>
    where
        M: Method<Request = M, Response: Remedies>,
    {
        self.call(self.source.node.id, request, self.timing.call(wait)).await.map_err(|error| {
            let node = &self.source.node.nickname;
            Abort::Step(Box::new(match self.timing.remaining() {
                Duration::ZERO => {
                    Step::ok(Stage::Source, node, "the time limit expired; raise --timeout").unknown(Cause::Other)
                }
                _ => unobservable(Stage::Source, node, &error),
            }))
        })
    }

    async fn call<M>(&self, peer: PeerId, request: M, timeout: Duration) -> Result<M::Response, RpcError>
    where
        M: Method<Request = M, Response: Remedies>,
    {
        let mut response = self.node.call::<M>(peer, request, timeout).await?;
        let known = self.directory.peers.iter().find(|known| known.id == peer);
        if !known.is_some_and(|known| known.is_self) {
            let name = known.map(|known| known.nickname.clone()).filter(|nickname| !nickname.is_empty());
            let is_trusted = self.node.is_trusted(peer).await.unwrap_or(false);
            response.attribute(&Author { name: name.unwrap_or_else(|| peer.short()), is_trusted });
        }
        Ok(response)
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
        const ATTEMPTS: usize = 4;
        let (node, peer, session) = (self.node.clone(), self.peer, self.id);
        // A series of traces can exhaust the peer's rate limit. If all attempts fail, the session expires by itself.
        tokio::spawn(async move {
            for _ in 0..ATTEMPTS {
                if node.call::<Close>(peer, Close { session }, TIMEOUT).await.is_ok() {
                    break;
                }
                tokio::time::sleep(TIMEOUT).await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_holds_no_control_characters() {
        let mut step = Step::ok(Stage::Firewall, "h\x1b", "a\nb").failed(Cause::Firewall, "run `a`\r\u{202e}");
        step.rule = Some("\u{9b}".to_owned());
        let Step { node, detail, rule, remedy, .. } = report(vec![step]).steps.remove(0);
        let texts = [node, detail, rule.unwrap(), remedy.unwrap()].map(|text| text.replace('\u{fffd}', "?"));
        assert_eq!(texts, ["h?", "a?b", "?", "run `a`??"]);
    }
}
