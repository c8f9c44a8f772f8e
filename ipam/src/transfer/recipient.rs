//! The recipient's rules for accepting or declining a transfer.

use ipnet::Ipv4Net;
use meshwork_wire::record::RingBlock;
use meshwork_wire::{Order, PeerId, Version};

use crate::effect::Decision;
use crate::ownership::record::{MAX_RECEIPTS, Receipt, Transfer};
use crate::ownership::writer::is_replicated;
use crate::ring::blocks::drop_covered;
use crate::ring::prefix::overlap;
use crate::ring::remote::is_signed;
use crate::snapshot::BlockState;
use crate::view::View;

/// Epochs added when a refused transfer returns to its donor.
pub(super) const RETURN_EPOCHS: u32 = 1;

/// A transfer, with the node whose record lists it.
pub(crate) type Offer = (PeerId, Transfer);

/// Accepts the offers that are new and fit in the record. Returns their receipts.
pub(crate) fn accept_offers(view: &View<'_>, offers: Vec<Offer>, out: &mut Decision) -> Vec<Receipt> {
    let stored = view.snapshot.record().map_or(0, |record| record.taken.len());
    let room = view.snapshot.spare_capacity().min(MAX_RECEIPTS.saturating_sub(stored));
    let mut receipts: Vec<Receipt> = Vec::new();
    for (donor, transfer) in offers {
        let (prefix, order) = transfer.id();
        let fits = receipts.len() < room && !receipts.iter().any(|other| overlap(other.prefix, prefix));
        if fits && is_acceptable(view, &transfer) {
            drop_covered(view, prefix, order, out);
            receipts.push(Receipt { prefix, order, giver: donor });
            out.put_block(prefix, transfer.part, BlockState::Owned);
        }
    }
    receipts
}

/// Declines offers durably, so that their donors can take them back. An incarnation that loses the marker cannot
/// accept them either, because it writes its record in a higher round.
pub(crate) fn decline_offers(view: &View<'_>, offers: Vec<Offer>, out: &mut Decision) {
    for (donor, transfer) in offers {
        // Local pods may still use a block that a forced removal took and that is now offered back.
        let is_owned = view.ring.held().within(transfer.prefix).iter().any(|(_, known)| known.peer == view.me);
        if !is_owned && is_acceptable(view, &transfer) {
            let (epoch, version) = decline_marker(transfer.order());
            let part = RingBlock { epoch, version, owner: donor, gift: None, ..transfer.part };
            out.put_block(transfer.prefix, part, BlockState::Overtaken);
        }
    }
}

/// Whether this node accepted a transfer addressed to it, or `None` if that is not final yet.
pub(super) fn local_outcome(view: &View<'_>, transfer: &Transfer) -> Option<bool> {
    let ((prefix, order), held) = (transfer.id(), view.ring.held());
    let is_final = view.confirmed && view.snapshot.deed.as_ref().is_none_or(|local| is_replicated(view, local));
    let is_marker = |(_, known): &(Ipv4Net, Order)| (known.epoch, known.version) == decline_marker(order);
    // This also holds for a block that was accepted and passed on.
    let is_known = held.reaches(prefix, order);
    let is_declined = is_known && held.within(prefix).iter().all(is_marker);
    let is_accepted =
        (is_known && !is_declined) || view.snapshot.record().is_some_and(|record| record.has_receipt(transfer));
    let is_void = is_declined || transfer.round != view.snapshot.round() || conflicts(view, transfer);
    (is_final && (is_accepted || is_void)).then_some(is_accepted)
}

/// Whether the donor signed the transfer. That is this node itself if a peer finishes a removal that started here.
pub(super) fn is_authentic(view: &View<'_>, Transfer { prefix, part, .. }: &Transfer) -> bool {
    let own = part.gift.as_ref().filter(|proof| proof.giver == view.me && part.owner == view.me);
    view.ring.remote().is_valid_transfer(*prefix, part)
        || own.is_some_and(|proof| is_signed(&view.config.identity.public_key(), *prefix, part, proof))
}

/// Whether a transfer is new and meant for the current round and ring.
fn is_acceptable(view: &View<'_>, transfer: &Transfer) -> bool {
    let is_current = transfer.round == view.snapshot.round() && Some(transfer.part.ring) == view.ring.id();
    let is_current = is_current && view.ring.remote().fits(transfer.prefix);
    is_current && !view.ring.held().reaches(transfer.prefix, transfer.order()) && !conflicts(view, transfer)
}

/// A peer can transfer addresses that this node owns only at a higher epoch, after removing this node.
fn conflicts(view: &View<'_>, transfer: &Transfer) -> bool {
    let held = view.ring.held().within(transfer.prefix);
    held.iter().any(|(_, known)| known.peer == view.me && known.epoch >= transfer.part.epoch)
}

/// The epoch and version stored for a declined transfer: above the transfer, but below every later entry.
fn decline_marker(transfer: Order) -> (u32, Version) {
    (transfer.epoch.saturating_add(RETURN_EPOCHS), Version::default())
}
