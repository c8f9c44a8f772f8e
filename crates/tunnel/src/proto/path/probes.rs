//! In-session probes, which measure round-trip time and loss and report reflexive addresses.

use std::collections::VecDeque;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use crate::header::{Header, PacketType};
use crate::lane::FLAG_LANE_PORT;
use crate::session::Session;
use crate::session::peer::Endpoint;

const REQUEST: u8 = 1;
const REPLY: u8 = 2;
/// Marks an extended request or reply. Older versions ignore it.
const EXTENDED: u8 = 1;
/// Marks an extended request on an inactive path.
const EXTENDED_TRIAL: u8 = 3;
/// Offset of the byte that marks a request from a lane's source port. Older versions take it for padding.
const LANE_PORT_AT: usize = 10;
/// Length of a request or basic reply.
const BASIC_LEN: usize = 16;
/// Length of an extended reply.
const EXTENDED_LEN: usize = 48;

/// The timeout until the round-trip time is known.
const INITIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Bounds of the timeout, which is four round trips. The minimum allows for scheduling delays, and the maximum gives way
/// to two round trips on a slower path.
const TIMEOUT_BOUNDS: [Duration; 2] = [Duration::from_millis(150), Duration::from_secs(2)];
/// Maximum outstanding probes per path, and as many that timed out: enough for a trial on a slow path.
const MAX_OPEN: usize = 64;
/// Minimum samples for a reliable loss estimate.
const MIN_LOSS_SAMPLES: u32 = 16;
/// Samples per minimum-RTT window: a few seconds on an active path.
const RTT_WINDOW: u32 = 16;
/// A later reply comes from a peer that was suspended, and says nothing about the path.
const MAX_RTT: Duration = Duration::from_secs(10);
/// Above this round-trip time, a much lower sample means that a queue has drained.
const DRAINED_RTT: Duration = Duration::from_millis(50);
/// Size of the loss window.
const LOSS_WINDOW: u32 = 32;

/// A parsed probe request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProbeRequest {
    pub(crate) token: u64,
    /// An extended reply is requested.
    pub(crate) all: bool,
    /// The probe is not on the sender's active path.
    pub(crate) is_trial: bool,
    /// The probe comes from a port that only sends.
    from_lane_port: bool,
}

impl ProbeRequest {
    /// The encrypted reply to a request that came from `from`, and its destination.
    pub(crate) fn reply(self, session: &Session, from: Endpoint) -> Option<(Endpoint, Vec<u8>)> {
        let to = if self.from_lane_port { session.peer.path.load().as_ref()?.endpoint } else { from };
        let (received, next) = session.progress();
        let report = ProbeReport {
            seen: (from.label.is_none() && !from.is_stream()).then_some(from.address),
            received,
            next,
            lanes: true,
            is_untranslated: false,
        };
        Some((to, session.seal_to_vec(PacketType::Probe, &encode_reply(self.token, self.all.then_some(report)))?))
    }
}

/// Encodes a request for a lane's source port, padded to `length`.
pub(crate) fn port_request(token: u64, length: usize) -> Vec<u8> {
    let mut bytes = request(token, length, true);
    bytes[LANE_PORT_AT] = 1;
    bytes
}

/// Encodes a request, padded to `length`.
pub(crate) fn request(token: u64, length: usize, is_trial: bool) -> Vec<u8> {
    let mark = if is_trial { EXTENDED_TRIAL } else { EXTENDED };
    let mut bytes = [&[REQUEST][..], &token.to_be_bytes(), &[mark]].concat();
    bytes.resize(length.max(BASIC_LEN), 0);
    bytes
}

/// Parses a request.
pub(crate) fn read_request(plaintext: &[u8]) -> Option<ProbeRequest> {
    let (token, mark, rest) = read(REQUEST, plaintext)?;
    let all = matches!(mark, EXTENDED | EXTENDED_TRIAL);
    let from_lane_port = plaintext.get(LANE_PORT_AT) == Some(&1);
    (all || rest.is_empty()).then_some(ProbeRequest { token, all, is_trial: mark == EXTENDED_TRIAL, from_lane_port })
}

/// Whether this packet arrived on its sender's active path.
pub(crate) fn is_on_active_path(header: Header, plaintext: &[u8]) -> bool {
    match header.kind {
        PacketType::Data => header.flags & FLAG_LANE_PORT == 0,
        PacketType::Probe => read_request(plaintext).is_some_and(|request| !request.is_trial),
        // Circuit signalling uses direct paths regardless of the active one.
        PacketType::Word => false,
        _ => true,
    }
}

/// The contents of an extended reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ProbeReport {
    /// The request's source address. `None` on a relayed path or a stream.
    pub(crate) seen: Option<SocketAddr>,
    /// Packets received in this session.
    pub(crate) received: u64,
    /// The highest counter received, plus one.
    pub(crate) next: u64,
    /// The peer supports lanes, and copies congestion marks to inner packets.
    pub(crate) lanes: bool,
    /// Not on the wire: the reply arrived at the IP address in `seen`, so this node is not behind NAT.
    pub(crate) is_untranslated: bool,
}

/// Encodes a reply.
fn encode_reply(token: u64, report: Option<ProbeReport>) -> Vec<u8> {
    let mut bytes = [&[REPLY][..], &token.to_be_bytes(), &[report.map_or(0, |_| EXTENDED)]].concat();
    if let Some(ProbeReport { seen, received, next, lanes, .. }) = report {
        let (address, port) = seen.map_or((Ipv6Addr::UNSPECIFIED, 0), |seen| match seen {
            SocketAddr::V4(v4) => (v4.ip().to_ipv6_mapped(), v4.port()),
            SocketAddr::V6(v6) => (*v6.ip(), v6.port()),
        });
        bytes.extend(address.octets());
        bytes.extend(port.to_be_bytes());
        bytes.extend([received, next].iter().flat_map(|number| number.to_be_bytes()));
        bytes.push(lanes.into());
    }
    bytes.resize(if report.is_some() { EXTENDED_LEN } else { BASIC_LEN }, 0);
    bytes
}

/// Parses a reply into its token and optional report.
pub(crate) fn read_reply(plaintext: &[u8]) -> Option<(u64, Option<ProbeReport>)> {
    let (token, mark, _) = read(REPLY, plaintext)?;
    match (mark == EXTENDED, plaintext.len()) {
        (false, BASIC_LEN) => Some((token, None)),
        (true, EXTENDED_LEN) => Some((token, Some(read_report(plaintext)?))),
        _ => None,
    }
}

fn read_report(plaintext: &[u8]) -> Option<ProbeReport> {
    let number = |at: usize| plaintext.get(at..)?.first_chunk().copied().map(u64::from_be_bytes);
    let address = Ipv6Addr::from(*plaintext.get(10..)?.first_chunk::<16>()?);
    let port = u16::from_be_bytes(*plaintext.get(26..)?.first_chunk()?);
    let seen = (port > 0).then(|| SocketAddr::new(address.to_canonical(), port));
    Some(ProbeReport {
        seen,
        received: number(28)?,
        next: number(36)?,
        lanes: plaintext.get(44)? & 1 != 0,
        is_untranslated: false,
    })
}

/// Parses the token and marker, and returns the bytes beyond the minimum length.
fn read(kind: u8, plaintext: &[u8]) -> Option<(u64, u8, &[u8])> {
    let (short, rest) = plaintext.split_first_chunk::<BASIC_LEN>()?;
    let &[found, a, b, c, d, e, f, g, h, mark, ..] = short;
    (found == kind).then_some((u64::from_be_bytes([a, b, c, d, e, f, g, h]), mark, rest))
}

/// An outstanding probe.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PendingProbe {
    token: u64,
    pub(crate) sent: Instant,
    /// The packet size being tested, or 0 for a short probe.
    pub(crate) length: usize,
    /// It has timed out, and was counted as lost.
    pub(crate) is_late: bool,
}

/// Probe state and statistics of one path.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    open: VecDeque<PendingProbe>,
    /// Probes that timed out.
    late: VecDeque<PendingProbe>,
    /// One bit per short probe, newest lowest, set if lost.
    outcomes: u32,
    outcome_count: u32,
    rtt: Option<Duration>,
    /// Minimum RTT of the current and previous windows, which excludes scheduling delays.
    min_rtt: [Option<Duration>; 2],
    /// The lowest sample of all, which excludes queueing.
    floor: Option<Duration>,
    samples: u32,
    jitter: Duration,
    /// Send time and RTT of the newest answered probe.
    newest: Option<(Instant, Duration)>,
    /// The time of the last reply.
    answered: Option<Instant>,
}

impl Probes {
    pub(crate) fn record_sent(&mut self, token: u64, length: usize, now: Instant) {
        while self.open.len() >= MAX_OPEN {
            self.open.pop_front();
        }
        self.open.push_back(PendingProbe { token, sent: now, length, is_late: false });
    }

    /// Records a reply and returns its probe, if it was sent here. A late reply counts too, because the timeout could
    /// not otherwise grow with the round-trip time.
    pub(crate) fn handle_probe_reply(&mut self, token: u64, now: Instant) -> Option<PendingProbe> {
        let take = |probes: &mut VecDeque<PendingProbe>| {
            let place = probes.iter().position(|probe| probe.token == token)?;
            probes.remove(place)
        };
        let probe = take(&mut self.open).or_else(|| take(&mut self.late))?;
        match (probe.length, probe.is_late) {
            (0, true) => self.outcomes &= self.outcomes.saturating_sub(1),
            (0, false) => self.note_outcome(false),
            _ => {}
        }
        let sample = now.saturating_duration_since(probe.sent);
        if sample > MAX_RTT {
            return None;
        }
        self.record_rtt(sample, probe.is_late);
        self.newest = self.newest.max(Some((probe.sent, sample)));
        self.answered = Some(now);
        Some(probe)
    }

    /// Smooths with the gains of RFC 6298 and RFC 3550. A queue that fills or drains changes the round-trip time faster
    /// than those can follow, so such a sample replaces the average.
    fn record_rtt(&mut self, sample: Duration, is_late: bool) {
        let rtt = self.rtt.unwrap_or(sample);
        let has_drained = rtt > DRAINED_RTT && sample < rtt / 4;
        self.jitter = (self.jitter * 15 + sample.abs_diff(rtt)) / 16;
        self.rtt = Some(if is_late || has_drained { sample } else { (rtt * 7 + sample) / 8 });
        self.floor = Some(self.floor.map_or(sample, |floor| floor.min(sample)));
        if self.samples.is_multiple_of(RTT_WINDOW) {
            self.min_rtt = [None, self.min_rtt[0]];
        }
        self.samples = self.samples.wrapping_add(1);
        self.min_rtt[0] = Some(self.min_rtt[0].map_or(sample, |min_rtt| min_rtt.min(sample)));
    }

    /// Removes and returns one timed-out probe.
    pub(crate) fn expire(&mut self, now: Instant) -> Option<PendingProbe> {
        let timeout = self.timeout();
        let lost = self.open.pop_front_if(|open| now.saturating_duration_since(open.sent) >= timeout)?;
        if lost.length == 0 {
            self.note_outcome(true);
        }
        if self.late.len() >= MAX_OPEN {
            self.late.pop_front();
        }
        self.late.push_back(PendingProbe { is_late: true, ..lost });
        Some(lost)
    }

    /// When the oldest outstanding probe times out.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.open.front().map(|open| open.sent + self.timeout())
    }

    /// The probe timeout.
    pub(crate) fn timeout(&self) -> Duration {
        let [min, max] = TIMEOUT_BOUNDS;
        self.expected_rtt().map_or(INITIAL_TIMEOUT, |rtt| (rtt * 4).clamp(min, max).max(rtt * 2))
    }

    /// The round-trip time that timers should expect: the average, or the newest sample while a queue grows.
    pub(crate) fn expected_rtt(&self) -> Option<Duration> {
        self.rtt.max(self.newest.map(|(_, sample)| sample))
    }

    /// The part of `rtt` that this path has been seen to do without.
    pub(crate) fn queueing(&self, rtt: Duration) -> Duration {
        self.floor.map_or(Duration::ZERO, |floor| rtt.saturating_sub(floor))
    }

    /// Whether a probe sent at or after `since` was answered.
    pub(crate) fn has_answered(&self, since: Instant) -> bool {
        self.newest.is_some_and(|(sent, _)| sent >= since)
    }

    pub(crate) const fn newest(&self) -> Option<(Instant, Duration)> {
        self.newest
    }

    pub(crate) const fn rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// The recent minimum RTT.
    pub(crate) fn min_rtt(&self) -> Option<Duration> {
        self.min_rtt.into_iter().flatten().min()
    }

    pub(crate) fn jitter(&self) -> Option<Duration> {
        self.rtt.map(|_| self.jitter)
    }

    /// The recent probe loss ratio.
    pub(crate) fn loss(&self) -> Option<f64> {
        let lost = f64::from(self.outcomes.count_ones());
        (self.outcome_count > 0).then(|| lost / f64::from(self.outcome_count))
    }

    /// Discards losses from before the path was usable.
    pub(crate) const fn forget_outcomes(&mut self) {
        (self.outcomes, self.outcome_count) = (0, 0);
    }

    /// The time of the last reply.
    pub(crate) const fn answered_at(&self) -> Option<Instant> {
        self.answered
    }

    /// Time since the last reply.
    pub(crate) fn answered_for(&self, now: Instant) -> Option<Duration> {
        self.answered.map(|answered| now.saturating_duration_since(answered))
    }

    /// Whether the latest probe was answered.
    pub(crate) const fn answers(&self) -> bool {
        self.outcome_count > 0 && self.outcomes & 1 == 0
    }

    /// The loss ratio, if there are enough samples.
    pub(crate) fn confirmed_loss(&self) -> Option<f64> {
        self.loss().filter(|_| self.outcome_count >= MIN_LOSS_SAMPLES)
    }

    fn note_outcome(&mut self, lost: bool) {
        self.outcomes = self.outcomes << 1 | u32::from(lost);
        self.outcome_count = (self.outcome_count + 1).min(LOSS_WINDOW);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_round_trip() {
        assert_eq!(request(0x0102, 0, false), [1, 0, 0, 0, 0, 0, 0, 1, 2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(
            read_request(&request(7, 1400, true)),
            Some(ProbeRequest { token: 7, all: true, is_trial: true, from_lane_port: false })
        );
        assert_eq!(read_reply(&encode_reply(7, None)), Some((7, None)));
        for seen in ["192.0.2.1:9", "[2001:db8::1]:6783"].map(|text| text.parse().ok()).into_iter().chain([None]) {
            let report =
                ProbeReport { seen, received: 3, next: 1 << 40, lanes: seen.is_some(), is_untranslated: false };
            assert_eq!(read_reply(&encode_reply(7, Some(report))), Some((7, Some(report))));
        }
        assert_eq!(read_reply(&request(7, 0, false)), None);
        assert_eq!(read_request(&request(7, 0, false)[..15]), None);
    }

    #[test]
    fn supports_legacy_probe_format() {
        let earlier = [1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(
            read_request(&earlier),
            Some(ProbeRequest { token: 7, all: false, is_trial: false, from_lane_port: false })
        );
        assert_eq!(encode_reply(7, None), [2, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(request(7, 0, false).len(), earlier.len());
    }

    #[test]
    fn counts_timeouts_and_ignores_duplicate_replies() {
        let (start, mut probes) = (Instant::now(), Probes::default());
        probes.record_sent(1, 0, start);
        probes.record_sent(2, 0, start);
        let answered = start + Duration::from_millis(8);
        assert!(probes.handle_probe_reply(1, answered).is_some() && probes.handle_probe_reply(1, answered).is_none());
        assert!(probes.has_answered(start) && !probes.has_answered(answered));
        assert!(probes.expire(answered).is_none());
        let late = probes.deadline().unwrap();
        assert_eq!(late, start + TIMEOUT_BOUNDS[0]);
        assert!(probes.expire(late).is_some());
        assert_eq!((probes.loss(), probes.rtt()), (Some(0.5), Some(Duration::from_millis(8))));
        assert!(probes.handle_probe_reply(2, late).is_some_and(|probe| probe.is_late));
        assert_eq!(probes.loss(), Some(0.0), "it was only late");
    }

    #[test]
    fn the_timeout_follows_a_queue_up_and_down() {
        let (mut now, mut probes) = (Instant::now(), Probes::default());
        let timeouts = [1, 3000, 3000, 60_000, 1].map(|rtt| {
            probes.record_sent(rtt, 0, now);
            now += Duration::from_millis(rtt);
            probes.expire(now);
            probes.handle_probe_reply(rtt, now);
            probes.timeout().as_millis()
        });
        assert_eq!(timeouts, [150, 6000, 6000, 6000, 150]);
    }

    #[test]
    fn mtu_probes_do_not_count_as_loss() {
        let (start, mut probes) = (Instant::now(), Probes::default());
        probes.record_sent(1, 1400, start);
        assert_eq!(probes.expire(start + INITIAL_TIMEOUT).map(|open| open.length), Some(1400));
        assert_eq!(probes.loss(), None);
    }
}
