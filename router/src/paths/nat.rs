//! Classifies a NAT's mapping behaviour from the addresses that peers report (RFC 5780, section 4.3).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use meshwork_api::netcheck::{Nat, ReflexiveAddress};

/// Counts the reports for each address, most reported first.
pub(crate) fn tally(local: &[SocketAddr], reports: impl IntoIterator<Item = SocketAddr>) -> Vec<ReflexiveAddress> {
    let mut counts = BTreeMap::<SocketAddr, usize>::new();
    reports.into_iter().for_each(|address| *counts.entry(address).or_default() += 1);
    let entry = |(address, peers)| ReflexiveAddress { address, translated: !local.contains(&address), peers };
    let mut addresses: Vec<_> = counts.into_iter().map(entry).collect();
    addresses.sort_by_key(|address| Reverse(address.peers));
    addresses
}

/// Peers on this side of the NAT are ignored. One agreement suffices for independent mapping, because such a NAT still
/// picks another port when two hosts behind it collide. Different IP addresses may be different uplinks.
pub(crate) fn classify(addresses: &[ReflexiveAddress]) -> Nat {
    let translated = || addresses.iter().filter(|address| address.translated);
    let ports_of = |one: &ReflexiveAddress| translated().filter(|other| other.address.ip() == one.address.ip()).count();
    if addresses.is_empty() {
        Nat::Unknown
    } else if translated().next().is_none() {
        Nat::None
    } else if translated().any(|address| address.peers > 1) {
        Nat::EndpointIndependent
    } else if translated().any(|address| ports_of(address) > 1) {
        Nat::EndpointDependent
    } else {
        Nat::Unclassified
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_behaviour_follows_from_the_peers_beyond_the_nat() {
        let local = ["10.0.0.2:6783".parse().unwrap()];
        for (reports, nat) in [
            ("", Nat::Unknown),
            ("10.0.0.2:6783 10.0.0.2:6783", Nat::None),
            ("10.0.0.2:1024", Nat::Unclassified),
            ("10.0.0.2:6783 10.0.0.2:6783 192.0.2.1:6783", Nat::Unclassified),
            ("192.0.2.1:6783 198.51.100.1:7", Nat::Unclassified),
            ("192.0.2.1:6783 192.0.2.1:6783 192.0.2.1:1024", Nat::EndpointIndependent),
            ("10.0.0.2:6783 10.0.0.2:6783 192.0.2.1:1 192.0.2.1:2", Nat::EndpointDependent),
        ] {
            let addresses = tally(&local, reports.split_whitespace().map(|text| text.parse().unwrap()));
            assert_eq!(classify(&addresses), nat, "{reports}");
        }
    }
}
