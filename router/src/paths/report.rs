//! Paths in the API and in status reasons.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use meshwork_api::model::{
    API_VERSION, CandidatePath, Path, PathKind, Paths, PathsReport, RelayedTraffic, VxlanTraffic,
};
use meshwork_gossip::MemberState;
use meshwork_tunnel::{CandidateStatus, PathState, PathStatus, RelayStats, is_stream_address};
use meshwork_wire::PeerId;

use super::vxlan::mac_of;
use super::vxlan_peers::VxlanPeers;
use crate::datapath::kernel::driver::KernelHealth;
use crate::membership::Mesh;
use crate::membership::names::with_nicknames;

pub(crate) fn paths(
    mesh: &Mesh,
    vxlan: &VxlanPeers,
    kernel: &KernelHealth,
    tunnel: Vec<PathStatus>,
    relayed: RelayStats,
    mtu: u32,
) -> Paths {
    let routed = |peer| kernel.in_clear.get(&peer).or_else(|| kernel.left_in_clear.get(&mac_of(peer))).copied();
    let traffic = &kernel.clear_traffic;
    Paths {
        api: API_VERSION,
        paths: tunnel.into_iter().map(|status| path(mesh, vxlan, routed(status.peer), status, mtu)).collect(),
        clear: VxlanTraffic { sent_bytes: traffic.sent_bytes, received_bytes: traffic.received_bytes },
        relayed: RelayedTraffic { bytes: relayed.bytes, ways: relayed.ways as u64 },
    }
}

/// `idle` are the peers that the tunnel does not need a session with.
pub(crate) fn with_idle_peers(mesh: &Mesh, paths: Paths, mut idle: Vec<PeerId>) -> PathsReport {
    let on_vxlan: BTreeSet<_> = paths.paths.iter().filter(|path| path.up).map(|path| path.peer).collect();
    idle.retain(|peer| mesh.is_alive(*peer) && !on_vxlan.contains(peer));
    PathsReport::new(paths, idle)
}

/// The peer's address, if probes have validated a UDP path to it without relays.
pub(crate) fn direct_endpoint(status: &PathStatus) -> Option<SocketAddr> {
    let is_validated = status.state == PathState::Established && status.via.is_empty() && status.rtt.is_some();
    status.endpoint.filter(|address| is_validated && !is_stream_address(*address))
}

/// The VXLAN path if the kernel routes over it, and otherwise the encrypted path, with the reason why VXLAN is not used.
fn path(mesh: &Mesh, vxlan: &VxlanPeers, vxlan_remote: Option<IpAddr>, status: PathStatus, mtu: u32) -> Path {
    let dead = mesh.gossip().member(status.peer).filter(|member| member.state == MemberState::Dead);
    let mut reason = with_nicknames(mesh, &status.reason);
    if dead.is_some() {
        reason = format!("the peer is dead: no reachable node has a link to it; last state: {reason}");
    }
    let encrypted = Path {
        peer: status.peer,
        nickname: mesh.nickname(status.peer),
        cluster: mesh.record(status.peer).map(|record| record.cluster.clone()).unwrap_or_default(),
        kind: if status.via.is_empty() { PathKind::Direct } else { PathKind::Relay },
        encrypted: true,
        up: status.state == PathState::Established && dead.is_none(),
        endpoint: status.endpoint,
        via: status.via,
        mtu: status.room.and_then(|path_mtu| u32::try_from(path_mtu).ok()).unwrap_or(mtu).min(mtu),
        rtt_us: status.rtt.and_then(micros),
        jitter_us: status.jitter.and_then(micros),
        loss: status.loss,
        cipher: status.cipher.map(str::to_owned),
        reason,
        handshake_age_s: status.handshake_age.map(|age| age.as_secs_f64()),
        sent_bytes: status.sent_bytes,
        received_bytes: status.received_bytes,
        ways: status.ways.into_iter().map(candidate).collect(),
    };
    match (vxlan_remote, vxlan.status(status.peer)) {
        (None, None) => encrypted,
        (None, Some(vxlan)) => Path { reason: format!("{}; {}", encrypted.reason, vxlan.reason), ..encrypted },
        (Some(remote), vxlan) => Path {
            kind: PathKind::Vxlan,
            encrypted: false,
            up: true,
            endpoint: Some(SocketAddr::new(remote, mesh.config().vxlan_port)),
            via: Vec::new(),
            mtu: vxlan.as_ref().map_or(mtu, |vxlan| vxlan.mtu),
            rtt_us: vxlan.as_ref().and_then(|vxlan| micros(vxlan.rtt?)),
            jitter_us: None,
            loss: vxlan.as_ref().map(|vxlan| vxlan.loss),
            cipher: None,
            reason: vxlan
                .map_or_else(|| "the kernel's route has not been updated yet".to_owned(), |vxlan| vxlan.reason),
            handshake_age_s: None,
            ..encrypted
        },
    }
}

fn candidate(status: CandidateStatus) -> CandidatePath {
    let CandidateStatus { endpoint, via, rtt, answered, loss } = status;
    let age_s = answered.map(|at| at.elapsed().as_secs_f64());
    CandidatePath { endpoint, via, rtt_us: rtt.and_then(micros), age_s, loss }
}

fn micros(duration: Duration) -> Option<u64> {
    u64::try_from(duration.as_micros()).ok()
}
