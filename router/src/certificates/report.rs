//! Compares the nodes with their certificates, for `trust status`, `status` and the planning of changes.

use std::collections::BTreeMap;

use meshwork_api::fault::{Fault, code};
use meshwork_api::model::PeerName;
use meshwork_api::trust::{NodeTrust, Role, TrustReport};
use meshwork_credentials::status::SecretStatuses;
use meshwork_credentials::trust::{Candidate, Planner};
use meshwork_wire::PeerId;
use meshwork_wire::cluster::Revocations;
use meshwork_wire::host::Hosts;
use meshwork_wire::record::PeerRecord;

use super::state_of;
use crate::access::exceeded_stores;
use crate::membership::Mesh;
use crate::membership::certified::TrustStates;
use crate::membership::connected::Announcements;
use crate::pools::{PoolDefinitions, PoolMembers};
use crate::subnets::{Advertisements, RouteSites};

/// The nodes that one warning names.
const MAX_NAMED: usize = 5;

/// Looking for problems reads every node's pods, so it is optional.
pub(crate) fn planner(mesh: &Mesh, signer: PeerId, with_problems: bool) -> Planner<'_> {
    Planner::new(mesh.trust().registry(), signer, candidates(mesh, with_problems))
}

fn candidates(mesh: &Mesh, with_problems: bool) -> BTreeMap<PeerId, Candidate> {
    let (mut all, registry, gossip) = (BTreeMap::<PeerId, Candidate>::new(), mesh.trust().registry(), mesh.gossip());
    for (node, record) in mesh.own_nodes() {
        let Candidate { claims, is_alive, problems, .. } = all.entry(node).or_default();
        *is_alive = node == mesh.me() || mesh.is_alive(node);
        if with_problems {
            problems.extend(excess(mesh, node, &record).chain(unsourced(mesh, node, &record).map(str::to_owned)));
            match gossip.get::<TrustStates>(node, &()).map(|state| state.map(|it| it.root)) {
                None => problems.push("its release cannot enforce certificates".to_owned()),
                Some(root) if *is_alive && root != registry.root_id() => {
                    problems.push("it does not have this node's root".to_owned());
                }
                Some(_) => {}
            }
        }
        let site = gossip.get::<RouteSites>(node, &()).map(|site| site.prefixes);
        claims.routes = site.or_else(|| Some(gossip.get::<Advertisements>(node, &())?.prefixes)).unwrap_or_default();
        (claims.name, claims.cluster, claims.ranges) =
            (record.nickname, record.cluster, record.ranges.of_each_family().to_vec());
    }
    for (node, known) in
        mesh.remembered().iter().filter(|(node, _)| mesh.is_active(**node) && !mesh.is_in_other_mesh(**node))
    {
        let Candidate { claims, problems, .. } = all.entry(*node).or_default();
        (claims.name, claims.cluster) = (known.nickname.clone(), known.cluster.clone());
        // Its IPv6 range is not stored, but it is one of those that this node routes.
        let ipv6 = mesh.config().overlay_ranges().into_iter().filter(|range| range.addr().is_ipv6());
        claims.ranges = [known.range4.into()].into_iter().chain(ipv6).collect();
        problems
            .extend((with_problems && registry.claims(*node).is_none()).then(|| "it has no certificate".to_owned()));
    }
    all
}

/// How a node exceeds its certificate.
fn excess(mesh: &Mesh, node: PeerId, record: &PeerRecord) -> impl Iterator<Item = String> {
    let stores = exceeded_stores(mesh, node).map(|store| format!("its certificate does not cover some of its {store}"));
    let (gossip, is_limited) = (mesh.gossip(), mesh.trust().would_limit(node));
    let is_shared = || mesh.records().iter().any(|(other, it)| *other != node && it.ranges.v4 == record.ranges.v4);
    let features = [
        (is_limited && gossip.publishes::<Hosts>(node, |it| it.encrypts)).then_some("node encryption"),
        (is_limited && gossip.publishes::<PoolMembers>(node, |it| it.has_pods()) && is_shared())
            .then_some("an isolated pool"),
    ];
    let features = features
        .into_iter()
        .flatten()
        .map(|name| format!("{name} needs a certificate for all namespaces and a shared range"));
    mesh.trust().mismatch(node, record).into_iter().chain(stores).chain(features)
}

/// The state of a node that newcomers would take from nobody, because its range has no node with the privilege.
fn unsourced(mesh: &Mesh, node: PeerId, record: &PeerRecord) -> impl Iterator<Item = &'static str> + use<> {
    let (gossip, registry) = (mesh.gossip(), mesh.trust().registry());
    let known = mesh
        .records()
        .iter()
        .map(|(id, it)| (*id, it.ranges.v4))
        .chain(mesh.remembered().iter().map(|(id, it)| (*id, it.range4)));
    let known = known.filter(|(id, _)| mesh.is_active(*id));
    let in_range = || known.clone().filter(|(_, range)| *range == record.ranges.v4).map(|(id, _)| id);
    let has_history = gossip.publishes::<Revocations>(node, |it| it.is_cut)
        || gossip.publishes::<SecretStatuses>(node, |all| all.iter().any(|it| it.lineage.len() > 1));
    let all = [
        (gossip.publishes::<PoolDefinitions>(node, |_| true)
            && !in_range().any(|id| registry.has_role(id, Role::Pools)))
        .then_some("its pools need a node with the role `pools` in its range"),
        (gossip.publishes::<Announcements>(node, |it| !it.active.is_empty())
            && !in_range().any(|id| registry.is_administrator(id)))
        .then_some("its connections need an administrator node in its range"),
        (has_history && !known.clone().any(|(id, _)| registry.is_administrator(id)))
            .then_some("its rotated secrets and removed clusters need an administrator node"),
    ];
    all.into_iter().flatten()
}

/// `GET /v1/trust`
pub(crate) fn describe(mesh: &Mesh) -> TrustReport {
    let (registry, mut report) = (mesh.trust().registry(), TrustReport::default());
    let mut nodes = candidates(mesh, registry.root().is_some());
    let name =
        |id| PeerName { id, nickname: registry.claims(id).map_or_else(|| mesh.nickname(id), |it| it.name.clone()) };
    if let Some(root) = registry.root() {
        (report.administrators, report.edge_range) =
            (root.administrators.iter().copied().map(name).collect(), Some(root.edge_range));
    }
    registry.certified().for_each(|(id, claims)| nodes.entry(id).or_default().claims.name.clone_from(&claims.name));
    let authority = registry.authority_digest();
    for (id, candidate) in nodes {
        let (mut node, state) = (NodeTrust::from(PeerName { id, nickname: candidate.claims.name }), state_of(mesh, id));
        (node.alive, node.problems) = (candidate.is_alive, candidate.problems);
        (node.root, node.current) =
            (state.map(|it| it.root.to_string()), state.is_some_and(|it| it.authority == authority));
        if let Some((certificate, signer)) = registry.certificate(id) {
            (node.claims, node.signer, node.node_uid) =
                (Some(certificate.claims.clone()), Some(signer), certificate.node_uid.clone());
        }
        report.nodes.push(node);
    }
    report.nodes.sort_by_cached_key(|node| (node.peer.id != mesh.me(), !node.alive, node.peer.nickname.clone()));
    (report.mode, report.root) = (registry.mode(), registry.root_id().map(|id| id.to_string()));
    report.awaited = registry.awaited().map(|id| id.to_string());
    (report.revoked, report.warnings) = (registry.revoked().len(), warnings(mesh));
    report
}

/// Only the node concerned is unhealthy, or a stolen one could make all others so.
pub(crate) fn faults(mesh: &Mesh) -> Vec<Fault> {
    let (registry, me) = (mesh.trust().registry(), mesh.me());
    if registry.revoked().contains(&me) {
        let remedy = "to rejoin, delete its state directory and use a new join token";
        return vec![Fault::new(code::NODE_REVOKED, "this node's certificate was revoked").with_remedy(remedy)];
    }
    let Some(record) = mesh.record(me).filter(|_| mesh.trust().enforces()) else { return Vec::new() };
    let refused = |problem| {
        let remedy = format!("correct that, or have an administrator run `meshctl trust certify {me}`");
        Fault::new(code::NOT_CERTIFIED, format!("other nodes refuse what this node claims: {problem}"))
            .with_remedy(remedy)
    };
    excess(mesh, me, record).map(refused).collect()
}

pub(crate) fn warnings(mesh: &Mesh) -> Vec<String> {
    let registry = mesh.trust().registry();
    let awaited = registry.awaited().map(|id| format!("no peer has the accepted root {id} yet; check the ID"));
    let names = |peers: &mut dyn Iterator<Item = PeerId>| {
        let names =
            Vec::from_iter(peers.filter(|peer| mesh.is_alive(*peer)).take(MAX_NAMED).map(|peer| mesh.label(peer)));
        (!names.is_empty()).then(|| names.join(", "))
    };
    let Some(root) = registry.root() else { return Vec::from_iter(awaited) };
    let has_other_root = |peer: &PeerId| state_of(mesh, *peer).map(|it| it.root) != registry.root_id();
    let forked = names(&mut registry.certified().map(|(peer, _)| peer).filter(has_other_root));
    let is_refused = |peer: &PeerId| mesh.trust().refusal(*peer).is_some_and(|it| it.is_uncertified());
    let refused = names(&mut mesh.gossip().members().map(|member| member.id).filter(is_refused));
    let all = [
        awaited,
        (!root.enforce).then(|| "certificates are not enforced yet; see `meshctl trust status`, then run `meshctl trust enforce`".to_owned()),
        (root.administrators.len() < 2).then(|| "the mesh has only one administrator; add another with `meshctl trust admin add`".to_owned()),
        forked.map(|names| format!("this node's root is not in use on {names}; if that lasts, upgrade them, or run `meshctl trust accept` on the nodes with the wrong root")),
        refused.map(|names| format!("refused for their certificates: {names}; see `meshctl trust status`")),
    ];
    let full = registry
        .nearly_full()
        .map(|id| format!("the key {} will soon be unable to certify nodes; issue with another", id.short()));
    let unsourced = mesh.record(mesh.me()).into_iter().flat_map(|record| unsourced(mesh, mesh.me(), record));
    all.into_iter()
        .flatten()
        .chain(unsourced.map(|problem| format!("new nodes cannot learn what this one knows: {problem}")))
        .chain(full)
        .collect()
}
