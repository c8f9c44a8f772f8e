//! The write phase of a removal, in which this node holds the ballot for the peer's record.

use std::collections::BTreeSet;
use std::time::Instant;

use meshwork_wire::PeerId;

use crate::effect::Decision;
use crate::message::Message;
use crate::ownership::accept::{AcceptPhase, RETRY_INTERVAL};
use crate::ownership::prepare::PreparePhase;
use crate::ownership::record::{Ballot, OwnershipRecord, Receipt};
use crate::ownership::writer::RecordWriter;
use crate::removal::evidence::decides_transfers;
use crate::removal::reclaim::first_write;
use crate::transfer::Unresolved;
use crate::transfer::recipient::Offer;
use crate::view::View;

/// The source of this node's knowledge of a removed peer's blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Evidence {
    /// A read quorum of its witnesses.
    Quorum,
    /// All nodes that are not removed.
    Unanimous,
    /// The reachable nodes only. The record may be incomplete, so the witnesses' copies are not overwritten.
    Forced,
}

/// What a committed write of a removed peer's record means for this node.
#[derive(Debug)]
pub(crate) struct CommittedWrite {
    /// Transfers to this node.
    pub(crate) offers: Vec<Offer>,
    /// This node's receipts for transfers that the record no longer lists.
    pub(crate) closed: Vec<Receipt>,
    /// Whether witnesses store the write.
    pub(crate) is_replicated: bool,
}

/// The last write of a removed peer's record.
#[derive(Debug)]
pub(super) struct WritePhase {
    peer: PeerId,
    record: OwnershipRecord,
    evidence: Evidence,
    decides_transfers: bool,
    /// Nodes that ever stored the record. They get the write too, so that they stop reporting leftovers.
    replicas: BTreeSet<PeerId>,
    accept: AcceptPhase,
    is_committed: bool,
    /// When the record's offers and receipts were last sent.
    resolved_at: Option<Instant>,
}

impl WritePhase {
    pub(super) fn new(view: &View<'_>, peer: PeerId, prepare: &PreparePhase, evidence: Evidence) -> Self {
        let record = first_write(view, peer, prepare, evidence);
        let (replicas, accept) = (prepare.replicas(), AcceptPhase::default());
        let decides_transfers = decides_transfers(view, peer, prepare);
        Self { peer, record, evidence, decides_transfers, replicas, accept, is_committed: false, resolved_at: None }
    }

    pub(super) fn record(&self) -> &OwnershipRecord {
        &self.record
    }

    /// The peer, its record, and whether witnesses have committed that.
    pub(super) fn summary(&self) -> (PeerId, &OwnershipRecord, bool) {
        (self.peer, &self.record, self.is_committed && self.is_replicated())
    }

    /// Whether the removal may settle. Donors then take back their open transfers without another look at the record.
    pub(super) fn is_conclusive(&self) -> bool {
        self.is_replicated() && self.decides_transfers
    }

    fn is_replicated(&self) -> bool {
        self.evidence != Evidence::Forced
    }

    pub(super) fn replace(&mut self, record: OwnershipRecord) {
        (self.record, self.accept, self.is_committed) = (record, AcceptPhase::default(), false);
    }

    pub(super) fn on_ack(&mut self, from: PeerId, rank: (Ballot, u64)) {
        if rank == self.record.rank() {
            self.accept.on_ack(from);
        }
    }

    /// Returns the write's consequences once it is committed.
    pub(super) fn poll_commit(&mut self, view: &View<'_>) -> Option<CommittedWrite> {
        let mut closed = Vec::new();
        if !self.is_committed {
            self.is_committed = match self.evidence {
                Evidence::Quorum => self.accept.has_quorum(&self.record.witnesses, view.peers),
                Evidence::Unanimous => self.is_acked_by_reachable(view, self.record.witnesses.iter()),
                Evidence::Forced => true,
            };
            let is_listed = |prefix| self.record.given.iter().any(|transfer| transfer.prefix == prefix);
            let receipts = view.snapshot.record().into_iter().flat_map(|local| &local.taken);
            closed.extend(receipts.filter(|receipt| receipt.giver == self.peer && !is_listed(receipt.prefix)));
        }
        let incoming = self.record.given.iter().filter(|transfer| transfer.part.owner == view.me);
        let offers = incoming.map(|transfer| (self.peer, transfer.clone()));
        self.is_committed.then(|| CommittedWrite {
            offers: offers.collect(),
            closed,
            is_replicated: self.is_replicated(),
        })
    }

    /// Whether no reachable replica still needs the write.
    pub(super) fn is_propagated(&self, view: &View<'_>) -> bool {
        !self.is_replicated() || self.is_acked_by_reachable(view, self.replicas.iter())
    }

    fn is_acked_by_reachable<'a>(&self, view: &View<'_>, nodes: impl Iterator<Item = &'a PeerId>) -> bool {
        nodes.filter(|node| view.peers.is_reachable(**node)).all(|node| self.accept.is_acked_by(*node))
    }

    /// Adds the record's open receipts and its transfers to other nodes, if they are due to be sent.
    pub(super) fn collect_unresolved(&mut self, view: &View<'_>, writer: &RecordWriter, unresolved: &mut Unresolved) {
        if self.is_committed && self.resolved_at.is_none_or(|sent| view.now >= sent + RETRY_INTERVAL) {
            self.resolved_at = Some(view.now);
            let outgoing = self.record.given.iter().filter(|transfer| transfer.part.owner != view.me);
            unresolved.offers.extend(outgoing.map(|transfer| (self.peer, transfer.clone())));
            unresolved.receipts.extend(writer.open_in(&self.record));
        }
    }

    pub(super) fn transmit(&mut self, view: &View<'_>, out: &mut Decision) {
        if self.is_replicated() {
            let nodes = self.record.witnesses.iter().chain(&self.replicas).copied();
            for node in
                self.accept.take_due(view.now, nodes.filter(|node| view.peers.is_reachable(*node)), RETRY_INTERVAL)
            {
                out.send(node, Message::Record { ward: self.peer, deed: self.record.clone() });
            }
        }
    }
}
