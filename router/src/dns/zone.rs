//! Keeps the mesh zone current. The zone is stored per node, and only the nodes that changed are read again. A dead or
//! removed node has no records until it returns.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use meshwork_dns::zones::mesh::{self as served, MemberRecords, Reach};
use meshwork_gossip::MemberState;
use meshwork_ipam::Leases;
use meshwork_tunnel::PathStatus;
use meshwork_wire::PeerId;
use meshwork_wire::record::{NameRecord, Names, Pods};

use crate::membership::{INITIAL_SYNC_TIMEOUT, Mesh};
use crate::support::throttle::Throttle;

/// Time between updates of the distances to peers.
const REACH_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct MeshZone {
    changed: BTreeSet<PeerId>,
    throttle: Throttle,
    reach: BTreeMap<PeerId, Reach>,
    reach_at: Instant,
    /// `None` once the initial sync is over.
    sync_deadline: Option<Instant>,
}

impl MeshZone {
    pub(crate) fn new(now: Instant, me: PeerId) -> Self {
        let (throttle, sync_deadline) = (Throttle::new(now), Some(now + INITIAL_SYNC_TIMEOUT));
        Self { changed: [me].into(), throttle, reach: BTreeMap::new(), reach_at: now, sync_deadline }
    }

    pub(crate) fn node_changed(&mut self, node: PeerId) {
        self.changed.insert(node);
    }

    pub(crate) fn poll_timeout(&self, now: Instant) -> Instant {
        let next = if self.changed.is_empty() { self.sync_deadline } else { Some(self.throttle.ready_at().max(now)) };
        next.map_or(self.reach_at, |next| next.min(self.reach_at))
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        !self.changed.is_empty() && now >= self.throttle.ready_at()
    }

    /// Charges the time spent on an update to the CPU throttle.
    pub(crate) fn charge(&mut self, start: Instant, end: Instant) {
        self.throttle.charge(start, end);
    }

    /// The new records of each changed node. The arguments after `mesh` describe this node.
    pub(crate) fn take_updates(
        &mut self,
        mesh: &Mesh,
        addresses: &[IpAddr],
        leases: &Leases,
        records: &BTreeMap<String, Vec<NameRecord>>,
    ) -> Vec<(PeerId, Option<MemberRecords>)> {
        let contribution = |node| {
            let nickname = mesh.nickname(node);
            if node == mesh.me() {
                let pods = leases.values().filter(|lease| !lease.is_node());
                let pods = pods.map(|lease| (lease.name.clone(), lease.pod.clone())).collect();
                let names = Vec::from_iter(records.clone());
                return Some(MemberRecords { nickname, addresses: addresses.to_vec(), pods, names });
            }
            (!mesh.is_dead_or_unknown(node) && mesh.is_active(node)).then(|| MemberRecords {
                nickname,
                addresses: mesh.record(node).map(|record| record.overlay.clone()).unwrap_or_default(),
                pods: mesh.gossip().entries_of::<Pods>(node).collect(),
                names: mesh.gossip().entries_of::<Names>(node).collect(),
            })
        };
        std::mem::take(&mut self.changed).into_iter().map(|node| (node, contribution(node))).collect()
    }

    /// Whether the periodic update of distances is due.
    pub(crate) fn poll_reach(&mut self, now: Instant) -> bool {
        let is_due = now >= self.reach_at;
        if is_due {
            self.reach_at = now + REACH_INTERVAL;
        }
        is_due
    }

    /// Returns the distances if they changed. A change invalidates cached answers, so RTTs are rounded to magnitudes.
    pub(crate) fn update_reach(&mut self, mesh: &Mesh, paths: &[PathStatus]) -> Option<BTreeMap<PeerId, Reach>> {
        let rtts: BTreeMap<_, _> = paths.iter().filter_map(|path| Some((path.peer, path.rtt?))).collect();
        let others = mesh.gossip().members().map(|member| match member.state {
            MemberState::Alive => (member.id, Reach::by_magnitude(rtts.get(&member.id).copied())),
            _ => (member.id, Reach::Silent),
        });
        let reach = others.chain([(mesh.me(), Reach::Answers(Duration::ZERO))]).collect();
        (std::mem::replace(&mut self.reach, reach) != self.reach).then(|| self.reach.clone())
    }

    /// Returns true once, when the zone is complete enough to answer NXDOMAIN.
    pub(crate) fn poll_complete(&mut self, now: Instant, mesh: &Mesh) -> bool {
        self.changed.is_empty() && self.sync_deadline.take_if(|at| now >= *at || mesh.is_synced()).is_some()
    }
}

/// Drops the addresses that belong to another node. A mesh with an independent ring in the same range publishes such addresses,
/// and its names would lead to unrelated pods.
pub(crate) fn drop_colliding(
    updates: &mut [(PeerId, Option<MemberRecords>)],
    owner: impl Fn(IpAddr) -> Option<PeerId>,
) {
    for (node, records) in updates {
        let Some(MemberRecords { addresses, pods, .. }) = records else { continue };
        for addresses in pods.iter_mut().map(|(_, pod)| &mut pod.addresses).chain([addresses]) {
            addresses.retain(|address| owner(*address).is_none_or(|owner| owner == *node));
        }
    }
}

/// Applies the result of [`MeshZone::take_updates`].
pub(crate) fn put_records(zone: &mut served::MeshZone, mesh: &Mesh, updates: Vec<(PeerId, Option<MemberRecords>)>) {
    for (node, mut records) in updates {
        for (_, pod) in records.iter_mut().flat_map(|records| &mut records.pods) {
            mesh.prefer_own_cni(node, &mut pod.addresses);
        }
        match mesh.is_trusted(node) {
            true => zone.put(node, records),
            false => zone.put_restricted(node, records),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Fixture;

    #[test]
    fn only_changed_nodes_are_read_and_a_dead_one_has_no_records() {
        let mut net = Fixture::new(&[]);
        let [dead, _unchanged] = [2, 3].map(|number| net.join(number, &[]));
        net.unlink(dead);
        net.run(35);
        net.mesh.neighbour_synced();
        let mut zone = MeshZone::new(net.now, net.mesh.me());
        zone.node_changed(dead);
        assert!(!zone.poll_complete(net.now, &net.mesh));
        let updates = BTreeMap::from_iter(zone.take_updates(&net.mesh, &[], &Leases::default(), &BTreeMap::new()));
        assert!(updates.len() == 2 && updates[&dead].is_none() && updates[&net.mesh.me()].is_some());
        assert!(zone.poll_complete(net.now, &net.mesh));
    }
}
