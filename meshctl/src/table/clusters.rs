//! `meshctl cluster list`.

use meshwork_api::model::{ClusterMember, ClusterSecret, ClusterState, Clusters, PeerState};

use super::{Width, columns, list};
use crate::cluster::Revocation;
use crate::units::{count, sanitize};

/// One line per cluster.
pub(crate) fn clusters(response: &Clusters, width: Width) -> String {
    let rows = response.clusters.iter().map(|cluster| {
        let reached = cluster.members.iter().filter(|member| member.state == PeerState::Alive).count();
        let members = match width {
            Width::Normal => format!("{reached} of {}", cluster.members.len()),
            Width::Wide => list(cluster.members.iter().map(|member: &ClusterMember| &member.peer.nickname)),
        };
        let secret = match cluster.secret {
            ClusterSecret::Mesh => "shared",
            ClusterSecret::Own => "separate",
            ClusterSecret::None => "unknown",
        };
        let state = match cluster.state {
            ClusterState::Alive => "alive",
            ClusterState::Silent => "unreachable",
            ClusterState::CutOff => "revoked",
        };
        let mark = if cluster.is_self { " (self)" } else { "" };
        [
            format!("{}{mark}", cluster.name),
            state.to_owned(),
            members,
            secret.to_owned(),
            list(&cluster.ranges),
            list(&cluster.services),
        ]
    });
    columns(["CLUSTER", "STATE", "MEMBERS", "SECRET", "PODS", "SERVICES"], rows)
}

/// The result of `cluster remove`.
pub(crate) fn revocation(response: &Revocation, _: Width) -> String {
    let name = sanitize(&response.name);
    let removed = format!(
        "revoked cluster {name}; removed {} in this node's range and took over {} addresses\n",
        count(response.removed.len(), "peer"),
        response.addresses
    );
    let left =
        response.left.iter().map(|left| sanitize(&format!("not removed: {}: {}", left.member, left.reason)) + "\n");
    removed + &left.collect::<String>()
}

#[cfg(test)]
mod tests {
    use meshwork_api::model::{API_VERSION, Cluster, PeerName};
    use meshwork_wire::PeerId;

    use super::*;
    use crate::cluster::FailedRemoval;

    #[test]
    fn clusters_are_listed_with_their_secret_and_ranges() {
        let member = |id, state| {
            let peer = PeerName { id: PeerId([id; 16]), nickname: format!("n{id}") };
            ClusterMember { peer, state }
        };
        let cluster = |name: &str, state, secret, range: &str| Cluster {
            name: name.to_owned(),
            is_self: name == "a",
            state,
            secret,
            members: vec![member(1, PeerState::Alive), member(2, PeerState::Dead)],
            ranges: vec![range.parse().unwrap()],
            services: Vec::new(),
        };
        let clusters = vec![
            cluster("a", ClusterState::Alive, ClusterSecret::Mesh, "10.32.0.0/12"),
            cluster("b", ClusterState::CutOff, ClusterSecret::Own, "10.64.0.0/12"),
        ];
        let text = super::clusters(&Clusters { api: API_VERSION, clusters }, Width::Normal);
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[1], ["a", "(self)", "alive", "1", "of", "2", "shared", "10.32.0.0/12", "-"]);
        assert_eq!(lines[2], ["b", "revoked", "1", "of", "2", "separate", "10.64.0.0/12", "-"]);
    }

    #[test]
    fn failed_removals_are_listed() {
        let left = vec![FailedRemoval { member: "n1".to_owned(), reason: "it lives".to_owned() }];
        let response = Revocation { name: "b".to_owned(), removed: Vec::new(), addresses: 0, left };
        assert!(revocation(&response, Width::Normal).ends_with("\nnot removed: n1: it lives\n"));
    }
}
