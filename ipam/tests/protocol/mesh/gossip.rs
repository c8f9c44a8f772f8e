//! Simulated gossip and failure detection. The newest state of each writer wins. As in the daemon, inputs arrive in the
//! order members, ring entries, sync completion.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use meshwork_ipam::{Distrust, Effect, Input, Member};
use meshwork_wire::record::Ranges;
use meshwork_wire::{MemberState, PeerId};

use super::node::{Published, Seen};
use super::{Bug, EPHEMERAL_TIMEOUT, World, range6};

const DEAD_AFTER: Duration = Duration::from_secs(30);

/// How long a superseded process checks for a duplicate of itself before it exits.
const DUPLICATE_CHECK: Duration = Duration::from_secs(5);

impl World {
    /// Applies an effect to the node's published state.
    pub fn publish(&mut self, node: usize, effect: Effect) {
        let own = Rc::make_mut(&mut self.nodes[node].own);
        own.stamp.1 += 1;
        match effect {
            Effect::Publish { upserts, withdrawals } => {
                withdrawals.iter().for_each(|prefix| drop(own.parts.remove(prefix)));
                own.parts.extend(upserts);
            }
            Effect::PublishDeed(record) => own.deed = record,
            Effect::PublishRemoval(peer, record) => drop(own.removals.insert(peer, record)),
            Effect::WithdrawRemoval(peer) => drop(own.removals.remove(&peer)),
            Effect::PublishFreeSpace(record) => own.free = Some(record),
            Effect::PublishPod(name, pod) => drop(own.pods.insert(name, pod)),
            Effect::WithdrawPod(name) => drop(own.pods.remove(&name)),
            _ => {}
        }
    }

    /// A complete one-way sync.
    pub fn sync(&mut self, from: usize, to: usize) {
        self.partial_sync(from, to, 100);
        if self.linked(from, to) && self.nodes[from].is_publishing() && self.nodes[to].synced.insert(from) {
            let peer = self.id(from);
            self.input(to, Input::PeerSynced(peer));
        }
    }

    /// Sends the updates of `share` percent of the writers.
    pub fn partial_sync(&mut self, from: usize, to: usize, share: u64) {
        if !self.linked(from, to) {
            return;
        }
        let own = self.nodes[from].is_publishing().then(|| (from, Rc::clone(&self.nodes[from].own)));
        let relayed = self.nodes[from].replicas.iter().map(|(origin, state)| (*origin, Rc::clone(state)));
        let all: Vec<(usize, Rc<Published>)> = relayed.chain(own).collect();
        let mut news = Vec::new();
        for (origin, state) in all {
            let known = self.nodes[to].replicas.get(&origin).map_or((0, 0), |known| known.stamp);
            if origin == to {
                self.receive_own_state(to, &state);
            } else if state.stamp > known && (share == 100 || self.random.u64(..100) < share) {
                news.push((origin, state));
            }
        }
        self.receive(to, news);
    }

    fn receive(&mut self, node: usize, news: Vec<(usize, Rc<Published>)>) {
        let mut writers = Vec::new();
        let mut are_members_stale = false;
        for (origin, state) in news {
            let before = self.nodes[node].replicas.insert(origin, Rc::clone(&state));
            let before = before.unwrap_or_default();
            are_members_stale |= before.stamp == (0, 0)
                || (&before.deed, &before.removals, &before.free) != (&state.deed, &state.removals, &state.free);
            if before.parts != state.parts || before.stamp == (0, 0) {
                writers.push((origin, state));
            }
        }
        if are_members_stale {
            self.update_members(node, true);
        }
        for (origin, state) in writers {
            // An earlier input may have crashed the node.
            if self.nodes[node].is_running() {
                let mut parts: Vec<_> = state.parts.iter().map(|(prefix, part)| (*prefix, part.clone())).collect();
                parts.retain(|(prefix, part)| !self.has_bug(Bug::KeepsTies) || !self.ties(node, *prefix, part));
                self.input(node, Input::RingEntries { origin: self.id(origin), parts });
            }
        }
    }

    /// Detects a rollback from a later state of the node itself.
    fn receive_own_state(&mut self, node: usize, state: &Published) {
        let own = &self.nodes[node];
        let is_others = state.process != own.own.process && state.stamp.0 >= own.own.stamp.0;
        if !is_others || own.ends_at.is_some() || !own.is_running() {
            return;
        }
        self.note(|| format!("node {node} learns of its lost incarnation {:?}", state.stamp));
        self.input(node, Input::Outranked);
        if !self.nodes[node].is_running() {
            return;
        }
        let former = Input::Former {
            parts: state.parts.clone().into_iter().collect(),
            pods: state.pods.clone().into_iter().collect(),
            deed: state.deed.clone(),
        };
        self.catch_up(node, state.stamp.0, former);
        self.nodes[node].ends_at = Some(self.now + DUPLICATE_CHECK);
    }

    /// Updates every node's member list.
    pub fn update_all_members(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.update_members(node, false));
    }

    /// Delivers a node's member list if it has changed or `is_stale` is set.
    pub fn update_members(&mut self, node: usize, mut is_stale: bool) {
        if !self.nodes[node].is_running() {
            return;
        }
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            let is_linked = self.linked(node, other);
            let is_known = self.nodes[node].replicas.contains_key(&other);
            let before = self.nodes[node].seen.get(&other).copied();
            let Some(seen) = self.liveness(is_linked, is_known, before) else { continue };
            is_stale |= before.is_none_or(|before| before.state != seen.state);
            if is_linked {
                self.nodes[node].roster.insert(other);
            } else {
                self.nodes[node].synced.remove(&other);
            }
            self.nodes[node].seen.insert(other, seen);
        }
        if is_stale {
            let members =
                self.nodes[node].seen.iter().map(|(other, seen)| (self.id(*other), self.member(node, *other, seen)));
            let members: BTreeMap<_, _> = members.collect();
            let (older, me) = (self.older_peer(), self.id(node));
            if let Some(ipam) = self.nodes[node].ipam.as_mut().filter(|_| older != Some(me)) {
                ipam.set_small_block_peers(members.keys().copied().filter(|peer| older != Some(*peer)).collect());
            }
            self.announce_ephemeral(node);
            self.announce_distrust(node);
            self.input(node, Input::Members(members));
        }
    }

    /// Passes on which of the stored and gossiped nodes are ephemeral.
    pub fn announce_ephemeral(&mut self, node: usize) {
        let this = &self.nodes[node];
        let known = this.seen.keys().chain(&this.roster).chain([&node]).map(|other| &self.nodes[*other]);
        let nodes = known.filter(|other| other.is_ephemeral).map(|other| (other.id, EPHEMERAL_TIMEOUT)).collect();
        self.nodes[node].ipam.iter_mut().zip([nodes]).for_each(|(ipam, nodes)| ipam.set_ephemeral_nodes(nodes));
    }

    /// Revokes a destroyed node.
    pub fn revoke(&mut self, node: usize) {
        self.revoked.insert(node);
        (0..self.nodes.len()).for_each(|node| self.update_members(node, true));
    }

    /// Replaces the secret, which the destroyed nodes then lack.
    pub fn rotate(&mut self) {
        self.refused = (0..self.nodes.len()).filter(|node| self.nodes[*node].is_destroyed).collect();
        (0..self.nodes.len()).for_each(|node| self.update_members(node, true));
    }

    /// Revocations are stored, but only gossip shows that a peer lacks the secret.
    pub fn announce_distrust(&mut self, node: usize) {
        let revoked = self.revoked.iter().map(|peer| self.id(*peer)).collect();
        let unproven = self.refused.iter().filter(|peer| self.nodes[node].seen.contains_key(peer));
        let distrust = Distrust::new(revoked, unproven.map(|peer| self.id(*peer)), self.revoked.len());
        if let Some(ipam) = self.nodes[node].ipam.as_mut().filter(|_| distrust != Distrust::default()) {
            ipam.set_distrust(distrust);
        }
    }

    pub fn older_peer(&self) -> Option<PeerId> {
        Some(self.nodes.get(self.settings.older?)?.id)
    }

    /// Deletes the stored peers that a node sees as removed and unreachable.
    pub fn prune_roster(&mut self, node: usize) {
        let this = &self.nodes[node];
        let is_kept = |peer: &usize| {
            let (id, round) = (self.id(*peer), this.replicas.get(peer).map_or(0, |state| state.deed.round));
            let mut removals = this.replicas.values().chain([&this.own]).filter_map(|state| state.removals.get(&id));
            let is_alive = this.seen.get(peer).is_some_and(|seen| seen.state == MemberState::Alive);
            is_alive || removals.all(|removal| removal.round <= round)
        };
        self.nodes[node].roster = this.roster.iter().copied().filter(is_kept).collect();
    }

    fn liveness(&self, is_linked: bool, is_known: bool, before: Option<Seen>) -> Option<Seen> {
        let since = |seen: Seen| if seen.state == MemberState::Alive { self.now } else { seen.since };
        match (is_linked, before) {
            (true, _) => Some(Seen { state: MemberState::Alive, since: self.now }),
            (false, Some(seen)) if seen.state == MemberState::Alive && self.now < seen.since + self.detection_delay => {
                before
            }
            (false, None) if !is_known => None,
            (false, before) => {
                let since = before.map_or(self.now, since);
                let is_dead = self.now.duration_since(since) >= DEAD_AFTER;
                Some(Seen { state: if is_dead { MemberState::Dead } else { MemberState::Suspect }, since })
            }
        }
    }

    fn member(&self, node: usize, other: usize, seen: &Seen) -> Member {
        let state = self.nodes[node].replicas.get(&other).cloned().unwrap_or_default();
        Member {
            key: self.nodes[other].identity.public_key(),
            state: seen.state,
            free: state.free,
            ranges: Some(Ranges { v4: self.nodes[other].range, v6: range6() }),
            own6: None,
            deed: state.deed.clone(),
            removals: state.removals.clone(),
        }
    }

    /// Excludes a process's own stall from its peers' downtime.
    pub fn discount_stall(&mut self, node: usize, stall: Duration) {
        let now = self.now;
        let later = |since: Instant| (since + stall).min(now);
        self.nodes[node].seen.values_mut().for_each(|seen| seen.since = later(seen.since));
    }
}
