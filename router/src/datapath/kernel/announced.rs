//! Rules of the table `inet meshwork` for traffic from outside to the addresses that BGP announces. No I/O.
//!
//! They use anonymous sets in existing chains, so turning BGP off leaves nothing to delete. None of them admits an overlay source
//! from the underlay or an overlay destination to it, so the guard is unchanged.

use ipnet::IpNet;

use super::desired::Overlay;
use super::guard::{CLEAR_BLOCKED, OverlayDevices};
use super::layout::{FromOutside, Guard, Hide, KeepSource, Sources};
use super::perimeter::OUTSIDE_SOURCE;
use super::ruleset::Action::{Accept, Deny, DenyAs, IdentitySnat};
use super::ruleset::{FAMILIES, Ip, PODS, Ruleset, literal};
use crate::config::OutsideAccess;

/// Marks the rules that drop a machine which `--bgp-allow-unencrypted` does not list, for `meshctl trace`.
pub(crate) const COMMENT: &str = "bgp";

/// Matches a client's packets to an address that is not a Service or a host port.
const DIRECT: &str = "ct direction original ct status & dnat == 0";

pub(super) fn add_rules(rules: &mut Ruleset, overlay: &Overlay, access: &OutsideAccess) {
    let devices = OverlayDevices::of(overlay);
    let (arriving, leaving) = (devices.except("iifname"), devices.except("oifname"));
    let drop = DenyAs(OUTSIDE_SOURCE, COMMENT);
    let public = IpNet::aggregate(&[&access.external_ips[..], &access.load_balancer_ips].concat());
    let families = FAMILIES.map(|(ip, family)| {
        let outsider = format!("{arriving} {ip} saddr != @overlay{family}");
        // Only local pods: forwarding to other nodes would need SNAT for the replies to come back here.
        let inbound = format!("{outsider} {ip} daddr @local{family}");
        let listed = literal(ip.select(&access.sources)).filter(|_| access.has_pods);
        let admitted = listed.map(|sources| format!("{inbound} {DIRECT} {ip} saddr {sources}"));
        (ip, family, outsider, inbound, admitted)
    });
    for (ip, family, outsider, inbound, admitted) in families.iter().rev() {
        for ranges in [&public, &access.cluster_ips].into_iter().filter_map(|ranges| literal(ip.select(ranges))) {
            // What the service proxy has not translated would bounce between this node and the router.
            rules.add(FromOutside::Announced, format!("{outsider} {ip} daddr {ranges}"), Deny(OUTSIDE_SOURCE));
            // A pod's packet that was not translated here would reach the backend through the routers, unencrypted.
            let from_pod = format!("{ip} daddr {ranges} ct direction original ct original {ip} saddr @overlay{family}");
            rules.add(Guard::AnnouncedServices, format!("{leaving} {from_pod}"), Deny(CLEAR_BLOCKED));
        }
        if let Some(admitted) = admitted {
            rules.add(FromOutside::Announced, admitted, Accept);
        }
        if access.has_pods {
            // `meshctl node expose` admits every source, which must not extend to all the networks that now have a route.
            let unlisted = format!("{} {ip} saddr != @allowed_sources{family}", except(*ip, &access.sources));
            for state in ["ct state invalid", &format!("{DIRECT} ct state != related")] {
                rules.add(FromOutside::Announced, format!("{inbound} {state} {unlisted}"), drop);
                rules.add(Hide::AnnouncedPods, format!("{inbound} {state} {unlisted}"), drop);
            }
        }
    }
    for (ip, _, outsider, _, admitted) in families {
        if let Some(admitted) = admitted {
            // The identity mapping pre-empts the SNAT of traffic that enters the overlay.
            rules.add(KeepSource::AnnouncedPods, format!("oifname {PODS} meta iif != 0 {admitted}"), IdentitySnat(ip));
        }
        // Before DNAT, which the perimeter takes for a permission, and before IPVS. ICMP errors come from any router on the path.
        // An address that the receiving interface gains later stays open, or the node itself would be cut off.
        for (ranges, sources) in [(&access.cluster_ips, &access.sources), (&public, &access.service_sources)] {
            let Some(ranges) = literal(ip.select(ranges)) else { continue };
            let to_service = format!("{ip} daddr {ranges} meta l4proto != {{ 1, 58 }} fib daddr . iif type != local");
            rules.add(Sources::AnnouncedServices, format!("{outsider} {} {to_service}", except(ip, sources)), drop);
        }
    }
}

fn except(ip: Ip, sources: &[IpNet]) -> String {
    literal(ip.select(sources)).map(|set| format!("{ip} saddr != {set}")).unwrap_or_default()
}
