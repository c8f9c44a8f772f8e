//! The numbered echoes with which a client measures loss.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use super::link::Link;
use super::server::inverted;
use crate::diagnostics::loss::Echo;
use crate::diagnostics::packet::{Body, IpPacket};

/// One flow of UDP echoes to a server endpoint, or of ICMP echoes to a node.
pub(super) struct EchoFlow<'a> {
    pub(super) link: &'a mut Link,
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
    /// [`Body::Udp`] or [`Body::EchoRequest`].
    pub(super) body: fn(Vec<u8>) -> Body,
}

impl Echo for EchoFlow<'_> {
    type Error = io::Error;

    fn send(&mut self, number: u16) -> io::Result<()> {
        let body = (self.body)(number.to_be_bytes().into());
        self.link.send(&IpPacket { source: self.source, destination: self.destination, body })
    }

    fn receive(&mut self, timeout: Duration) -> io::Result<Option<u16>> {
        let is_reply = |packet: &IpPacket| (packet.source, packet.destination) == (self.destination, self.source);
        let payload = match self.link.receive(timeout)?.filter(is_reply).map(|packet| packet.body) {
            Some(Body::Udp(payload)) => inverted(&payload),
            Some(Body::EchoReply(payload)) => payload,
            _ => return Ok(None),
        };
        Ok(payload.try_into().ok().map(u16::from_be_bytes))
    }
}
