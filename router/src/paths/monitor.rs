//! Records path changes as events, reports missing paths and tracks the peers with a reduced path MTU.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_api::event::EventKind;
use meshwork_api::fault::{Fault, code};
use meshwork_api::model::{Path, PathKind};
use meshwork_gossip::MemberState;
use meshwork_tunnel::{PathChange, PathState, PathStatus};
use meshwork_wire::PeerId;

use super::delay;
use super::vxlan_peers::VxlanPeers;
use crate::config::MIN_POD_MTU;
use crate::membership::Mesh;
use crate::membership::names::with_nicknames;
use crate::observe::counted;
use crate::peering::links::Links;

/// A peer that is missed for less than this, as during its restart, causes no change of the firewall.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);

/// The time after startup in which gossip normally learns of the stored peers.
const STORED_PEERS_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum unreachable peers that a fault names.
const MAX_NAMED: usize = 3;

#[derive(Default)]
pub(crate) struct PathMonitor {
    paths: BTreeMap<PeerId, Path>,
    /// Path MTUs below the pod MTU. Larger packets must be fragmented, which is slower.
    reduced_mtus: BTreeMap<PeerId, u32>,
    /// The first sample in which each path that is down was seen to be.
    down_since: BTreeMap<PeerId, Instant>,
    /// Peers to which no reachable node has a link.
    unreachable: Arc<BTreeSet<PeerId>>,
    first_sample: Option<Instant>,
}

impl PathMonitor {
    pub(crate) fn up(&self) -> impl Iterator<Item = &Path> {
        self.paths.values().filter(|path| path.up)
    }

    /// Live peers with which the tunnel cannot complete a handshake. Behind a slow link, that takes several round trips.
    pub(crate) fn faults(&self, mesh: &Mesh, links: &Links, tunnel: Vec<PathStatus>) -> Vec<Fault> {
        let is_failing = |path: &PathStatus| {
            let down_for = self.down_since.get(&path.peer).map(Instant::elapsed).unwrap_or_default();
            path.state == PathState::Handshaking
                && mesh.is_alive(path.peer)
                && down_for >= delay::slack(mesh, links, path.peer, Some(path)) * 2
        };
        let describe = |path: PathStatus| {
            let cause =
                format!("no path to {}: {}", mesh.nickname_or_id(path.peer), with_nicknames(mesh, &path.reason));
            Fault::new(code::NO_PATH, cause)
        };
        tunnel.into_iter().filter(is_failing).map(describe).collect()
    }

    pub(crate) fn unreachable(&self) -> Arc<BTreeSet<PeerId>> {
        Arc::clone(&self.unreachable)
    }

    /// Returns whether [`Self::unreachable`] changed.
    pub(crate) fn update_unreachable(&mut self, now: Instant, mesh: &Mesh) -> bool {
        let unreachable = mesh.active().filter(|member| match member.state {
            MemberState::Alive => false,
            MemberState::Suspect => now >= member.since + UNREACHABLE_AFTER,
            MemberState::Dead => true,
        });
        let are_overdue = now >= *self.first_sample.get_or_insert(now) + STORED_PEERS_TIMEOUT;
        let stored = mesh.remembered().keys().copied().filter(|peer| are_overdue && mesh.is_active(*peer));
        let unreachable = Arc::new(unreachable.map(|member| member.id).chain(stored).collect());
        std::mem::replace(&mut self.unreachable, unreachable) != self.unreachable
    }

    /// The fault that applies while traffic to the unreachable peers is unanswered.
    pub(crate) fn unanswered_fault(&self, mesh: &Mesh) -> Option<Fault> {
        let mut peers = self.unreachable.iter().filter(|peer| !mesh.is_alive(**peer));
        let mut names = Vec::from_iter(peers.by_ref().take(MAX_NAMED).map(|peer| mesh.nickname_or_id(*peer)));
        names.extend(Some(peers.count()).filter(|others| *others > 0).map(|others| counted(others, "other peer")));
        let cause =
            format!("traffic to unreachable nodes gets no reply: this node has no contact with {}", names.join(", "));
        (!names.is_empty()).then(|| Fault::new(code::PEER_UNREACHABLE, cause))
    }

    /// Compares a sample of all paths with the previous one. Returns whether the reduced MTUs changed.
    pub(crate) fn update(&mut self, mesh: &Mesh, sample: Vec<Path>, mtu: u32) -> bool {
        let old = std::mem::replace(&mut self.paths, sample.into_iter().map(|path| (path.peer, path)).collect());
        let since = |path: &Path| (path.peer, self.down_since.get(&path.peer).copied().unwrap_or_else(Instant::now));
        self.down_since = self.paths.values().filter(|path| !path.up).map(since).collect();
        for (peer, path) in &self.paths {
            let before = old.get(peer).filter(|before| before.up);
            let (kind, endpoint) = (path.kind, path.endpoint);
            // After a takeover, paths are up before gossip delivers nicknames. Such a path is recorded again with its
            // nickname, or a search of the log by node name would end at an outdated path.
            let is_same = |before: &Path| {
                (before.kind, before.endpoint, &before.via) == (kind, endpoint, &path.via)
                    && (before.nickname == path.nickname || path.nickname.is_empty())
            };
            let event_kind = match (before, path.up) {
                (Some(before), true) if is_same(before) => continue,
                (_, true) => EventKind::PathUp { peer: *peer, path: kind, endpoint },
                (Some(before), false) => {
                    EventKind::PathDown { peer: *peer, path: before.kind, endpoint: before.endpoint }
                }
                (None, false) => continue,
            };
            mesh.peer_event(*peer, event_kind, &describe(mesh, path, &path.reason));
        }
        let reduced = self.up().filter(|path| path.mtu < mtu).map(|path| (path.peer, path.mtu.max(MIN_POD_MTU)));
        let reduced = reduced.collect();
        std::mem::replace(&mut self.reduced_mtus, reduced) != self.reduced_mtus
    }

    /// Records a change of an encrypted path, unless traffic to the peer uses VXLAN.
    pub(crate) fn path_changed(&mut self, mesh: &Mesh, PathChange { at, peer, endpoint, via, reason }: PathChange) {
        let Some(path) = self.paths.get_mut(&peer).filter(|path| path.up && path.kind != PathKind::Vxlan) else {
            return;
        };
        let (kind, endpoint) = (if via.is_empty() { PathKind::Direct } else { PathKind::Relay }, Some(endpoint));
        if (path.kind, path.endpoint, &path.via) != (kind, endpoint, &via) {
            (path.kind, path.endpoint, path.via, path.nickname) = (kind, endpoint, via, mesh.nickname(peer));
            let reason = describe(mesh, path, &with_nicknames(mesh, &reason));
            mesh.events().record_at(at, EventKind::PathUp { peer, path: kind, endpoint }, &mesh.label(peer), &reason);
        }
    }

    /// The MTUs for routes. VXLAN does not fragment, so its MTU applies without waiting for the next sample.
    pub(crate) fn reduced_mtus(&self, mesh: &Mesh, vxlan: &VxlanPeers, mtu: u32) -> BTreeMap<PeerId, u32> {
        let mut reduced = self.reduced_mtus.clone();
        for member in mesh.active() {
            match vxlan.status(member.id).filter(|path| path.proven) {
                Some(path) if path.mtu < mtu => reduced.insert(member.id, path.mtu),
                Some(_) => reduced.remove(&member.id),
                None => None,
            };
        }
        reduced
    }
}

/// `vxlan to 198.18.0.14:6784: …`, `relay via 4b29029f(h3): …`
fn describe(mesh: &Mesh, path: &Path, reason: &str) -> String {
    let to = path.endpoint.map(|endpoint| format!(" to {endpoint}")).unwrap_or_default();
    let relays: Vec<_> = path.via.iter().map(|relay| mesh.label(*relay)).collect();
    match path.kind {
        PathKind::Relay => format!("relay via {}: {reason}", relays.join(" and ")),
        PathKind::Vxlan if path.is_native() => format!("native{}: {reason}", to.trim_end_matches(":0")),
        PathKind::Vxlan => format!("vxlan{to}: {reason}"),
        PathKind::Direct => format!("direct{to}: {reason}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{Fixture, kinds};

    const MTU: u32 = 1400;

    fn direct() -> (Fixture, PathMonitor, Path) {
        let mut net = Fixture::new(&[]);
        let path = json!({
            "peer": net.join(2, &[]), "nickname": "h2", "kind": "direct", "encrypted": true, "up": true,
            "endpoint": "192.0.2.2:6783", "via": [], "mtu": MTU, "reason": "", "sent_bytes": 0, "received_bytes": 0,
        });
        (net, PathMonitor::default(), serde_json::from_value(path).unwrap())
    }

    #[test]
    fn only_a_new_state_endpoint_or_nickname_is_recorded() {
        let (net, mut monitor, path) = direct();
        let (down, unnamed) = (Path { up: false, ..path.clone() }, Path { nickname: String::new(), ..path.clone() });
        let samples = [
            (down.clone(), 0),
            (unnamed.clone(), 1),
            (path.clone(), 2),
            (Path { sent_bytes: 1, ..path }, 2),
            (unnamed.clone(), 2),
            (Path { endpoint: "192.0.2.9:6783".parse().ok(), ..unnamed }, 3),
            (down.clone(), 4),
            (down, 4),
        ];
        for (sample, events) in samples {
            monitor.update(&net.mesh, vec![sample], MTU);
            assert_eq!(net.mesh.events().list().len(), events);
        }
        assert_eq!(kinds(net.mesh.events()), ["path_up", "path_up", "path_up", "path_down"]);
    }

    #[test]
    fn a_tunnel_change_is_recorded_once_unless_vxlan_is_in_use() {
        for (kind, expected) in [(PathKind::Direct, 1), (PathKind::Vxlan, 0)] {
            let (mut net, mut monitor, path) = direct();
            let (peer, relay, endpoint) = (path.peer, net.join(3, &[]), "192.0.2.3:6783".parse().unwrap());
            monitor.update(&net.mesh, vec![Path { kind, ..path }], MTU);
            for _ in 0..2 {
                let change = PathChange { at: net.now, peer, endpoint, via: vec![relay], reason: "loss".to_owned() };
                monitor.path_changed(&net.mesh, change);
            }
            let reasons: Vec<_> = net.mesh.events().list().into_iter().skip(1).map(|event| event.reason).collect();
            assert_eq!(reasons, vec![format!("relay via {}(h3): loss", relay.short()); expected]);
        }
    }

    #[test]
    fn a_reduced_mtu_has_a_floor_and_ends_with_the_path() {
        let (net, mut monitor, path) = direct();
        let vxlan = VxlanPeers::new(net.now, &net.mesh, Default::default());
        for (mtu, up, changed, reduced) in [
            (MTU, true, false, None),
            (1300, true, true, Some(1300)),
            (1300, true, false, Some(1300)),
            (500, true, true, Some(MIN_POD_MTU)),
            (500, false, true, None),
        ] {
            assert_eq!(monitor.update(&net.mesh, vec![Path { mtu, up, ..path.clone() }], MTU), changed);
            assert_eq!(monitor.reduced_mtus(&net.mesh, &vxlan, MTU).get(&path.peer).copied(), reduced);
        }
    }
}
