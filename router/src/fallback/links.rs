//! Moves the control link to a peer onto its TCP connection and back to UDP, and decides when the connection ends.
//! No I/O.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How long a connection stays after its last use. It spares a new one if UDP fails again at once.
const LINGER: Duration = Duration::from_secs(10);

/// The pause after the first dial of a control link, doubled up to 32 s.
const INITIAL_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF_EXPONENT: u32 = 4;

/// The control link to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    Missing,
    /// Over UDP, but its heartbeats have stopped.
    Silent,
    Udp,
    Tcp,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Dial a control link over the connection.
    DialTcp {
        is_retry: bool,
    },
    /// Dial a control link to this address. It replaces the one over TCP once it is up.
    DialUdp(SocketAddr),
    Close,
}

/// The state of one outbound connection.
pub(super) struct Usage {
    link: Link,
    used_at: Instant,
    dial_at: Instant,
    dials: u32,
}

impl Usage {
    pub(super) fn new(now: Instant) -> Self {
        Self { link: Link::Missing, used_at: now, dial_at: now, dials: 0 }
    }

    /// `udp` is the address at which the tunnel reaches the peer directly over UDP, if it does.
    pub(super) fn update(&mut self, now: Instant, link: Link, udp: Option<SocketAddr>) -> Option<Action> {
        if std::mem::replace(&mut self.link, link) != link {
            (self.dial_at, self.dials) = (now, 0);
        }
        if udp.is_none() || matches!(link, Link::Silent | Link::Tcp) {
            self.used_at = now;
        } else if now >= self.used_at + LINGER {
            return Some(Action::Close);
        }
        let dial = match link {
            Link::Missing | Link::Silent => Action::DialTcp { is_retry: self.dials > 0 },
            Link::Tcp => Action::DialUdp(udp?),
            Link::Udp => return None,
        };
        (now >= self.dial_at).then(|| {
            self.dial_at = now + INITIAL_BACKOFF * 2_u32.pow(self.dials.min(MAX_BACKOFF_EXPONENT));
            self.dials = self.dials.saturating_add(1);
            dial
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_returns_to_udp_before_the_connection_closes() {
        let (now, udp) = (Instant::now(), SocketAddr::from(([192, 0, 2, 1], 6783)));
        let mut usage = Usage::new(now);
        assert_eq!(usage.update(now, Link::Silent, None), Some(Action::DialTcp { is_retry: false }));
        assert_eq!(usage.update(now, Link::Silent, None), None);
        assert_eq!(usage.update(now + LINGER, Link::Tcp, None), None);
        assert_eq!(usage.update(now + LINGER * 2, Link::Tcp, Some(udp)), Some(Action::DialUdp(udp)));
        assert_eq!(usage.update(now + LINGER * 2, Link::Udp, Some(udp)), None);
        assert_eq!(usage.update(now + LINGER * 3, Link::Udp, Some(udp)), Some(Action::Close));
    }
}
