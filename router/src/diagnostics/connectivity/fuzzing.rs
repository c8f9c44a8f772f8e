//! Entry points for fuzzing the packets that test endpoints receive.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use meshwork_api::connectivity::ECHO_PORT;
use meshwork_wire::PeerId;

use super::Participant;
use super::link::TTL;
use super::round::{Exchange, Request, Round};
use super::server::Server;
use crate::diagnostics::packet::{Body, IpPacket};

const ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(10, 32, 0, 2)), IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 2))];

fn exchanges() -> Vec<Exchange> {
    let of_family = |address: IpAddr| {
        let name = Request::Resolve("web.mesh.local".to_owned(), address);
        [Request::Connect, Request::Echo(vec![1; 8]), Request::Ping(vec![1; 8]), name]
            .map(|request| Exchange::new(address, (address, ECHO_PORT), request))
    };
    ADDRESSES.into_iter().flat_map(of_family).collect()
}

/// Gives an IP packet to a server and to a client with pending requests. Returns the server's reply.
#[must_use]
pub fn receive(bytes: &[u8]) -> Option<Vec<u8>> {
    let (packet, mut exchanges) = (IpPacket::decode(bytes)?, exchanges());
    let mut round = Round::new(&mut exchanges);
    round.requests(&mut (40_000..50_000));
    round.receive(&packet);
    let server = Server { participant: Participant { test: 1, node: PeerId([1; 16]) }, addresses: ADDRESSES.into() };
    server.respond(&packet)?.encode(TTL)
}

/// Requests of every kind, and replies to them.
#[must_use]
pub fn packets() -> Vec<Vec<u8>> {
    let requests = Round::new(&mut exchanges()).requests(&mut (40_000..50_000));
    let with_reply = |request: IpPacket| {
        let reply = request.reply(match request.body.clone() {
            Body::Syn { sequence, .. } => Body::SynAck { sequence: 0, acknowledged: sequence },
            Body::EchoRequest(payload) => Body::EchoReply(payload),
            other => other,
        });
        [request, reply]
    };
    requests.into_iter().flat_map(with_reply).filter_map(|packet| packet.encode(TTL)).collect()
}
