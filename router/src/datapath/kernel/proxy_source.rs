//! Source NAT in the table `inet meshwork` for Service connections over VXLAN. No I/O.
//!
//! The VXLAN devices have no address, so a proxy's masquerading would take the host's first one. That may be an address on `lo`
//! or a container bridge, which the peer drops. These rules choose the overlay address, as masquerading does on the TUN.

use super::desired::Overlay;
use super::layout::{KUBE_PROXY_MARK, KeepSource, SERVICE_MARK};
use super::ruleset::Action::{Snat, Statement};
use super::ruleset::{FAMILIES, PODS, Ruleset};
use super::vxlan::{VXLAN_NAME, VXLAN6_NAME};

pub(super) fn add_rules(rules: &mut Ruleset, overlay: &Overlay, has_service_proxy: bool) {
    if overlay.clear.is_none() {
        return;
    }
    let leaving = format!("oifname {{ {VXLAN_NAME:?}, {VXLAN6_NAME:?} }} iifname != {PODS}");
    for mark in has_service_proxy.then_some(SERVICE_MARK).into_iter().chain([KUBE_PROXY_MARK]) {
        for (ip, family) in FAMILIES {
            let Some(own) = overlay.own_address(ip) else { continue };
            let marked = format!("{leaving} {mark} != 0 meta nfproto ipv{family}");
            rules.add(KeepSource::ServicesOverVxlan, marked, Statement(&format!("{} fully-random", Snat(own))));
        }
    }
}
