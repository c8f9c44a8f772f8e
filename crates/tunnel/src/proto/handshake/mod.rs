//! Initiates handshakes and processes handshake messages.

pub(crate) mod early;
pub(crate) mod filter;
pub(crate) mod key_exchange;

use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::crypto::cipher::Cipher;
use crate::crypto::macs::verify_macs;
use crate::crypto::noise::{Initiating, Initiator, Keys, Received, Responder};
use crate::drops::Drop;
use crate::header::{FLAG_PAIR_SECRET, Header, PacketType};
use crate::proto::peer_state::{Attempt, CachedCookie, Pending};
use crate::proto::{Machine, Output};
use crate::session::Session;
use crate::session::peer::Endpoint;

/// The peers with the same public key that get an answer.
const MAX_CLAIMANTS: usize = 8;

impl Machine {
    /// Dispatches a handshake message.
    pub(crate) fn handle_handshake(&mut self, datagram: &[u8], from: Endpoint, now: Instant) -> Result<(), Drop> {
        let header = Header::read(datagram).ok_or(Drop::Malformed)?;
        match header.kind {
            PacketType::Initiation => self.handle_initiation(header, datagram, from, now),
            PacketType::Response => self.handle_response(header, datagram, from, now),
            PacketType::CookieReply => self.handle_cookie_reply(header, datagram, from, now),
            _ => Err(Drop::Malformed),
        }
    }

    fn handle_initiation(&mut self, header: Header, datagram: &[u8], from: Endpoint, now: Instant) -> Result<(), Drop> {
        let read = |machine: &mut Self| {
            let seed = machine.random_seed();
            Received::read(
                header,
                datagram,
                &machine.config.identity,
                machine.config.incarnation,
                &machine.secrets,
                seed,
            )
        };
        let received = read(self)?;
        let claimants = self.peers_by_key.get(&received.noise_key).into_iter().flatten();
        let [first, ref others @ ..] = Vec::from_iter(claimants.copied().take(MAX_CLAIMANTS))[..] else {
            return self.early.keep(datagram, from, now);
        };
        // A peer can copy another's public key. The owner accepts only the answer that is addressed to its ID.
        let mut result = self.answer_initiation(first, received, from, now);
        for id in others {
            let received = read(self)?;
            result = result.or(self.answer_initiation(*id, received, from, now));
        }
        result
    }

    fn answer_initiation(&mut self, id: PeerId, received: Received, from: Endpoint, now: Instant) -> Result<(), Drop> {
        let (me, index) = (self.config.identity.peer_id(), self.random_index());
        let state = self.peers.get_mut(&id).ok_or(Drop::UnknownPeer)?;
        let is_limited = self.secrets.iter().any(|secret| secret.key_id == received.key_id && secret.is_limited);
        if is_limited && !state.peer.limited.contains(&received.key_id) {
            return Err(Drop::BadSecret);
        }
        if received.sequence <= state.last_seen || received.sequence.0 < state.peer.incarnation {
            return Err(Drop::Stale);
        }
        state.last_seen = received.sequence;
        // Simultaneous open: the lower ID's initiation wins. If ours is a retry or went to a different address, it may
        // never arrive, so answer this one too. Ours stays open: if both sides gave up, both responses would be dropped.
        let winning = state.attempt.as_ref().filter(|_| me < id);
        if winning.is_some_and(|attempt| state.failures == 0 && attempt.is_fresh(now) && attempt.went_to(from)) {
            return Ok(());
        }
        let keeps_attempt = winning.is_some();
        let pair = state.exchange.accept(received.pair_secret);
        let (keys, answer) = received.answer(id, &self.secrets, pair, index).ok_or(Drop::Forged)?;
        if !keeps_attempt {
            self.abandon_attempt(id);
        }
        self.install_pending(id, &keys, index, from, now);
        self.outputs.push_back(Output::Send { to: from, datagram: answer });
        Ok(())
    }

    fn install_pending(&mut self, id: PeerId, keys: &Keys, index: u32, answered: Endpoint, now: Instant) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        let Some(session) = Session::new(keys, index, state.shared.clone(), now) else { return };
        let session = session.with_mtu(self.config.inner_mtu);
        let session = Arc::new(session);
        let replaced = state.pending.replace(Pending { session: session.clone(), answered, since: now });
        if let Some(replaced) = replaced {
            self.sessions.remove_mut(&replaced.session.local_index);
        }
        self.sessions.insert_mut(index, session);
        self.changed = true;
        self.reschedule(id);
    }

    fn handle_response(&mut self, header: Header, datagram: &[u8], from: Endpoint, now: Instant) -> Result<(), Drop> {
        let id = *self.attempts.get(&header.index).ok_or(Drop::UnknownSession)?;
        let (secret, _) = verify_macs(header, datagram, self.config.identity.peer_id(), &self.secrets)?;
        let state = self.peers.get_mut(&id).ok_or(Drop::UnknownPeer)?;
        let attempt = state.attempt.as_mut().ok_or(Drop::UnknownSession)?;
        let pair = state.exchange.get(attempt.pair_secret);
        let keys = attempt.noise.read_response(header, datagram, secret, pair)?;
        state.exchange.note_response(header.flags == FLAG_PAIR_SECRET);
        let index = header.index;
        let endpoint = attempt.reached(from);
        self.abandon_attempt(id);
        let Some(state) = self.peers.get_mut(&id) else { return Ok(()) };
        let session = Session::new(&keys, index, state.shared.clone(), now).ok_or(Drop::Forged)?;
        let session = Arc::new(session.with_mtu(self.config.inner_mtu));
        self.sessions.insert_mut(index, session.clone());
        // Confirm the session, so that the responder can use it.
        if let Some(datagram) = session.seal_to_vec(PacketType::Data, &[]) {
            self.outputs.push_back(Output::Send { to: endpoint, datagram });
        }
        self.promote(session, endpoint, "connected", now);
        self.begin_key_exchange(id, now);
        Ok(())
    }

    /// Retries immediately with the cookie. If the initiation already had one, waits for the normal timeout.
    fn handle_cookie_reply(
        &mut self,
        header: Header,
        datagram: &[u8],
        from: Endpoint,
        now: Instant,
    ) -> Result<(), Drop> {
        let id = *self.attempts.get(&header.index).ok_or(Drop::UnknownSession)?;
        let state = self.peers.get_mut(&id).ok_or(Drop::UnknownPeer)?;
        let attempt = state.attempt.as_ref().ok_or(Drop::UnknownSession)?;
        let cookie = attempt.noise.read_cookie_reply(datagram, &self.secrets)?;
        state.cookie = Some(CachedCookie { cookie, to: attempt.reached(from), since: now });
        if !attempt.has_cookie {
            self.abandon_attempt(id);
            self.attempt(id, now);
        }
        Ok(())
    }

    /// Starts a handshake unless one is in progress.
    pub(crate) fn attempt(&mut self, id: PeerId, now: Instant) {
        if self.peers.get(&id).is_none_or(|state| state.attempt.is_some()) {
            return;
        }
        let (seed, index, jitter) = (self.random_seed(), self.random_index(), self.random_jitter());
        let Some(state) = self.peers.get_mut(&id) else { return };
        let limited = state.peer.limited.first();
        let limited = limited.and_then(|key_id| self.secrets.iter().find(|secret| secret.key_id == *key_id));
        let Some(secret) = limited.or(self.secrets.first()) else { return };
        let (endpoints, cookie) = state.handshake_targets(now);
        let both_prefer_aes = self.config.prefers_aes && state.peer.prefers_aes;
        let cipher = if both_prefer_aes { Cipher::Aes256Gcm } else { Cipher::ChaCha20Poly1305 };
        let responder = Responder { id, noise_key: state.peer.noise_key, incarnation: state.peer.incarnation };
        self.initiations += 1;
        let initiator = Initiator {
            identity: &self.config.identity,
            index,
            sequence: (self.config.incarnation, self.initiations),
            pair_secret: state.exchange.named(),
            cookie,
        };
        let (pair_secret, has_cookie) = (initiator.pair_secret, initiator.cookie.is_some());
        let Some((noise, datagram)) = Initiating::start(&initiator, &responder, secret, cipher, seed) else {
            "the peer's public key is invalid".clone_into(&mut state.reason);
            return;
        };
        let retry_at = now + state.handshake_backoff() + jitter;
        state.relaying.expect_answer(now);
        let sends = endpoints.iter().map(|to| Output::Send { to: *to, datagram: datagram.clone() });
        self.outputs.extend(sends);
        let attempt = Attempt { noise, index, endpoints, datagram, began: now, retry_at, pair_secret, has_cookie };
        state.attempt = Some(attempt);
        self.attempts.insert_mut(index, id);
        self.changed = true;
        self.reschedule(id);
    }

    /// Also sends the pending initiation to `to`, or starts a handshake.
    pub(crate) fn also_initiate_to(&mut self, id: PeerId, to: Endpoint, now: Instant) {
        let attempt = self.peers.get_mut(&id).and_then(|state| state.attempt.as_mut());
        match attempt.filter(|attempt| !attempt.has_cookie) {
            Some(attempt) => {
                attempt.endpoints.push(to);
                self.outputs.push_back(Output::Send { to, datagram: attempt.datagram.clone() });
            }
            None => self.attempt(id, now),
        }
    }

    pub(crate) fn abandon_attempt(&mut self, id: PeerId) {
        if let Some(attempt) = self.peers.get_mut(&id).and_then(|state| state.attempt.take()) {
            self.attempts.remove_mut(&attempt.index);
            self.changed = true;
            self.reschedule(id);
        }
    }

    /// Up to 255 ms of jitter, so that simultaneous opens do not repeat.
    fn random_jitter(&mut self) -> Duration {
        let [byte] = self.random_bytes();
        Duration::from_millis(u64::from(byte))
    }
}
