//! Datagrams that test whether this node's UDP port accepts unsolicited packets (RFC 5780, section 4.4).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

/// The first byte makes the tunnel pass the datagram on as control traffic.
const PREFIX: &[u8] = b"\x7fmeshwork netcheck";

/// Copies of each probe, in case of loss.
const COPIES: usize = 3;

pub(crate) type Token = [u8; 16];

/// The probes that this node waits for.
#[derive(Clone, Default)]
pub(crate) struct InboundProbes(Arc<Mutex<BTreeMap<Token, oneshot::Sender<()>>>>);

impl InboundProbes {
    /// Returns a new token, and a receiver that completes when a probe with it arrives.
    pub(crate) fn expect(&self) -> (Token, oneshot::Receiver<()>) {
        let (mut token, (sender, receiver)) = (Token::default(), oneshot::channel());
        crate::support::random::fill(&mut token);
        let mut expected = self.lock();
        expected.retain(|_, sender| !sender.is_closed());
        expected.insert(token, sender);
        (token, receiver)
    }

    /// Returns whether the datagram is a probe.
    pub(super) fn handle_datagram(&self, bytes: &[u8]) -> bool {
        let Some(token) = bytes.strip_prefix(PREFIX) else { return false };
        if let Some(sender) = self.lock().remove(token) {
            let _ = sender.send(());
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Token, oneshot::Sender<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends a probe from a new source port.
pub(crate) fn send(to: SocketAddr, token: Token) -> io::Result<()> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let (socket, probe) = (UdpSocket::bind((any, 0))?, [PREFIX, &token].concat());
    (0..COPIES).try_for_each(|_| socket.send_to(&probe, to).map(drop))
}
