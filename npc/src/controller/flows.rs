//! Supplies the daemon's flow collector with recent drops, and with the policies that allow connections.

use std::collections::{HashSet, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

use meshwork_api::flows::PolicyDecision;
use meshwork_api::flows::controller::{ControllerQuery, ControllerReport, LoggedDrop, MAX_CONNECTIONS, Target};
use meshwork_npc::packet::{self, Headers};
use meshwork_npc::{Connection, DirectionVerdict, EvaluationMode, decide, script};
use meshwork_sys::netlink::firewall_counters;

use super::{Shared, report};

/// At the log's highest rate this lasts 25 s, which is longer than a collector stays idle.
const MAX_DROPS: usize = 1024;

/// As long as conntrack keeps a closed TCP connection, so that a first listing covers the same period for both verdicts.
const MAX_DROP_AGE: Duration = Duration::from_secs(120);

/// The latest entries of the drop log.
#[derive(Debug)]
pub(super) struct RecentDrops {
    drops: VecDeque<(Instant, LoggedDrop)>,
    next_sequence: u64,
}

impl Default for RecentDrops {
    /// Sequence numbers start at the time, so that they keep growing across restarts.
    fn default() -> Self {
        Self { drops: VecDeque::new(), next_sequence: unix_time().as_micros() as u64 }
    }
}

impl RecentDrops {
    pub(super) fn push(&mut self, packet: &[u8], is_egress: bool, decision: PolicyDecision) {
        let Some(Headers { connection, protocol, source_port, length, .. }) = packet::headers(packet) else { return };
        let port = connection.service.map(|(_, port)| port);
        let target = Target { source: connection.from, destination: connection.to, protocol, port };
        let (sequence, unix_s) = (self.next_sequence, unix_time().as_secs_f64());
        self.next_sequence += 1;
        if self.drops.len() == MAX_DROPS {
            self.drops.pop_front();
        }
        let logged = LoggedDrop { sequence, unix_s, target, source_port, bytes: length, is_egress, decision };
        self.drops.push_back((Instant::now(), logged));
    }

    fn after(&self, sequence: u64) -> Vec<LoggedDrop> {
        let recent = self.drops.iter().filter(|(at, logged)| logged.sequence > sequence && at.elapsed() < MAX_DROP_AGE);
        recent.map(|(_, logged)| logged.clone()).collect()
    }
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Answers `POST /v1/policy/flows`.
pub(super) fn describe(shared: &Shared, query: &ControllerQuery) -> ControllerReport {
    let dropped_packets =
        firewall_counters(script::TABLE).ok().map(|counters| report::dropped(&counters).into_values().sum());
    let (drops, local) = {
        let state = shared.lock();
        let local: HashSet<IpAddr> = state.links.values().flat_map(|pod| pod.addresses.iter().copied()).collect();
        (state.recent_drops.after(query.after), local)
    };
    let evaluate = |target: &Target| {
        let service = packet::protocol(target.protocol).zip(target.port);
        let connection = Connection { from: target.source, to: target.destination, service };
        // Locked for one connection at a time, so that a batch does not delay the installation of rules.
        let decision = decide(shared.lock().sources.world(), &connection, EvaluationMode::InForce);
        [(target.source, decision.egress), (target.destination, decision.ingress)].map(|(address, verdict)| {
            // A policy that now denies the connection is not the one that allowed it.
            (local.contains(&address) && verdict.allows())
                .then(|| PolicyDecision::new(&policies(&verdict), &verdict.to_string()))
        })
    };
    let decisions = query.connections.iter().take(MAX_CONNECTIONS).map(evaluate).collect();
    ControllerReport { dropped_packets, drops, decisions }
}

/// The names of the policies that produced a verdict.
pub(super) fn policies(verdict: &DirectionVerdict) -> Vec<String> {
    match verdict {
        DirectionVerdict::Ruled { policy, .. } | DirectionVerdict::Doubted { policy, .. } => vec![policy.to_string()],
        DirectionVerdict::Isolated { by, .. } => by.iter().map(ToString::to_string).collect(),
        _ => Vec::new(),
    }
}
