//! Decides which blocks in a distrusted peer's record are its own.
//!
//! The peer wrote the record, so it may list other nodes' addresses and omit its own. But a block that is struck from it because
//! of a former owner's outdated claim is lost.

use ipnet::Ipv4Net;
use meshwork_wire::{Order, PeerId};

use crate::ownership::prepare::PreparePhase;
use crate::ownership::record::{Block, OwnershipRecord, Transfer};
use crate::removal::reclaim::recorded_blocks;
use crate::removal::write::Evidence;
use crate::ring::map::Ring;
use crate::ring::prefix::{overlap, remainder};
use crate::view::View;

/// Whether a distrusted peer's record contradicts the ring. Only the promises of all nodes show which of them is outdated.
pub(super) fn is_disputed(view: &View<'_>, peer: PeerId, prepare: &PreparePhase) -> bool {
    let remote = view.ring.remote();
    let listed = prepare.latest().filter(|_| remote.distrust().excludes(peer)).into_iter().flat_map(recorded_blocks);
    listed.filter(|block| remote.fits(block.prefix)).any(|Block { prefix, epoch, version }| {
        remote.ring().within(prefix).iter().any(|(_, claim)| (claim.epoch, claim.version) <= (epoch, version))
    })
}

/// The addresses that other nodes than `peer` may own. Withdrawn claims count unless all nodes have promised.
fn rival_claims(view: &View<'_>, peer: PeerId, prepare: &PreparePhase, evidence: Evidence) -> Ring {
    let remote = view.ring.remote();
    let is_emptied = |node| !view.peers.is_alive(node) && view.peers.is_settled(view.snapshot, node);
    let is_accounted_for = |node| evidence == Evidence::Unanimous && (prepare.has_promise(node) || is_emptied(node));
    let writers =
        view.peers.members().keys().copied().filter(|it| !remote.distrust().excludes(*it) && !is_emptied(*it));
    let published = writers.flat_map(|writer| remote.valid_entries(writer));
    let unconfirmed = remote.ring().iter().filter(|(_, order)| !is_accounted_for(order.peer));
    let own = view.ring.held().iter().filter(|(_, order)| order.peer == view.me);
    let offered = view.snapshot.record().into_iter().flat_map(|record| &record.given).map(Transfer::id);
    let mut claims = remote.uncommitted(prepare.unpublished());
    for (prefix, order) in
        published.chain(unconfirmed).chain(own).chain(offered).filter(|(_, order)| order.peer != peer)
    {
        claims.merge(prefix, order);
    }
    claims
}

/// The record, with the blocks of this range replaced by those that only the peer claims.
pub(super) fn credible_record(
    view: &View<'_>,
    peer: PeerId,
    prepare: &PreparePhase,
    evidence: Evidence,
    mut record: OwnershipRecord,
) -> OwnershipRecord {
    let (remote, distrust) = (view.ring.remote(), view.ring.remote().distrust());
    let Some(ring) = view.ring.id() else { return record };
    let rivals = rival_claims(view, peer, prepare, evidence);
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
