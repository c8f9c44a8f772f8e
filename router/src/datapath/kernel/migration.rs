//! Rules of the table `inet meshwork` for traffic with another pod network on the same nodes (`--migrate-from`). No I/O.
//!
//! Each packet crosses the network of its destination, by the routes that both networks install anyway. Both end nodes
//! see both directions of a connection, so connection tracking works and no address needs translation.

use ipnet::IpNet;

use super::POD_LINK_PREFIX;
use super::desired::Overlay;
use super::guard::{FAMILIES, KEEP_SOURCE, OverlayDevices, VXLAN_INNER, insert, rule};
use super::node_traffic::firewall::INBOUND;
use super::perimeter::{FROM_OUTSIDE, TRANSIT};

/// Continues the guard script in the same transaction, after the perimeter's rules.
pub(super) fn append(script: &mut String, overlay: &Overlay, ranges: &[IpNet], has_node_traffic: bool) {
    let arriving = OverlayDevices::new(overlay.clear.is_some()).except("iifname");
    for (ip, family, of_family) in FAMILIES {
        for old in ranges.iter().filter(|range| of_family(&range.addr())) {
            let to_old = format!("{ip} saddr @overlay{family} {ip} daddr {old}");
            let from_old = format!("{ip} saddr {old} {ip} daddr @overlay{family}");
            insert(script, "sources", &format!("{arriving} {to_old} accept"));
            insert(script, FROM_OUTSIDE, &format!("{from_old} accept"));
            for field in ["saddr", "daddr"] {
                insert(script, TRANSIT, &format!("{ip} {field} {old} accept"));
            }
            if has_node_traffic {
                // Otherwise the client would count as a node, whose replies must stay in the overlay.
                insert(script, INBOUND, &format!("{from_old} accept"));
            }
            if overlay.clear.is_some() {
                let to_pod = format!("{ip} daddr @local{family} fib daddr type unicast");
                insert(script, VXLAN_INNER, &format!("{ip} saddr {old} {to_pod} accept"));
            }
            // The identity mapping pre-empts our masquerading, the other network's and kube-proxy's. After DNAT it is
            // safe only on the client's node, which the reply passes in any case.
            for kept in [
                format!("{to_old} ct status & dnat == 0"),
                format!("{from_old} ct status & dnat == 0"),
                format!("{to_old} iifname \"{POD_LINK_PREFIX}*\""),
                format!("{from_old} meta iifkind \"bridge\" ct original {ip} daddr != {old}"),
            ] {
                rule(script, KEEP_SOURCE, &format!("{kept} snat {ip} to {ip} saddr"));
            }
        }
    }
}
