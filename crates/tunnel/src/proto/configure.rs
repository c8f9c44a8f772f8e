//! Adds, updates and removes peers. Each change touches only that peer's state and routes.

use std::collections::BTreeSet;
use std::time::Instant;

use ipnet::IpNet;
use meshwork_wire::PeerId;

use super::{Machine, Output, PeerState};
use crate::config::{Desired, TunnelPeer};
use crate::stream::stream_address;
use crate::table::routes::Origin;

impl Machine {
    /// Applies the differences from a complete desired state.
    pub(crate) fn configure(&mut self, mut desired: Desired, now: Instant) {
        // The ID order decides between new peers that claim the same key.
        desired.peers.sort_by_key(|peer| peer.id);
        let wanted: BTreeSet<PeerId> = desired.peers.iter().map(|peer| peer.id).collect();
        let removed = self.peers.iter().filter(|(id, state)| !wanted.contains(id) && !state.is_inherited(now));
        let removed: Vec<PeerId> = removed.map(|(id, _)| *id).collect();
        self.set_local(desired.local);
        self.update_peers(desired.peers, &removed, now);
    }

    /// Replaces this node's prefixes.
    pub(crate) fn set_local(&mut self, local: Vec<IpNet>) {
        if self.local != local {
            self.routes.set_local(local.clone());
            self.local = local;
            self.changed = true;
        }
    }

    /// Removes `removed`, then adds or updates `changed`.
    pub(crate) fn update_peers(&mut self, changed: Vec<TunnelPeer>, removed: &[PeerId], now: Instant) {
        removed.iter().for_each(|id| self.remove(*id));
        let known = self.peers.len();
        for peer in changed {
            let is_current = |state: &PeerState| state.peer == peer && state.inherited_prefixes.is_none();
            if peer.id != self.config.identity.peer_id() && !self.peers.get(&peer.id).is_some_and(is_current) {
                self.update(peer.id, peer, now);
            }
        }
        if self.peers.len() > known {
            self.answer_early(now);
        }
    }

    /// Drops an inherited peer, or its inherited prefixes, if they were not configured in time.
    pub(super) fn expire_inherited(&mut self, id: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        if state.inherited_until.is_some_and(|until| until <= now) {
            self.remove(id);
        } else if let Some((_, expired)) = state.inherited_prefixes.take_if(|(until, _)| *until <= now) {
            state.peer.prefixes.retain(|prefix| !expired.contains(prefix));
            self.index_peer(id);
        }
    }

    /// Registers a peer's current key and prefixes.
    pub(super) fn index_peer(&mut self, id: PeerId) {
        let Some(state) = self.peers.get(&id) else { return };
        let claimants = self.peers_by_key.entry(state.peer.noise_key).or_default();
        if !claimants.contains(&id) {
            claimants.push(id);
        }
        let origin = if state.inherited_prefixes.is_some() { Origin::Inherited } else { Origin::Configured };
        self.routes.set_peer(state.shared.clone(), origin, &state.peer.prefixes);
        self.changed = true;
    }

    fn release_key(&mut self, id: PeerId, key: [u8; 32]) {
        let claimants = self.peers_by_key.entry(key).or_default();
        claimants.retain(|claimant| *claimant != id);
        if claimants.is_empty() {
            self.peers_by_key.remove(&key);
        }
    }

    fn update(&mut self, id: PeerId, mut peer: TunnelPeer, now: Instant) {
        let device_mtu = self.inner_mtu();
        let state = self.peers.entry(id).or_insert_with(|| PeerState::new(peer.clone()));
        state.apply_inherited_prefixes(&mut peer, now);
        state.candidates.update(&peer.endpoints, state.endpoint, device_mtu, now);
        let former = std::mem::replace(&mut state.peer, peer);
        state.inherited_until = None;
        let incarnation = state.peer.incarnation;
        let outdated = state.current.as_ref().is_some_and(|session| session.incarnation != incarnation);
        let restarted = former.incarnation != incarnation;
        if restarted {
            state.failures = 0;
        }
        let eager = state.peer.eager && state.current.is_none();
        let newly_reachable = state.wanted_since.is_some() && former.endpoints != state.peer.endpoints;
        let stream = stream_address(id);
        let has_new_stream = state.peer.endpoints.contains(&stream) && !former.endpoints.contains(&stream);
        if former.noise_key != state.peer.noise_key {
            self.release_key(id, former.noise_key);
        }
        self.index_peer(id);
        if restarted {
            self.abandon_attempt(id);
        }
        if outdated || eager || newly_reachable {
            self.attempt(id, now);
        } else if self.peers.get(&id).is_some_and(|state| state.peer.eager && state.liveness.at().is_none()) {
            self.handle_use(id, now);
        }
        if has_new_stream {
            self.try_stream(id, stream, now);
        }
        self.reschedule(id);
    }

    fn remove(&mut self, id: PeerId) {
        self.abandon_attempt(id);
        self.end_circuits(id);
        self.end_circuits_through(id);
        self.end_transit_of(id);
        let Some(mut state) = self.peers.remove(&id) else { return };
        self.forget_deadline(id, state.scheduled_deadline());
        self.release_key(id, state.peer.noise_key);
        self.routes.remove_peer(id);
        let closed = state.close();
        self.forget(&closed);
        self.outputs.push_back(Output::Close { peer: state.shared });
    }
}
