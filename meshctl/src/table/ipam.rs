//! `meshctl ipam`, `drain` and `ps`.

use meshwork_api::docker::DockerStatus;
use meshwork_api::link::LinkMacs;
use meshwork_api::model::{Drained, Ipam, IpamPeer, Lease, Leases, PeerState, PodIdentity, Witness};

use super::{Width, columns, columns_for, list, peer, variant_name};
use crate::units::{percent, sanitize};

/// The state, one line per owner, and this node's leases.
pub(crate) fn ipam(response: &Ipam, width: Width) -> String {
    let summary = &response.summary;
    let reason = if summary.reason.is_empty() { String::new() } else { format!(" ({})", sanitize(&summary.reason)) };
    let mut text = format!("{}{reason}, range {}\n", variant_name(&summary.state), list(&summary.range));
    if !response.witnesses.is_empty() {
        let witness = |witness: &Witness| {
            format!("{} ({})", peer(width, &witness.id, &witness.nickname), variant_name(&witness.state))
        };
        let witnesses = list(response.witnesses.iter().map(witness));
        text.push_str(&format!("witnesses: {}\n", sanitize(&witnesses)));
    }
    if !response.peers.is_empty() {
        text.push('\n');
        text.push_str(&owners(response, width));
    }
    if !response.leases.is_empty() {
        text.push('\n');
        text.push_str(&leases(&response.leases, width));
    }
    text
}

/// One line per lease, starting with the columns of `weave ps`.
pub(crate) fn pods(response: &Leases, docker: &DockerStatus, width: Width) -> String {
    let row = |lease: &Lease| {
        let mac = LinkMacs::of(lease).filter(|_| !lease.address_only).map(|macs| macs.pod.to_string());
        // Docker names and configures a container's interface, which therefore differs from the lease.
        let (mac, addresses, interface) = match docker.containers().find(|actual| actual.sandbox == lease.sandbox) {
            Some(actual) => (actual.mac.clone(), &actual.addresses, &actual.interface),
            None => (mac.unwrap_or_default(), &lease.addresses, &lease.interface),
        };
        [
            sandbox(&lease.sandbox, width),
            mac,
            list(addresses),
            pod_name(&lease.pod),
            interface.clone(),
            lease.netns.clone(),
            list(lease.pod.labels.iter().map(|(key, value)| format!("{key}={value}"))),
        ]
    };
    let header = ["SANDBOX", "MAC", "ADDRESSES", "POD", "INTERFACE", "NETNS", "LABELS"];
    columns_for(width, header, &["NETNS", "LABELS"], response.leases.iter().map(row))
}

fn pod_name(PodIdentity { namespace, name, .. }: &PodIdentity) -> String {
    if namespace.is_empty() || name.is_empty() { name.clone() } else { format!("{namespace}/{name}") }
}

/// The result of a drain, with the remaining leases.
pub(crate) fn drained(response: &Drained, width: Width) -> String {
    if response.drained {
        return "drained: this node owns no addresses and leases none; `meshctl node drain --cancel` puts it back in service\n".to_owned();
    }
    let mut text = format!("not drained yet, {} addresses left: {}\n", response.addresses, sanitize(&response.reason));
    if !response.pods.is_empty() {
        text.push('\n');
        text.push_str(&leases(&response.pods, width));
    }
    text
}

fn owners(response: &Ipam, width: Width) -> String {
    columns(
        ["PEER", "IPS", "SHARE", "ACTIVE", "STATE", "BLOCKS"],
        response.peers.iter().enumerate().map(|(index, owner)| {
            // The lease count is known only for this node, which is listed first.
            let active = if index == 0 { response.summary.allocated.to_string() } else { String::new() };
            [
                peer(width, &owner.id, &owner.nickname),
                owner.owned.to_string(),
                percent(owner.share),
                active,
                reachability(owner),
                list(&owner.parts),
            ]
        }),
    )
}

fn reachability(owner: &IpamPeer) -> String {
    match owner.state {
        PeerState::Dead => "dead - unreachable!".to_owned(),
        state => variant_name(&state),
    }
}

fn leases(leases: &[Lease], width: Width) -> String {
    columns(
        ["SANDBOX", "INTERFACE", "ADDRESSES", "POD", "LINK", "ROUTED"],
        leases.iter().map(|lease| {
            [
                sandbox(&lease.sandbox, width),
                lease.interface.clone(),
                list(&lease.addresses),
                pod_name(&lease.pod),
                if lease.address_only { "(other plugin)".to_owned() } else { lease.host_interface.clone() },
                routed(lease),
            ]
        }),
    )
}

fn routed(lease: &Lease) -> String {
    match &lease.lost_to {
        Some(owner) => format!("quarantined: an address now belongs to {}; restart the pod", owner.nickname),
        None if lease.routed => "yes".to_owned(),
        None => "no".to_owned(),
    }
}

/// Shortens a 64-digit container ID to the usual twelve.
fn sandbox(id: &str, width: Width) -> String {
    let runtime = id.len() == 64 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    if runtime && width == Width::Normal { id.chars().take(12).collect() } else { id.to_owned() }
}

#[cfg(test)]
mod tests {
    use meshwork_api::model::{IpamState, IpamSummary};

    use super::*;
    use crate::table::samples;

    #[test]
    fn owners_and_leases_are_listed() {
        insta::assert_snapshot!(ipam(&samples::ipam(), Width::Normal));
    }

    #[test]
    fn an_incomplete_drain_lists_the_remaining_pods() {
        let reason = "addresses are still leased".to_owned();
        let left = Drained { drained: false, addresses: 4, reason, pods: vec![samples::lease()] };
        insta::assert_snapshot!(drained(&left, Width::Normal));
        assert!(drained(&Drained { drained: true, ..left }, Width::Normal).contains("drain --cancel"));
    }

    #[test]
    fn waiting_states_why() {
        let summary = IpamSummary {
            state: IpamState::Waiting,
            reason: "no ring heard, h2 is missing".to_owned(),
            range: vec!["10.32.0.0/12".parse().unwrap()],
            reached: Vec::new(),
            owned: 0,
            allocated: 0,
        };
        let text = ipam(&Ipam { api: 1, summary, peers: vec![], witnesses: vec![], leases: vec![] }, Width::Normal);
        assert_eq!(text, "waiting (no ring heard, h2 is missing), range 10.32.0.0/12\n");
    }
}
