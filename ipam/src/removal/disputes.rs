//! Decides which blocks in a distrusted peer's record are its own.
//!
//! The peer wrote the record, so it may list other nodes' addresses and omit its own. But a block that is struck from it because
//! of a former owner's outdated claim is lost.

use ipnet::Ipv4Net;
use meshwork_wire::{Order, PeerId};

use crate::ownership::prepare::PreparePhase;
use crate::ownership::record::{Block, OwnershipRecord, Transfer};
use crate::ring::map::Ring;
use crate::ring::prefix::{overlap, remainder};
use crate::view::View;

/// Whether a block in a distrusted peer's record is claimed by a node that may have given it away since.
pub(super) fn has_open_dispute(view: &View<'_>, peer: PeerId, prepare: &PreparePhase) -> bool {
    let remote = view.ring.remote();
    let listed = prepare.latest().filter(|_| remote.distrust().excludes(peer)).into_iter().flat_map(|it| &it.owned);
    let mut claims = listed.filter(|block| remote.fits(block.prefix)).flat_map(|it| remote.ring().within(it.prefix));
    claims.any(|(_, order)| !is_accounted_for(view, prepare, order.peer))
}

/// Whether a node is known to own nothing that it has withdrawn from gossip.
fn is_accounted_for(view: &View<'_>, prepare: &PreparePhase, node: PeerId) -> bool {
    node == view.me || is_emptied(view, node) || prepare.is_in_sync_with(view, &[node].into())
}

fn is_emptied(view: &View<'_>, node: PeerId) -> bool {
    !view.peers.is_alive(node) && view.peers.is_settled(view.snapshot, node)
}

/// The addresses that believed nodes may own.
fn rival_claims(view: &View<'_>, prepare: &PreparePhase) -> Ring {
    let remote = view.ring.remote();
    let counts = |node: PeerId| !remote.distrust().excludes(node) && !is_emptied(view, node);
    let writers = view.peers.members().keys().copied().filter(|writer| counts(*writer));
    let published = writers.flat_map(|writer| remote.valid_entries(writer)).filter(|(_, order)| counts(order.peer));
    let unconfirmed = remote.ring().iter().filter(|(_, order)| !is_accounted_for(view, prepare, order.peer));
    let own = view.ring.held().iter().filter(|(_, order)| order.peer == view.me);
    let offered = view.snapshot.record().into_iter().flat_map(|record| &record.given).map(Transfer::id);
    let mut claims = remote.uncommitted(prepare.unpublished());
    for (prefix, order) in published.chain(unconfirmed).chain(own).chain(offered.filter(|(_, to)| counts(to.peer))) {
        claims.merge(prefix, order);
    }
    claims
}

/// The record, with the blocks of this range replaced by those that only the peer claims.
pub(super) fn credible_record(
    view: &View<'_>,
    peer: PeerId,
    prepare: &PreparePhase,
    mut record: OwnershipRecord,
) -> OwnershipRecord {
    let (remote, distrust) = (view.ring.remote(), view.ring.remote().distrust());
    let Some(ring) = view.ring.id() else { return record };
    let rivals = rival_claims(view, prepare);
    let unclaimed = |prefix: Ipv4Net| remainder(prefix, rivals.within(prefix).into_iter().map(|(piece, _)| piece));
    let is_local = |prefix: Ipv4Net| overlap(prefix, view.config.range4);
    // The recipient may have accepted such a transfer, and is asked.
    let is_credible = |Transfer { prefix, part, .. }: &Transfer| {
        let has_recipient = part.owner == view.me || view.peers.get(part.owner).is_some();
        let is_valid = remote.fits(*prefix) && part.ring == ring && !distrust.excludes(part.owner);
        has_recipient && is_valid && unclaimed(*prefix) == [*prefix]
    };
    let given = record.given.extract_if(.., |transfer| is_local(transfer.prefix) && !is_credible(transfer));
    let given = given.map(|Transfer { prefix, part, .. }| Block { prefix, epoch: part.epoch, version: part.version });
    let listed: Vec<Block> = record.owned.extract_if(.., |block| is_local(block.prefix)).chain(given).collect();

    let mut claims = Ring::default();
    for Block { prefix, epoch, version } in listed.into_iter().filter(|block| remote.fits(block.prefix)) {
        claims.merge(prefix, distrust.lower(Order { epoch, version, peer }));
    }
    for (prefix, order) in remote.discarded().iter().filter(|(_, order)| order.peer == peer) {
        claims.merge(prefix, order);
    }
    for (claim, Order { epoch, version, .. }) in claims.iter() {
        for piece in unclaimed(claim) {
            let rest = remainder(piece, record.given.iter().map(|transfer| transfer.prefix));
            record.owned.extend(rest.into_iter().map(|prefix| Block { prefix, epoch, version }));
            record.ring = ring;
        }
    }
    record
}
