//! Selects peers to remove without an operator: those that drained and stopped, silent ephemeral ones, those whose removal
//! was forgotten, and optionally all that stay dead. Only permanent nodes remove, so that the removal and the reclaimed blocks outlast the workers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::ownership::majority::Voters;
use crate::removal::DEAD_AFTER;
use crate::view::View;

const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// How long a drained peer must be unreachable. It owns nothing, so it loses nothing if it was only restarting.
const DEPARTURE_DELAY: Duration = Duration::from_secs(2);

/// Extra delay per reachable permanent node of this range with a lower ID, so that removers rarely compete.
const STAGGER: Duration = Duration::from_secs(3);

const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The cause of an automatic removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// The peer drained in this round of its record, and stopped.
    Departed { round: u32 },
    /// The peer has been unreachable for the configured time.
    Dead,
    /// The peer was removed in this round, by a node that no longer publishes that.
    Forgotten { round: u32 },
}

/// The periodic scan of unreachable peers. It runs only while there are candidates.
#[derive(Debug, Default)]
pub(crate) struct AutoRemoval {
    timeout: Option<Duration>,
    scan_at: Option<Instant>,
    /// Since when this node has been confirmed and in a majority. Only that time counts against a peer, or the minority
    /// would remove peers while a partition heals.
    majority_since: Option<Instant>,
    retry_at: BTreeMap<PeerId, Instant>,
}

impl AutoRemoval {
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = Some(timeout.max(DEAD_AFTER));
    }

    pub(crate) fn on_members(&mut self, view: &View<'_>) {
        let has_work = self.timeout.is_some() || !view.is_strict() || !view.peers.ephemeral().is_empty();
        if has_work && !view.peers.is_ephemeral(view.me) {
            self.scan_at.get_or_insert(view.now + SCAN_INTERVAL);
        }
    }

    pub(crate) fn on_suspended(&mut self) {
        self.majority_since = None;
    }

    /// Why unreachable peers are not removed although a timeout is set, if that is so.
    pub(crate) fn stall_reason(&self, view: &View<'_>) -> Option<&'static str> {
        let is_dead = |peer| {
            peer != view.me
                && !view.peers.is_reachable(peer)
                && matches!(self.trigger(view, peer), Some((Trigger::Dead, _)))
        };
        let has_dead_ephemeral = view.peers.ephemeral().keys().copied().any(is_dead);
        let voters = (self.timeout.is_some() || has_dead_ephemeral).then(|| Voters::new(view))?;
        (!is_in_majority(view, &voters) && (has_dead_ephemeral || voters.iter().any(is_dead))).then_some(
            "automatic removal of dead peers is suspended until this node is confirmed and reaches more than half of the \
             permanent nodes; restore them, or run `meshctl peer remove`",
        )
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.scan_at
    }

    /// Returns the removals to start now.
    pub(crate) fn scan(&mut self, view: &View<'_>) -> Vec<(PeerId, Trigger)> {
        let mut due = Vec::new();
        if self.scan_at.take_if(|at| view.now >= *at).is_none() {
            return due;
        }
        let voters = Voters::new(view);
        self.majority_since = is_in_majority(view, &voters).then(|| self.majority_since.unwrap_or(view.now));
        self.retry_at.retain(|_, at| view.now < *at);
        let earlier = view.reachable_in_range().filter(|peer| *peer < view.me && !view.peers.is_ephemeral(*peer));
        let stagger = STAGGER * earlier.count() as u32;
        let peers: BTreeSet<PeerId> =
            voters.iter().chain(view.peers.ephemeral().keys().copied()).chain(awaited(view)).collect();
        for (peer, absent) in peers.into_iter().filter_map(|peer| Some((peer, view.absent_since(peer)?))) {
            let Some((trigger, delay)) = self.trigger(view, peer) else { continue };
            self.scan_at = Some(view.now + SCAN_INTERVAL);
            let since = match trigger {
                Trigger::Departed { .. } | Trigger::Forgotten { .. } => Some(absent),
                Trigger::Dead => self.majority_since.map(|since| since.max(absent)),
            };
            // Only a few witnesses may know of a forgotten removal.
            let stagger =
                if matches!(trigger, Trigger::Forgotten { .. }) { stagger.min(RETRY_INTERVAL) } else { stagger };
            let has_waited = since.is_some_and(|since| view.now.duration_since(since) >= delay.saturating_add(stagger));
            if has_waited && view.confirmed && !view.draining && !self.retry_at.contains_key(&peer) {
                self.retry_at.insert(peer, view.now + RETRY_INTERVAL);
                due.push((peer, trigger));
            }
        }
        due
    }

    /// Why and after what time an unreachable peer is to be removed, if at all.
    fn trigger(&self, view: &View<'_>, peer: PeerId) -> Option<(Trigger, Duration)> {
        if view.peers.is_removed(peer) || !is_in_range(view, peer) {
            return None;
        }
        match view.drained_in(peer) {
            Some(round) if !view.is_strict() => {
                let has_announced = view.peers.get(peer).is_some_and(|member| member.deed.leaves);
                Some((Trigger::Departed { round }, if has_announced { DEPARTURE_DELAY } else { DEAD_AFTER }))
            }
            _ if let Some(round) = forgotten_removal(view, peer) => Some((Trigger::Forgotten { round }, DEAD_AFTER)),
            _ => {
                let announced = view.peers.ephemeral().get(&peer).map(|timeout| DEAD_AFTER.max(*timeout));
                Some((Trigger::Dead, announced.or(self.timeout)?))
            }
        }
    }
}

/// The former members for which a removal or an open transfer would wait.
fn awaited(view: &View<'_>) -> impl Iterator<Item = PeerId> {
    let records = view.snapshot.wards.values().filter_map(|state| state.deed.as_ref()).chain(view.snapshot.record());
    let recipients = records.flat_map(|record| &record.given).map(|transfer| transfer.part.owner);
    let peers = view.all_nodes_except(view.me).into_iter().chain(recipients);
    peers.filter(|peer| {
        !view.peers.is_reachable(*peer)
            && (view.drained_in(*peer).is_some() || forgotten_removal(view, *peer).is_some())
    })
}

/// The round in which this node's disk shows a peer as removed. A revoked node's removals stay undone.
fn forgotten_removal(view: &View<'_>, peer: PeerId) -> Option<u32> {
    let distrust = view.ring.remote().distrust();
    let written = view.snapshot.record_of(peer).map(|record| record.ballot).filter(|ballot| ballot.writer != peer);
    let is_undone = written.map_or(distrust.has_revocations(), |ballot| distrust.may_be_revoked(ballot.writer));
    let round = written.map(|ballot| ballot.round).or(view.peers.voter_table().get(peer).settled)?;
    // A peer that returned is a voter again, while its former witnesses keep the emptied record.
    let is_readmitted = view.peers.voter_table().get(peer).is_voter()
        && !distrust.is_revoked(peer)
        && view.snapshot.record_of(peer).is_some_and(|record| record.owned.is_empty() && record.given.is_empty());
    let has_returned = is_readmitted || view.peers.known_round(view.snapshot, peer) >= round;
    // A remover's write arrives before its gossip.
    let has_remover = written.is_some_and(|ballot| view.peers.is_reachable(ballot.writer));
    (!view.is_strict() && !has_remover && !has_returned && (!is_undone || distrust.is_revoked(peer))).then_some(round)
}

fn is_in_majority(view: &View<'_>, voters: &Voters) -> bool {
    view.confirmed && voters.more_than_half(|node| view.peers.is_reachable(node))
}

/// Whether a peer used this node's range. Clusters with other ranges reclaim their own blocks.
fn is_in_range(view: &View<'_>, peer: PeerId) -> bool {
    match (view.peers.range_of(peer), view.snapshot.record_of(peer)) {
        (Some(range), _) => range == view.config.range4,
        (None, Some(record)) => Some(record.ring) == view.ring.id(),
        (None, None) => view.peers.ranges().values().all(|ranges| ranges.v4 == view.config.range4),
    }
}
