//! Buffers initiations from peers that are not configured yet.
//!
//! Peers learn of a restarted node before it learns of them, and only one initiation survives a simultaneous open.
//! Dropping that one would stall traffic until its retry.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::drops::Drop;
use crate::proto::Machine;
use crate::session::peer::Endpoint;

/// Maximum buffered initiations. Each costs a Diffie-Hellman when reprocessed.
const MAX_BUFFERED: usize = 32;
/// The initiator has retried after this long.
const BUFFER_TIMEOUT: Duration = Duration::from_millis(500);

/// Recent initiations from unknown peers.
#[derive(Default)]
pub(crate) struct EarlyInitiations(VecDeque<(Instant, Endpoint, Box<[u8]>)>);

impl EarlyInitiations {
    /// Fails if an earlier initiation has waited in vain. The first is no drop, because every join begins with one.
    pub(crate) fn keep(&mut self, datagram: &[u8], from: Endpoint, now: Instant) -> Result<(), Drop> {
        let has_lost_one = self.0.len() >= MAX_BUFFERED
            || self.0.iter().any(|(at, earlier, _)| earlier.address == from.address && now >= *at + BUFFER_TIMEOUT);
        if self.0.len() >= MAX_BUFFERED {
            self.0.pop_front();
        }
        self.0.push_back((now, from, datagram.into()));
        if has_lost_one { Err(Drop::UnknownPeer) } else { Ok(()) }
    }
}

impl Machine {
    /// Reprocesses the buffered initiations after peers were added.
    pub(crate) fn answer_early(&mut self, now: Instant) {
        for (at, from, datagram) in std::mem::take(&mut self.early.0) {
            if now.saturating_duration_since(at) >= BUFFER_TIMEOUT {
                continue;
            }
            // An initiation that is buffered again keeps its original expiry.
            let buffered = self.early.0.len();
            if self.handle_handshake(&datagram, from, now).is_ok()
                && let Some((kept, ..)) = self.early.0.get_mut(buffered)
            {
                *kept = at;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::PathState;
    use crate::crypto::macs::INITIATION_LEN;
    use crate::proto::tests::two_nodes::{Faults, Pair};

    #[test]
    fn answers_buffered_initiation_once_peer_is_configured() {
        let mut pair = Pair::new(1, Faults::default());
        pair.introduce(0, false);
        pair.send(0);
        pair.run_ms(100);
        assert_eq!(pair.state(0), PathState::Handshaking);
        pair.introduce(1, false);
        pair.run_ms(11);
        assert_eq!(pair.state(0), PathState::Established);
        assert_eq!(
            pair.log.iter().filter(|datagram| datagram.len() == INITIATION_LEN).count(),
            1,
            "no retry was needed"
        );
    }

    #[test]
    fn buffer_is_bounded_and_expires() {
        let (mut early, now) = (EarlyInitiations::default(), Instant::now());
        let from = Endpoint { address: "192.0.2.1:6783".parse().unwrap(), source: None, label: None };
        assert_eq!(
            [now, now + BUFFER_TIMEOUT].map(|at| early.keep(&[1; 160], from, at)),
            [Ok(()), Err(Drop::UnknownPeer)]
        );
        assert_eq!((2..1000).filter(|_| early.keep(&[1; 160], from, now).is_err()).count(), 1000 - MAX_BUFFERED);
        assert_eq!(early.0.len(), MAX_BUFFERED);
        let mut pair = Pair::new(1, Faults::default());
        pair.nodes[0].machine.early = early;
        pair.nodes[0].machine.answer_early(now + BUFFER_TIMEOUT);
        assert!(pair.nodes[0].machine.early.0.is_empty());
    }
}
