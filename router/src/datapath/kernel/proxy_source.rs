//! Source NAT in the table `inet meshwork` for Service connections over VXLAN. No I/O.
//!
//! The VXLAN devices have no address, so a proxy's masquerading would take the host's first one. That may be an address on `lo`
//! or a container bridge, which the peer drops. These rules choose the overlay address, as masquerading does on the TUN.

use std::net::IpAddr;

use super::desired::Overlay;
use super::guard::{KEEP_SOURCE, rule};
use super::vxlan::{VXLAN_NAME, VXLAN6_NAME};
use super::{POD_LINK_PREFIX, SERVICE_MARK};

/// The packet mark with which kube-proxy requests masquerading, at its default `masqueradeBit`.
const KUBE_PROXY_MARK: u32 = 0x4000;

/// Continues the guard script in the same transaction, after the rules that preserve a source on these devices.
pub(super) fn append(script: &mut String, overlay: &Overlay, has_service_proxy: bool) {
    if overlay.clear.is_none() {
        return;
    }
    let leaving = format!("oifname {{ {VXLAN_NAME:?}, {VXLAN6_NAME:?} }} iifname != \"{POD_LINK_PREFIX}*\"");
    let ours = has_service_proxy.then(|| format!("ct mark & {SERVICE_MARK:#x} != 0"));
    for marked in ours.into_iter().chain([format!("meta mark & {KUBE_PROXY_MARK:#x} != 0")]) {
        for own in [overlay.own4.map(IpAddr::from), overlay.own6.map(IpAddr::from)].into_iter().flatten() {
            let (family, ip) = if own.is_ipv4() { ("ipv4", "ip") } else { ("ipv6", "ip6") };
            let translation = format!("meta nfproto {family} snat {ip} to {own} fully-random");
            rule(script, KEEP_SOURCE, &format!("{leaving} {marked} {translation}"));
        }
    }
}
