//! Faults that concern peers: overlapping ranges, mismatched secrets and versions, and isolation. Both sides of a
//! conflict find it in each other's records, so both report it.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::fault::{Fault, code};
use meshwork_gossip::{Member, MemberState};
use meshwork_wire::PeerId;
use meshwork_wire::record::PeerRecord;

use super::Mesh;
use super::names::label;
use crate::observe::{age, counted};

/// How long the record of a reachable peer may take to arrive.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum peers whose range conflicts are reported.
const MAX_CONFLICTS: usize = 4;

/// All faults. `host` holds this node's underlay addresses.
pub(crate) fn all(now: Instant, mesh: &Mesh, host: &[IpAddr]) -> Vec<Fault> {
    let mut faults = Vec::from_iter(mesh.range_refusal().into_iter().chain(pods_in_service_range(mesh)));
    // A connection's plan has avoided these conflicts, with aliases where necessary.
    let own_mesh = mesh.reachable().filter(|(peer, _)| mesh.trust().connection_of(*peer).is_none());
    // A limited node must not make others unhealthy. It reports its own conflicts.
    let own_mesh = own_mesh.filter(|(peer, _)| !mesh.trust().is_limited(*peer));
    let conflicts = own_mesh.filter_map(|(peer, record)| range_conflict(mesh, host, peer, record));
    faults.extend(conflicts.take(MAX_CONFLICTS));
    faults.extend(target_in_pod_range(mesh));
    faults.extend(unreadable_record(now, mesh));
    faults.extend(stalled_extension(mesh));
    faults.extend(uncopied_entries(mesh));
    faults.extend(unrouted_range(mesh));
    if mesh.trust().is_own_cluster_revoked() {
        let cluster = &mesh.config().cluster;
        faults.push(
            Fault::new(code::CLUSTER_REVOKED, format!("cluster {cluster} was removed from the mesh")).with_remedy(
                format!("to readmit it, run `meshctl cluster admit {cluster}` on a node of another cluster"),
            ),
        );
    }
    faults.extend(own_revocation(mesh));
    faults.extend(duplicate_cluster_name(mesh));
    for (peer, refusal) in
        mesh.trust().refusals().filter(|(peer, it)| it.is_misconfigured() && !mesh.trust().is_limited(**peer))
    {
        let cause = format!("{} is refused: {}", label(*peer, &refusal.nickname), refusal.reason());
        faults.push(Fault::from_error(code::PEER_REFUSED, cause));
    }
    faults.extend(missing_secret(mesh));
    faults.extend(isolation(now, mesh));
    faults
}

/// A restricted cluster could cause this at will, so its nodes do not count.
fn stalled_extension(mesh: &Mesh) -> Option<Fault> {
    let peer = mesh.gossip().stalled_extensions().find(|peer| mesh.is_trusted(*peer))?;
    let cause = format!("cannot fetch the current pods, names and exports of {}", mesh.label(peer));
    Some(Fault::new(code::GOSSIP_STALLED, cause))
}

fn uncopied_entries(mesh: &Mesh) -> Option<Fault> {
    let count = Some(mesh.gossip().uncopied_entries()).filter(|count| *count > 0)?;
    let peer = mesh.older_peers().find(|peer| mesh.is_alive(*peer) && mesh.is_trusted(*peer))?;
    let cause = format!(
        "{} runs an older release that reads 64 KB per node, so it misses {count} of this node's pods, names and exports",
        mesh.label(peer)
    );
    Some(Fault::new(code::PEER_INCOMPATIBLE, cause).with_remedy("upgrade it, or move pods to other nodes"))
}

/// Any member can claim this, so it is shown only while the node is isolated.
fn own_revocation(mesh: &Mesh) -> Option<Fault> {
    let by = mesh.trust().revoked_by().filter(|_| mesh.reachable().next().is_none())?;
    let cause = format!("this node was revoked, according to {}", mesh.label(by));
    Some(
        Fault::new(code::NODE_REVOKED, cause)
            .with_remedy("to rejoin, delete its state directory and use a new join token"),
    )
}

/// Reports that the node recently lost contact with all of its peers.
pub(crate) fn isolation(now: Instant, mesh: &Mesh) -> Option<Fault> {
    if mesh.active().any(|member| member.state == MemberState::Alive) {
        return None;
    }
    let mut suspects = mesh.active().filter(|member| member.state == MemberState::Suspect);
    let first = suspects.next()?;
    let others = match suspects.count() {
        0 => String::new(),
        count => format!(", and with {}", counted(count, "other peer")),
    };
    let (name, seconds) = (mesh.nickname_or_id(first.id), age(now, first.since));
    let cause = format!("no other node can be reached: lost contact with {name} {seconds:.0} s ago{others}");
    Some(Fault::new(code::ISOLATED, cause))
}

/// Each host translates Service addresses, so a pod with such an address is unreachable. The local pod range is checked at
/// startup.
fn pods_in_service_range(mesh: &Mesh) -> Option<Fault> {
    mesh.reachable().find_map(|(peer, record)| {
        let (pods, services) = first_overlap(&record.ranges.of_each_family(), &mesh.config().service_ranges)?;
        let cause = format!(
            "the pod range {pods} of {} overlaps the range {services} of this cluster's Services, so its pods may be \
             unreachable",
            mesh.label(peer)
        );
        Some(Fault::new(code::RANGE_OVERLAP, cause).with_remedy("change one of the ranges"))
    })
}

fn range_conflict(mesh: &Mesh, host: &[IpAddr], peer: PeerId, record: &PeerRecord) -> Option<Fault> {
    let ours = mesh.pod_ranges();
    if let Some((pods, services)) = first_overlap(&ours, &mesh.service_ranges_of(peer)) {
        let cause = format!(
            "the local pod range {pods} overlaps the range {services} of Services in the cluster of {}, so its pods \
             may not reach local pods",
            mesh.label(peer)
        );
        return Some(Fault::new(code::RANGE_OVERLAP, cause).with_remedy("change one of the ranges"));
    }
    let conflict = match first_contained(&ours, record.endpoints.iter().map(|endpoint| endpoint.ip())) {
        Some((pods, host)) => {
            format!("the local pod range {pods} contains {host}, the address of {}", mesh.label(peer))
        }
        None => {
            let (pods, host) = first_contained(&record.ranges.of_each_family(), host.iter().copied())?;
            format!("the pod range {pods} of {} contains {host}, the address of this node", mesh.label(peer))
        }
    };
    Some(
        Fault::new(code::RANGE_OVERLAP, format!("{conflict}, so the hosts cannot reach each other at it"))
            .with_remedy("give one cluster another --ipam-range"),
    )
}

fn target_in_pod_range(mesh: &Mesh) -> Option<Fault> {
    let targets = mesh.config().peers.iter().filter_map(|target| target.host.parse().ok());
    let (pods, host) = first_contained(&mesh.pod_ranges(), targets)?;
    let cause = format!("--peer {host} is unreachable because the pod range {pods} contains it");
    Some(Fault::new(code::RANGE_OVERLAP, cause).with_remedy("choose another --ipam-range"))
}

fn unreadable_record(now: Instant, mesh: &Mesh) -> Option<Fault> {
    let is_unreadable = |member: &Member| {
        // In a locked mesh, any identity could otherwise make all nodes unhealthy.
        let has_state =
            !mesh.trust().enforces() && member.state == MemberState::Alive && mesh.gossip().latest(member.id).is_some();
        mesh.claimed_names(member.id).is_none() && has_state && now > member.since + RECORD_TIMEOUT
    };
    let (peer, version) = (mesh.gossip().members().find(is_unreadable)?.id.short(), env!("CARGO_PKG_VERSION"));
    Some(
        Fault::new(code::PEER_INCOMPATIBLE, format!("version {version} cannot read the record of peer {peer}"))
            .with_remedy("install the same version on both nodes"),
    )
}

/// A remote cluster's range is routed only if the operator lists it in `--other-range`. The route hides every other use
/// of the range, and a peer must not be able to cause that.
fn unrouted_range(mesh: &Mesh) -> Option<Fault> {
    let known = [&mesh.pod_ranges()[..], &mesh.config().service_ranges, &Vec::from_iter(mesh.other_ranges())].concat();
    mesh.reachable().find_map(|(peer, record)| {
        let range =
            record.ranges.of_each_family().into_iter().find(|range| first_overlap(&[*range], &known).is_none())?;
        let cause = format!("the pods of {} in cluster {} are not routed", mesh.label(peer), record.cluster);
        Some(Fault::new(code::RANGE_NOT_ROUTED, cause).with_remedy(format!(
            "if {range} is unused on this network, start this cluster's nodes with --other-range {range}"
        )))
    })
}

fn duplicate_cluster_name(mesh: &Mesh) -> Option<Fault> {
    let config = Some(mesh.config()).filter(|config| !config.cluster_uid.is_empty())?;
    let (peer, _) = mesh.reachable().find(|(peer, record)| {
        !mesh.trust().is_limited(*peer)
            && record.cluster == config.cluster
            && mesh.cluster_uid_of(*peer).is_some_and(|uid| uid != config.cluster_uid)
    })?;
    let cause =
        format!("{} belongs to another Kubernetes cluster that is also named {}", mesh.label(peer), config.cluster);
    Some(
        Fault::new(code::CLUSTER_NAME_IN_USE, cause)
            .with_remedy("change MESHD_CLUSTER in one of them, or unset it to get a unique name"),
    )
}

fn missing_secret(mesh: &Mesh) -> Option<Fault> {
    let peers = mesh.trust().without_secret().filter(|peer| mesh.is_alive(*peer) && !mesh.removals().contains(*peer));
    let mut names = peers.filter(|peer| !mesh.is_unrelated(*peer)).filter_map(|peer| mesh.claimed_names(peer));
    let (nickname, cluster) = names.find(|(_, cluster)| !mesh.trust().is_revoked(cluster))?;
    let cause =
        format!("cannot exchange traffic with {nickname} in cluster {cluster}: the nodes have no secret in common");
    Some(Fault::new(code::NO_COMMON_SECRET, cause).with_remedy(
        "if a cluster has its own secret, every node of the other clusters needs --cluster-secret CLUSTER=FILE",
    ))
}

fn first_overlap(pods: &[IpNet], others: &[IpNet]) -> Option<(IpNet, IpNet)> {
    let overlap = |pods: &IpNet| others.iter().find(|other| other.contains(pods) || pods.contains(*other)).copied();
    pods.iter().find_map(|pods| Some((*pods, overlap(pods)?)))
}

fn first_contained(pods: &[IpNet], hosts: impl IntoIterator<Item = IpAddr>) -> Option<(IpNet, IpAddr)> {
    hosts.into_iter().find_map(|host| Some((*pods.iter().find(|pods| pods.contains(&host))?, host)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_and_hosts_within_a_range_of_pods_are_found() {
        let net = |text: &str| text.parse::<IpNet>().expect("a range");
        let pods = [net("10.32.0.0/12"), net("fd00:96::/48")];
        for (services, range) in [("10.43.0.0/16", 0), ("10.0.0.0/8", 0), ("fd00:96::/112", 1)] {
            assert_eq!(first_overlap(&pods, &[net(services)]), Some((pods[range], net(services))));
        }
        assert_eq!(first_overlap(&pods, &[net("10.96.0.0/12")]), None);
        let host = |text: &str| first_contained(&pods, [text.parse().unwrap()]).map(|(pods, _)| pods);
        assert_eq!([host("10.33.0.1"), host("10.64.0.1")], [Some(pods[0]), None]);
    }
}
