//! Validates the lanes' source ports on a direct path, so that flows can use several NIC queues and ECMP routes.
//!
//! A port is used only while probes from it arrive untranslated. The peer replies to the main port.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::header::{Header, PacketType};
use crate::lane::Lane;
use crate::proto::path::probes::port_request;
use crate::proto::{Machine, Output};

/// Bytes per second from which a peer is busy. Less is not worth the probes and conntrack entries.
const BUSY_RATE: f64 = 500_000.0;
/// How long ports are kept after the peer was last busy.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_millis(300);
/// Unanswered probes after which a lane returns to the main port, within 1.5 s.
const MAX_UNANSWERED: usize = 4;
/// The interval at which failed ports are retried and working ones must pass a full-sized probe.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Port {
    lane: Lane,
    number: u16,
    is_valid: bool,
    /// Tokens of unanswered probes, and whether they were full-sized.
    unanswered: Vec<(u64, bool)>,
    recheck_at: Instant,
}

impl Port {
    /// Starts a round. Returns whether the probe must be full-sized, or `None` to send none.
    fn poll(&mut self, now: Instant) -> Option<bool> {
        if self.unanswered.len() >= MAX_UNANSWERED {
            self.unanswered.clear();
            (self.is_valid, self.recheck_at) = (false, now + RECHECK_INTERVAL);
        }
        let is_due = now >= self.recheck_at;
        (self.is_valid || is_due).then_some(is_due)
    }
}

/// The state of the source ports towards one peer.
#[derive(Debug, Default)]
pub(crate) struct PortValidator {
    /// Empty unless the peer is busy.
    ports: Vec<Port>,
    /// The time of the last round, and the bytes sent until then.
    last_round: Option<(Instant, u64)>,
    busy_until: Option<Instant>,
}

impl PortValidator {
    /// The set of lanes that may use their own port.
    pub(crate) fn valid_lanes(&self) -> u16 {
        self.ports.iter().filter(|port| port.is_valid).fold(0, |lanes, port| lanes | port.lane.bit())
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.last_round.filter(|_| !self.ports.is_empty()).map(|(at, _)| at + PROBE_INTERVAL)
    }

    /// Invalidates all ports, because the path or the peer's version may have changed.
    pub(crate) fn reset(&mut self) {
        self.ports.clear();
    }

    /// Handles a probe reply that reports the source `seen`. `main` is the main port's untranslated address.
    pub(crate) fn handle_reply(&mut self, token: u64, seen: SocketAddr, main: SocketAddr, now: Instant) {
        let probed = self.ports.iter_mut().find(|port| (main.ip(), port.number) == (seen.ip(), seen.port()));
        let Some(port) = probed else { return };
        let Some(index) = port.unanswered.iter().position(|(sent, _)| *sent == token) else { return };
        if let Some((_, true)) = port.unanswered.drain(..=index).next_back() {
            (port.is_valid, port.recheck_at) = (true, now + RECHECK_INTERVAL);
        }
    }

    /// Returns the ports to poll, if a round is due.
    fn round(&mut self, numbers: &[u16], sent_bytes: u64, now: Instant) -> &mut [Port] {
        let (at, sent_before) = *self.last_round.get_or_insert((now, sent_bytes));
        let elapsed = now.saturating_duration_since(at);
        if elapsed < PROBE_INTERVAL {
            return &mut [];
        }
        self.last_round = Some((now, sent_bytes));
        if sent_bytes.saturating_sub(sent_before) as f64 >= BUSY_RATE * elapsed.as_secs_f64() {
            self.busy_until = Some(now + IDLE_TIMEOUT);
        }
        if self.busy_until.is_none_or(|until| until <= now) {
            self.reset();
        } else if self.ports.is_empty() {
            self.ports.extend(numbers.iter().enumerate().map(|(queue, &number)| Port {
                lane: Lane::of_queue(queue),
                number,
                is_valid: false,
                unanswered: Vec::new(),
                recheck_at: now,
            }));
        }
        &mut self.ports
    }
}

impl Machine {
    /// Enables spreading over these ports, one per TUN queue.
    pub(crate) fn set_source_ports(&mut self, ports: Vec<u16>) {
        self.source_ports = ports;
    }

    /// Sends the due port probes.
    pub(super) fn probe_ports(&mut self, id: PeerId, now: Instant) {
        let device_mtu = self.inner_mtu();
        let Some(state) = self.peers.get_mut(&id) else { return };
        let can_spread = state.supports_lanes && state.untranslated_address.is_some();
        let (Some(session), Some(to), true) = (&state.current, state.endpoint, can_spread) else {
            return state.ports.reset();
        };
        let (mtu, sent_bytes) = (state.mtu().min(device_mtu), state.shared.traffic.sent_bytes.load(Relaxed));
        for port in state.ports.round(&self.source_ports, sent_bytes, now) {
            let Some(is_full_sized) = port.poll(now) else { continue };
            let mut token = [0; 8];
            (self.randomness)(&mut token);
            let token = u64::from_be_bytes(token);
            port.unanswered.push((token, is_full_sized));
            let request = port_request(token, if is_full_sized { mtu } else { 0 });
            if let Some(datagram) = session.seal_to_vec(PacketType::Probe, &request)
                && let Some(header) = Header::read(&datagram)
            {
                state.loss_estimator.exclude_probe(token, header.counter);
                self.outputs.push_back(Output::ProbePort { lane: port.lane, to, datagram });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Simulation {
        validator: PortValidator,
        now: Instant,
        sent_bytes: u64,
        probes: u64,
    }

    impl Simulation {
        fn new() -> Self {
            Self { validator: PortValidator::default(), now: Instant::now(), sent_bytes: 0, probes: 0 }
        }

        /// Returns the valid lanes. `network` maps a port and whether its probe is full-sized to the port that arrives.
        fn run(&mut self, rounds: u32, bytes: u64, network: fn(u16, bool) -> Option<u16>) -> u16 {
            let address = |port| SocketAddr::from(([192, 0, 2, 1], port));
            for _ in 0..rounds {
                self.now += PROBE_INTERVAL;
                self.sent_bytes += bytes;
                let mut replies = Vec::new();
                for port in self.validator.round(&[1, 2], self.sent_bytes, self.now) {
                    let Some(is_full_sized) = port.poll(self.now) else { continue };
                    self.probes += 1;
                    port.unanswered.push((self.probes, is_full_sized));
                    replies.extend(network(port.number, is_full_sized).map(|seen| (self.probes, seen)));
                }
                for (token, seen) in replies {
                    self.validator.handle_reply(token, address(seen), address(6783), self.now);
                }
            }
            self.validator.valid_lanes()
        }
    }

    const BUSY: u64 = 1 << 20;

    #[test]
    fn ports_are_probed_only_while_the_peer_is_busy() {
        let mut simulation = Simulation::new();
        assert_eq!((simulation.run(10, 1000, |port, _| Some(port)), simulation.probes), (0, 0));
        assert_eq!(simulation.run(1, BUSY, |port, _| Some(port)), 0b110);
        assert_eq!((simulation.run(40, 1000, |port, _| Some(port)), simulation.validator.deadline()), (0, None));
    }

    #[test]
    fn blocked_port_is_withdrawn_and_retried() {
        let mut simulation = Simulation::new();
        simulation.run(2, BUSY, |port, _| Some(port));
        assert_eq!(simulation.run(3, BUSY, |_, _| None), 0b110, "brief loss is tolerated");
        assert_eq!(simulation.run(2, BUSY, |port, _| (port == 1).then_some(port)), 0b010);
        assert_eq!(simulation.run(40, BUSY, |port, _| Some(port)), 0b110);
        assert_eq!(simulation.run(40, BUSY, |port, is_full_sized| (!is_full_sized).then_some(port)), 0, "low MTU");
    }

    #[test]
    fn translated_ports_are_never_used() {
        let mut simulation = Simulation::new();
        assert_eq!((simulation.run(30, BUSY, |port, _| Some(port + 1)), simulation.probes), (0, 8));
    }
}
