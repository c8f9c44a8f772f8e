//! Pods with an address that now belongs to another node, because their node was removed while running, was rolled back,
//! or lost its IPv6 prefix. Their own node blocks the address, both nodes report it, and no other pod is affected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use meshwork_api::event::EventKind;
use meshwork_api::fault::{Fault, code};
use meshwork_ipam::Lease;
use meshwork_wire::PeerId;
use meshwork_wire::record::{PodKey, Pods};

use super::allocator::View;
use crate::membership::Mesh;
use crate::observe::leases::pod_name;
use crate::observe::{counted, spaced};

/// Maximum pods or addresses in one message; `meshctl ipam` lists all.
const MAX_LISTED: usize = 8;

#[derive(Default)]
pub(crate) struct Quarantine {
    /// The blocked addresses of local leases, with their new owners if known.
    blocked: BTreeMap<PodKey, BTreeMap<IpAddr, Option<PeerId>>>,
    reported: BTreeSet<PodKey>,
    /// Peers that were ever removed, and the local addresses that their pods still use. No other peer can have such pods.
    conflicts: BTreeMap<PeerId, BTreeSet<IpAddr>>,
}

impl Quarantine {
    /// Returns whether the blocked addresses changed.
    pub(crate) fn update(&mut self, view: &View) -> bool {
        let changed = self.blocked != view.quarantined;
        if changed {
            self.blocked.clone_from(&view.quarantined);
            self.reported.retain(|name| view.quarantined.contains_key(name));
        }
        changed
    }

    /// Returns each quarantined pod once, as soon as the address's new owner is known.
    pub(crate) fn take_unreported<'a>(&mut self, view: &'a View) -> Vec<(&'a Lease, (IpAddr, PeerId))> {
        pods(view).filter(|(lease, _)| self.reported.insert(lease.name.clone())).collect()
    }

    /// Starts checking removed peers, which may have returned already.
    pub(crate) fn watch_removed(&mut self, mesh: &Mesh, view: &View) {
        self.conflicts
            .retain(|peer, _| mesh.gossip().member(*peer).is_some() || mesh.removals().was_ever_removed(*peer));
        let new: Vec<_> = mesh.removals().ever_removed().filter(|peer| !self.conflicts.contains_key(peer)).collect();
        for peer in new {
            self.conflicts.insert(peer, BTreeSet::new());
            self.check_peer(mesh, view, peer);
        }
    }

    /// Records an event if a removed peer still has pods in this node's blocks.
    pub(crate) fn check_peer(&mut self, mesh: &Mesh, view: &View, peer: PeerId) {
        let Some(reported) = self.conflicts.get_mut(&peer).filter(|_| mesh.gossip().reaches(peer)) else { return };
        let Some(blocks) = view.ownership.get(&mesh.me()) else { return };
        let is_local = |address: &IpAddr| blocks.iter().any(|block| ipnet::IpNet::V4(*block).contains(address));
        let used = mesh.gossip().entries_of::<Pods>(peer).flat_map(|(_, pod)| pod.addresses);
        let before = std::mem::replace(reported, used.filter(is_local).collect());
        if !reported.is_subset(&before) {
            let addresses: Vec<IpAddr> = reported.iter().copied().take(MAX_LISTED).collect();
            let listed = spaced(&addresses);
            let reason =
                format!("the removed peer still has pods at {listed}, which this node now owns; it blocks them");
            mesh.peer_event(peer, EventKind::AddressesClaimed { peer, addresses }, &reason);
        }
    }
}

/// Quarantined pods, each with a lost address and its new owner.
fn pods(view: &View) -> impl Iterator<Item = (&Lease, (IpAddr, PeerId))> {
    let leases = view.quarantined.keys().filter_map(|name| view.leases.get(name)).filter(|lease| !lease.is_node());
    leases.filter_map(|lease| Some((lease, view.lost(&lease.name)?)))
}

pub(super) fn faults(mesh: &Mesh, view: &View) -> Vec<Fault> {
    let listed = pods(view).take(MAX_LISTED).map(|(lease, (address, owner))| {
        let (pod, owner) = (pod_name(&lease.name, &lease.pod.namespace, &lease.pod.name), mesh.nickname_or_id(owner));
        let cause = format!("pod {pod} is quarantined because {address} now belongs to {owner}");
        Fault::new(code::POD_QUARANTINED, cause).with_remedy("restart the pod")
    });
    let more = pods(view).skip(MAX_LISTED).count();
    listed
        .chain((more > 0).then(|| {
            Fault::new(code::POD_QUARANTINED, format!("{} in quarantine", counted(more, "more pod")))
                .with_remedy("see `meshctl ipam`")
        }))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{lease, view};

    #[test]
    fn a_pod_is_blocked_at_once_and_reported_when_the_owner_is_known() {
        let (pod, owner) = (lease("web", 5), Some(PeerId([2; 16])));
        let (mut view, mut quarantine) = (view(&[&pod]), Quarantine::default());
        for (owner, expected) in [(None, (true, 0)), (owner, (true, 1)), (owner, (false, 0))] {
            view.quarantined.insert(pod.name.clone(), [(pod.pod.addresses[0], owner)].into());
            assert_eq!((quarantine.update(&view), quarantine.take_unreported(&view).len()), expected);
        }
    }
}
