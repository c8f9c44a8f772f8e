//! The link model: each frame's arrival time and size on the wire.
//!
//! Like QUIC, a link has a reliable ordered stream and unreliable datagrams. Stream frames are split into packets with
//! [`DATAGRAM_OVERHEAD`] each, and a lost packet blocks the stream until it is retransmitted. Datagrams are
//! acknowledged, with the same loss rate. Stream acknowledgements are not modelled.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use meshwork_gossip::{ActivityMonitor, PooledFrame};

use crate::random::Random;

/// IP, UDP and QUIC headers with their tag, in bytes.
pub const DATAGRAM_OVERHEAD: u64 = 60;

/// Bytes of a frame that one datagram carries.
const DATAGRAM_PAYLOAD: u64 = 1200;

/// Size of a stream frame's length prefix.
const FRAME_LENGTH: u64 = 4;

/// Acknowledgement size without headers.
const ACKNOWLEDGEMENT: usize = 6;

/// The delayed acknowledgement timer (RFC 9000, 13.2.1).
const ACKNOWLEDGEMENT_DELAY: Duration = Duration::from_millis(25);

/// Minimum retransmission timeout.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// Link conditions.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    /// One-way latency.
    pub latency: Duration,
    /// Maximum extra delay of a datagram, which causes reordering.
    pub jitter: Duration,
    /// Lost datagrams per 10,000.
    pub loss: u32,
    /// Duplicated unreliable datagrams per 10,000.
    pub duplicates: u32,
}

impl Default for Conditions {
    fn default() -> Self {
        let (latency, jitter) = (Duration::from_millis(5), Duration::from_millis(3));
        Self { latency, jitter, loss: 0, duplicates: 0 }
    }
}

/// A frame's size on the wire and its arrival time.
pub(crate) struct Transmission {
    pub(crate) bytes: u64,
    /// `None` if it is lost.
    pub(crate) arrives: Option<Instant>,
}

/// A frame in flight.
#[derive(Debug, Clone)]
pub(crate) struct Packet {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) connection: u64,
    pub(crate) reliable: bool,
    pub(crate) frame: PooledFrame,
    /// Bytes of the frame.
    pub(crate) length: usize,
}

/// One direction of a connection, at the sending side.
#[derive(Debug)]
pub(crate) struct End {
    /// Which connection this end uses.
    pub(crate) connection: u64,
    /// Arrival time of the last stream frame, which preserves ordering.
    pub(crate) last: Instant,
    /// Stream frames waiting for a cut to heal.
    pub(crate) held: VecDeque<Packet>,
    /// Time of the last received packet.
    pub(crate) heard: Instant,
    /// Number of acknowledgements received.
    pub(crate) acknowledged: u64,
    pub(crate) activity: ActivityMonitor,
    /// This end dialled.
    pub(crate) dialled: bool,
    /// The link is configured on the initiator.
    pub(crate) named: bool,
    /// The remote end was admitted because it had no other link.
    pub(crate) alone: bool,
}

impl End {
    pub(crate) const fn new(connection: u64, now: Instant) -> Self {
        let held = VecDeque::new();
        let activity = ActivityMonitor::new(now, 0);
        let heard = now;
        let (dialled, named, alone) = (false, false, false);
        Self { connection, last: now, held, heard, acknowledged: 0, activity, dialled, named, alone }
    }
}

impl Conditions {
    /// Models a stream frame sent at `leaves`, whose predecessor arrives at `last`.
    pub(crate) fn stream(&self, random: &mut Random, leaves: Instant, last: Instant, length: usize) -> Transmission {
        let payload = length as u64 + FRAME_LENGTH;
        let datagrams = payload.div_ceil(DATAGRAM_PAYLOAD);
        let (mut bytes, mut penalty) = (payload + datagrams * DATAGRAM_OVERHEAD, Duration::ZERO);
        for _ in 0..datagrams {
            let mut late = Duration::ZERO;
            while random.chance(self.loss) {
                late += RETRANSMISSION.max(self.latency * 2);
                bytes += payload.min(DATAGRAM_PAYLOAD) + DATAGRAM_OVERHEAD;
            }
            penalty = penalty.max(late);
        }
        Transmission { bytes, arrives: Some((leaves + self.latency + penalty).max(last)) }
    }

    /// Models an unreliable datagram.
    pub(crate) fn datagram(&self, random: &mut Random, leaves: Instant, length: usize) -> Transmission {
        let bytes = length as u64 + DATAGRAM_OVERHEAD;
        let lost = random.chance(self.loss);
        let arrives = (!lost).then(|| leaves + self.latency + self.late(random));
        Transmission { bytes, arrives }
    }

    /// Models the transport's acknowledgement of a datagram.
    pub(crate) fn acknowledgement(&self, random: &mut Random, now: Instant) -> Transmission {
        self.datagram(random, now + ACKNOWLEDGEMENT_DELAY, ACKNOWLEDGEMENT)
    }

    /// Returns a random jitter.
    pub(crate) fn late(&self, random: &mut Random) -> Duration {
        let most = u64::try_from(self.jitter.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(if most == 0 { 0 } else { random.below(most) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_stay_ordered_and_retransmit() {
        let (start, mut random) = (Instant::now(), Random::new(1));
        let conditions = Conditions { latency: Duration::from_millis(50), loss: 5000, ..Conditions::default() };
        let (mut last, mut late) = (start, 0);
        for _ in 0..100 {
            let delivery = conditions.stream(&mut random, start, last, 100);
            let arrives = delivery.arrives.expect("a stream loses nothing");
            assert!(arrives >= last && delivery.bytes >= 164);
            late += u32::from(delivery.bytes > 164);
            last = arrives;
        }
        assert!((20..80).contains(&late) && last >= start + Duration::from_millis(250));
    }

    #[test]
    fn a_long_frame_costs_a_header_for_each_datagram() {
        let conditions = Conditions::default();
        let delivery = conditions.stream(&mut Random::new(1), Instant::now(), Instant::now(), 3000);
        assert_eq!(delivery.bytes, 3004 + 3 * DATAGRAM_OVERHEAD);
    }
}
