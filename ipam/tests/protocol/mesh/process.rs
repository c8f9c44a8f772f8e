//! Process and machine lifecycle, disk rollback and the virtual clock.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use meshwork_ipam::{BlockState, Config, Input, Ipam, MAX_ABSENCE};
use meshwork_wire::Incarnation;

use super::node::{Disk, Ended, Published};
use super::schedule::FaultModel;
use super::{Bug, MAX_LATENCY, World, range6};

/// The resolution of timers.
const MAX_STEP: Duration = Duration::from_millis(500);

impl World {
    /// Starts the process, and the machine if it is off.
    pub fn start(&mut self, node: usize) {
        if self.nodes[node].ipam.is_some() || self.nodes[node].is_destroyed {
            return;
        }
        let resumed = self.resumes(node);
        if !self.settings.is_strict() && std::mem::take(&mut self.nodes[node].is_removed) {
            self.taint(node);
        }
        let this = &mut self.nodes[node];
        this.trusts_old_disk = false;
        this.boot += u8::from(std::mem::take(&mut this.is_off));
        this.incarnation += 1;
        let incarnation = this.incarnation;
        let config = Config {
            identity: Arc::clone(&this.identity),
            incarnation: Incarnation(incarnation),
            range4: this.range,
            range6: range6(),
            init: this.init,
            resumed,
        };
        self.processes += 1;
        self.note(|| format!("node {node} starts incarnation {incarnation}, resumed: {resumed}"));
        match Ipam::restore(config, self.nodes[node].disk.clone(), self.now) {
            Ok(mut ipam) => {
                ipam.set_recovery_mode(self.settings.mode);
                ipam.remember_peers(
                    self.nodes[node].roster.iter().map(|peer| (self.id(*peer), self.nodes[*peer].range)),
                );
                ipam.restore_voters(self.nodes[node].voters.clone());
                self.settings.remove_dead_after.into_iter().for_each(|timeout| ipam.remove_dead_after(timeout));
                self.nodes[node].ipam = Some(ipam);
            }
            Err(error) => return self.fail(|| format!("node {node} cannot start: {error}")),
        }
        let own = Published { stamp: (incarnation, 1), process: self.processes, ..Published::default() };
        self.nodes[node].own = Rc::new(own);
        self.announce_ephemeral(node);
        self.announce_distrust(node);
        self.input(node, Input::Started);
        // As in the daemon, a lone node gets an empty member list.
        self.update_members(node, self.nodes.iter().any(|other| other.is_ephemeral));
        self.update_all_members();
    }

    /// Whether the next process skips recovery.
    fn resumes(&self, node: usize) -> bool {
        let this = &self.nodes[node];
        if self.has_bug(Bug::ResumesAlways) || self.has_bug(Bug::TrustsOldDisks) && this.trusts_old_disk {
            return true;
        }
        let is_soon = |ended: &Ended| ended.is_known && self.now.duration_since(ended.at) <= MAX_ABSENCE;
        !this.is_off && this.ended.as_ref().is_some_and(is_soon)
    }

    /// Kills the process. Its pods keep running.
    pub fn crash(&mut self, node: usize) {
        if self.nodes[node].ipam.is_some() {
            self.note(|| format!("the process of node {node} is killed"));
            self.end(node, true);
        }
    }

    /// `is_known` says whether the liveness marker matches the disk. There is no marker during recovery.
    pub fn end(&mut self, node: usize, is_known: bool) {
        self.prune_roster(node);
        let this = &mut self.nodes[node];
        if let Some(ipam) = &this.ipam {
            let is_known = is_known && ipam.is_resumable();
            this.ended = Some(Ended { at: this.frozen.unwrap_or(self.now), is_known });
            this.forget();
        }
    }

    /// Stops the machine, and all pods on it.
    pub fn power_off(&mut self, node: usize) {
        if !self.nodes[node].is_off {
            self.note(|| format!("the machine of node {node} stops"));
            self.end(node, true);
            self.nodes[node].is_off = true;
            self.pods.end_all_of(node);
        }
    }

    /// Reboots the running machines on one side of the partition together, so that their gossip is lost.
    pub fn power_cycle(&mut self, side: usize) {
        let is_affected = |node: &usize| self.nodes[*node].side == side && !self.nodes[*node].is_off;
        let affected: Vec<usize> = (0..self.nodes.len()).filter(is_affected).collect();
        affected.iter().for_each(|node| self.power_off(*node));
        affected.iter().for_each(|node| self.start(*node));
    }

    pub fn freeze(&mut self, node: usize) {
        if self.nodes[node].is_running() {
            self.note(|| format!("node {node} is frozen"));
            self.nodes[node].frozen = Some(self.now);
        }
    }

    pub fn thaw(&mut self, node: usize) {
        let Some(since) = self.nodes[node].frozen.take() else { return };
        let stall = self.now.duration_since(since);
        self.note(|| format!("node {node} resumes after {stall:?}"));
        self.discount_stall(node, stall);
        if stall > MAX_ABSENCE {
            self.input(node, Input::StoodStill);
        }
        if self.is_due(node) {
            self.input(node, Input::Tick);
        }
        self.update_all_members();
    }

    /// Keeps a copy of the disk.
    pub fn back_up(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        this.backup =
            Some(Disk { records: this.disk.clone(), voters: this.voters.clone(), incarnation: this.incarnation });
    }

    /// Stops the machine and restores its backup.
    pub fn roll_back(&mut self, kind: FaultModel, node: usize) {
        let Some(backup) = self.nodes[node].backup.clone() else { return };
        self.power_off(node);
        self.stats.restored += 1;
        self.note(|| format!("the disk of node {node} is rolled back to incarnation {}", backup.incarnation));
        let is_unsafe = kind == FaultModel::Unsafe || !self.settings.is_strict();
        if is_unsafe {
            self.taint(node);
        }
        self.note_rollback(node, &backup.records);
        (self.nodes[node].disk, self.nodes[node].incarnation) = (backup.records, backup.incarnation);
        (self.nodes[node].voters, self.nodes[node].ended) = (backup.voters, None);
        (self.nodes[node].is_rolled_back, self.nodes[node].trusts_old_disk) = (true, true);
        if is_unsafe {
            self.taint(node);
        }
    }

    /// Allows duplicates in the node's current and future blocks and in its open transfers.
    pub fn taint(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        this.is_tainted = true;
        let is_open = |holding: &BlockState| matches!(holding, BlockState::Given { acknowledged: false, .. });
        let parts =
            this.disk.parts.iter().filter(|(_, held)| held.holding == BlockState::Owned || is_open(&held.holding));
        self.tainted.extend(parts.map(|(prefix, _)| *prefix));
        let deed = this.disk.deed.iter().map(|own| &own.deed);
        self.tainted.extend(deed.flat_map(|deed| deed.given.iter().map(|gift| gift.prefix)));
    }

    pub fn partition(&mut self, node: usize, side: usize) {
        self.nodes[node].side = side;
    }

    /// Advances the clock and fires timers.
    pub fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = end.min(self.now + MAX_STEP);
            (0..self.nodes.len()).for_each(|node| self.tick(node));
        }
        let now = self.now;
        self.in_flight.retain(|envelope| now.duration_since(envelope.sent) < MAX_LATENCY);
    }

    fn tick(&mut self, node: usize) {
        if self.nodes[node].ends_at.is_some_and(|at| at <= self.now) && self.nodes[node].is_running() {
            self.note(|| format!("node {node} restarts after detecting a rollback"));
            self.end(node, true);
            return self.start(node);
        }
        self.nodes[node].save_voters();
        self.update_members(node, false);
        if self.is_due(node) {
            self.input(node, Input::Tick);
        }
        let now = self.now;
        let late = |(deadline, _): &&(std::time::Instant, super::node::Request)| *deadline < now;
        if self.nodes[node].is_running()
            && let Some((_, request)) = self.nodes[node].open.values().find(late).cloned()
        {
            self.fail(|| format!("node {node} did not answer in time: {request:?}"));
        }
    }
}
