//! API models of the peers and of the links between them.

use std::collections::BTreeMap;
use std::time::Instant;

use meshwork_api::model::{API_VERSION, MeshLink, MeshLinks, Peer, PeerState, Peers};
use meshwork_ipam::DEAD_AFTER;
use meshwork_wire::PeerId;
use meshwork_wire::record::{Links, PeerRecord};

use super::Mesh;
use crate::observe::age;

/// Lists this node, whose current record is `own`, and then all peers.
pub(crate) fn peers(now: Instant, mesh: &Mesh, own: PeerRecord, started: Instant) -> Peers {
    let own = Peer {
        id: mesh.me(),
        nickname: own.nickname,
        cluster: own.cluster,
        is_self: true,
        state: PeerState::Alive,
        endpoints: own.endpoints,
        overlay: own.overlay,
        age_s: age(now, started),
        incarnation: mesh.gossip().incarnation().0,
        version: own.software,
        node_uid: own.node_uid,
        cluster_uid: mesh.config().cluster_uid.clone(),
        refused: String::new(),
    };
    let is_listed = |id| !mesh.remembered().contains_key(&id) && !mesh.is_unrelated(id);
    let others = mesh.gossip().members().filter(|member| is_listed(member.id)).map(|member| {
        let (record, (nickname, cluster)) = (mesh.record(member.id), mesh.claimed_names(member.id).unwrap_or_default());
        Peer {
            id: member.id,
            nickname: nickname.to_owned(),
            cluster: cluster.to_owned(),
            is_self: false,
            state: mesh.state_of(&member),
            endpoints: record.map(|record| record.endpoints.clone()).unwrap_or_default(),
            overlay: record.map(|record| record.overlay.clone()).unwrap_or_default(),
            age_s: age(now, member.since),
            incarnation: member.incarnation.0,
            version: record.map(|record| record.software.clone()).unwrap_or_default(),
            node_uid: record.map(|record| record.node_uid.clone()).unwrap_or_default(),
            cluster_uid: mesh.cluster_uid_of(member.id).unwrap_or_default(),
            refused: mesh.trust().refusal(member.id).map(|refusal| refusal.reason()).unwrap_or_default(),
        }
    });
    let remembered = mesh.remembered().iter().map(|(&id, known)| Peer {
        id,
        nickname: known.nickname.clone(),
        cluster: known.cluster.clone(),
        is_self: false,
        state: match mesh.gossip().member(id) {
            Some(member) => mesh.state_of(&member),
            None if mesh.removals().contains(id) => PeerState::Removed,
            None if now < started + DEAD_AFTER => PeerState::Suspect,
            None => PeerState::Dead,
        },
        endpoints: known.endpoints.clone(),
        overlay: Vec::new(),
        age_s: age(now, started),
        incarnation: 0,
        version: String::new(),
        node_uid: known.node_uid.clone(),
        cluster_uid: known.cluster_uid.clone(),
        refused: String::new(),
    });
    Peers { api: API_VERSION, peers: std::iter::once(own).chain(others).chain(remembered).collect() }
}

pub(crate) fn links(mesh: &Mesh) -> MeshLinks {
    let mut links = BTreeMap::<[PeerId; 2], Option<u32>>::new();
    let all = mesh.gossip().entries::<Links>();
    for (from, to, record) in all.filter(|(from, to, _)| !mesh.is_unrelated(*from) && !mesh.is_unrelated(*to)) {
        let time = links.entry([from.min(to), from.max(to)]).or_default();
        *time = time.or(record.rtt_us);
    }
    let links = links.into_iter().map(|(ends, rtt_us)| MeshLink { ends, rtt_us });
    MeshLinks { api: API_VERSION, links: links.collect() }
}
