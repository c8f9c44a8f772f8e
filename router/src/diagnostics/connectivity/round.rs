//! Exchanges that a client repeats until they are answered (sans-I/O).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use hickory_server::proto::op::{Message, Query};
use hickory_server::proto::rr::{Name, RecordType};

use super::server::inverted;
use crate::diagnostics::packet::{Body, IpPacket};

/// What a client sends, and what it accepts as the answer.
#[derive(Debug, Clone)]
pub(super) enum Request {
    /// A TCP handshake.
    Connect,
    /// A UDP echo.
    Echo(Vec<u8>),
    /// A UDP echo to a multicast group, which this address must answer.
    GroupEcho(Vec<u8>, IpAddr),
    /// An ICMP echo.
    Ping(Vec<u8>),
    /// A DNS query whose answer must contain the address.
    Resolve(String, IpAddr),
}

#[derive(Debug, Clone)]
pub(super) struct Exchange {
    source: IpAddr,
    destination: SocketAddr,
    request: Request,
    /// With 0, the request is sent only while other exchanges are pending.
    needed: u32,
    answers: u32,
    /// The latest reply that was not the expected answer.
    rejection: Option<String>,
}

impl Exchange {
    pub(super) fn new(source: IpAddr, destination: impl Into<SocketAddr>, request: Request) -> Self {
        Self { source, destination: destination.into(), request, needed: 1, answers: 0, rejection: None }
    }

    pub(super) fn needing(self, needed: u32) -> Self {
        Self { needed, ..self }
    }

    pub(super) const fn is_answered(&self) -> bool {
        self.answers > 0
    }

    const fn is_pending(&self) -> bool {
        self.answers < self.needed
    }

    /// What happened, as an error if answers are missing.
    pub(super) fn outcome(&self) -> Result<String, String> {
        let (from, to) = (self.source, self.destination);
        let what = match &self.request {
            Request::Connect => format!("TCP handshake from {from} to {to}"),
            Request::Echo(payload) | Request::GroupEcho(payload, _) => {
                format!("UDP echo of {} bytes from {from} to {to}", payload.len() + udp_overhead(from))
            }
            Request::Ping(_) => format!("ICMP echo from {from} to {}", to.ip()),
            Request::Resolve(name, _) => format!("query for {name} at {}", to.ip()),
        };
        match (self.is_pending(), &self.rejection) {
            (false, _) => Ok(what),
            (true, Some(rejection)) => Err(format!("{what}: {rejection}")),
            (true, None) if self.is_answered() => Err(format!("{what}: most packets were lost")),
            (true, None) => Err(format!("{what}: no reply")),
        }
    }

    fn packet(&self, port: u16) -> Option<IpPacket> {
        let body = match &self.request {
            Request::Connect => Body::Syn { sequence: u32::from(port) << 16, payload: Vec::new() },
            Request::Echo(payload) | Request::GroupEcho(payload, _) => Body::Udp(payload.clone()),
            Request::Ping(payload) => Body::EchoRequest(payload.clone()),
            Request::Resolve(name, expected) => Body::Udp(query(name, *expected)?),
        };
        Some(IpPacket { source: (self.source, port).into(), destination: self.destination, body })
    }

    /// `None` if the packet is no reply to this exchange.
    fn judge(&self, packet: &IpPacket) -> Option<Result<(), String>> {
        let responder = if let Request::GroupEcho(_, member) = self.request { member } else { self.destination.ip() };
        if packet.source != SocketAddr::new(responder, self.destination.port()) {
            return None;
        }
        let intact = |is_intact: bool| if is_intact { Ok(()) } else { Err("the reply was altered".to_owned()) };
        Some(match (&self.request, &packet.body) {
            (Request::Connect, Body::SynAck { .. }) => Ok(()),
            (Request::Connect, Body::Reset { .. }) => Err("connection refused".to_owned()),
            (Request::Echo(sent) | Request::GroupEcho(sent, _), Body::Udp(echoed)) => intact(inverted(sent) == *echoed),
            (Request::Ping(sent), Body::EchoReply(echoed)) => intact(sent == echoed),
            (Request::Resolve(_, expected), Body::Udp(response)) => contains_address(response, *expected),
            _ => return None,
        })
    }
}

/// Bytes of the IP and UDP headers.
pub(super) const fn udp_overhead(address: IpAddr) -> usize {
    if address.is_ipv4() { 28 } else { 48 }
}

fn query(name: &str, expected: IpAddr) -> Option<Vec<u8>> {
    let kind = if expected.is_ipv4() { RecordType::A } else { RecordType::AAAA };
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(format!("{name}.")).ok()?, kind));
    message.to_vec().ok()
}

fn contains_address(response: &[u8], expected: IpAddr) -> Result<(), String> {
    let message = Message::from_vec(response).map_err(|_| "the response is malformed".to_owned())?;
    match message.answers.iter().any(|record| record.data.ip_addr() == Some(expected)) {
        true => Ok(()),
        false => Err(format!("the response ({}) does not contain {expected}", message.metadata.response_code)),
    }
}

/// Exchanges that run together.
pub(super) struct Round<'a> {
    exchanges: Vec<&'a mut Exchange>,
    /// The exchange of each unanswered request, by client port. A late reply to an earlier attempt still counts.
    in_flight: BTreeMap<u16, usize>,
    /// Each exchange's number of answers when the current attempt began.
    answers_before: Vec<u32>,
}

impl<'a> Round<'a> {
    pub(super) fn new(exchanges: impl IntoIterator<Item = &'a mut Exchange>) -> Self {
        Self { exchanges: exchanges.into_iter().collect(), in_flight: BTreeMap::new(), answers_before: Vec::new() }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.exchanges.iter().all(|exchange| !exchange.is_pending())
    }

    /// Begins an attempt. Each request has a new port, so that no conntrack entry of an earlier one decides its fate.
    pub(super) fn requests(&mut self, ports: &mut impl Iterator<Item = u16>) -> Vec<IpPacket> {
        self.answers_before = self.exchanges.iter().map(|exchange| exchange.answers).collect();
        let due =
            self.exchanges.iter().enumerate().filter(|(_, exchange)| exchange.is_pending() || exchange.needed == 0);
        let requests = due.zip(ports).filter_map(|((index, exchange), port)| {
            self.in_flight.insert(port, index);
            exchange.packet(port)
        });
        requests.collect()
    }

    /// Whether every pending exchange has been answered during this attempt.
    pub(super) fn is_attempt_answered(&self) -> bool {
        let mut exchanges = self.exchanges.iter().zip(&self.answers_before);
        exchanges.all(|(exchange, before)| !exchange.is_pending() || exchange.answers > *before)
    }

    /// Handles a packet. Returns the reset that closes a TCP connection.
    pub(super) fn receive(&mut self, packet: &IpPacket) -> Option<IpPacket> {
        let port = packet.destination.port();
        let exchange = self.exchanges.get_mut(*self.in_flight.get(&port)?)?;
        match exchange.judge(packet)? {
            Ok(()) => exchange.answers += 1,
            Err(rejection) => exchange.rejection = Some(rejection),
        }
        self.in_flight.remove(&port);
        let Body::SynAck { acknowledged, .. } = packet.body else { return None };
        Some(packet.reply(Body::Reset { sequence: acknowledged }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exchange(request: Request) -> Exchange {
        Exchange::new([10, 32, 0, 2].into(), ([10, 32, 4, 2], 7), request)
    }

    #[test]
    fn a_late_reply_counts_once_and_only_from_the_destination() {
        let mut connect = exchange(Request::Connect).needing(2);
        let (mut round, mut ports) = (Round::new([&mut connect]), 40_000..50_000);
        let [first, second] =
            [(); 2].map(|()| round.requests(&mut ports)[0].reply(Body::SynAck { sequence: 0, acknowledged: 9 }));
        assert_eq!(round.receive(&IpPacket { source: ([10, 32, 4, 3], 7).into(), ..first.clone() }), None);
        assert!(!round.is_attempt_answered());
        assert_eq!(round.receive(&first).map(|reset| reset.body), Some(Body::Reset { sequence: 9 }));
        round.receive(&first);
        assert!(round.is_attempt_answered() && !round.is_complete());
        round.receive(&second);
        assert!(round.is_complete());
    }

    #[test]
    fn a_wrong_reply_is_the_reported_cause() {
        let name = Request::Resolve("web.mesh.local".to_owned(), [10, 32, 4, 2].into());
        for (request, reply, cause) in [
            (Request::Connect, Body::Reset { sequence: 0 }, "connection refused"),
            (Request::Echo(vec![1]), Body::Udp(vec![1]), "altered"),
            (name.clone(), Body::Udp(vec![1]), "malformed"),
            (name, Body::Udp(query("web.mesh.local", [0; 4].into()).unwrap()), "does not contain 10.32.4.2"),
        ] {
            let mut exchange = exchange(request);
            let mut round = Round::new([&mut exchange]);
            let request = round.requests(&mut (40_000..50_000)).remove(0);
            round.receive(&request.reply(reply));
            assert!(exchange.outcome().is_err_and(|error| error.contains(cause)), "{cause}");
        }
    }
}
