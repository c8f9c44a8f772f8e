//! Reduces a node's trace events to the path of the latest probe and of its reply.

use meshwork_sys::netlink::{Checkpoint, Hook, TableFamily, TraceEvent, TraceRecord, decoders};

use super::flow::{Flow, Header};
use crate::datapath::kernel::POLICY_TABLE;
use crate::diagnostics::packet::Protocol;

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
    pub(super) dropped_by: Option<DroppingRule>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DroppingRule {
    pub(super) family: TableFamily,
    pub(super) table: String,
    pub(super) chain: String,
    /// `None` for the chain's policy.
    pub(super) handle: Option<u64>,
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
        }
    }

    /// Whether the packet left the node or reached its sockets.
    pub(super) const fn has_passed(&self) -> bool {
        matches!(self.reached, Checkpoint::After(Hook::Input | Hook::Postrouting))
    }

    /// If this stays false, the packet was lost outside nftables.
    pub(super) const fn has_ended(&self) -> bool {
        self.has_passed() || self.dropped_by.is_some()
    }

    fn follow(&mut self, event: &TraceEvent, header: Option<Header>) {
        self.last = header.unwrap_or(self.last);
        (self.input, self.output) = (self.input.or(event.input), event.output.or(self.output));
        match &event.record {
            TraceRecord::Selected(checkpoint) | TraceRecord::Passed(checkpoint) => self.reached = *checkpoint,
            TraceRecord::Rule { family, table, chain, handle, dropped } => {
                self.met_policy |= table == POLICY_TABLE;
                self.dropped_by = family.filter(|_| *dropped).map(|family| DroppingRule {
                    family,
                    table: table.clone(),
                    chain: chain.clone(),
                    handle: *handle,
                });
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct Recorder {
    flow: Flow,
    /// Probes with a lower TTL are ignored.
    min_ttl: u8,
    request: Option<Journey>,
    reply: Option<Journey>,
}

impl Recorder {
    pub(super) const fn new(flow: Flow, min_ttl: u8) -> Self {
        Self { flow, min_ttl, request: None, reply: None }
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
        let enters = event.record == TraceRecord::Selected(Checkpoint::Before(Hook::Prerouting));
        let is_in_transit = |journey: &&mut Journey| journey.id == event.id && !journey.has_ended() && !enters;
        if let Some(journey) = self.request.iter_mut().chain(&mut self.reply).find(is_in_transit) {
            return journey.follow(event, header);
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
    fn the_destination_ignores_the_probe_that_only_finds_the_route() {
        let flow = flow("10.40.0.2:80");
        let mut recorder = Recorder::new(flow, 2);
        recorder.record(&event(1, ENTER, flow, 1));
        assert!(recorder.request().is_none());
        recorder.record(&event(1, ENTER, flow, 63));
        assert!(recorder.request().is_some());
    }
}
