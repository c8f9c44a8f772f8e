//! Evaluates a compiled ruleset as the kernel does for a connection's first packet.

use std::net::IpAddr;

use crate::decide::Connection;
use crate::node_egress::NODE_DNS;
use crate::policy::Direction;
use crate::ruleset::{Counter, Members, PeerMatch, PortMatch, Ruleset, Step, THIS_HOST, Verdict};

impl Ruleset {
    /// Whether a pod's link allows a connection's first packet in this direction.
    #[must_use]
    pub fn allows(&self, link: &str, direction: Direction, connection: &Connection) -> bool {
        self.evaluate(link, direction, connection, false)
    }

    /// Whether a pod's link allows a connection to an address of its own node.
    #[must_use]
    pub fn allows_to_host(&self, link: &str, connection: &Connection) -> bool {
        let is_exempt = connection.node_dns_protocol().is_some() && !self.restricts_node_egress();
        is_exempt || self.evaluate(link, Direction::Egress, connection, true)
    }

    fn evaluate(&self, link: &str, direction: Direction, connection: &Connection, to_host: bool) -> bool {
        match self.links.get(link) {
            None => self.open_to_unknown,
            Some(rules) => rules.chain(direction).is_none_or(|chain| self.follow(chain, connection, to_host)),
        }
    }

    fn follow(&self, chain: &str, connection: &Connection, to_host: bool) -> bool {
        // A ruleset with a missing chain could not have been installed.
        let Some(chain) = self.chains.get(chain) else { return false };
        let other = if chain.direction == Direction::Ingress { connection.from } else { connection.to };
        let first = chain.steps.iter().find(|step| self.matches(step, other, connection, to_host));
        match first.map(|step| &step.verdict) {
            None | Some(Verdict::Accept) => true,
            Some(Verdict::Deny) => false,
            Some(Verdict::Continue(next)) => self.follow(next, connection, to_host),
        }
    }

    fn matches(&self, step: &Step, other: IpAddr, connection: &Connection, to_host: bool) -> bool {
        let set = |name: &String| self.sets.get(name).map(|set| &set.members);
        let peer = match &step.peer {
            PeerMatch::Anyone => !(to_host && matches!(step.counter, Counter::Isolation(..))),
            PeerMatch::In(name) if name == THIS_HOST => to_host,
            PeerMatch::In(name) if name == NODE_DNS => to_host && connection.node_dns_protocol().is_some(),
            PeerMatch::Family { v6 } => other.is_ipv6() == *v6,
            PeerMatch::In(name) => match set(name) {
                Some(Members::Addresses(addresses)) => addresses.contains(&other),
                Some(Members::Networks(networks)) => networks.iter().any(|network| network.contains(&other)),
                Some(Members::Services(_)) | None => false,
            },
            PeerMatch::Service(name) => match (set(name), connection.service) {
                (Some(Members::Services(all)), Some((protocol, port))) => all.contains(&(other, protocol, port)),
                _ => false,
            },
        };
        let ports = match (&step.ports, connection.service) {
            (PortMatch::Anything, _) => true,
            (PortMatch::Ranges(protocol, ranges), Some((asked, port))) => {
                *protocol == asked && ranges.iter().any(|(first, last)| (*first..=*last).contains(&port))
            }
            (PortMatch::Ranges(..), None) => false,
        };
        peer && ports
    }
}
