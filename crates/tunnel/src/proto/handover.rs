//! Exports and restores the state machine for a takeover.
//!
//! Sessions and handshake replay protection are transferred. The successor restarts pending handshakes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::config::TunnelPeer;
use crate::crypto::noise::Sequence;
use crate::crypto::pair_secret::PairSecretState;
use crate::proto::handshake::key_exchange::KeyExchange;
use crate::proto::peer_state::{PeerState, Pending, RetiredSession};
use crate::proto::{Machine, Path};
use crate::session::peer::{Endpoint, PathFeatures};
use crate::session::{Session, SessionState};

/// How long inherited peers survive without being configured. Rejoining takes seconds; this gives an operator time to
/// act if it fails.
const INHERITED_PEER_TIMEOUT: Duration = Duration::from_secs(300);

/// The serialized state machine.
#[derive(Serialize, Deserialize)]
pub(crate) struct MachineState {
    local: Vec<IpNet>,
    peers: Vec<SavedPeer>,
}

impl MachineState {
    pub(crate) fn discard_sessions(&mut self) {
        for peer in &mut self.peers {
            (peer.current, peer.previous, peer.pending, peer.retired) = (None, None, None, None);
            peer.waiting.clear();
        }
    }
}

/// One peer.
#[derive(Serialize, Deserialize)]
struct SavedPeer {
    peer: TunnelPeer,
    current: Option<SessionState>,
    previous: Option<SessionState>,
    /// With the destination of the response.
    pending: Option<(SessionState, Endpoint)>,
    /// With its remaining lifetime.
    retired: Option<(SessionState, Duration)>,
    /// The pair's own secret, and the one that the peer may not have yet.
    secrets: [Option<PairSecretState>; 2],
    last_seen: Sequence,
    endpoint: Option<Endpoint>,
    reason: String,
    /// Time since the last packet received and sent.
    heard: Option<Duration>,
    sent: Option<Duration>,
    traffic: [u64; 4],
    /// Packets queued for a session.
    waiting: Vec<Box<[u8]>>,
}

impl Machine {
    /// Exports the state. This machine must not be used while a successor uses it.
    pub(crate) fn state(&self, now: Instant) -> MachineState {
        let milliseconds = self.milliseconds(now);
        let peers = self.peers.values().map(|peer_state| peer_state.state(milliseconds, now)).collect();
        MachineState { local: self.local.clone(), peers }
    }

    /// Restores exported state, except sessions whose secret is no longer accepted.
    pub(crate) fn resume(&mut self, state: MachineState, now: Instant) {
        self.set_local(state.local);
        for peer_state in state.peers {
            self.resume_peer(peer_state, now);
        }
    }

    fn resume_peer(&mut self, state: SavedPeer, now: Instant) {
        let (id, milliseconds) = (state.peer.id, self.milliseconds(now));
        let mut peer_state = PeerState::new(state.peer);
        peer_state.inherited_until = Some(now + INHERITED_PEER_TIMEOUT);
        let owned = peer_state.peer.prefixes.iter().copied().filter(|prefix| matches!(prefix, IpNet::V4(_)));
        peer_state.inherited_prefixes = Some((now + INHERITED_PEER_TIMEOUT, owned.collect()));
        (peer_state.last_seen, peer_state.endpoint, peer_state.reason) =
            (state.last_seen, state.endpoint, state.reason);
        let shared = peer_state.shared.clone();
        let at =
            |ago: Option<Duration>| ago.map_or(0, |ago| milliseconds.saturating_sub(ago.as_millis() as u64).max(1));
        shared.heard.store(at(state.heard), Relaxed);
        shared.sent.store(at(state.sent), Relaxed);
        shared.traffic.restore(state.traffic);
        let accepted = |session: &SessionState| self.secrets.iter().any(|secret| secret.key_id == session.key_id);
        let resume = |session: SessionState| {
            let session = Some(session).filter(accepted)?;
            session.resume(shared.clone(), now).map(|session| Arc::new(session.with_mtu(self.config.inner_mtu)))
        };
        peer_state.current = state.current.and_then(resume);
        peer_state.previous = state.previous.and_then(resume);
        peer_state.pending = state
            .pending
            .and_then(|(session, answered)| Some(Pending { session: resume(session)?, answered, since: now }));
        peer_state.retired = state
            .retired
            .and_then(|(session, left)| Some(RetiredSession { session: resume(session)?, until: now + left }));
        peer_state.exchange = KeyExchange::resume(state.secrets, now);
        let pending = peer_state.pending.as_ref().map(|pending| &pending.session);
        let retired = peer_state.retired.as_ref().map(|retired| &retired.session);
        let sessions =
            [peer_state.current.as_ref(), peer_state.previous.as_ref(), pending, retired].into_iter().flatten();
        sessions.for_each(|session| self.sessions.insert_mut(session.local_index, session.clone()));
        // Open the path now, so that the first packet need not wait for the handshake thread.
        if let (Some(session), Some(endpoint)) = (peer_state.current.clone(), peer_state.endpoint) {
            shared.open_path(Arc::new(Path::new(session, endpoint, usize::MAX, PathFeatures::default())), |_, _| {});
            peer_state.start_monitoring(now);
        }
        self.peers.insert(id, peer_state);
        self.index_peer(id);
        self.reschedule(id);
        let waits = state.waiting.iter().filter(|packet| shared.wait(packet).is_ok()).count() > 0;
        if waits {
            self.want(id, now);
        }
    }
}

impl PeerState {
    fn state(&self, milliseconds: u64, now: Instant) -> SavedPeer {
        let state = |session: &Arc<Session>| session.state(now);
        let ago = |then: u64| (then > 0).then(|| Duration::from_millis(milliseconds.saturating_sub(then)));
        SavedPeer {
            peer: self.peer.clone(),
            current: self.current.as_ref().map(state),
            previous: self.previous.as_ref().map(state),
            pending: self.pending.as_ref().map(|pending| (state(&pending.session), pending.answered)),
            retired: self
                .retired
                .as_ref()
                .map(|retired| (state(&retired.session), retired.until.saturating_duration_since(now))),
            secrets: self.exchange.state(now),
            last_seen: self.last_seen,
            endpoint: self.endpoint.filter(|endpoint| endpoint.label.is_none()),
            reason: self.reason.clone(),
            heard: ago(self.shared.heard.load(Relaxed)),
            sent: ago(self.shared.sent.load(Relaxed)),
            traffic: self.shared.traffic.counts(),
            waiting: self.shared.waiting(),
        }
    }
}

#[cfg(test)]
mod tests {
    use meshwork_identity::Secrets;
    use meshwork_wire::frame;

    use super::*;
    use crate::config::{Desired, PathState};
    use crate::crypto::macs::INITIATION_LEN;
    use crate::proto::tests::two_nodes::{Faults, Network, Node, Pair, secrets};

    /// Replaces node 0 with a successor that has no configured peers.
    fn take_over(pair: &mut Pair, accepted: Secrets) {
        let former = &pair.nodes[0];
        let bytes = frame::encode(&former.machine.state(pair.now));
        let mut successor = Node::new(0, former.incarnation + 1, accepted, pair.now);
        successor.machine.resume(frame::decode(&bytes, bytes.len()).unwrap(), pair.now);
        successor.delivered = former.delivered.clone();
        pair.nodes[0] = successor;
        pair.collect(0);
    }

    fn handshakes(pair: &Pair) -> usize {
        pair.log.iter().filter(|datagram| datagram.len() == INITIATION_LEN).count()
    }

    #[test]
    fn takeover_needs_no_handshake_and_loses_nothing() {
        let mut pair = Pair::introduced(1, Faults::default());
        pair.establish();
        let (before, delivered) = (handshakes(&pair), pair.nodes[0].delivered.len());
        for _ in 0..5 {
            assert!(pair.send(0) && pair.send(1));
            take_over(&mut pair, secrets(&[7]));
            pair.run_ms(11);
        }
        assert_eq!(pair.nodes[0].delivered.len() - delivered, 5);
        assert_eq!(
            (handshakes(&pair), pair.state(0), pair.state(1)),
            (before, PathState::Established, PathState::Established)
        );
        assert!(pair.nodes.iter().all(|node| node.drops.is_empty()));
    }

    #[test]
    fn inherited_peer_expires_unless_configured() {
        let mut pair = Pair::introduced(2, Faults::default());
        pair.establish();
        take_over(&mut pair, secrets(&[7]));
        let later = pair.now + INHERITED_PEER_TIMEOUT;
        let machine = &mut pair.nodes[0].machine;
        machine.configure(Desired::default(), pair.now);
        assert_eq!(machine.peers.len(), 1, "the inherited peer is kept");
        machine.handle_deadline(later);
        assert!(machine.peers.is_empty() && machine.sessions.is_empty(), "it expires by timer");
        assert_eq!(machine.deadline(), None);
        let mut pair = Pair::introduced(3, Faults::default());
        pair.establish();
        take_over(&mut pair, secrets(&[7]));
        pair.introduce(0, false);
        pair.nodes[0].machine.configure(Desired::default(), pair.now);
        assert!(pair.nodes[0].machine.peers.is_empty(), "a configured peer is removed at once");
    }

    #[test]
    fn transfers_pair_secret_and_retired_session() {
        let mut pair = Pair::introduced(5, Faults::default());
        pair.establish();
        pair.run_ms(2000);
        let (id, secret) = (pair.peer_id(0), pair.pair_secret(0));
        assert!(secret != 0 && secret == pair.pair_secret(1));
        let (machine, now) = (&mut pair.nodes[0].machine, pair.now);
        let peer_state = machine.peers.get_mut(&id).unwrap();
        let session = peer_state.current.clone().unwrap();
        peer_state.retired = Some(RetiredSession { session: session.clone(), until: now + Duration::from_secs(5) });
        (peer_state.current, peer_state.previous) = (None, None);
        take_over(&mut pair, secrets(&[7]));
        assert_eq!(pair.pair_secret(0), secret);
        let machine = &mut pair.nodes[0].machine;
        assert!(machine.sessions.contains_key(&session.local_index));
        machine.handle_deadline(now + Duration::from_secs(5));
        assert!(!machine.sessions.contains_key(&session.local_index));
    }

    #[test]
    fn inherited_prefixes_last_until_expiry() {
        let mut pair = Pair::introduced(5, Faults::default());
        let (id, owned): (_, IpNet) = (pair.peer_id(0), "10.32.4.0/22".parse().unwrap());
        pair.nodes[0].machine.peers.get_mut(&id).unwrap().peer.prefixes = vec![owned];
        take_over(&mut pair, secrets(&[7]));
        let owned_then = |pair: &mut Pair| {
            pair.introduce(0, false);
            pair.nodes[0].machine.peers[&id].peer.prefixes.clone()
        };
        assert_eq!([owned_then(&mut pair), owned_then(&mut pair)], [vec![owned], vec![owned]]);
        let is_routed = |pair: &mut Pair| pair.nodes[0].machine.table().routes.owner(owned.addr()).is_some();
        assert!(is_routed(&mut pair));
        pair.run(INHERITED_PEER_TIMEOUT);
        assert!(!is_routed(&mut pair));
        assert!(owned_then(&mut pair).is_empty());
    }

    #[test]
    fn inherited_prefixes_briefly_outlast_a_configuration_that_lacks_them() {
        let mut pair = Pair::introduced(5, Faults::default());
        let [stored, late, moved]: [IpNet; 3] =
            ["10.32.4.0/22", "10.32.8.0/22", "10.32.12.0/22"].map(|text| text.parse().unwrap());
        let id = pair.peer_id(0);
        let peer = &mut pair.nodes[0].machine.peers.get_mut(&id).unwrap().peer;
        peer.prefixes = vec![stored, late, moved];
        let peer = peer.clone();
        take_over(&mut pair, secrets(&[7]));
        let routed = |pair: &mut Pair| {
            [stored, late, moved].map(|prefix| pair.nodes[0].machine.table().routes.owner(prefix.addr()).is_some())
        };
        for prefixes in [vec![stored], vec![stored, late]] {
            let mut peer = peer.clone();
            peer.prefixes = prefixes;
            pair.nodes[0].machine.update_peers(vec![peer], &[], pair.now);
            assert_eq!(routed(&mut pair), [true; 3]);
        }
        pair.run(crate::proto::peer_state::PARTIAL_PREFIXES_GRACE);
        assert_eq!(routed(&mut pair), [true, true, false]);
    }

    #[test]
    fn a_session_under_a_secret_that_the_successor_does_not_accept_ends() {
        let mut pair = Pair::introduced(4, Faults::default());
        pair.establish();
        take_over(&mut pair, secrets(&[8]));
        assert!(pair.nodes[0].machine.sessions.is_empty());
        assert_eq!(pair.state(0), PathState::Idle);
    }

    #[test]
    fn successor_without_sessions_sends_only_with_new_keys() {
        let mut pair = Pair::introduced(6, Faults::default());
        pair.establish();
        pair.exchange_traffic(2);
        let mut state = pair.nodes[0].machine.state(pair.now);
        state.discard_sessions();
        pair.nodes[0] = Node::new(0, 2, secrets(&[7]), pair.now);
        pair.nodes[0].machine.resume(state, pair.now);
        assert!(pair.nodes[0].machine.sessions.is_empty() && !pair.send(0));
        pair.introduce(1, false);
        pair.exchange_traffic(2);
        assert!(pair.send(0) && !pair.nodes[0].delivered.is_empty());
    }
}
