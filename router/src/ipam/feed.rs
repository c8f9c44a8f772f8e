//! Passes changes from gossip to the allocator in a safe order, and keeps what its queue has no room for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meshwork_ipam::{Distrust, Input, Member};
use meshwork_wire::record::{FreeSpace, Pods, Removals, Ring, Seeds, SeedsRecord, WitnessSets};
use meshwork_wire::{Incarnation, PeerId};

use super::first_v6;
use crate::config::{SeedName, Target};
use crate::membership::Mesh;

/// Backoff when the allocator's queue is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Covers the exchanges of a block transfer.
const EXPEDITE_PERIOD: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct AllocatorFeed {
    /// Caches of decoded entries. Only those of `changed` nodes are read again.
    members: BTreeMap<PeerId, Member>,
    seeds: BTreeMap<PeerId, SeedsRecord>,
    changed: BTreeSet<PeerId>,
    /// As the allocator has it.
    distrust: Distrust,
    expedited_until: Option<Instant>,
    retry_at: Option<Instant>,
    // The remaining fields hold what the allocator has not received yet.
    members_pending: bool,
    rings: BTreeSet<PeerId>,
    synced: BTreeSet<PeerId>,
    superseded: bool,
    recovered: Option<Incarnation>,
}

impl AllocatorFeed {
    /// A node's state, record, link or IPAM entries changed.
    pub(crate) fn member_changed(&mut self, node: PeerId) {
        self.changed.insert(node);
        self.members_pending = true;
    }

    pub(crate) fn ring_changed(&mut self, origin: PeerId) {
        self.rings.insert(origin);
    }

    /// The first exchange with a neighbour is complete.
    pub(crate) fn peer_synced(&mut self, peer: PeerId) {
        self.synced.insert(peer);
    }

    /// Peers know a newer state of this node.
    pub(crate) fn superseded(&mut self) {
        self.superseded = true;
    }

    /// That newer state has arrived.
    pub(crate) fn recovered(&mut self, incarnation: Incarnation) {
        self.recovered = Some(incarnation);
    }

    pub(crate) fn has_member_changes(&self) -> bool {
        self.members_pending
    }

    pub(crate) fn is_pending(&self) -> bool {
        let from_peers = self.members_pending || !self.rings.is_empty() || !self.synced.is_empty();
        from_peers || self.superseded || self.recovered.is_some()
    }

    /// Suspends batching briefly, because the allocator takes part in a transfer or a removal.
    pub(crate) fn expedite(&mut self, now: Instant) {
        self.expedited_until = Some(now + EXPEDITE_PERIOD);
    }

    /// When to flush, if ordinary changes may wait until `batched`.
    pub(crate) fn deadline(&self, now: Instant, batched: Instant) -> Instant {
        let is_urgent =
            self.superseded || self.recovered.is_some() || self.expedited_until.is_some_and(|until| now < until);
        self.retry_at.unwrap_or(if is_urgent { now } else { batched })
    }

    /// Sends distrusted peers and members, then ring entries, then completed syncs: an entry is verified with its writer's key, and a sync
    /// asserts that all earlier entries were delivered. A rollback goes first, because a sync would allow leasing. The
    /// callbacks return false if the queue is full.
    pub(crate) fn flush(
        &mut self,
        now: Instant,
        mesh: &Mesh,
        peer_at: impl Fn(&Target) -> Option<PeerId>,
        set_distrust: impl FnOnce(Distrust) -> bool,
        mut send: impl FnMut(Input) -> bool,
        recover: impl FnOnce(Incarnation, Input) -> bool,
    ) {
        let gossip = mesh.gossip();
        self.superseded = self.superseded && !send(Input::Outranked);
        if self.members_pending {
            // Gossip reports no changes of this node's own entries.
            // Whether a restricted cluster's removal counts depends on the removed peer too.
            let removers = mesh.removals().writers().filter(|writer| gossip.confinement(*writer).is_some());
            for node in std::mem::take(&mut self.changed).into_iter().chain(removers).chain([mesh.me()]) {
                self.reload(mesh, node);
            }
            let resolve = |seed: &SeedName| match seed {
                SeedName::Peer(peer) => Some(*peer),
                SeedName::Target(target) => peer_at(target),
            };
            let named = mesh.config().seeds.iter().map(|seed| (seed.to_string(), resolve(seed))).collect();
            let seeds = Input::Seeds { named, others: self.seeds.clone() };
            let distrust = mesh.distrust();
            let has_distrust = distrust == self.distrust || set_distrust(distrust.clone());
            if has_distrust {
                self.distrust = distrust;
            }
            self.members_pending = !(has_distrust && send(Input::Members(self.members.clone())) && send(seeds));
        }
        if !self.members_pending {
            self.rings.retain(|&origin| {
                let parts = gossip.entries_of::<Ring>(origin).collect();
                !send(Input::RingEntries { origin, parts })
            });
        }
        if !self.superseded && self.rings.is_empty() {
            self.synced.retain(|peer| !send(Input::PeerSynced(*peer)));
        }
        self.recovered.take_if(|incarnation| {
            let (parts, pods) = (gossip.former::<Ring>().collect(), gossip.former::<Pods>().collect());
            let deed = gossip.former::<WitnessSets>().next().map(|((), record)| record).unwrap_or_default();
            recover(*incarnation, Input::Former { parts, pods, deed })
        });
        self.retry_at = self.is_pending().then_some(now + RETRY_INTERVAL);
    }

    fn reload(&mut self, mesh: &Mesh, node: PeerId) {
        let (gossip, record) = (mesh.gossip(), mesh.record(node));
        self.seeds.remove(&node);
        self.seeds.extend(gossip.get::<Seeds>(node, &()).map(|seeds| (node, seeds)));
        self.members.remove(&node);
        let Some(member) = gossip.member(node).filter(|_| !mesh.trust().refuses(node)) else { return };
        let member = Member {
            key: member.public_key,
            state: member.state,
            free: gossip.get::<FreeSpace>(node, &()),
            ranges: record.map(|record| record.ranges),
            own6: record.and_then(|record| first_v6(&record.overlay)),
            deed: gossip.get::<WitnessSets>(node, &()).unwrap_or_default(),
            removals: gossip.entries_of::<Removals>(node).collect(),
        };
        self.members.insert(node, member);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Fixture;

    #[test]
    fn a_sync_arrives_last_whichever_input_finds_the_queue_full() {
        let mut net = Fixture::new(&[]);
        let peer = net.join(2, &[]);
        for full_at in 1..=6 {
            let (mut feed, mut sent, mut attempts) = (AllocatorFeed::default(), Vec::new(), 0);
            feed.peer_synced(peer);
            feed.ring_changed(peer);
            feed.member_changed(peer);
            feed.superseded();
            for _ in 0..2 {
                let send = |input| {
                    attempts += 1;
                    sent.extend((attempts != full_at).then_some(input));
                    attempts != full_at
                };
                feed.flush(net.now, &net.mesh, |_| None, |_| true, send, |_, _| true);
            }
            let members = sent.iter().position(|input| matches!(input, Input::Members(all) if all.contains_key(&peer)));
            let ring = sent.iter().position(|input| matches!(input, Input::RingEntries { .. }));
            assert!(members.unwrap() < ring.unwrap() && sent.iter().any(|input| matches!(input, Input::Outranked)));
            assert!(matches!(sent.last(), Some(Input::PeerSynced(_))) && !feed.is_pending());
        }
    }

    #[test]
    fn transfers_and_rollbacks_skip_the_batch_and_a_full_queue_backs_off() {
        let (Fixture { now, mesh, .. }, mut feed) = (Fixture::new(&[]), AllocatorFeed::default());
        let (later, batched) = (now + EXPEDITE_PERIOD, now + 2 * EXPEDITE_PERIOD);
        feed.expedite(now);
        assert_eq!([now, later].map(|now| feed.deadline(now, batched)), [now, batched]);
        feed.superseded();
        assert_eq!(feed.deadline(later, batched), later);
        feed.flush(later, &mesh, |_| None, |_| false, |_| false, |_, _| false);
        assert_eq!(feed.deadline(later, batched), later + RETRY_INTERVAL);
    }
}
