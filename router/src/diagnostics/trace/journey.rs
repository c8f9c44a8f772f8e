//! Reduces a node's trace events to the path of the latest probe and of its reply.

use std::collections::BTreeSet;

use meshwork_sys::netlink::{Checkpoint, Hook, PacketPattern, TableFamily, TraceEvent, TraceRecord, decoders};

use super::flow::{Flow, Header};
use crate::datapath::kernel::POLICY_TABLE;
use crate::diagnostics::packet::{Phase, Protocol};

/// What the names of the tracers' tables start with.
pub(super) const TABLE_NAME: &str = "meshwork-trace";

/// One packet's path through one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Journey {
    id: u32,
    /// The header before and after NAT.
    pub(super) first: Header,
    pub(super) last: Header,
    pub(super) input: Option<u32>,
    pub(super) output: Option<u32>,
    /// The last checkpoint that the packet reached.
    pub(super) reached: Checkpoint,
    pub(super) met_policy: bool,
    pub(super) dropped_by: Option<TracedRule>,
    /// The rule of the latest event, and the one after which the destination changed.
    latest_rule: Option<TracedRule>,
    translated_by: Option<TracedRule>,
    /// Whether the capture selects the packet with its last header.
    is_capturable: bool,
    /// Whether another packet has taken over the ID.
    is_closed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TracedRule {
    pub(super) family: TableFamily,
    pub(super) table: String,
    pub(super) chain: String,
    /// `None` for the chain's policy.
    pub(super) handle: Option<u64>,
}

impl TracedRule {
    fn of(event: &TraceEvent) -> Option<Self> {
        let TraceRecord::Rule { family, table, chain, handle, .. } = &event.record else { return None };
        Some(Self { family: (*family)?, table: table.clone(), chain: chain.clone(), handle: *handle })
    }
}

impl Journey {
    pub(super) const fn new(id: u32, header: Header, reached: Checkpoint) -> Self {
        Self {
            id,
            first: header,
            last: header,
            input: None,
            output: None,
            reached,
            met_policy: false,
            dropped_by: None,
            latest_rule: None,
            translated_by: None,
            is_capturable: false,
            is_closed: false,
        }
    }

    /// Whether the packet left the node or reached its sockets.
    pub(super) const fn has_passed(&self) -> bool {
        matches!(self.reached, Checkpoint::After(Hook::Input | Hook::Postrouting)) && self.dropped_by.is_none()
    }

    /// If this stays false, the packet was lost outside nftables.
    pub(super) const fn has_ended(&self) -> bool {
        self.has_passed() || self.dropped_by.is_some()
    }

    fn follow(&mut self, event: &TraceEvent, header: Option<Header>) {
        let previous = std::mem::replace(&mut self.latest_rule, TracedRule::of(event));
        // A NAT statement ends its base chain, and the next chain reports the new header.
        if header.is_some_and(|header| header.is_redirected_from(&self.last)) {
            self.translated_by = previous.filter(|rule| rule.handle.is_some() && !rule.table.starts_with(TABLE_NAME));
        }
        self.last = header.unwrap_or(self.last);
        (self.input, self.output) = (self.input.or(event.input), event.output.or(self.output));
        match &event.record {
            TraceRecord::Selected(checkpoint) | TraceRecord::Passed(checkpoint) => self.reached = *checkpoint,
            TraceRecord::Rule { table, dropped, .. } => {
                self.met_policy |= table == POLICY_TABLE;
                self.dropped_by = self.latest_rule.clone().filter(|_| *dropped);
            }
        }
    }

    /// Only egress chains follow postrouting. Any other chain sees a later packet, or the VXLAN packet around this one.
    fn follow_egress(&mut self, event: &TraceEvent) {
        const LAST: Checkpoint = Checkpoint::After(Hook::Postrouting);
        if self.id != event.id || self.reached != LAST || self.is_closed || self.dropped_by.is_some() {
            return;
        }
        match &event.record {
            TraceRecord::Rule { family: Some(TableFamily::Netdev), table, .. } if table.starts_with(TABLE_NAME) => {
                self.is_closed = true;
            }
            TraceRecord::Rule { family: Some(TableFamily::Netdev), dropped: true, .. } => {
                self.dropped_by = TracedRule::of(event);
            }
            TraceRecord::Rule { .. } => {}
            TraceRecord::Selected(checkpoint) | TraceRecord::Passed(checkpoint) => self.is_closed = *checkpoint != LAST,
        }
    }
}

/// The interfaces on which the capture saw a packet.
#[derive(Debug, Default)]
struct Sightings {
    /// The last one, because a packet passes a port before its bond or bridge.
    arrival: Option<u32>,
    departures: BTreeSet<u32>,
}

#[derive(Debug)]
pub(super) struct Recorder {
    flow: Flow,
    /// Probes with a lower TTL are ignored.
    min_ttl: u8,
    request: Option<Journey>,
    reply: Option<Journey>,
    /// The flow after source NAT, as the output interface sees it.
    masqueraded: Option<Flow>,
    /// A packet in the ingress chains. It counts only if one of them drops it.
    entering: Option<(Phase, Journey)>,
    /// Of the request and the reply.
    sightings: [Sightings; 2],
    /// Outlives a probe, because only a connection's first packet meets NAT rules.
    translating_rule: Option<TracedRule>,
}

impl Recorder {
    pub(super) fn new(flow: Flow, min_ttl: u8) -> Self {
        Self {
            flow,
            min_ttl,
            request: None,
            reply: None,
            masqueraded: None,
            entering: None,
            sightings: Default::default(),
            translating_rule: None,
        }
    }

    /// Forgets the previous probe of a source.
    pub(super) fn restart(&mut self) {
        *self = Self {
            masqueraded: self.masqueraded,
            translating_rule: self.translating_rule.take(),
            ..Self::new(self.flow, 0)
        };
    }

    /// Once source NAT has shown, returns the patterns that interfaces need from now on in addition to the flow's.
    pub(super) fn adopt_masquerade(&mut self) -> Option<[PacketPattern; 3]> {
        let client = self.request()?.last.source;
        (self.masqueraded.is_none() && client != self.flow.client)
            .then(|| self.masqueraded.insert(Flow { client, ..self.flow }).patterns())
    }

    pub(super) const fn translating_rule(&self) -> Option<&TracedRule> {
        self.translating_rule.as_ref()
    }

    /// The interface that received the packet.
    pub(super) fn arrival(&self, phase: Phase) -> Option<u32> {
        self.sightings[usize::from(phase == Phase::Reply)].arrival
    }

    pub(super) fn has_seen_reply(&self) -> bool {
        self.reply.is_some() || self.arrival(Phase::Reply).is_some()
    }

    /// Whether the packet passed postrouting, but has not reached the driver of its output interface.
    pub(super) fn is_unsent(&self, phase: Phase) -> bool {
        let journey = if phase == Phase::Reply { self.reply() } else { self.request() };
        let departures = &self.sightings[usize::from(phase == Phase::Reply)].departures;
        let leaving = journey
            .filter(|it| it.is_capturable && it.has_passed() && it.reached == Checkpoint::After(Hook::Postrouting));
        leaving.and_then(|journey| journey.output).is_some_and(|output| !departures.contains(&output))
    }

    /// What a packet on an interface is to the probe.
    fn phase(&self, header: &Header) -> Option<Phase> {
        [self.flow].iter().chain(&self.masqueraded).find_map(|flow| match header.is_request_of(flow) {
            true => (header.ttl >= self.min_ttl).then_some(Phase::Request),
            false => header.is_reply_of(flow).then_some(Phase::Reply),
        })
    }

    pub(super) fn record_capture(&mut self, header: &Header, interface: u32, is_outgoing: bool) {
        let Some(phase) = self.phase(header) else { return };
        let sightings = &mut self.sightings[usize::from(phase == Phase::Reply)];
        match is_outgoing {
            true => _ = sightings.departures.insert(interface),
            false => sightings.arrival = Some(interface),
        }
    }

    /// Returns whether the event concerns a packet that has not reached prerouting.
    fn follow_ingress(&mut self, event: &TraceEvent, header: Option<Header>) -> bool {
        let TraceRecord::Rule { family, table, handle, .. } = &event.record else {
            // A masqueraded reply is selected again only after prerouting.
            if matches!(event.record, TraceRecord::Selected(_) | TraceRecord::Passed(Checkpoint::After(_))) {
                self.entering.take_if(|(_, journey)| journey.id == event.id);
            }
            return false;
        };
        if *family == Some(TableFamily::Netdev) && table.starts_with(TABLE_NAME) {
            if handle.is_some() && !event.network_header.is_empty() {
                self.entering.take_if(|(_, journey)| journey.id == event.id);
                if let Some((header, phase)) = header.and_then(|header| Some((header, self.phase(&header)?))) {
                    self.entering = Some((phase, Journey::new(event.id, header, Checkpoint::Before(Hook::Prerouting))));
                }
            }
            return true;
        }
        let Some((_, journey)) = self.entering.as_mut().filter(|(_, journey)| journey.id == event.id) else {
            return false;
        };
        journey.follow(event, header);
        match self.entering.take_if(|(_, journey)| journey.has_ended()) {
            Some((Phase::Request, journey)) => self.request = Some(journey),
            Some((_, journey)) if !self.reply().is_some_and(Journey::has_passed) => self.reply = Some(journey),
            _ => {}
        }
        true
    }

    pub(super) const fn request(&self) -> Option<&Journey> {
        self.request.as_ref()
    }

    pub(super) const fn reply(&self) -> Option<&Journey> {
        self.reply.as_ref()
    }

    /// Whether further events would not change the result.
    pub(super) fn is_complete(&self, wants_reply: bool) -> bool {
        self.request().is_some_and(|request| {
            request.dropped_by.is_some()
                || request.has_passed() && (!wants_reply || self.reply().is_some_and(Journey::has_ended))
        })
    }

    pub(super) fn record(&mut self, event: &TraceEvent) {
        let header = Header::parse(&event.network_header, &event.transport_header);
        self.request.iter_mut().chain(&mut self.reply).for_each(|journey| journey.follow_egress(event));
        if self.follow_ingress(event, header) {
            return;
        }
        let is_capturable = header.map(|header| self.phase(&header).is_some());
        let enters = event.record == TraceRecord::Selected(Checkpoint::Before(Hook::Prerouting));
        let is_in_transit = |journey: &&mut Journey| journey.id == event.id && !journey.has_ended() && !enters;
        if let Some(journey) = self.request.iter_mut().chain(&mut self.reply).find(is_in_transit) {
            journey.follow(event, header);
            journey.is_capturable = is_capturable.unwrap_or(journey.is_capturable);
            // For later packets, conntrack translates, and the rule before it is unrelated.
            let rule = self.request.as_mut().and_then(|request| request.translated_by.take());
            self.translating_rule = self.translating_rule.take().or(rule);
            return;
        }
        let (TraceRecord::Selected(checkpoint), Some(header)) = (&event.record, header) else { return };
        let slot = match header {
            _ if header.is_request_of(&self.flow) && header.ttl >= self.min_ttl => &mut self.request,
            // Retransmissions do not replace a reply that got through.
            _ if header.is_reply_of(&self.flow) && !self.reply().is_some_and(Journey::has_passed) => &mut self.reply,
            _ => return,
        };
        slot.insert(Journey::new(event.id, header, *checkpoint)).follow(event, None);
    }
}

/// The sequence number of an echo reply to `flow` that has made its way through this node.
pub(super) fn echo_reply(flow: &Flow, event: &TraceEvent) -> Option<u16> {
    // Kernels differ in which event of a chain without rules carries the headers.
    let (TraceRecord::Selected(checkpoint) | TraceRecord::Passed(checkpoint)) = &event.record else { return None };
    let has_passed = matches!(checkpoint, Checkpoint::After(Hook::Input | Hook::Postrouting));
    flow.echo_reply(&event.network_header, &event.transport_header).filter(|_| has_passed)
}

/// For fuzzing: records a netlink datagram from the table `own`, for a TCP probe from 10.32.0.2:61000. Returns whether it
/// held the probe.
#[must_use]
pub fn replay_trace_events(datagram: &[u8]) -> bool {
    let (client, server) = (([10, 32, 0, 2], 61_000).into(), ([10, 40, 0, 2], 80).into());
    let mut recorder = Recorder::new(Flow { protocol: Protocol::Tcp, client, server }, 0);
    for event in decoders::trace_events(datagram, "own") {
        recorder.record(&event);
        echo_reply(&recorder.flow, &event);
    }
    recorder.request().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTER: TraceRecord = TraceRecord::Selected(Checkpoint::Before(Hook::Prerouting));
    const LEAVE: TraceRecord = TraceRecord::Passed(Checkpoint::After(Hook::Postrouting));

    fn flow(server: &str) -> Flow {
        Flow { protocol: Protocol::Udp, client: "10.32.0.2:61000".parse().unwrap(), server: server.parse().unwrap() }
    }

    fn event(id: u32, record: TraceRecord, flow: Flow, ttl: u8) -> TraceEvent {
        let mut network_header = flow.encode(ttl, 0).unwrap();
        let transport_header = network_header.split_off(20);
        TraceEvent { id, record, network_header, transport_header, input: None, output: None }
    }

    fn drop_rule() -> TraceRecord {
        let (table, chain) = ("host".to_owned(), "forward".to_owned());
        TraceRecord::Rule { family: Some(TableFamily::Inet), table, chain, handle: Some(4), dropped: true }
    }

    #[test]
    fn follows_a_probe_through_nat_and_ignores_other_packets() {
        let (service, backend) = (flow("240.64.0.1:80"), flow("10.40.0.2:8080"));
        let mut recorder = Recorder::new(service, 0);
        for event in [event(1, ENTER, service, 64), event(2, drop_rule(), service, 64), event(1, LEAVE, backend, 63)] {
            recorder.record(&event);
        }
        // The VXLAN packet around the probe has the same ID.
        recorder.record(&event(1, drop_rule(), flow("192.0.2.1:6784"), 64));
        let request = recorder.request().unwrap();
        assert_eq!((request.first.destination, request.last.destination), (service.server, backend.server));
        assert!(request.dropped_by.is_none() && recorder.is_complete(false) && !recorder.is_complete(true));

        let reply = Flow { client: backend.server, server: backend.client, ..backend };
        [event(3, ENTER, reply, 64), event(3, drop_rule(), reply, 63)].iter().for_each(|event| recorder.record(event));
        assert!(recorder.is_complete(true) && recorder.reply().unwrap().dropped_by.is_some());
    }

    #[test]
    fn an_egress_drop_counts_only_until_another_packet_has_the_id() {
        let (probe, outer) =
            (flow("10.40.0.2:80"), Flow { client: "192.0.2.2:1".parse().unwrap(), ..flow("192.0.2.1:6784") });
        for is_reused in [false, true] {
            let (mut recorder, family) = (Recorder::new(probe, 0), Some(TableFamily::Netdev));
            [ENTER, LEAVE].into_iter().for_each(|record| recorder.record(&event(1, record, probe, 64)));
            if is_reused {
                recorder.record(&event(1, TraceRecord::Passed(Checkpoint::Before(Hook::Output)), outer, 64));
            }
            let rule = TraceRecord::Rule { family, table: "t".into(), chain: "c".into(), handle: None, dropped: true };
            recorder.record(&event(1, rule, probe, 64));
            assert_eq!(recorder.request().unwrap().has_passed(), is_reused);
        }
    }

    #[test]
    fn the_destination_ignores_the_probe_that_only_finds_the_route() {
        let flow = flow("10.40.0.2:80");
        let mut recorder = Recorder::new(flow, 2);
        recorder.record(&event(1, ENTER, flow, 1));
        assert!(recorder.request().is_none());
        recorder.record(&event(1, ENTER, flow, 63));
        assert!(recorder.request().is_some());
    }
}
