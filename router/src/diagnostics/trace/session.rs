//! One node's part in one probe: the kernel tracer, and on the source node the injector. All calls block.

mod causes;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::docker::DockerStatus;
use meshwork_api::trace::PacketVerdicts;
use meshwork_sys::inject::Injector;
use meshwork_sys::netlink::{Checkpoint, Family, Link, Netlink, PacketPattern, PacketTracer, Qdisc, qdiscs};
use meshwork_sys::packet::HeaderCapture;
use meshwork_sys::{Error, Result, sysctl};

use super::fault::{self, Circumstances};
use super::flow::{Flow, Header, Kind};
use super::ipsec::IpsecDrops;
use super::journey::{Journey, Recorder, TABLE_NAME, echo_reply};
use super::protocol::{End, Leg, Observation, Probe};
use crate::datapath::kernel::POLICY_TABLE;
use crate::diagnostics::firewall::{Culprit, Hook, Interface, Transit};
use crate::diagnostics::loss::Echo;
use crate::diagnostics::packet::{Packet, Phase, Protocol};
use crate::policy::client::{ControllerClient, wait_for};
use crate::service_proxy::kube_proxy::IPVS_LINK;

const TTL: u8 = 64;
const LOOPBACK_INDEX: u32 = 1;
const POLICY_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for reading events that are already queued, which other software's traces could otherwise prolong.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// How often the capture is read while a reply is in a qdisc, whose end no trace event announces.
const CAPTURE_INTERVAL: Duration = Duration::from_millis(5);

/// What a session needs to know about its node.
pub(super) struct Surroundings {
    /// The host interface of each local pod address.
    pub(super) pod_links: BTreeMap<IpAddr, String>,
    pub(super) policy_controller: PathBuf,
    /// The peers' prefixes that are routed natively, and so belong to the mesh on any interface.
    pub(super) native: Vec<IpNet>,
}

pub(super) struct Session {
    flow: Flow,
    tracer: PacketTracer,
    /// `None` without packet sockets.
    capture: Option<HeaderCapture>,
    /// The counters at the start.
    qdiscs: Vec<Qdisc>,
    ipsec: IpsecDrops,
    recorder: Recorder,
    injector: Option<Injector>,
    surroundings: Surroundings,
}

impl Session {
    pub(super) fn start(flow: Flow, injector: Option<Injector>, surroundings: Surroundings) -> Result<Self> {
        let (family, patterns) = (Family::of(flow.client.ip()), flow.patterns());
        let (qdiscs, ipsec) = (qdiscs().unwrap_or_default(), IpsecDrops::read());
        let mut tracer = PacketTracer::start(TABLE_NAME, family, &patterns)?;
        select_on_ingress(&mut tracer, family, &patterns);
        let capture = HeaderCapture::open(family, &patterns);
        let capture = capture.inspect_err(|error| tracing::debug!(%error, "tracing without a packet capture")).ok();
        // A scout that was delayed arrives with a TTL of 1.
        Ok(Self { flow, tracer, capture, qdiscs, ipsec, recorder: Recorder::new(flow, 2), injector, surroundings })
    }

    pub(super) fn observe(&mut self, probe: Option<Probe>, wait: Duration) -> Result<Observation> {
        self.drain()?;
        if let Some(probe) = probe {
            self.send_probe(probe)?;
        }
        let (deadline, is_scout) = (Instant::now() + wait, probe.is_some_and(|probe| probe.is_scout));
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            self.read_capture();
            let timeout = match self.recorder.is_complete(!is_scout || self.stays_here()) {
                true if self.is_unsent(Phase::Reply) => remaining.min(CAPTURE_INTERVAL),
                true => break,
                false => remaining,
            };
            self.tracer.events(timeout)?.iter().for_each(|event| self.recorder.record(event));
        }
        self.drain()?;
        if let Some(patterns) = self.recorder.adopt_masquerade() {
            select_on_ingress(&mut self.tracer, Family::of(self.flow.client.ip()), &patterns);
            self.capture.take_if(|capture| capture.select(&[self.flow.patterns(), patterns].concat()).is_err());
        }
        let links = Netlink::connect()?.links()?;
        let (request, reply) = (self.recorder.request(), self.recorder.reply());
        let policy = request.filter(|request| request.met_policy).and_then(|request| self.policy(request));
        let response = reply.map(|reply| reply.first.kind);
        // A scout that leaves is followed by a probe, whose findings replace its own.
        let is_final = !is_scout || self.stays_here() || !request.is_some_and(Journey::has_passed);
        Ok(Observation {
            lost_request: is_final.then(|| self.lost_request(&links)).flatten(),
            lost_reply: self.lost_reply(&links),
            translation: is_final.then(|| self.translation(&links)).flatten(),
            request: request.map(|request| self.leg(request, Phase::Request, &links, policy.clone(), response)),
            reply: reply.map(|reply| self.leg(reply, Phase::Reply, &links, None, None)),
            policy,
        })
    }

    fn drain(&mut self) -> Result<()> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while let events @ [_, ..] = self.tracer.events(Duration::ZERO)?.as_slice() {
            events.iter().for_each(|event| self.recorder.record(event));
            if Instant::now() >= deadline {
                break;
            }
        }
        self.read_capture();
        Ok(())
    }

    fn read_capture(&mut self) {
        let (deadline, Some(capture)) = (Instant::now() + DRAIN_TIMEOUT, &self.capture) else { return };
        while let Ok(packet) = capture.receive() {
            if let Some(header) = Header::parse(&packet.network, &packet.transport) {
                self.recorder.record_capture(&header, packet.interface, packet.is_outgoing);
            }
            if Instant::now() >= deadline {
                break;
            }
        }
    }

    fn send_probe(&mut self, Probe { size, is_scout, is_reverse_query }: Probe) -> Result<()> {
        let invalid = |reason| Error::invalid("probe to", self.flow.server.to_string(), reason);
        let injector = self.injector.as_ref().ok_or_else(|| invalid("this session only observes"))?;
        let is_forwarded = injector.is_on_link();
        let ttl = if is_scout { 1 + u8::from(is_forwarded) } else { TTL };
        let packet = if is_reverse_query { self.flow.encode_reverse_query(ttl) } else { self.flow.encode(ttl, size) };
        let packet = packet.ok_or_else(|| invalid("the address families differ"))?;
        self.recorder.restart();
        injector.send(&packet, self.flow.server.ip())
    }

    /// Whether the request went to this node or one of its pods.
    fn stays_here(&self) -> bool {
        self.recorder.request().is_some_and(|request| {
            request.output.is_none_or(|index| index == LOOPBACK_INDEX)
                || self.surroundings.pod_links.contains_key(&request.last.destination.ip())
        })
    }

    fn policy(&self, request: &Journey) -> Option<PacketVerdicts> {
        let (from, to, protocol) = (request.first.source.ip(), request.last.destination, self.flow.protocol_number());
        let path = format!("/v1/policy/packet?from={from}&to={}&protocol={protocol}&port={}", to.ip(), to.port());
        wait_for(ControllerClient::new(&self.surroundings.policy_controller, POLICY_TIMEOUT).get(path)).ok()
    }

    fn leg(
        &self,
        journey: &Journey,
        phase: Phase,
        links: &[Link],
        policy: Option<PacketVerdicts>,
        response: Option<Kind>,
    ) -> Leg {
        let (input, output) = (link_name(links, journey.input), link_name(links, journey.output));
        let (source, destination) = (journey.last.source, journey.last.destination);
        let protocol = match journey.last.kind {
            Kind::Syn | Kind::SynAck | Kind::Reset => Protocol::Tcp,
            Kind::Datagram => Protocol::Udp,
            _ => Protocol::Icmp,
        };
        let packet = Packet { protocol, phase, source, destination };
        let culprit = match (&journey.dropped_by, journey.reached) {
            (Some(rule), _) if rule.table == POLICY_TABLE => None,
            (Some(rule), _) => Some(Culprit::in_nftables(rule.family, &rule.table, &rule.chain, rule.handle, packet)),
            (None, Checkpoint::Before(hook)) => {
                transit(hook.name(), &input, &output, packet).as_ref().and_then(Culprit::in_legacy_tables)
            }
            (None, Checkpoint::After(_)) => None,
        };
        let is_dead = |name: &&String| !links.iter().any(|link| link.name == **name && link.running);
        let dead_link = self.surroundings.pod_links.get(&destination.ip()).filter(is_dead).cloned();
        let sysctl = match destination.is_ipv4() {
            true => format!("net/ipv4/conf/{input}/forwarding"),
            false => "net/ipv6/conf/all/forwarding".to_owned(),
        };
        let forwarding_off = sysctl::read(&sysctl).is_ok_and(|value| value == "0").then_some(sysctl);
        let is_ipvs_address = !journey.has_ended() && is_ipvs_address(links, destination.ip());
        let (lacks_route, ipsec) = (causes::lacks_route(journey), self.dropping_policy(journey));
        let docker = DockerStatus::read(&self.surroundings.policy_controller).unwrap_or_default();
        let is_end = |address: &IpAddr| [source.ip(), destination.ip()].contains(address);
        let ends = docker.containers().filter(|container| container.addresses.iter().any(is_end));
        let unfiltered = ends.filter(|container| !container.unfiltered.is_empty()).cloned().collect();
        let known = Circumstances {
            input,
            output,
            dead_link,
            forwarding_off,
            is_ipvs_address,
            lacks_route,
            ipsec,
            culprit,
            policy,
            unfiltered,
            response,
        };
        let is_native = self.surroundings.native.iter().any(|prefix| prefix.contains(&destination.ip()));
        let end = match fault::end(journey, known) {
            End::Outside(link) if self.surroundings.pod_links.get(&destination.ip()) == Some(&link) => End::Pod(link),
            End::Outside(interface) if is_native => End::Mesh(interface),
            end => end,
        };
        Leg { first: journey.first, last: journey.last, met_policy: journey.met_policy, end }
    }
}

impl Echo for Session {
    type Error = Error;

    fn send(&mut self, number: u16) -> Result<()> {
        let Some((injector, packet)) = self.injector.as_ref().zip(self.flow.encode_echo(TTL, number)) else {
            return Err(Error::invalid("probe to", self.flow.server.to_string(), "this session does not send pings"));
        };
        injector.send(&packet, self.flow.server.ip())
    }

    /// The kernel sends each event in a datagram of its own.
    fn receive(&mut self, timeout: Duration) -> Result<Option<u16>> {
        Ok(self.tracer.events(timeout)?.iter().find_map(|event| echo_reply(&self.flow, event)))
    }
}

/// If this fails, a drop in an ingress chain is still located, with an unknown cause.
fn select_on_ingress(tracer: &mut PacketTracer, family: Family, patterns: &[PacketPattern]) {
    if let Err(error) = tracer.select_on_ingress(TABLE_NAME, family, patterns) {
        tracing::debug!(%error, "tracing without ingress chains");
    }
}

/// Empty for none.
fn link_name(links: &[Link], index: Option<u32>) -> String {
    links.iter().find(|link| Some(link.index) == index).map(|link| link.name.clone()).unwrap_or_default()
}

fn is_ipvs_address(links: &[Link], address: IpAddr) -> bool {
    let Some(link) = links.iter().find(|link| link.name == IPVS_LINK) else { return false };
    let assigned = Netlink::connect().and_then(|mut netlink| netlink.addresses(link.index));
    assigned.is_ok_and(|assigned| assigned.iter().any(|own| own.net.addr() == address))
}

fn transit(hook: &str, input: &str, output: &str, packet: Packet) -> Option<Transit> {
    Some(Transit { hook: Hook::parse(hook)?, from: Interface::named(input)?, to: Interface::named(output)?, packet })
}
