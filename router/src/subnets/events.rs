//! Records the changes of subnet routes as `path_up` and `path_down` events whose subject is the route.

use std::collections::BTreeMap;

use ipnet::IpNet;
use meshwork_api::event::EventKind;
use meshwork_api::model::PathKind;
use meshwork_tunnel::PathStatus;
use meshwork_wire::PeerId;

use crate::membership::Mesh;

#[derive(Default)]
pub(super) struct RouteEvents {
    /// The advertiser through which each route last worked.
    last: BTreeMap<IpNet, Recorded>,
    failovers: u64,
}

struct Recorded {
    peer: PeerId,
    path: PathKind,
    is_up: bool,
}

impl RouteEvents {
    /// `up` has the paths to the advertisers that respond.
    pub(super) fn update(
        &mut self,
        mesh: &Mesh,
        active: &BTreeMap<IpNet, PeerId>,
        up: &BTreeMap<PeerId, PathStatus>,
        has_withdrawn: impl Fn(IpNet, PeerId) -> bool,
    ) {
        let record = |kind, prefix: &IpNet, reason: String| {
            tracing::info!(route = %prefix, reason, "subnet route changed");
            mesh.events().record(kind, &format!("route {prefix}"), &reason);
        };
        for (prefix, last) in self.last.iter_mut().filter(|(_, last)| last.is_up) {
            let cause = match (active.get(prefix) == Some(&last.peer), up.contains_key(&last.peer)) {
                (_, true) if has_withdrawn(*prefix, last.peer) => "has withdrawn the route",
                (true, true) => continue,
                (false, true) => "is no longer an accepted advertiser, or reaches only a part of the network",
                (_, false) => "does not respond",
            };
            last.is_up = false;
            let kind = EventKind::PathDown { peer: last.peer, path: last.path, endpoint: None };
            record(kind, prefix, format!("{} {cause}", mesh.label(last.peer)));
        }
        self.last.retain(|prefix, _| active.contains_key(prefix));
        for (prefix, &peer) in active.iter().filter(|(prefix, peer)| !has_withdrawn(**prefix, **peer)) {
            let last = self.last.get(prefix);
            let Some(status) = up.get(&peer).filter(|_| last.is_none_or(|last| !last.is_up)) else { continue };
            let reason = match last.filter(|last| last.peer != peer) {
                Some(last) => {
                    self.failovers += 1;
                    format!("failed over from {} to {}", mesh.label(last.peer), mesh.label(peer))
                }
                None => format!("reachable through {}", mesh.label(peer)),
            };
            let path = if status.via.is_empty() { PathKind::Direct } else { PathKind::Relay };
            record(EventKind::PathUp { peer, path, endpoint: status.endpoint }, prefix, reason);
            self.last.insert(*prefix, Recorded { peer, path, is_up: true });
        }
    }

    pub(super) fn failovers(&self) -> u64 {
        self.failovers
    }
}
