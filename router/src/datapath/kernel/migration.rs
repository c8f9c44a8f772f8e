//! Rules of the table `inet meshwork` for traffic with another pod network on the same nodes (`--migrate-from`). No I/O.
//!
//! Each packet crosses the network of its destination, by the routes that both networks install anyway. Both end nodes
//! see both directions of a connection, so connection tracking works and no address needs translation.

use ipnet::IpNet;

use super::desired::Overlay;
use super::guard::OverlayDevices;
use super::layout::{FromOutside, KeepSource, NodeInbound, Sources, Transit, VxlanInner};
use super::ruleset::Action::{Accept, IdentitySnat};
use super::ruleset::{FAMILIES, PODS, Ruleset};

pub(super) fn add_rules(rules: &mut Ruleset, overlay: &Overlay, ranges: &[IpNet], has_node_traffic: bool) {
    let arriving = OverlayDevices::of(overlay).except("iifname");
    let ranges = FAMILIES.map(|(ip, family)| {
        ip.select(ranges).into_iter().map(move |old| {
            let to_old = format!("{ip} saddr @overlay{family} {ip} daddr {old}");
            (ip, family, old, to_old, format!("{ip} saddr {old} {ip} daddr @overlay{family}"))
        })
    });
    let ranges = Vec::from_iter(ranges.into_iter().flatten());
    for (ip, family, old, to_old, from_old) in ranges.iter().rev() {
        rules.add(Sources::OldNetwork, format!("{arriving} {to_old}"), Accept);
        rules.add(FromOutside::OldNetwork, from_old, Accept);
        rules.add(Transit::OldNetwork, format!("{ip} daddr {old}"), Accept);
        rules.add(Transit::OldNetwork, format!("{ip} saddr {old}"), Accept);
        if has_node_traffic {
            // Otherwise the client would count as a node, whose replies must stay in the overlay.
            rules.add(NodeInbound::OldNetwork, from_old, Accept);
        }
        if overlay.clear.is_some() {
            let to_pod = format!("{ip} daddr @local{family} fib daddr type unicast");
            rules.add(VxlanInner::OldNetwork, format!("{ip} saddr {old} {to_pod}"), Accept);
        }
    }
    for (ip, _, old, to_old, from_old) in ranges {
        // The identity mapping pre-empts our masquerading, the other network's and kube-proxy's. After DNAT it is
        // safe only on the client's node, which the reply passes in any case.
        for kept in [
            format!("{to_old} ct status & dnat == 0"),
            format!("{from_old} ct status & dnat == 0"),
            format!("{to_old} iifname {PODS}"),
            format!("{from_old} meta iifkind \"bridge\" ct original {ip} daddr != {old}"),
        ] {
            rules.add(KeepSource::OldNetwork, &kept, IdentitySnat(ip));
        }
    }
}
