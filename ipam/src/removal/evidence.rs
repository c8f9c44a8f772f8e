//! What the promises for a peer's record allow its remover to do.

use meshwork_wire::PeerId;

use crate::ownership::majority::Voters;
use crate::ownership::prepare::PreparePhase;
use crate::removal::automatic::Trigger;
use crate::ring::prefix::remainder;
use crate::view::View;

/// Whether the promises cover every committed write. A peer without known witnesses is assumed to own nothing only
/// after all nodes have been queried.
pub(super) fn witnesses_suffice(view: &View<'_>, peer: PeerId, prepare: &PreparePhase, is_overdue: bool) -> bool {
    let seems_empty = view.peers.get(peer).is_some_and(|member| member.ranges.is_some()) && !view.ring.is_owner(peer);
    let owns_nothing = is_overdue && seems_empty && prepare.is_promised_by(&view.all_nodes_except(peer));
    // After a common reboot no copy is fresh, and the dead owner cannot refresh any.
    let has_quorum = match is_overdue && !view.is_strict() {
        true => prepare.has_stale_quorum(view.peers.removed()),
        false => prepare.has_quorum(view.peers.removed()),
    };
    has_quorum && (prepare.has_witnesses() || owns_nothing) && !has_dismissed_witnesses(view, peer, prepare)
}

/// Whether a strict peer's last write named no witness, as after it removed them all. It would recover without asking anyone.
fn has_dismissed_witnesses(view: &View<'_>, peer: PeerId, prepare: &PreparePhase) -> bool {
    view.is_strict()
        && prepare.latest().is_some_and(|record| record.ballot.writer == peer && record.witnesses.is_empty())
}

/// Whether the promises show which transfers the peer accepted. If none of its witnesses is known, a strict node must be sure
/// that it has queried every possible donor. A newcomer may have heard of no node but the peer.
pub(super) fn decides_transfers(view: &View<'_>, peer: PeerId, prepare: &PreparePhase) -> bool {
    let knows_all_owners =
        || remainder(view.config.range4, view.ring.merged().iter().map(|(prefix, _)| prefix)).is_empty();
    !view.is_strict()
        || prepare.has_witnesses()
        || view.has_other_range(peer)
        || (knows_all_owners() && prepare.is_in_sync_with(view, &view.all_nodes_except(peer)))
}

/// Whether the peer's recovery would reveal the removal. Otherwise it could return in another partition, alone or with
/// its witnesses, and lease reclaimed addresses.
pub(super) fn is_fenced(view: &View<'_>, peer: PeerId, prepare: &PreparePhase) -> bool {
    // The record may be the only remaining trace of the peer's blocks.
    let owns_blocks = prepare.latest().is_some_and(|record| !record.owned.is_empty()) || view.ring.is_owner(peer);
    let is_witnessed = prepare.has_reliable_witness() && !has_dismissed_witnesses(view, peer, prepare);
    is_witnessed || view.peers.is_removed(peer) || view.peers.is_ephemeral(peer) || !owns_blocks
}

/// Whether the promises reveal the transfers that the peer made without its witnesses, as far as that is possible: every
/// reachable node has reported its blocks, and they are not the smaller side of a partition.
pub(super) fn covers_unwitnessed_writes(view: &View<'_>, peer: PeerId, prepare: &PreparePhase) -> bool {
    let reachable = || view.all_nodes_except(peer).into_iter().filter(|node| view.peers.is_reachable(*node)).collect();
    view.is_strict()
        || (Voters::of_owner(view, peer, prepare).at_least_half(|node| prepare.has_promise(node))
            && prepare.is_in_sync_with(view, &reachable()))
}

pub(super) fn has_majority(view: &View<'_>, prepare: &PreparePhase) -> bool {
    Voters::new(view).without_revoked(view).more_than_half(|node| prepare.has_promise(node))
}

/// Whether every node that has not promised has drained or is removed. Even if such nodes are running in another
/// partition, they have no donor there.
pub(super) fn lacks_only_departed(view: &View<'_>, prepare: &PreparePhase) -> bool {
    prepare.missing().into_iter().all(|node| view.drained_in(node).is_some() || view.has_departed(node))
}

/// Whether the promises bear out the cause of an automatic removal, which came from gossip.
pub(super) fn confirms(view: &View<'_>, peer: PeerId, prepare: &PreparePhase, trigger: Trigger) -> bool {
    match trigger {
        Trigger::Departed { round } => {
            prepare.latest().is_none_or(|record| record.owned.is_empty() && record.ballot.round <= round)
        }
        Trigger::Forgotten { round } => {
            has_majority(view, prepare) && prepare.latest_by_owner().is_none_or(|record| record.ballot.round < round)
        }
        Trigger::Dead => {
            // A node that never admitted the peer may have joined a minority, and mistake other newcomers for voters.
            let knows_voters = view.peers.voter_table().get(peer).admitted.is_some();
            let has_met = view.peers.roster().any(|known| *known == peer);
            let has_its_majority =
                || Voters::of_owner(view, peer, prepare).more_than_half(|node| prepare.has_promise(node));
            let is_informed = || match view.peers.is_ephemeral(peer) {
                true => has_met || prepare.is_unanimous(view),
                false => knows_voters || has_its_majority() || (has_met && prepare.is_unanimous(view)),
            };
            has_majority(view, prepare) && is_informed()
        }
    }
}
