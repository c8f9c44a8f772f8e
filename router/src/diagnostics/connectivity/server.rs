//! The server endpoint: completes TCP handshakes, echoes UDP and subscribes to a multicast group.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};
use std::{io, thread};

use meshwork_api::connectivity::{ECHO_PORT, EGRESS_DENIED_PORT, Family, INGRESS_DENIED_PORT};

use super::Participant;
use super::link::Link;
use crate::diagnostics::packet::{Body, IpPacket};

/// Unsolicited membership reports stand in for answers to queries. The first may precede the node's snooping on a new link.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Answers until it is dropped or its link is deleted.
pub(crate) struct ServerThread {
    _running: mpsc::Sender<Infallible>,
}

impl ServerThread {
    pub(crate) fn start(mut link: Link, participant: Participant, addresses: Vec<IpAddr>) -> io::Result<Self> {
        let (running, stopped) = mpsc::channel();
        let server = Server { participant, addresses };
        thread::Builder::new().name("test-server".to_owned()).spawn(move || {
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                if let Err(error) = server.serve(&mut link) {
                    // Expected when the test ends. Otherwise the checks fail and name this node.
                    tracing::debug!(%error, "the link of a connectivity test server failed");
                    thread::sleep(REPORT_INTERVAL);
                }
            }
        })?;
        Ok(Self { _running: running })
    }
}

pub(super) struct Server {
    pub(super) participant: Participant,
    pub(super) addresses: Vec<IpAddr>,
}

impl Server {
    /// Serves for one [`REPORT_INTERVAL`].
    fn serve(&self, link: &mut Link) -> io::Result<()> {
        for address in &self.addresses {
            let group = self.participant.group(Family::of(*address));
            link.send(&IpPacket {
                source: (*address, 0).into(),
                destination: (group, 0).into(),
                body: Body::MembershipReport,
            })?;
        }
        let deadline = Instant::now() + REPORT_INTERVAL;
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            if let Some(reply) = link.receive(remaining)?.and_then(|packet| self.respond(&packet)) {
                link.send(&reply)?;
            }
        }
        Ok(())
    }

    /// The denied ports answer too, so that only a policy can block them.
    pub(super) fn respond(&self, packet: &IpPacket) -> Option<IpPacket> {
        let (to, port) = (packet.destination.ip(), packet.destination.port());
        let own = Family::of(to).find(&self.addresses)?;
        let body = match (&packet.body, port) {
            (Body::Syn { sequence, .. }, ECHO_PORT | INGRESS_DENIED_PORT | EGRESS_DENIED_PORT) if to == own => {
                Body::SynAck { sequence: 0, acknowledged: sequence.wrapping_add(1) }
            }
            // Two servers must not echo each other forever.
            (Body::Udp(payload), ECHO_PORT) if packet.source.port() != ECHO_PORT => Body::Udp(inverted(payload)),
            _ => return None,
        };
        let is_addressed = to == own || to == self.participant.group(Family::of(to));
        is_addressed.then(|| IpPacket { source: SocketAddr::new(own, port), ..packet.reply(body) })
    }
}

/// The payload of the reply to a UDP echo. It differs from the request, so that a capture can tell the directions apart.
pub(super) fn inverted(payload: &[u8]) -> Vec<u8> {
    payload.iter().map(|byte| !byte).collect()
}
