//! Plausible protocol bugs, injected by altering the nodes' inputs and outputs. The model must detect each.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::Ipv4Net;
use meshwork_ipam::{Ballot, BlockState, Message, OwnershipRecord, Promise, Transfer};
use meshwork_wire::PeerId;
use meshwork_wire::record::{RingBlock, TransferProof};

use super::{Envelope, World, trace};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// With equal epoch and version, each owner prefers its own entry.
    KeepsTies,
    /// A repeated transfer counts as new.
    AcceptsTwice,
    /// Effects are performed before the commit.
    AnswersBeforeDurable,
    /// A witness accepts writes below its promised ballot.
    BreaksPromises,
    /// Recovery is always skipped.
    ResumesAlways,
    /// Promises contain an outdated record.
    MissesTransfers,
    /// Witnesses promise and accept every ballot.
    AllowsTwoRemovers,
    /// Recovery is skipped after a rollback.
    TrustsOldDisks,
    /// Recovery skips the prepare phase.
    RecoversWithoutRound,
    /// The write quorum is one of three.
    CommitsOnOneWitness,
}

#[derive(Debug, Default)]
pub struct BugInjector {
    bug: Option<Bug>,
    /// The writes sent, oldest first, by witness and owner.
    writes: BTreeMap<(usize, PeerId), Vec<OwnershipRecord>>,
    /// The last prepared ballot, by proposer and owner.
    prepared: BTreeMap<(usize, PeerId), Ballot>,
    /// Nodes that have made a transfer while they had three witnesses.
    donors: BTreeSet<PeerId>,
    /// Transfers and their donors, by recipient.
    transfers: BTreeMap<(usize, Ipv4Net), (usize, Transfer)>,
}

pub const BUGS: [Bug; 10] = [
    Bug::KeepsTies,
    Bug::AcceptsTwice,
    Bug::AnswersBeforeDurable,
    Bug::BreaksPromises,
    Bug::ResumesAlways,
    Bug::MissesTransfers,
    Bug::AllowsTwoRemovers,
    Bug::TrustsOldDisks,
    Bug::RecoversWithoutRound,
    Bug::CommitsOnOneWitness,
];

impl BugInjector {
    pub fn new(bug: Option<Bug>) -> Self {
        Self { bug, ..Self::default() }
    }
}

impl World {
    pub fn has_bug(&self, bug: Bug) -> bool {
        self.tamper.bug == Some(bug)
    }

    /// The messages to send in place of this one.
    pub fn tamper(&mut self, envelope: Envelope) -> Vec<Envelope> {
        if self.tamper.bug.is_none() {
            return vec![envelope];
        }
        match &envelope.message {
            Message::Record { ward, deed } => {
                self.tamper.writes.entry((envelope.to, *ward)).or_default().push(deed.clone());
            }
            Message::Seize { ward, ballot } => drop(self.tamper.prepared.insert((envelope.from, *ward), *ballot)),
            _ => {}
        }
        let (from, to, before) = (envelope.from, envelope.to, envelope.message.clone());
        let envelopes = self.change(envelope);
        for envelope in envelopes.iter().filter(|envelope| envelope.message != before) {
            let (message, instead) = (trace::message(&envelope.message), trace::message(&before));
            self.trace.note(self.now, || format!("BUG: {message} instead of {instead} from node {from} to node {to}"));
        }
        envelopes
    }

    fn change(&mut self, envelope: Envelope) -> Vec<Envelope> {
        match self.tamper.bug {
            Some(Bug::AcceptsTwice) => self.give_twice(envelope),
            Some(Bug::BreaksPromises) => vec![self.record_all(envelope)],
            Some(Bug::AllowsTwoRemovers) => {
                let envelope = self.promise_all(envelope);
                vec![self.record_all(envelope)]
            }
            Some(Bug::MissesTransfers) => vec![self.promise_stale(envelope)],
            Some(Bug::RecoversWithoutRound) => vec![self.skip_prepare(envelope)],
            Some(Bug::CommitsOnOneWitness) => self.record_by_one(envelope),
            _ => vec![envelope],
        }
    }

    /// Whether a node owns an overlapping block at the same epoch and version.
    pub fn ties(&self, node: usize, prefix: Ipv4Net, part: &RingBlock) -> bool {
        let parts =
            self.nodes[node].disk.parts.iter().filter(|(own, _)| own.contains(&prefix) || prefix.contains(*own));
        let mut owned = parts.filter(|(_, held)| held.holding == BlockState::Owned);
        owned.any(|(_, held)| {
            (held.part.epoch, held.part.version) == (part.epoch, part.version) && part.owner != self.id(node)
        })
    }

    /// Forges a reply.
    fn forge(&self, envelope: &Envelope, message: Message) -> Envelope {
        Envelope { from: envelope.to, to: envelope.from, side: envelope.side, sent: self.now, message }
    }

    /// Offers a block again to a node that passes it on.
    fn give_twice(&mut self, envelope: Envelope) -> Vec<Envelope> {
        let Message::Gift { request, gift, .. } = &envelope.message else { return vec![envelope] };
        let prefix = &gift.prefix;
        let mut known =
            self.tamper.transfers.iter().filter(|((to, given), _)| *to == envelope.from && given.contains(prefix));
        let again = known.next().map(|((_, given), (giver, first))| {
            let mut gift = first.clone();
            gift.part.version.counter += 1000;
            let giver = &self.nodes[*giver];
            let signature = giver.identity.sign(&gift.part.signed_bytes(*given, giver.id)).0.to_vec();
            gift.part.gift = Some(TransferProof { giver: giver.id, signature });
            let from = self.index(giver.id).unwrap_or_default();
            Envelope {
                from,
                to: envelope.from,
                side: envelope.side,
                sent: self.now,
                message: Message::Gift { request: *request, giver: giver.id, gift },
            }
        });
        self.tamper.transfers.insert((envelope.to, *prefix), (envelope.from, gift.clone()));
        again.into_iter().chain([envelope]).collect()
    }

    /// Turns a rejection of a write into an acknowledgement.
    fn record_all(&self, mut envelope: Envelope) -> Envelope {
        let Message::Outvoted { ward, promised } = envelope.message else { return envelope };
        let mut writes = self.tamper.writes.get(&(envelope.from, ward)).into_iter().flatten();
        let written = writes.rfind(|deed| deed.ballot.writer == self.id(envelope.to));
        let is_writing = |deed: &&OwnershipRecord| {
            self.tamper.prepared.get(&(envelope.to, ward)).is_none_or(|prepared| *prepared <= deed.ballot)
        };
        if let Some(deed) = written.filter(is_writing).filter(|deed| deed.ballot < promised) {
            envelope.message = Message::Recorded { ward, ballot: deed.ballot, write: deed.write };
        }
        envelope
    }

    /// Promises a ballot that should be rejected.
    fn promise_all(&self, mut envelope: Envelope) -> Envelope {
        let Message::Seize { ward, ballot } = envelope.message else { return envelope };
        let kept = self.nodes[envelope.to].disk.wards.get(&ward).filter(|kept| kept.promised > ballot);
        if let Some(kept) = kept {
            let deed = self
                .tamper
                .writes
                .get(&(envelope.to, ward))
                .and_then(|writes| writes.iter().rev().find(|deed| deed.ballot < ballot));
            let deed = deed.or(kept.deed.as_ref()).cloned();
            envelope = self.forge(&envelope, Message::Testimony { ward, ballot, testimony: fresh_promise(deed) });
        }
        envelope
    }

    fn promise_stale(&self, mut envelope: Envelope) -> Envelope {
        let witness = envelope.from;
        if let Message::Testimony { ward, testimony: Promise { deed: Some(deed), .. }, .. } = &mut envelope.message {
            let writes = self.tamper.writes.get(&(witness, *ward)).into_iter().flatten();
            let mut older =
                writes.filter(|old| old.ballot == deed.ballot && old.write < deed.write && old.owned != deed.owned);
            *deed = older.next_back().cloned().unwrap_or_else(|| deed.clone());
        }
        envelope
    }

    /// Answers an owner's prepare without delivering it.
    fn skip_prepare(&self, envelope: Envelope) -> Envelope {
        match envelope.message {
            Message::Seize { ward, ballot: ballot @ Ballot { writer, .. } } if ward == writer => {
                let mut writes = self.tamper.writes.get(&(envelope.to, ward)).into_iter().flatten();
                let deed = writes.rfind(|deed| deed.ballot.writer == ward).cloned();
                self.forge(&envelope, Message::Testimony { ward, ballot, testimony: fresh_promise(deed) })
            }
            _ => envelope,
        }
    }

    /// From a node's first transfer on, delivers its writes to one witness and forges the other acknowledgements.
    fn record_by_one(&mut self, envelope: Envelope) -> Vec<Envelope> {
        let Message::Record { ward, deed } = &envelope.message else { return vec![envelope] };
        if deed.witnesses.len() != 3 || deed.ballot.writer != *ward {
            return vec![envelope];
        }
        if !deed.given.is_empty() {
            self.tamper.donors.insert(*ward);
        }
        if !self.tamper.donors.contains(ward) || deed.witnesses[0] == self.id(envelope.to) {
            return vec![envelope];
        }
        let recorded = Message::Recorded { ward: *ward, ballot: deed.ballot, write: deed.write };
        vec![self.forge(&envelope, recorded)]
    }
}

/// The promise of a reliable witness that has long had no contact with the owner.
fn fresh_promise(deed: Option<OwnershipRecord>) -> Promise {
    let (is_fresh, is_proven, silence, ring, untold) = (true, true, u64::MAX, None, Vec::new());
    Promise { deed, is_fresh, is_proven, silence, ring, untold }
}
