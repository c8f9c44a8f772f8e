//! Rules of the table `inet meshwork` for the pods of another CNI (`--add-on`). No I/O.
//!
//! Only traffic to or from the mesh matches. The destination is translated before the other CNI's filters and the source after
//! them, so its policy sees the pods' own addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_wire::PeerId;

use super::desired::Overlay;
use super::guard::{CLEAR_BLOCKED, OverlayDevices};
use super::layout::{ADD_ON_INBOUND, FromOutside, Guard, KeepSource, Sources};
use super::perimeter::OUTSIDE_SOURCE;
use super::ruleset::Action::{Accept, Deny, IdentitySnat, Statement};
use super::ruleset::{FAMILIES, Ip, Ruleset, TUN, literal};
use crate::services::addresses::{RANGE4, RANGE6};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExternalPod {
    pub(crate) leased: IpAddr,
    /// The host's interface to the pod. Once the pod is gone, its address may be routed to the uplink instead.
    pub(crate) link: String,
}

pub(crate) struct AddOnTraffic {
    /// By their own addresses.
    pub(crate) pods: BTreeMap<IpAddr, ExternalPod>,
    /// Each range of the other CNI with a connected mesh's range that routes it.
    pub(crate) untranslated: Vec<(IpNet, IpNet)>,
    /// The nodes of this cluster that have such pods.
    pub(crate) siblings: Vec<PeerId>,
}

impl AddOnTraffic {
    /// The input for the table of exported services. Clients may have any address, because
    /// [`FromOutside::AddOn`] checks them.
    pub(super) fn for_services(&self, overlay: &Overlay) -> Overlay {
        let mut overlay = Overlay { range4: Default::default(), range6: Default::default(), ..overlay.clone() };
        overlay.local.extend(self.pods.keys().copied().map(IpNet::from));
        overlay
    }
}

pub(super) fn add_rules(rules: &mut Ruleset, overlay: &Overlay, traffic: Option<&AddOnTraffic>) {
    rules.chain_if(ADD_ON_INBOUND, traffic.is_some());
    let Some(traffic) = traffic else { return };
    let arriving = OverlayDevices::of(overlay).except("iifname");
    for ((ip, family), services) in FAMILIES.into_iter().zip([IpNet::V4(RANGE4), IpNet::V6(RANGE6)]) {
        let (links, mesh) = (format!("external{family}"), format!("@overlay{family}"));
        let pods = || traffic.pods.iter().filter(|(own, _)| Ip::of(**own) == ip);
        rules.set(&links, &format!("type ifname . ipv{family}_addr;"), true);
        rules.elements(&links, pods().map(|(own, pod)| format!("{:?} . {own}", pod.link)));
        let (from_pod, to_pod) = (format!("iifname . {ip} saddr @{links}"), format!("oifname . {ip} daddr @{links}"));

        // Responses are not tracked either.
        let query = format!("meta l4proto {{ tcp, udp }} {ip} daddr . th dport @dns{family}");
        rules.add(Sources::AddOn, format!("{query} {from_pod}"), Statement("notrack"));

        // Where a pod is known by its own address, its mesh address would bypass policy.
        let blocks = Vec::from_iter(
            traffic.siblings.iter().flat_map(|peer| ip.select(overlay.peers.get(peer).into_iter().flatten())),
        );
        if let Some(blocks) = literal(IpNet::aggregate(&blocks)) {
            rules.add(
                FromOutside::AddOn,
                format!("{from_pod} ct direction original {ip} daddr {blocks}"),
                Deny(OUTSIDE_SOURCE),
            );
        }
        let untranslated = || traffic.untranslated.iter().filter(|(own, _)| Ip::of(*own) == ip);
        for (own, remote) in untranslated() {
            rules.add(
                FromOutside::AddOn,
                format!("{ip} saddr {remote} {ip} daddr {own} ct original {ip} daddr @local{family}"),
                Deny(OUTSIDE_SOURCE),
            );
        }

        // A pod that has not been reported yet must not appear as the node, and neither must a neighbour.
        rules.add(FromOutside::AddOn, &from_pod, Accept);
        for destination in [format!("@local{family}"), services.to_string()] {
            let opening =
                format!("{arriving} ct direction original ct status dnat ct original {ip} daddr {destination}");
            rules.add(FromOutside::AddOn, opening, Deny(OUTSIDE_SOURCE));
        }

        rules.add(KeepSource::AddOn, format!("{ip} saddr {mesh} {to_pod}"), IdentitySnat(ip));
        for (own, remote) in untranslated() {
            rules.add(KeepSource::AddOn, format!("{from_pod} {ip} saddr {own} {ip} daddr {remote}"), IdentitySnat(ip));
        }
        let inward = literal(pods().map(|(own, pod)| format!("{} : {own}", pod.leased)));
        if let Some((inward, outward)) = inward.zip(literal(pods().map(|(own, pod)| format!("{own} : {}", pod.leased))))
        {
            rules.add(ADD_ON_INBOUND, "", Statement(&format!("dnat {ip} to {ip} daddr map {inward}")));
            // The second case is a local pod that is reached by its mesh address, possibly across a bridge.
            for to_mesh in [
                format!("{from_pod} {ip} daddr {mesh}"),
                format!("ct status dnat ct original {ip} daddr @local{family}"),
            ] {
                rules.add(KeepSource::AddOn, to_mesh, Statement(&format!("snat {ip} to {ip} saddr map {outward}")));
            }
        }

        let from_mesh =
            format!("{ip} saddr {mesh} {ip} saddr != @unmasqueraded{family} {ip} daddr != @unlinked{family}");
        for source in [from_mesh, format!("{ip} saddr {services}")] {
            rules.add(Guard::AddOn, format!("{source} oifname . {ip} daddr != @{links}"), Deny(CLEAR_BLOCKED));
        }
        // The same for a new connection, which has been masqueraded by now.
        let masqueraded =
            format!("ct direction original ct status snat iifname {TUN} oifname . {ip} daddr != @{links}");
        rules.add(Guard::AddOn, masqueraded, Deny(CLEAR_BLOCKED));
    }
}
