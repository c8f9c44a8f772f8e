//! The daemon's decide, commit, apply and perform loop, with injected failures.

use meshwork_ipam::{BlockState, Change, Decision, Effect, Input, Ipam, Lease};

use super::{Bug, Envelope, World, trace};

/// Limit on decisions per input.
const MAX_DECISIONS: usize = 10_000;

enum CommitOutcome {
    Durable,
    /// The commit fails and changes nothing.
    Refused,
    /// The commit fails but may have been written. The process exits.
    Uncertain {
        is_written: bool,
    },
    /// Killed before the commit.
    Lost,
    /// Killed after the commit and this many effects.
    CutShort(usize),
}

impl World {
    /// Processes an input and all work that is then due.
    pub fn input(&mut self, node: usize, input: Input) {
        let mut next = Some(input);
        for _ in 0..MAX_DECISIONS {
            let Some(input) = next.take() else { return };
            let Some(decision) = self.decide(node, input) else { return };
            self.execute_decision(node, decision);
            next = self.is_due(node).then_some(Input::Tick);
        }
        self.fail(|| format!("node {node} is in a busy loop"));
    }

    /// `meshctl ipam adopt`.
    pub fn adopt_unowned(&mut self, node: usize) {
        let decision = self.nodes[node].ipam.as_mut().unwrap().adopt_unowned();
        self.execute_decision(node, decision);
        self.input(node, Input::Tick);
    }

    pub fn is_due(&self, node: usize) -> bool {
        let timeout = self.nodes[node].ipam.as_ref().and_then(Ipam::poll_timeout);
        self.nodes[node].is_running() && timeout.is_some_and(|timeout| timeout <= self.now)
    }

    fn decide(&mut self, node: usize, input: Input) -> Option<Decision> {
        if !self.nodes[node].is_running() {
            return None;
        }
        let random = &mut self.random;
        let mut fill = |bytes: &mut [u8]| random.fill(bytes);
        let ipam = self.nodes[node].ipam.as_mut()?;
        Some(ipam.decide(self.now, &mut fill, input))
    }

    fn commit_outcome(&mut self, decision: &Decision) -> CommitOutcome {
        if !self.crashes || decision.changes.is_empty() || self.random.u64(..100) >= 5 {
            return CommitOutcome::Durable;
        }
        match self.random.usize(..6) {
            0 | 1 => CommitOutcome::Refused,
            2 => CommitOutcome::Uncertain { is_written: self.random.u64(..100) < 50 },
            3 => CommitOutcome::Lost,
            _ => CommitOutcome::CutShort(self.random.usize(..decision.effects.len() + 1)),
        }
    }

    fn execute_decision(&mut self, node: usize, decision: Decision) {
        let commit_outcome = self.commit_outcome(&decision);
        let Decision { changes, mut effects } = decision;
        if self.has_bug(Bug::AnswersBeforeDurable) && !matches!(commit_outcome, CommitOutcome::Refused) {
            self.perform_all(node, std::mem::take(&mut effects));
        }
        match commit_outcome {
            CommitOutcome::Durable => {
                self.commit(node, &changes);
                self.perform_all(node, effects);
            }
            CommitOutcome::Refused => self.abandon(node, Decision { changes, effects }),
            CommitOutcome::Uncertain { is_written } => {
                self.note(|| format!("node {node}: a commit fails, written: {is_written}"));
                if is_written {
                    self.record(node, &changes);
                }
                self.abandon(node, Decision { changes, effects });
                self.end(node, !is_written);
            }
            CommitOutcome::Lost => {
                self.note(|| format!("node {node} is killed before a commit"));
                self.end(node, true);
            }
            CommitOutcome::CutShort(some) => {
                self.note(|| format!("node {node} is killed after a commit and {some} effects"));
                self.commit(node, &changes);
                self.perform_all(node, effects.into_iter().take(some).collect());
                let is_known = self.random.u64(..100) < 50;
                self.end(node, is_known);
            }
        }
    }

    fn abandon(&mut self, node: usize, decision: Decision) {
        self.note(|| format!("node {node}: a commit fails"));
        let Some(ipam) = self.nodes[node].ipam.as_mut() else { return };
        let effects = ipam.abandon(&decision, "no space");
        self.perform_all(node, effects);
    }

    fn perform_all(&mut self, node: usize, effects: Vec<Effect>) {
        effects.into_iter().for_each(|effect| self.perform(node, effect));
    }

    fn commit(&mut self, node: usize, changes: &[Change]) {
        self.record(node, changes);
        if let Some(ipam) = self.nodes[node].ipam.as_mut() {
            ipam.apply(changes);
        }
    }

    fn record(&mut self, node: usize, changes: &[Change]) {
        for change in changes {
            self.commits += 1;
            self.note(|| format!("node {node} records {}", trace::change(change)));
            if let Change::PutRemoval(peer, _) = change
                && let Some(peer) = self.index(*peer).filter(|_| !self.settings.is_strict())
            {
                (self.nodes[peer].may_be_removed, self.nodes[peer].is_removed) = (true, true);
                if !self.nodes[peer].is_off {
                    self.taint(peer);
                }
            }
            if let Change::PutDeed(local) = change {
                self.note_write(node, local);
            }
            if let Change::PutPart { prefix, held } = change {
                if held.holding == BlockState::Owned {
                    self.nodes[node].former.insert(*prefix);
                    self.taint_reclaimed(node, *prefix, &held.part);
                    self.tainted.extend(self.nodes[node].is_tainted.then_some(*prefix));
                }
                if matches!(held.holding, BlockState::Given { acknowledged: false, .. }) {
                    let is_small = prefix.prefix_len() > self.range.prefix_len() + 14;
                    self.stats.transfers += 1;
                    self.transfers.extend(self.index(held.part.owner).map(|recipient| (node, recipient, *prefix)));
                    self.stats.small_transfers += u64::from(is_small);
                    if is_small && self.older_peer() == Some(held.part.owner) {
                        self.fail(|| format!("node {node} transfers {prefix} to an older release"));
                    }
                }
            }
        }
        self.nodes[node].disk.apply(changes);
    }

    /// Commits a lost incarnation's published state together with its number.
    pub fn catch_up(&mut self, node: usize, incarnation: u64, former: Input) {
        let Some(decision) = self.decide(node, former) else { return };
        self.commit(node, &decision.changes);
        // Pods that an earlier incarnation started from the rolled-back disk lose to the restored leases.
        for change in decision.changes.iter().filter(|_| !self.settings.is_strict()) {
            if let Change::DropLease(name) | Change::PutLease(Lease { name, .. }) = change {
                self.pods.end(&(node, name.clone()));
            }
        }
        self.nodes[node].incarnation = self.nodes[node].incarnation.max(incarnation);
        self.perform_all(node, decision.effects);
    }

    fn perform(&mut self, node: usize, effect: Effect) {
        match effect {
            Effect::Send { to, message } => {
                if self.trace.includes(&message) {
                    self.note(|| format!("node {node} sends {to:?} {}", trace::message(&message)));
                }
                let Some(to) = self.index(to) else {
                    return self.fail(|| format!("node {node} sends to an unknown peer"));
                };
                if self.linked(node, to) {
                    let side = self.nodes[node].side;
                    let envelopes = self.tamper(Envelope { from: node, to, side, sent: self.now, message });
                    self.in_flight.extend(envelopes);
                }
            }
            Effect::Granted { token, lease } => self.granted(node, token, &lease),
            Effect::Released { token, .. } => drop(self.answered(node, token)),
            Effect::Refused { token, error } => self.refused(node, token, &error),
            Effect::Removed { token, outcome } => self.removed(node, token, outcome),
            Effect::Left { token, outcome } => self.left(node, token, outcome),
            Effect::OwnershipChanged => {}
            told => self.publish(node, told),
        }
    }
}
