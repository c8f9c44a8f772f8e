//! Shell commands that insert accept rules at the top of a chain.

use std::collections::BTreeSet;

use super::table::{Table, is_plain};
use super::transit::{Hook, Interface, TUNNEL_PREFIX, Transit};
use crate::datapath::kernel::POD_LINK_PREFIX;

/// The commands that let traffic like `dropped` through `chain`. None if the chain's name is unsafe in a command.
pub(super) fn commands(table: &Table, chain: &str, dropped: &[&Transit]) -> BTreeSet<String> {
    let command = |selector: Selector| match table.iptables() {
        Some(tool) => format!("{tool} -t {} -I {chain} {} -j ACCEPT", table.name, selector.iptables),
        None => format!("nft 'insert rule {} {} {chain} {} accept'", table.family.name(), table.name, selector.nft),
    };
    dropped.iter().filter(|_| is_plain(chain)).flat_map(|transit| selectors(transit)).map(command).collect()
}

/// The same match in both syntaxes.
struct Selector {
    nft: String,
    iptables: String,
}

impl Selector {
    /// `direction` is `i` or `o`.
    fn interface(direction: char, prefix: &str) -> Self {
        Self { nft: format!("{direction}ifname \"{prefix}*\""), iptables: format!("-{direction} {prefix}+") }
    }

    /// Only the socket of `meshd`, so that no other service of the host is opened.
    fn socket(transit: &Transit) -> Self {
        let (direction, end, socket) = match transit.to {
            Interface::Host => ('i', 'd', transit.packet.destination),
            _ => ('o', 's', transit.packet.source),
        };
        let (protocol, address, port) = (transit.packet.protocol.name(), socket.ip(), socket.port());
        let (nft, iptables) = (format!("{protocol} {end}port {port}"), format!("-p {protocol} --{end}port {port}"));
        if address.is_unspecified() {
            return Self { nft, iptables };
        }
        let pods = Self::interface(direction, POD_LINK_PREFIX);
        Self {
            nft: format!("{} {} {end}addr {address} {nft}", pods.nft, transit.family().name()),
            iptables: format!("{} -{end} {address} {iptables}", pods.iptables),
        }
    }
}

fn selectors(transit: &Transit) -> Vec<Selector> {
    let interfaces = match transit.hook {
        _ if [transit.from, transit.to].contains(&Interface::Host) => return vec![Selector::socket(transit)],
        Hook::Prerouting => [('i', POD_LINK_PREFIX), ('i', TUNNEL_PREFIX)],
        Hook::Postrouting => [('o', POD_LINK_PREFIX), ('o', TUNNEL_PREFIX)],
        _ => [('i', POD_LINK_PREFIX), ('o', POD_LINK_PREFIX)],
    };
    interfaces.map(|(direction, prefix)| Selector::interface(direction, prefix)).into()
}
