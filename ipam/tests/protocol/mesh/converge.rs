//! Message delivery, and convergence after the faults end.

use std::time::Duration;

use meshwork_ipam::{Input, RemovalError};

use super::{Node, World};

const SECOND: Duration = Duration::from_secs(1);

/// Seconds without a commit that count as convergence: more than twice the longest request backoff.
const QUIET: u32 = 70;

/// Seconds within which an idle, connected mesh must converge.
const CONVERGE_WITHIN: u32 = 600;

/// Time limit for removing a dead peer whose witnesses are alive.
const RECLAIM_WITHIN: Duration = Duration::from_secs(10);

impl World {
    /// Delivers a message chosen at random, or loses it, or delivers it twice.
    pub fn deliver(&mut self) {
        if self.in_flight.is_empty() {
            return;
        }
        let chosen = self.random.usize(..self.in_flight.len());
        let envelope = self.in_flight.swap_remove(chosen);
        let side = if self.nodes[envelope.from].is_running() { self.nodes[envelope.from].side } else { envelope.side };
        let arrives = self.nodes[envelope.to].is_running() && self.nodes[envelope.to].side == side;
        if !arrives || self.random.u64(..100) < self.loss {
            return;
        }
        let (from, to, message) = (self.id(envelope.from), envelope.to, envelope.message.clone());
        if self.random.u64(..100) < self.loss / 2 {
            self.in_flight.push(envelope);
        }
        self.input(to, Input::Message { from, message });
    }

    /// Syncs every pair of nodes and delivers all messages.
    pub fn exchange(&mut self) {
        let count = self.nodes.len();
        let mut pairs: Vec<(usize, usize)> = (0..count).flat_map(|from| (0..count).map(move |to| (from, to))).collect();
        self.random.shuffle(&mut pairs);
        pairs.into_iter().for_each(|(from, to)| self.sync(from, to));
        for _ in 0..10_000 {
            if self.in_flight.is_empty() {
                return;
            }
            self.deliver();
        }
        self.fail(|| "the message exchange does not terminate".to_owned());
    }

    /// Runs normally for some seconds.
    pub fn run_for(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.exchange();
            self.advance(SECOND);
        }
    }

    /// Ends all faults, removes destroyed machines and waits for convergence.
    pub fn converge(&mut self) {
        (self.loss, self.crashes) = (0, false);
        for node in 0..self.nodes.len() {
            self.partition(node, 0);
            self.thaw(node);
            self.start(node);
        }
        self.update_all_members();
        // Dead nodes may be each other's witnesses, so all are declared dead before any removal has to complete.
        if let [_, rest @ ..] = &self.unreclaimed()[..] {
            rest.iter().for_each(|node| self.declare_dead(*node));
        }
        self.unreclaimed().into_iter().for_each(|node| self.remove_destroyed(node));
        let mut quiet = 0;
        for _ in 0..CONVERGE_WITHIN {
            let commits = self.commits;
            (0..self.nodes.len()).for_each(|node| self.reconcile(node));
            self.run_for(1);
            quiet = if self.commits == commits { quiet + 1 } else { 0 };
            if quiet == QUIET || self.fault().is_some() {
                return;
            }
        }
        self.fail(|| "the mesh does not converge".to_owned());
    }

    fn unreclaimed(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_destroyed && !self.nodes[*node].is_reclaimed).collect()
    }

    /// Requests a removal on one node after another, until one has at least deferred it.
    fn declare_dead(&mut self, gone: usize) {
        self.run_for(31);
        for remover in 0..self.nodes.len() {
            if self.nodes[remover].is_running() && !self.nodes[gone].is_removed {
                self.remove(remover, gone, false, RECLAIM_WITHIN);
                self.run_for(RECLAIM_WITHIN.as_secs() as u32 + 1);
            }
        }
    }

    /// Removes a destroyed machine. It is revived only if the removal is refused for a reason that needs an operator.
    fn remove_destroyed(&mut self, gone: usize) {
        let (mut are_all_ready, mut is_stalled) = (true, false);
        for remover in (0..self.nodes.len()).filter(|node| !self.nodes[*node].is_destroyed).collect::<Vec<_>>() {
            // A node that has just started cannot know how long the machine has been down.
            self.run_for(40);
            let has_quorum = self.is_well_witnessed(gone);
            self.nodes[gone].removal = None;
            self.remove(remover, gone, false, RECLAIM_WITHIN);
            self.run_for(RECLAIM_WITHIN.as_secs() as u32 + 1);
            match self.nodes[gone].removal.clone() {
                Some(Ok(_)) => return,
                // Another node may be ready, or know more.
                Some(Err(RemovalError::NotReady(_))) => are_all_ready = false,
                Some(Err(RemovalError::Unknown(_))) => {}
                Some(Err(RemovalError::Unfenced(_))) if !has_quorum => {}
                Some(Err(_)) if !has_quorum => is_stalled = true,
                other => return self.fail(|| format!("removing destroyed node {gone} returned {other:?}")),
            }
        }
        if are_all_ready && self.is_well_witnessed(gone) {
            return self.fail(|| format!("destroyed node {gone} cannot be removed despite a quorum"));
        }
        let alive = self.nodes.iter().filter(|node| !node.is_destroyed).count();
        if is_stalled && !self.settings.is_strict() && alive > self.unreclaimed().len() {
            return self.fail(|| format!("the removal of destroyed node {gone} stalls although a majority is alive"));
        }
        self.note(|| format!("node {gone} cannot be removed and is revived"));
        self.nodes[gone].is_destroyed = false;
        self.start(gone);
    }

    /// Whether two of a node's three witnesses are running and fresh, which must suffice to remove it.
    fn is_well_witnessed(&self, owner: usize) -> bool {
        let Some(own) = self.nodes[owner].disk.deed.as_ref().filter(|own| own.recorded) else { return false };
        let id = self.id(owner);
        let is_fresh = |node: &&Node| {
            let kept = node.disk.wards.get(&id).is_some_and(|kept| kept.doubts == node.disk.doubts);
            node.is_running() && own.deed.witnesses.contains(&node.id) && kept
        };
        own.deed.witnesses.len() == 3 && self.nodes.iter().filter(is_fresh).count() >= 2
    }
}
