//! Drain: transfers all blocks to peers as their leases end, and lets peers replace this node as a witness.

use std::time::{Duration, Instant};

use meshwork_wire::{PeerId, Version};

use crate::alloc::lease::Lease;
use crate::effect::{Decision, Effect, LeaveError};
use crate::transfer::donor::{Donor, donate, may_donate};
use crate::transfer::split::{FreeBlock, drainable_blocks};
use crate::view::View;

/// How long an empty node waits to be replaced as a witness, which takes a few messages.
const WITNESS_GRACE: Duration = Duration::from_secs(10);

/// The progress of a drain. A restart or a cancellation ends it.
#[derive(Debug, Default)]
pub(crate) struct Drain {
    active: bool,
    /// Tokens and deadlines of unanswered requests.
    requests: Vec<(u64, Instant)>,
    empty_since: Option<Instant>,
}

impl Drain {
    pub(crate) fn request(&mut self, token: u64, deadline: Instant) {
        self.active = true;
        self.requests.push((token, deadline));
    }

    /// Returns whether there was a drain.
    pub(crate) fn cancel(&mut self) -> bool {
        self.empty_since = None;
        std::mem::take(&mut self.active)
    }

    pub(crate) fn is_active(&self) -> bool {
        self.active
    }

    /// Releases the node's own lease after the last pod's, or donates the next block.
    pub(crate) fn advance(&self, view: &View<'_>, donor: &Donor, out: &mut Decision) {
        if !self.active || !view.confirmed {
            return;
        }
        let leases = &view.snapshot.leases;
        if !leases.is_empty() && leases.values().all(Lease::is_node) {
            view.space.release(view.snapshot, view.ring, &leases.values().cloned().collect::<Vec<_>>(), out);
        } else if may_donate(view)
            && let Some((block, recipient)) = next_transfer(view, donor)
        {
            let round = view.peers.get(recipient).map_or(0, |member| member.deed.round);
            donate(view, (recipient, round), Version::default(), block, out);
        }
    }

    /// Answers the requests that have completed or timed out. `blocker` says why blocks remain, if any do.
    pub(crate) fn reply(&mut self, view: &View<'_>, blocker: Option<&LeaveError>, out: &mut Decision) {
        self.empty_since = blocker.is_none().then(|| self.empty_since.unwrap_or(view.now));
        let lingers = self.grace_end(view.now).is_some() && awaits_replacement(view);
        self.requests.retain(|(token, deadline)| {
            let outcome = match blocker {
                None if !lingers => Ok(()),
                _ if *deadline > view.now => return true,
                None => {
                    Err(LeaveError { addresses: 0, reason: "peers still use this node as an IPAM witness".to_owned() })
                }
                Some(error) => Err(error.clone()),
            };
            out.effects.push(Effect::Left { token: *token, outcome });
            false
        });
    }

    /// Fails the requests of a cancelled drain.
    pub(crate) fn reply_cancelled(&mut self, view: &View<'_>, out: &mut Decision) {
        let error = || LeaveError { addresses: view.ring.owned(), reason: "the drain was cancelled".to_owned() };
        out.effects.extend(self.requests.drain(..).map(|(token, _)| Effect::Left { token, outcome: Err(error()) }));
    }

    pub(crate) fn poll_timeout(&self, now: Instant, donor: &Donor) -> Option<Instant> {
        let deadlines = self.requests.iter().map(|(_, deadline)| *deadline);
        self.active.then(|| deadlines.chain(donor.backoff_end(now)).chain(self.grace_end(now)).min())?
    }

    fn grace_end(&self, now: Instant) -> Option<Instant> {
        self.empty_since.map(|since| since + WITNESS_GRACE).filter(|end| now < *end)
    }
}

/// The largest free block that a peer can take, and that peer.
fn next_transfer(view: &View<'_>, donor: &Donor) -> Option<(FreeBlock, PeerId)> {
    let [any, upgraded] = [false, true].map(|upgraded| donor.best_recipient(view, upgraded));
    let recipient = |block: FreeBlock| if view.needs_upgraded_owner(block.prefix) { upgraded } else { any };
    drainable_blocks(view).into_iter().find_map(|block| Some((block, recipient(block)?)))
}

/// Whether a staying peer has this node as a witness and could choose another. If two witnesses left at once, that
/// peer would lack the quorum to replace them.
fn awaits_replacement(view: &View<'_>) -> bool {
    let staying = || view.peers.alive().iter().copied().filter(|peer| view.peers.is_staying(*peer));
    let has_alternative =
        |peer| staying().any(|other| other != peer && view.ring.is_owner(other) && !view.peers.is_ephemeral(other));
    staying().any(|peer| view.peers.is_witnessed_here(peer) && has_alternative(peer))
}
