//! `meshctl peer list`.

use meshwork_api::model::{Peer, PeersReport, Removed};

use super::{Width, by_cluster, columns_for, list, peer, variant_name};
use crate::units::{age, sanitize};

/// One line per member, this node first in its cluster.
pub(crate) fn peers(response: &PeersReport, width: Width) -> String {
    let members = by_cluster(&response.members.peers, |peer| &peer.cluster, |members| table(response, members, width));
    let refused = response.members.peers.iter().filter(|member| !member.refused.is_empty());
    let refused = refused.map(|member| {
        let line = format!("{} was rejected: {}", peer(width, &member.id, &member.nickname), member.refused);
        format!("\n{}\n", sanitize(&line))
    });
    members + &refused.collect::<String>()
}

fn table(response: &PeersReport, members: &[&Peer], width: Width) -> String {
    let row = |member: &Peer| {
        let mark = match (member.is_self, response.ephemeral.iter().any(|peer| peer.id == member.id)) {
            (true, true) => " (self, ephemeral)",
            (true, false) => " (self)",
            (false, true) => " (ephemeral)",
            (false, false) => "",
        };
        [
            format!("{}{mark}", peer(width, &member.id, &member.nickname)),
            if member.refused.is_empty() { variant_name(&member.state) } else { "refused".to_owned() },
            age(member.age_s),
            list(&member.overlay),
            list(&member.endpoints),
            member.cluster.clone(),
            member.incarnation.to_string(),
            member.version.clone(),
            member.node_uid.clone(),
        ]
    };
    let header = ["PEER", "STATE", "AGE", "OVERLAY", "ENDPOINTS", "CLUSTER", "INCARNATION", "VERSION", "NODE UID"];
    columns_for(width, header, &["CLUSTER", "INCARNATION", "VERSION", "NODE UID"], members.iter().copied().map(row))
}

/// The result of `peer remove`.
pub(crate) fn removed(response: &Removed, width: Width) -> String {
    let name = sanitize(&peer(width, &response.peer.id, &response.peer.nickname));
    format!("removed {name}; this node took over {} addresses\n", response.addresses)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::samples;

    fn peers(members: &meshwork_api::model::Peers, width: Width) -> String {
        super::peers(&PeersReport::new(members.clone(), Vec::new()), width)
    }

    #[test]
    fn members_are_listed_with_state_and_age() {
        insta::assert_snapshot!(peers(&samples::peers(), Width::Normal));
    }

    #[test]
    fn rejected_peers_are_listed_with_the_reason() {
        let mut response = samples::peers();
        response.peers[1].refused = "wrong secret".to_owned();
        let text = peers(&response, Width::Normal);
        assert!(text.contains("refused") && text.ends_with("was rejected: wrong secret\n"), "{text}");
    }

    #[test]
    fn members_are_grouped_by_cluster() {
        let mut response = samples::peers();
        response.peers[1].cluster = "east".to_owned();
        insta::assert_snapshot!(peers(&response, Width::Normal));
    }

    #[test]
    fn wide_members_show_full_ids_and_versions() {
        insta::assert_snapshot!(peers(&samples::peers(), Width::Wide));
    }
}
