//! Block transfers between nodes.
//!
//! A transfer stays in the donor's ownership record until its outcome is known, and only the recipient's record decides
//! that outcome. The recipient may accept only in the round in which it made the request. A writer of its record in a
//! higher round (the restarted recipient or its remover) therefore knows the final outcome, and exactly one side ends
//! up with the block, whichever fails.

mod backoff;
pub(crate) mod donor;
pub(crate) mod drain;
pub(crate) mod recipient;
pub(crate) mod request;
mod shed;
mod split;
pub(crate) mod spread;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use meshwork_wire::{PeerId, Version};
use tracing::info;

use crate::RingId;
use crate::effect::Decision;
use crate::message::Message;
use crate::ownership::RemovedRecords;
use crate::ownership::accept::RETRY_INTERVAL;
use crate::ownership::record::{MAX_RECEIPTS, Receipt, Transfer, TransferId};
use crate::ownership::writer::RecordWriter;
use crate::ring::blocks::superseding_entry;
use crate::snapshot::{BlockState, HeldBlock, LocalRecord};
use crate::transfer::recipient::{Offer, RETURN_EPOCHS, is_authentic, local_outcome};
use crate::view::View;

/// Limit on the backoff for resending receipts. An open receipt costs only an entry in the record.
const MAX_RECEIPT_BACKOFF: Duration = Duration::from_secs(60);

/// A result of [`Transfers`] that concerns other sub-protocols.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TransferEvent {
    /// An offer from this ring was queued.
    Offered(RingId),
    /// The outcome of an outgoing transfer is known.
    Resolved,
    /// As `Resolved`, by a receipt from this peer.
    AcceptedBy(PeerId),
    /// As `Resolved`, by the recipient's first refusal. Has the transfer's round and the recipient's current round.
    RefusedBy(PeerId, (u32, u32)),
    /// The donor has closed the transfer, so the receipt can be dropped.
    Closed(Receipt),
    /// The answer is in this peer's record, which must be acquired again.
    RecordNeeded(PeerId),
}

/// Open transfers and receipts in the records of removed peers.
#[derive(Debug, Default)]
pub(crate) struct Unresolved {
    pub(crate) offers: Vec<Offer>,
    pub(crate) receipts: Vec<Receipt>,
}

/// Open transfers, both this node's and those of peers that it removes.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    /// Incoming offers that have not been processed.
    offers: Vec<Offer>,
    /// Outgoing transfers that are known to be accepted.
    accepted: BTreeSet<TransferId>,
    /// Outgoing transfers that will never be accepted.
    refused: BTreeSet<TransferId>,
    offered_at: Option<Instant>,
    /// When receipts were last sent, and the backoff since then.
    receipts_sent: Option<(Instant, Duration)>,
    /// The number of open receipts. A change resets the backoff.
    receipt_count: usize,
}

impl Transfers {
    /// Handles an offer to this node or to a peer that it removed.
    pub(crate) fn on_offer(
        &mut self,
        view: &View<'_>,
        removed: &RemovedRecords<'_>,
        from: PeerId,
        (donor, transfer): Offer,
        out: &mut Decision,
    ) -> Option<TransferEvent> {
        let (prefix, order) = transfer.id();
        match recipient_outcome(view, removed, &transfer) {
            Some(true) => out.send(from, Message::Taken(Receipt { prefix, order, giver: donor })),
            Some(false) => out.send(from, Message::Refused { prefix, order, round: view.snapshot.round() }),
            None if order.peer != view.me => return Some(TransferEvent::RecordNeeded(order.peer)),
            None if view.confirmed && self.offers.len() < MAX_RECEIPTS && is_authentic(view, &transfer) => {
                let ring = transfer.part.ring;
                self.offers.push((donor, transfer));
                return Some(TransferEvent::Offered(ring));
            }
            // The donor repeats the offer.
            None => {}
        }
        None
    }

    /// Notes that a transfer was accepted, or replies that it is already closed.
    pub(crate) fn on_receipt(
        &mut self,
        view: &View<'_>,
        removed: &RemovedRecords<'_>,
        from: PeerId,
        receipt: Receipt,
        out: &mut Decision,
    ) -> Option<TransferEvent> {
        match is_open(view, removed, &receipt) {
            Some(true) if represents(view, from, receipt.order.peer) => {
                self.accepted.insert(receipt.id());
                return Some(TransferEvent::AcceptedBy(from));
            }
            Some(true) => {}
            Some(false) => out.send(from, Message::Closed(receipt)),
            None => return Some(TransferEvent::RecordNeeded(receipt.giver)),
        }
        None
    }

    /// Notes a refusal from a peer that writes its record in `round`.
    pub(crate) fn on_refused(
        &mut self,
        view: &View<'_>,
        removed: &RemovedRecords<'_>,
        from: PeerId,
        id @ (prefix, order): TransferId,
        round: u32,
    ) -> Option<TransferEvent> {
        if !represents(view, from, order.peer) || !removed.and_local(view.snapshot).any(|record| record.lists(id)) {
            return None;
        }
        let counts = self.refused.insert(id) && order.peer == from;
        Some(match view.snapshot.parts.get(&prefix).map(|held| &held.holding) {
            Some(BlockState::Given { round: offered, .. }) if counts => {
                TransferEvent::RefusedBy(from, (*offered, round))
            }
            _ => TransferEvent::Resolved,
        })
    }

    /// Makes newly committed transfers due immediately.
    pub(crate) fn on_record_stored(&mut self, local: &LocalRecord) {
        self.offered_at.take_if(|_| local.recorded);
    }

    pub(crate) fn take_offers(&mut self) -> Vec<Offer> {
        std::mem::take(&mut self.offers)
    }

    /// Whether a transfer in a removed donor's record was accepted, or `None` if unknown.
    pub(crate) fn outcome(&self, view: &View<'_>, donor: PeerId, transfer: &Transfer) -> Option<bool> {
        match transfer.part.owner == view.me {
            true => local_outcome(view, transfer),
            false => self.reported_outcome(view, donor, transfer.id()),
        }
    }

    fn reported_outcome(&self, view: &View<'_>, donor: PeerId, id @ (prefix, order): TransferId) -> Option<bool> {
        let is_accepted = self.accepted.contains(&id) || view.ring.remote().shows_accepted(donor, prefix, order);
        (is_accepted || self.refused.contains(&id)).then_some(is_accepted)
    }

    /// Closes this node's accepted transfers and takes back refused ones.
    pub(crate) fn close(&mut self, view: &View<'_>, removed: &RemovedRecords<'_>, out: &mut Decision) {
        for (&prefix, held @ HeldBlock { part, holding }) in &view.snapshot.parts {
            let BlockState::Given { request, round, acknowledged: false } = *holding else { continue };
            match self.reported_outcome(view, view.me, (prefix, held.order())) {
                Some(true) => {
                    out.put_block(prefix, part.clone(), BlockState::Given { request, round, acknowledged: true });
                }
                Some(false) => {
                    info!(%prefix, receiver = %part.owner, "taking back a block whose transfer was refused");
                    let part = superseding_entry(view, prefix, part.epoch, (part.ring, view.me), RETURN_EPOCHS);
                    out.put_block(prefix, part, BlockState::Owned);
                }
                None => {}
            }
        }
        if !out.has_changes() {
            let is_listed = |id: &TransferId| removed.and_local(view.snapshot).any(|record| record.lists(*id));
            self.accepted.retain(is_listed);
            self.refused.retain(is_listed);
        }
    }

    /// Sends this node's open offers and receipts when they are due.
    pub(crate) fn transmit(
        &mut self,
        view: &View<'_>,
        removed: &RemovedRecords<'_>,
        writer: &RecordWriter,
        out: &mut Decision,
    ) -> Vec<TransferEvent> {
        let mut events = Vec::new();
        if self.offered_at.is_none_or(|sent| view.now >= sent + RETRY_INTERVAL) {
            self.offered_at = None;
            for transfer in offerable(view) {
                self.offered_at = Some(view.now);
                let request = match view.snapshot.parts.get(&transfer.prefix).map(|held| &held.holding) {
                    Some(BlockState::Given { request, .. }) => *request,
                    _ => Version::default(),
                };
                events.extend(self.send_offer(view, removed, request, (view.me, transfer.clone()), out));
            }
        }
        let count = writer.open_receipts(view).count();
        if std::mem::replace(&mut self.receipt_count, count) != count {
            self.receipts_sent = None;
        }
        if count > 0 && self.receipts_sent.is_none_or(|(sent, backoff)| view.now >= sent + backoff) {
            let backoff = self.receipts_sent.map_or(RETRY_INTERVAL, |(_, last)| (last * 2).min(MAX_RECEIPT_BACKOFF));
            self.receipts_sent = Some((view.now, backoff));
            events.extend(writer.open_receipts(view).filter_map(|open| self.send_receipt(view, removed, open, out)));
        }
        events
    }

    /// Sends offers and receipts on behalf of removed peers.
    pub(crate) fn resolve(
        &mut self,
        view: &View<'_>,
        removed: &RemovedRecords<'_>,
        Unresolved { offers, receipts }: Unresolved,
        out: &mut Decision,
    ) -> Vec<TransferEvent> {
        let send = |offer| self.send_offer(view, removed, Version::default(), offer, out);
        let mut events: Vec<_> = offers.into_iter().filter_map(send).collect();
        events.extend(receipts.into_iter().filter_map(|receipt| self.send_receipt(view, removed, receipt, out)));
        events
    }

    pub(crate) fn poll_timeout(&self, view: &View<'_>, writer: &RecordWriter) -> Option<Instant> {
        let offers = offerable(view).next().map(|_| self.offered_at.map_or(view.now, |sent| sent + RETRY_INTERVAL));
        let count = writer.open_receipts(view).count();
        let sent = self.receipts_sent.filter(|_| count == self.receipt_count);
        let receipts = (count > 0).then(|| sent.map_or(view.now, |(sent, backoff)| sent + backoff));
        offers.into_iter().chain(receipts).min()
    }

    /// Sends an offer to the writer of the recipient's record, or resolves it locally if that is this node.
    fn send_offer(
        &mut self,
        view: &View<'_>,
        removed: &RemovedRecords<'_>,
        request: Version,
        (donor, transfer): Offer,
        out: &mut Decision,
    ) -> Option<TransferEvent> {
        let to = view.peers.contact_for(transfer.part.owner);
        if to == view.me {
            return match recipient_outcome(view, removed, &transfer) {
                Some(true) => self.accepted.insert(transfer.id()).then_some(TransferEvent::Resolved),
                Some(false) => self.refused.insert(transfer.id()).then_some(TransferEvent::Resolved),
                None => Some(TransferEvent::RecordNeeded(transfer.part.owner)),
            };
        }
        if view.peers.is_alive(to) {
            out.send(to, Message::Gift { request, giver: donor, gift: transfer });
        }
        None
    }

    /// Sends a receipt to the writer of the donor's record, or resolves it locally if that is this node.
    fn send_receipt(
        &mut self,
        view: &View<'_>,
        removed: &RemovedRecords<'_>,
        receipt: Receipt,
        out: &mut Decision,
    ) -> Option<TransferEvent> {
        let to = view.peers.contact_for(receipt.giver);
        if to == view.me {
            return match is_open(view, removed, &receipt) {
                Some(true) => self.accepted.insert(receipt.id()).then_some(TransferEvent::Resolved),
                Some(false) => Some(TransferEvent::Closed(receipt)),
                None => Some(TransferEvent::RecordNeeded(receipt.giver)),
            };
        }
        if view.peers.is_alive(to) {
            out.send(to, Message::Taken(receipt));
        }
        None
    }
}

/// Whether `sender` may report outcomes for `recipient`.
fn represents(view: &View<'_>, sender: PeerId, recipient: PeerId) -> bool {
    sender == recipient || view.peers.writer_for(recipient) == sender
}

/// This node's committed transfers whose outcome a reachable node can decide.
fn offerable<'a>(view: &View<'a>) -> impl Iterator<Item = &'a Transfer> {
    let open = view.snapshot.record().filter(|_| view.confirmed).into_iter().flat_map(|record| &record.given);
    open.filter(|transfer| {
        let contact = view.peers.contact_for(transfer.part.owner);
        view.peers.is_reachable(contact) && !view.snapshot.is_uncommitted(transfer.prefix)
    })
}

/// Whether a transfer was accepted. `None` unless this node writes the recipient's record and the outcome is final.
fn recipient_outcome(view: &View<'_>, removed: &RemovedRecords<'_>, transfer: &Transfer) -> Option<bool> {
    let (prefix, order) = transfer.id();
    if order.peer == view.me {
        return local_outcome(view, transfer);
    }
    let (has_receipt, round) = match removed.committed(order.peer) {
        Some(record) => (record.has_receipt(transfer), record.ballot.round),
        None => (false, view.snapshot.settled_round(order.peer)?),
    };
    (transfer.round != round).then(|| has_receipt || view.ring.remote().is_published_by_owner(prefix, order))
}

/// Whether the donor's record still lists a transfer. `None` unless this node writes that record and can be sure.
fn is_open(view: &View<'_>, removed: &RemovedRecords<'_>, receipt: &Receipt) -> Option<bool> {
    if receipt.giver == view.me {
        let Some(local) = &view.snapshot.deed else { return view.confirmed.then_some(false) };
        let is_listed = local.deed.lists(receipt.id());
        return (is_listed || (local.recorded && view.confirmed)).then_some(is_listed);
    }
    let is_listed = removed.committed(receipt.giver).map(|record| record.lists(receipt.id()));
    is_listed.or(view.snapshot.settled_round(receipt.giver).map(|_| false))
}
