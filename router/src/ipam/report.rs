//! The ring in the API, in status reasons and in events.

use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use meshwork_api::event::EventKind;
use meshwork_api::fault::{Fault, code};
use meshwork_api::model::{API_VERSION, Ipam, IpamPeer, IpamState, IpamSummary, Lease, PeerState, Witness};
use meshwork_ipam::{Ownership, StatusState};
use meshwork_wire::PeerId;
use meshwork_wire::record::WitnessSets;

use super::allocator::View;
use crate::membership::Mesh;
use crate::membership::names::with_nicknames;
use crate::observe::events::transfers::gained;
use crate::observe::{counted, spaced};

/// Maximum blocks in one event.
const MAX_BLOCKS: usize = 32;

pub(crate) fn summary(mesh: &Mesh, view: &View, vip_ranges: [IpNet; 2]) -> IpamSummary {
    IpamSummary {
        state: match view.status.state {
            StatusState::Ready => IpamState::Ready,
            StatusState::Waiting => IpamState::Waiting,
            StatusState::Seeding => IpamState::Seeding,
            StatusState::Conflict => IpamState::Conflict,
        },
        reason: with_nicknames(mesh, &view.status.reason),
        range: mesh.pod_ranges().to_vec(),
        reached: mesh.other_ranges().chain(vip_ranges).collect(),
        owned: view.status.owned,
        allocated: view.status.allocated,
    }
}

pub(crate) fn details(mesh: &Mesh, view: &View, summary: IpamSummary, leases: Vec<Lease>) -> Ipam {
    let state = |id| mesh.gossip().member(id).map_or(PeerState::Dead, |member| mesh.state_of(&member));
    let total = 2f64.powi(i32::from(32 - mesh.config().range4.prefix_len()));
    let peer = |(&id, blocks): (&PeerId, &Vec<Ipv4Net>)| {
        let owned = blocks.iter().map(|block| 1u64 << (32 - block.prefix_len())).sum::<u64>();
        let state = if id == mesh.me() { PeerState::Alive } else { state(id) };
        let parts = blocks.iter().copied().map(IpNet::V4).collect();
        IpamPeer { id, nickname: mesh.nickname(id), owned, share: owned as f64 / total, state, parts }
    };
    let mut peers: Vec<_> = view.ownership.iter().map(peer).collect();
    peers.sort_by_key(|peer| (peer.id != mesh.me(), peer.id));
    let witnesses = mesh.gossip().get::<WitnessSets>(mesh.me(), &()).unwrap_or_default().witnesses.into_iter();
    let witnesses = witnesses.map(|id| Witness { id, nickname: mesh.nickname(id), state: state(id) }).collect();
    Ipam { api: API_VERSION, summary, peers, witnesses, leases }
}

pub(crate) fn faults(mesh: &Mesh, view: &View) -> Vec<Fault> {
    let mut faults = super::quarantine::faults(mesh, view);
    if view.status.malformed > 0 {
        let (blocks, range) = (counted(view.status.malformed, "address block"), mesh.config().range4);
        faults.push(
            Fault::new(code::RANGE_MISMATCH, format!("other nodes own {blocks} outside {range}"))
                .with_remedy("start every node with the same --ipam-range"),
        );
    }
    faults
}

/// Records block transfers and changes of the ring's state.
pub(crate) struct RingEvents {
    ownership: Arc<Ownership>,
    state: Option<IpamState>,
}

impl RingEvents {
    /// Blocks that were restored from disk produce no events.
    pub(crate) fn new(view: &View) -> Self {
        Self { ownership: Arc::clone(&view.ownership), state: None }
    }

    pub(crate) fn update(&mut self, mesh: &Mesh, view: &View, summary: &IpamSummary) {
        if !Arc::ptr_eq(&self.ownership, &view.ownership) {
            record_transfers(mesh, &self.ownership, &view.ownership);
            self.ownership = Arc::clone(&view.ownership);
        }
        if self.state.replace(summary.state) != Some(summary.state) {
            let kind = match summary.state {
                IpamState::Ready => EventKind::RingReady,
                IpamState::Waiting => EventKind::RingWaiting,
                IpamState::Seeding => EventKind::RingSeeding,
                IpamState::Conflict => EventKind::RingConflict,
            };
            mesh.events().record(kind, "addresses", &summary.reason);
        }
    }
}

fn record_transfers(mesh: &Mesh, old: &Ownership, new: &Ownership) {
    if old.get(&mesh.me()) == new.get(&mesh.me()) {
        return;
    }
    for (from, blocks) in gained(mesh.me(), new, old) {
        let reason = match from {
            Some(from) => format!("transferred from {}", mesh.label(from)),
            None => "this node created or first loaded the address ring".to_owned(),
        };
        let (subject, parts) = listed(&blocks);
        mesh.events().record(EventKind::PartsGained { parts, from }, &subject, &reason);
    }
    for &to in new.keys().filter(|peer| **peer != mesh.me() && old.get(*peer) != new.get(*peer)) {
        let Some(blocks) = gained(to, new, old).remove(&Some(mesh.me())) else { continue };
        let ((subject, parts), reason) = (listed(&blocks), format!("transferred to {}", mesh.label(to)));
        mesh.events().record(EventKind::PartsGiven { parts, to: Some(to) }, &subject, &reason);
    }
}

/// The first blocks, as text and as values.
fn listed(blocks: &[Ipv4Net]) -> (String, Vec<IpNet>) {
    let first: Vec<IpNet> = blocks.iter().copied().take(MAX_BLOCKS).map(IpNet::V4).collect();
    match blocks.len() - first.len() {
        0 => (spaced(&first), first),
        more => (format!("{} and {more} more", spaced(&first)), first),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, ring};

    /// The kind and reason of each event that `view` causes.
    fn update(events: &mut RingEvents, mesh: &Mesh, view: &View) -> Vec<(EventKind, String)> {
        let before = mesh.events().list().len();
        events.update(mesh, view, &summary(mesh, view, [IpNet::default(); 2]));
        mesh.events().list().into_iter().skip(before).map(|event| (event.happening, event.reason)).collect()
    }

    #[test]
    fn each_state_change_is_recorded_once_and_restored_blocks_are_not() {
        let Fixture { mesh, .. } = Fixture::new(&[]);
        let mut view = ring(&[(mesh.me(), "10.32.0.0/12")]);
        let mut events = RingEvents::new(&view);
        for (state, kind) in [
            (StatusState::Waiting, EventKind::RingWaiting),
            (StatusState::Seeding, EventKind::RingSeeding),
            (StatusState::Ready, EventKind::RingReady),
            (StatusState::Conflict, EventKind::RingConflict),
        ] {
            (view.status.state, view.status.reason) = (state, "cause".to_owned());
            assert_eq!(update(&mut events, &mesh, &view), [(kind, "cause".to_owned())]);
            assert_eq!(update(&mut events, &mesh, &view), []);
        }
    }

    #[test]
    fn only_transfers_to_and_from_this_node_are_recorded() {
        let Fixture { mesh, .. } = Fixture::new(&[]);
        let (me, second, third) = (mesh.me(), PeerId([2; 16]), PeerId([3; 16]));
        let (all, lower, upper) = ("10.32.0.0/12", "10.32.0.0/13", "10.40.0.0/13");
        let blocks = |block: &str| vec![block.parse().unwrap()];
        let mut events = RingEvents::new(&ring(&[]));
        let mut kinds = |owners: &[(PeerId, &str)]| -> Vec<_> {
            update(&mut events, &mesh, &ring(owners)).into_iter().map(|(kind, _)| kind).collect()
        };
        assert_eq!(kinds(&[]), [EventKind::RingReady]);
        assert_eq!(kinds(&[(me, all)]), [EventKind::PartsGained { parts: blocks(all), from: None }]);
        let donated = EventKind::PartsGiven { parts: blocks(upper), to: Some(second) };
        assert_eq!(kinds(&[(me, lower), (second, upper)]), [donated]);
        assert_eq!(kinds(&[(me, lower), (third, upper)]), []);
        assert_eq!(kinds(&[(me, all)]), [EventKind::PartsGained { parts: blocks(upper), from: Some(third) }]);
    }

    #[test]
    fn a_long_list_of_blocks_is_abbreviated() {
        let blocks: Vec<Ipv4Net> = (0..40).map(|third| format!("10.32.{third}.0/24").parse().unwrap()).collect();
        let (text, first) = listed(&blocks);
        assert_eq!(first.len(), MAX_BLOCKS);
        assert!(text.starts_with("10.32.0.0/24 10.32.1.0/24") && text.ends_with("and 8 more"));
    }
}
