//! Rules of the table `inet meshwork` for traffic from outside to the addresses that BGP announces. No I/O.
//!
//! They use anonymous sets in existing chains, so turning BGP off leaves nothing to delete. None of them admits an overlay source
//! from the underlay or an overlay destination to it, so the guard is unchanged.

use ipnet::IpNet;

use super::POD_LINK_PREFIX;
use super::desired::Overlay;
use super::guard::{CLEAR_BLOCKED, FAMILIES, KEEP_SOURCE, OverlayDevices, insert, rule};
use super::perimeter::{FROM_OUTSIDE, OUTSIDE_SOURCE};
use crate::config::OutsideAccess;

/// Marks the rules that drop a machine which `--bgp-allow-unencrypted` does not list, for `meshctl trace`.
pub(crate) const COMMENT: &str = "bgp";

/// Continues the guard script in the same transaction, directly after the perimeter's rules.
pub(super) fn append(script: &mut String, overlay: &Overlay, access: &OutsideAccess) {
    let devices = OverlayDevices::new(overlay.clear.is_some());
    let (arriving, leaving) = (devices.except("iifname"), devices.except("oifname"));
    let drop = format!("counter name {OUTSIDE_SOURCE} drop comment \"{COMMENT}\"");
    let public = IpNet::aggregate(&[&access.external_ips[..], &access.load_balancer_ips].concat());
    for (ip, family, of_family) in FAMILIES {
        let set = |prefixes: &[IpNet]| {
            let elements = prefixes.iter().filter(|prefix| of_family(&prefix.addr())).map(ToString::to_string);
            elements.reduce(|list, element| format!("{list}, {element}")).map(|list| format!("{{ {list} }}"))
        };
        let except = |sources: &[IpNet]| set(sources).map(|set| format!("{ip} saddr != {set}")).unwrap_or_default();
        let outsider = format!("{arriving} {ip} saddr != @overlay{family}");
        if access.has_pods {
            // Only local pods: forwarding to other nodes would need SNAT for the replies to come back here.
            let inbound = format!("{outsider} {ip} daddr @local{family}");
            let direct = format!("{inbound} ct direction original ct status & dnat == 0");
            // `meshctl expose` admits every source, which must not extend to all the networks that now have a route.
            let unlisted = format!("{} {ip} saddr != @allowed_sources{family}", except(&access.sources));
            for chain in [FROM_OUTSIDE, "hide"] {
                insert(script, chain, &format!("{direct} ct state != related {unlisted} {drop}"));
                insert(script, chain, &format!("{inbound} ct state invalid {unlisted} {drop}"));
            }
            if let Some(sources) = set(&access.sources) {
                insert(script, FROM_OUTSIDE, &format!("{direct} {ip} saddr {sources} accept"));
                // The identity mapping pre-empts the SNAT of traffic that enters the overlay.
                let to_pod = format!("oifname \"{POD_LINK_PREFIX}*\" meta iif != 0 {direct} {ip} saddr {sources}");
                rule(script, KEEP_SOURCE, &format!("{to_pod} snat {ip} to {ip} saddr"));
            }
        }
        // Before DNAT, which the perimeter takes for a permission, and before IPVS. ICMP errors come from any router on the path.
        // An address that the receiving interface gains later stays open, or the node itself would be cut off.
        for (ranges, sources) in [(&access.cluster_ips, &access.sources), (&public, &access.service_sources)] {
            if let Some(ranges) = set(ranges) {
                let to_service =
                    format!("{ip} daddr {ranges} meta l4proto != {{ 1, 58 }} fib daddr . iif type != local");
                rule(script, "sources", &format!("{outsider} {} {to_service} {drop}", except(sources)));
                // What the service proxy has not translated would bounce between this node and the router.
                let bounce = format!("{outsider} {ip} daddr {ranges} counter name {OUTSIDE_SOURCE} drop");
                insert(script, FROM_OUTSIDE, &bounce);
                // A pod's packet that was not translated here would reach the backend through the routers, unencrypted.
                let from_pod = format!("ct direction original ct original {ip} saddr @overlay{family}");
                insert(
                    script,
                    "guard",
                    &format!("{leaving} {ip} daddr {ranges} {from_pod} counter name {CLEAR_BLOCKED} drop"),
                );
            }
        }
    }
}
