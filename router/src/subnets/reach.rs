//! Decides whether the host still reaches a network that it advertises, and through which interfaces. No I/O.
//!
//! The routing table alone cannot tell: a default route leads to a VPC, but also catches the packets of a LAN that is down.
//! The routes that have led into the network are therefore remembered, and a less specific route on another interface never
//! replaces one of them. A network that has never had a route of its own may use the default route.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use crate::datapath::kernel::is_host_local;
use crate::datapath::prefixes::{intersection, intersects, subtract};

/// Shorter routes count as default routes. VPN clients install pairs of /1.
const MIN_SPECIFIC_LENGTH: u8 = 8;

/// Remembered routes inside one advertised prefix.
const MAX_INNER_ROUTES: usize = 64;

/// The routes that have led into one advertised prefix, with their interfaces. At most one covers the whole prefix.
pub(super) type KnownRoutes = BTreeMap<IpNet, BTreeSet<String>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkState {
    Running,
    NoCarrier,
    Down,
}

/// One next hop of a route.
#[derive(Debug, Clone)]
pub(super) struct HostRoute {
    pub(super) destination: IpNet,
    /// `None` if the route rejects packets.
    pub(super) interface: Option<String>,
    /// Other tables are consulted by rules, and so may win against a longer route.
    pub(super) is_main: bool,
}

impl HostRoute {
    fn is_specific(&self) -> bool {
        self.destination.prefix_len() >= MIN_SPECIFIC_LENGTH
    }
}

/// The host's network configuration, without the overlay's part.
#[derive(Debug, Default)]
pub(super) struct HostRouting {
    pub(super) links: BTreeMap<String, LinkState>,
    pub(super) addresses: Vec<(IpNet, String)>,
    pub(super) routes: Vec<HostRoute>,
}

/// Why a network, or a part of it, cannot be reached.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Outage {
    #[error("interface {0} is down")]
    LinkDown(String),
    #[error("interface {0} has no carrier")]
    NoCarrier(String),
    #[error("interface {0} no longer exists")]
    LinkGone(String),
    #[error("interface {0} has lost its address or route for the network")]
    RouteGone(String),
    #[error("the host has no usable route to the network")]
    NoRoute,
}

/// The state of one advertised prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Reach {
    /// The first part that cannot be reached.
    pub(super) outage: Option<(IpNet, Outage)>,
    /// Nothing is left that would be worth advertising.
    pub(super) is_withdrawn: bool,
    /// The destinations that may leave only as `exits` permits.
    pub(super) guarded: Vec<IpNet>,
    pub(super) exits: BTreeSet<(String, IpNet)>,
    /// The interface of the default route, if nothing else suggests where the network is. It may be a peered VPC, or a LAN
    /// that has not come up yet.
    pub(super) assumed_exit: Option<String>,
}

impl HostRouting {
    /// Adds the current routes into `prefix` to `known`.
    pub(super) fn learn(&self, prefix: IpNet, known: &mut KnownRoutes) {
        let routes = self.routes.iter().filter_map(|route| Some((route.destination, route.interface.as_ref()?)));
        // An address outlasts its route while the link is down. On an uplink it need not have a route at all.
        let addresses = self.addresses.iter().filter(|(address, name)| self.default_route(*address, name).is_none());
        let mut current = KnownRoutes::new();
        for (network, name) in routes.chain(addresses.map(|(address, name)| (address.trunc(), name))) {
            // Host routes and container bridges come and go, and say nothing about the network around them.
            let is_lasting = network.prefix_len() < network.max_prefix_len() && !is_host_local(name);
            let is_relevant = network.contains(&prefix) || prefix.contains(&network) && is_lasting;
            if is_relevant && network.prefix_len() >= MIN_SPECIFIC_LENGTH {
                current.entry(network).or_default().insert(name.clone());
            }
        }
        for (network, names) in current {
            if network.contains(&prefix) || known.contains_key(&network) || known.len() < MAX_INNER_ROUTES {
                known.insert(network, names);
            }
        }
        let cover = known.keys().copied().filter(|network| network.contains(&prefix)).max_by_key(IpNet::prefix_len);
        known.retain(|network, _| !network.contains(&prefix) || Some(*network) == cover);
    }

    pub(super) fn reach(&self, prefix: IpNet, known: &KnownRoutes) -> Reach {
        let holders = self.addresses.iter().filter(|(address, _)| prefix.contains(&address.addr()));
        let holders = BTreeSet::from_iter(holders.map(|(_, name)| name));
        let mut reach = Reach { exits: self.explicit_exits(prefix), ..Reach::default() };
        // A host in a VPC reaches the other subnets through the router of its own.
        let mut is_usable = holders.iter().any(|name| self.default_route(prefix, name).is_some() && self.runs(name));
        for (network, names) in known {
            let Some(part) = intersection(*network, prefix) else { continue };
            let replaces = |route: &HostRoute, name: &String| match part == prefix {
                _ if route.destination.prefix_len() >= network.prefix_len() => true,
                true => route.is_specific() && (names.contains(name) || !route.is_main),
                false => names.contains(name) || route.is_specific() && !route.is_main,
            };
            let serving = self.serving(part, replaces);
            reach.guarded.push(part);
            reach.exits.extend(serving.iter().chain(names).map(|name| (name.clone(), part)));
            if !serving.is_empty() || self.is_routed_in_pieces(part) {
                is_usable = true;
            } else if part == prefix || reach.outage.is_none() {
                reach.outage = Some((part, names.first().map_or(Outage::NoRoute, |name| self.outage_of(name))));
            }
        }
        if known.is_empty() && !is_usable {
            match self.serving(prefix, |_, _| true).pop_first() {
                None => reach.outage = Some((prefix, Outage::NoRoute)),
                uplink => reach.assumed_exit = uplink.filter(|_| reach.exits.is_empty() && holders.is_empty()),
            }
        }
        reach.is_withdrawn = reach.outage.as_ref().is_some_and(|(part, _)| *part == prefix || !is_usable);
        reach
    }

    /// The routes that an operator or a routing daemon has set up for these very addresses.
    fn explicit_exits(&self, prefix: IpNet) -> BTreeSet<(String, IpNet)> {
        let is_explicit =
            |route: &&HostRoute| prefix.contains(&route.destination) || route.is_specific() && !route.is_main;
        let exit = |route: &HostRoute| Some((route.interface.clone()?, intersection(route.destination, prefix)?));
        self.routes.iter().filter(is_explicit).filter_map(exit).collect()
    }

    /// The working interfaces of the longest routes that cover `part`, as far as they are acceptable.
    fn serving(&self, part: IpNet, is_acceptable: impl Fn(&HostRoute, &String) -> bool) -> BTreeSet<String> {
        if let Some((_, name)) = self.addresses.iter().find(|(address, _)| IpNet::from(address.addr()) == part) {
            return BTreeSet::from([name.clone()]);
        }
        let covering = || self.routes.iter().filter(|route| route.destination.contains(&part));
        let longest = covering().map(|route| route.destination.prefix_len()).max();
        let best = covering().filter(|route| Some(route.destination.prefix_len()) == longest);
        best.filter_map(|route| route.interface.clone().filter(|name| self.runs(name) && is_acceptable(route, name)))
            .collect()
    }

    fn is_routed_in_pieces(&self, part: IpNet) -> bool {
        let working = self.routes.iter().filter(|route| route.interface.as_ref().is_some_and(|name| self.runs(name)));
        let pieces = working.map(|route| route.destination).filter(|piece| part.contains(piece) && *piece != part);
        subtract(part, &Vec::from_iter(pieces)).is_empty()
    }

    fn default_route(&self, to: IpNet, name: &String) -> Option<&HostRoute> {
        let is_default = |route: &&HostRoute| !route.is_specific() && intersects(route.destination, to);
        self.routes.iter().filter(is_default).find(|route| route.interface.as_ref() == Some(name))
    }

    fn runs(&self, name: &str) -> bool {
        self.links.get(name) == Some(&LinkState::Running)
    }

    fn outage_of(&self, name: &str) -> Outage {
        let outage = match self.links.get(name) {
            None => Outage::LinkGone,
            Some(LinkState::Down) => Outage::LinkDown,
            Some(LinkState::NoCarrier) => Outage::NoCarrier,
            Some(LinkState::Running) => Outage::RouteGone,
        };
        outage(name.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `PREFIX@INTERFACE` is a route, and `+ADDRESS@INTERFACE` an address. `eth0` has the default route.
    fn host(entries: &str) -> HostRouting {
        let mut host = HostRouting::default();
        for entry in entries.split_whitespace().chain(["0.0.0.0/0@eth0"]) {
            let (network, name) = entry.split_once('@').unwrap();
            host.links.insert(name.to_owned(), LinkState::Running);
            let (destination, name) = (network.trim_start_matches('+').parse().unwrap(), name.to_owned());
            match network.starts_with('+') {
                true => host.addresses.push((destination, name)),
                false => host.routes.push(HostRoute { destination, interface: Some(name), is_main: true }),
            }
        }
        host
    }

    /// The state of 10.1.0.0/16 after the host has changed from `before` to `after`.
    fn reach(before: &str, after: &str) -> Reach {
        let (prefix, mut known) = ("10.1.0.0/16".parse().unwrap(), KnownRoutes::new());
        [before, after].into_iter().for_each(|entries| host(entries).learn(prefix, &mut known));
        host(after).reach(prefix, &known)
    }

    #[test]
    fn a_lost_route_is_not_replaced_by_a_wider_one_on_the_uplink() {
        for (before, after) in [
            ("10.1.0.0/16@lan", ""),
            ("10.1.0.0/16@lan 10.0.0.0/8@eth0", "10.0.0.0/8@eth0"),
            ("10.1.0.0/16@lan", "0.0.0.0/1@vpn"),
            ("10.1.0.0/16@eth0", ""),
            ("10.1.2.0/24@lan 10.1.0.2/32@eth0", "10.1.0.2/32@eth0"),
            ("", "+10.1.0.7/16@lan"),
        ] {
            let reach = reach(before, after);
            assert!(reach.is_withdrawn && !reach.guarded.is_empty(), "{before} to {after}: {reach:?}");
        }
        let exits = reach("", "10.1.0.0/16@lan 10.0.0.0/8@eth0").exits;
        assert_eq!(Vec::from_iter(exits.iter().map(|(name, _)| name)), ["lan"]);
    }

    #[test]
    fn networks_behind_a_router_stay_advertised() {
        for (before, after) in [
            ("", ""),
            ("", "+10.1.5.7/32@eth0"),
            ("", "+10.1.5.7/16@eth0"),
            ("10.1.6.0/24@eth1", "10.1.6.0/24@eth0"),
            ("10.1.9.0/24@docker0 10.1.8.8/32@ppp0", ""),
            ("10.1.0.0/16@lan", "10.1.0.0/16@eth0"),
            ("10.1.0.0/16@lan", "10.0.0.0/8@lan"),
            ("10.1.0.0/16@lan", "10.1.0.0/17@lan 10.1.128.0/17@eth1"),
        ] {
            let reach = reach(before, after);
            assert!(!reach.is_withdrawn && reach.outage.is_none(), "{before} to {after}: {reach:?}");
        }
    }

    #[test]
    fn an_uplink_inside_the_prefix_does_not_replace_a_lan_that_is_down() {
        let (prefix, mut known) = ("10.1.0.0/16".parse().unwrap(), KnownRoutes::new());
        host("10.1.1.0/24@eth0 10.1.2.0/24@lan").learn(prefix, &mut known);
        let (lan, mut after) = ("10.1.2.0/24".parse().unwrap(), host("10.1.1.0/24@eth0"));
        for state in [None, Some(LinkState::Down), Some(LinkState::NoCarrier), Some(LinkState::Running)] {
            after.links.extend(state.map(|state| ("lan".to_owned(), state)));
            let reach = after.reach(prefix, &known);
            assert_eq!(reach.outage.map(|(part, _)| part), Some(lan));
            assert!(reach.guarded.contains(&lan) && !reach.exits.contains(&("eth0".to_owned(), lan)));
        }
    }

    #[test]
    fn the_default_route_is_noted_only_if_nothing_else_leads_to_the_network() {
        assert_eq!(reach("", "").assumed_exit.as_deref(), Some("eth0"));
        for after in ["+10.1.5.7/32@eth0", "10.1.0.0/16@eth0", "10.1.2.0/24@lan", "10.0.0.0/8@eth0"] {
            assert_eq!(reach("", after).assumed_exit, None, "{after}");
        }
    }

    #[test]
    fn the_loss_of_one_of_two_networks_is_reported_without_a_withdrawal() {
        let reach = reach("10.1.1.0/24@one 10.1.2.0/24@two", "10.1.1.0/24@one");
        assert_eq!(reach.outage, Some(("10.1.2.0/24".parse().unwrap(), Outage::LinkGone("two".to_owned()))));
        assert!(!reach.is_withdrawn && reach.guarded.len() == 2 && reach.exits.iter().all(|(name, _)| name != "eth0"));
    }
}
