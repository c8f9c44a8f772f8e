//! Requests blocks from one peer at a time, starting with the one that has the most free space.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_wire::{PeerId, Version};

use crate::effect::Decision;
use crate::message::{BlockRequest, Denial, Message};
use crate::peers::Peers;
use crate::ring::ranges::is_join_blocked;
use crate::snapshot::{BlockState, HeldBlock};
use crate::view::View;

/// A reply takes one fsync and two messages.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Backoff after an unsuccessful round while a lease request is waiting.
const URGENT_BACKOFF: Duration = Duration::from_secs(1);

/// Backoff after an unsuccessful round that only prefetches space.
const PREFETCH_BACKOFF: Duration = Duration::from_secs(30);

/// Limit on peers per prefetch round, so that a full mesh is not polled endlessly.
const MAX_PREFETCH_PEERS: usize = 3;

/// Space is prefetched below this many free addresses, which covers a burst of pod starts.
pub(super) const LOW_WATER: u64 = 16;

/// The first request is for the range divided by 2 to this power, which suffices for a thousand nodes.
const FIRST_SHARE_LOG2: u8 = 10;

/// Minimum request size as a power of two, so that a small range does not move address by address.
const MIN_REQUEST_LOG2: u8 = 6;

/// The space to request: within the prefix of a pool or claim, or anywhere.
pub(crate) type Goal = Option<Ipv4Net>;

/// Each peer's denial, or `None` if it timed out.
pub(crate) type Replies = BTreeMap<PeerId, Option<Denial>>;

/// This node's outgoing block requests.
#[derive(Debug, Default)]
pub(crate) struct Requester {
    /// The last request number, or zero before the first input.
    counter: u64,
    /// The request in flight and when it was sent.
    current: Option<(Goal, PeerId, Instant)>,
    /// Unanswered requests. Retries reuse the number, so that a lost reply does not cause a second transfer.
    open: BTreeMap<(PeerId, Goal), Version>,
    rounds: BTreeMap<Goal, Round>,
}

/// One pass over the possible donors for a goal.
#[derive(Debug, Default)]
struct Round {
    replies: Replies,
    /// The replies of the last complete round.
    previous: Replies,
    backoff_until: Option<Instant>,
    urgent: bool,
}

impl Requester {
    /// Starts numbering at random. A reinstalled node may reuse incarnation numbers, and a reused request number would
    /// be answered with an old transfer.
    pub(crate) fn init_counter(&mut self, random: &mut dyn FnMut(&mut [u8])) {
        if self.counter == 0 {
            let mut bytes = [0; 4];
            random(&mut bytes);
            self.counter = 1 + u64::from(u32::from_be_bytes(bytes));
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let backoff = || self.rounds.values().filter_map(|round| round.backoff_until).min();
        self.current.map(|(.., sent)| sent + REPLY_TIMEOUT).or_else(backoff)
    }

    /// Stops waiting for unreachable peers. A new peer ends the backoff of urgent rounds.
    pub(crate) fn on_members(&mut self, peers: &Peers, any_arrived: bool) {
        self.current.take_if(|(_, peer, _)| !peers.is_alive(*peer));
        for round in self.rounds.values_mut() {
            round.backoff_until.take_if(|_| any_arrived && round.urgent);
            round.replies.retain(|peer, _| peers.is_alive(*peer));
        }
    }

    /// Discards replies about the previous ring. Requests stay open, so that an offer that was ignored for its ring is
    /// repeated instead of causing a second transfer.
    pub(crate) fn on_ring_switched(&mut self) {
        self.current = None;
        for round in self.rounds.values_mut() {
            round.backoff_until = None;
            round.replies.clear();
        }
    }

    pub(crate) fn on_denied(&mut self, from: PeerId, request: Version, denial: Denial) {
        let open = self.open.iter().find(|((peer, _), open)| *peer == from && **open == request);
        let Some((&(_, goal), _)) = open else { return };
        self.open.remove(&(from, goal));
        self.current.take_if(|(_, peer, _)| *peer == from);
        self.rounds.entry(goal).or_default().replies.insert(from, Some(denial));
    }

    /// Closes all requests to a donor whose transfer was accepted.
    pub(crate) fn on_received(&mut self, donor: PeerId) {
        self.open.retain(|(peer, _), _| *peer != donor);
        self.current.take_if(|(_, peer, _)| *peer == donor);
        for round in self.rounds.values_mut() {
            round.backoff_until = None;
            round.replies.remove(&donor);
        }
    }

    /// Whether a peer reported in the current round that it has no space.
    pub(crate) fn is_denied(&self, goal: Goal, by: PeerId) -> bool {
        self.rounds.get(&goal).is_some_and(|round| round.replies.get(&by) == Some(&Some(Denial::NoSpace)))
    }

    /// The replies of the last complete round, or those so far in the first.
    pub(crate) fn replies(&self, goal: Goal) -> Replies {
        let latest = |round: &Round| if round.previous.is_empty() { &round.replies } else { &round.previous }.clone();
        self.rounds.get(&goal).map(latest).unwrap_or_default()
    }

    /// Sends the next request if space is needed and none is in flight. `waiting` has the goals of queued leases.
    pub(crate) fn transmit(&mut self, view: &View<'_>, waiting: impl Iterator<Item = Goal>, out: &mut Decision) {
        if let Some((goal, peer, _)) = self.current.take_if(|(.., sent)| view.now >= *sent + REPLY_TIMEOUT) {
            self.rounds.entry(goal).or_default().replies.insert(peer, None);
        }
        let goals = goals(view, waiting);
        self.rounds.retain(|goal, _| goals.contains_key(goal));
        goals.into_iter().for_each(|(goal, urgent)| self.pursue(view, goal, urgent, out));
    }

    fn pursue(&mut self, view: &View<'_>, goal: Goal, urgent: bool, out: &mut Decision) {
        let round = self.rounds.entry(goal).or_default();
        // A peer that denied a prefetch may grant an urgent request.
        if urgent && !round.urgent {
            *round = Round::default();
            self.open.retain(|(_, of), _| *of != goal);
            self.current.take_if(|(of, ..)| *of == goal);
        }
        round.urgent = urgent;
        // A peer that was asked before the ring was known may own nothing. Move on once an owner is known.
        self.current.take_if(|(of, donor, _)| {
            let is_futile = *of == goal && view.ring.exists() && !view.ring.is_owner(*donor);
            is_futile && next_donor(view, goal, &round.replies).is_some_and(|next| next != *donor)
        });
        // An urgent round does not wait if a donor has become known that the last one did not ask.
        let has_new_donor = || urgent && next_donor(view, goal, &round.previous).is_some();
        if self.current.is_some() || (round.backoff_until.is_some_and(|until| view.now < until) && !has_new_donor()) {
            return;
        }
        round.backoff_until = None;
        let may_continue = urgent || round.replies.len() < MAX_PREFETCH_PEERS;
        let Some(donor) = next_donor(view, goal, &round.replies).filter(|_| may_continue) else {
            round.previous = std::mem::take(&mut round.replies);
            round.backoff_until = Some(view.now + if urgent { URGENT_BACKOFF } else { PREFETCH_BACKOFF });
            return;
        };
        let next = Version { incarnation: view.config.incarnation, counter: self.counter + 1 };
        let request = *self.open.entry((donor, goal)).or_insert(next);
        self.counter = self.counter.max(request.counter);
        self.current = Some((goal, donor, view.now));
        let (ring, want_log2) = (view.ring.id(), request_log2(view, goal));
        let round = view.snapshot.record().map(|record| record.ballot.round);
        out.send(donor, Message::Ask(BlockRequest { request, ring, round, want_log2, urgent, within: goal }));
    }
}

/// The current goals, and whether each is urgent.
fn goals(view: &View<'_>, waiting: impl Iterator<Item = Goal>) -> BTreeMap<Goal, bool> {
    let mut goals = BTreeMap::new();
    if is_join_blocked(view) || view.draining || view.snapshot.spare_capacity() == 0 {
        return goals;
    }
    let needs_space = match view.ring.exists() {
        true => view.confirmed && !view.space.has_unreserved4(LOW_WATER),
        // A joiner's request makes a lone seed create the ring.
        false => !view.config.seeds_alone() && !view.peers.alive().is_empty(),
    };
    if needs_space {
        // The first block is urgent, but a node that donated its last block must not demand it back.
        let is_donated = |held: &HeldBlock| matches!(held.holding, BlockState::Given { .. });
        goals.insert(None, view.ring.owned() == 0 && !view.snapshot.parts.values().any(is_donated));
    }
    let is_pursued = |goal: &Goal| if goal.is_none() { needs_space } else { view.ring.exists() && view.confirmed };
    goals.extend(waiting.filter(is_pursued).map(|goal| (goal, true)));
    goals
}

/// The size of a node's first block out of 2 to this power addresses.
pub(super) fn first_request_log2(space_log2: u8) -> u8 {
    space_log2.saturating_sub(FIRST_SHARE_LOG2).max(MIN_REQUEST_LOG2)
}

/// The request size, chosen so that each transfer doubles the owned space.
fn request_log2(view: &View<'_>, goal: Goal) -> u8 {
    let range_log2 = 32 - view.config.range4.prefix_len();
    let (first, owned) = match goal {
        None => (first_request_log2(range_log2), view.ring.owned()),
        Some(within) => (MIN_REQUEST_LOG2, view.ring.owned_within(within).get(&view.me).copied().unwrap_or_default()),
    };
    first.max(owned.checked_ilog2().map_or(0, |log2| log2 as u8)).min(range_log2)
}

fn next_donor(view: &View<'_>, goal: Goal, asked: &Replies) -> Option<PeerId> {
    let owned = view.ring.owned_within(goal.unwrap_or(view.config.range4));
    let candidates = view.peers.alive().iter().copied().filter(|peer| {
        let may_own = !view.ring.exists() || owned.contains_key(peer);
        // An ephemeral node has only scraps to give, and is the best choice merely while other owners are unknown.
        let is_premature = view.peers.is_ephemeral(*peer) && !view.peers.is_synced();
        may_own && !is_premature && !asked.contains_key(peer) && view.shares_range(*peer) && *peer != view.me
    });
    // The free-space hint says nothing about a specific prefix.
    let hint = |peer| view.peers.get(peer).and_then(|member| member.free).filter(|_| goal.is_none());
    candidates.max_by_key(|peer| match hint(*peer) {
        Some(free) => free.log2.map(u32::from),
        None => owned.get(peer).map(|owned| owned.ilog2()),
    })
}
