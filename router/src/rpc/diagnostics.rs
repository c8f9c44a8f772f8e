//! Limits on the methods that send probes or reveal flows and rules: who may call them, and where probes may go.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use meshwork_wire::PeerId;

use crate::config::RemoteDiagnostics;
use crate::membership::Mesh;

/// Instance metadata services outside the link-local ranges: those of Alibaba Cloud, AWS and Google Cloud.
const METADATA_SERVICES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// The clusters that a warning names.
const MAX_NAMED_CLUSTERS: usize = 3;

/// Why the setting excludes a peer, with the remedy.
pub(super) fn objection(setting: RemoteDiagnostics, mesh: &Mesh, peer: PeerId) -> Option<&'static str> {
    match setting {
        _ if peer == mesh.me() => None,
        RemoteDiagnostics::Off => Some(
            "it has --remote-diagnostics=off; run the command on that node, or set --remote-diagnostics=cluster or mesh \
             there",
        ),
        RemoteDiagnostics::Cluster if mesh.is_in_other_cluster(peer) => Some(
            "it has --remote-diagnostics=cluster and is in another cluster; run the command in its cluster, or set \
             --remote-diagnostics=mesh on that node",
        ),
        RemoteDiagnostics::Cluster | RemoteDiagnostics::Mesh | RemoteDiagnostics::MeshSinceUpgrade => None,
    }
}

/// Names the clusters that are served only because this node was upgraded.
pub(super) fn warning(setting: RemoteDiagnostics, mesh: &Mesh) -> Option<String> {
    if setting != RemoteDiagnostics::MeshSinceUpgrade {
        return None;
    }
    let served = mesh.active().map(|member| member.id).filter(|peer| mesh.is_trusted(*peer));
    let clusters: BTreeSet<&str> =
        served.filter(|peer| mesh.is_in_other_cluster(*peer)).map(|peer| mesh.cluster_of(peer)).collect();
    let more = if clusters.len() > MAX_NAMED_CLUSTERS { " and more" } else { "" };
    let named = Vec::from_iter(clusters.into_iter().take(MAX_NAMED_CLUSTERS));
    (!named.is_empty()).then(|| {
        format!(
            "other clusters ({}{more}) can send probes from this node and read its flows, as before the upgrade; set \
             --remote-diagnostics=cluster to refuse them, or --remote-diagnostics=mesh to keep this",
            named.join(", ")
        )
    })
}

/// Whether an address has a meaning only on this host or its link, so that no other node may have probes sent to it.
pub(crate) fn is_host_scoped(address: IpAddr) -> bool {
    let address = match address {
        // This covers IPv4-mapped and IPv4-compatible addresses, and puts `::` and `::1` into 0.0.0.0/8.
        IpAddr::V6(v6) => v6.to_ipv4().map_or(address, IpAddr::V4),
        IpAddr::V4(_) => address,
    };
    let is_local = match address {
        IpAddr::V4(v4) => v4.octets()[0] == 0 || v4.is_loopback() || v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    is_local || address.is_multicast() || METADATA_SERVICES.contains(&address)
}

/// Replaces the characters with which a peer's text could control a terminal, or hide or reorder part of a command.
pub(crate) fn make_printable(text: &mut String) {
    let is_hidden = |character: char| {
        character.is_control()
            || matches!(character, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
    };
    *text = text.replace(is_hidden, "\u{fffd}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_link_local_and_metadata_addresses_are_host_scoped_in_every_form() {
        let is_scoped = |text: &str| is_host_scoped(text.parse().unwrap());
        let ipv4 = "127.0.0.1 127.255.0.9 169.254.169.254 169.254.0.1 0.0.0.0 0.1.2.3 100.100.100.200 224.0.0.1 255.255.255.255";
        for address in ipv4.split(' ') {
            assert!(["", "::ffff:", "::"].iter().all(|form| is_scoped(&format!("{form}{address}"))), "{address}");
        }
        for address in ["::", "::1", "fe80::1", "febf::1", "ff02::1", "fd00:ec2::254", "fd20:ce::254"] {
            assert!(is_scoped(address), "{address}");
        }
        for address in ["10.32.0.2", "169.253.0.1", "128.0.0.1", "::ffff:192.0.2.1", "2001:db8::1", "fd00:ec2::1"] {
            assert!(!is_scoped(address), "{address}");
        }
    }

    #[test]
    fn control_and_reordering_characters_are_replaced() {
        let mut text = "a\n\r\x1b\x7f\u{9b}\u{202e}\u{2066}\u{200b} é `b`".to_owned();
        make_printable(&mut text);
        assert_eq!(text, format!("a{} é `b`", "\u{fffd}".repeat(8)));
    }
}
