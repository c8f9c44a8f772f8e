//! The compiled chains and sets that one node enforces.
//!
//! Chains and sets are named by a hash of their definition, so equivalent pods and rules share them. Only set members change in
//! place: a pod whose policies change gets a new chain.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::policy::{Direction, PolicyName, Protocol};

/// A node's complete ruleset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// Sets by name.
    pub sets: BTreeMap<String, Set>,
    /// Chains by name.
    pub chains: BTreeMap<String, Chain>,
    /// Rules by host interface name.
    pub links: BTreeMap<String, LinkRules>,
    /// Allow all traffic on unlisted pod links, instead of denying it.
    pub open_to_unknown: bool,
}

/// The chains of one link. Without a chain, all traffic is allowed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkRules {
    /// The ingress chain.
    pub ingress: Option<String>,
    /// The egress chain.
    pub egress: Option<String>,
    /// The dry-run ingress chain, which includes staged policies.
    pub staged_ingress: Option<String>,
    /// The dry-run egress chain.
    pub staged_egress: Option<String>,
}

impl LinkRules {
    /// The chain for one direction.
    #[must_use]
    pub fn chain(&self, direction: Direction) -> Option<&String> {
        match direction {
            Direction::Ingress => self.ingress.as_ref(),
            Direction::Egress => self.egress.as_ref(),
        }
    }

    /// The chain of staged policies for one direction.
    #[must_use]
    pub fn staged(&self, direction: Direction) -> Option<&String> {
        match direction {
            Direction::Ingress => self.staged_ingress.as_ref(),
            Direction::Egress => self.staged_egress.as_ref(),
        }
    }
}

/// An nftables set for one address family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// IPv6 rather than IPv4.
    pub v6: bool,
    /// The elements.
    pub members: Members,
}

/// What a set holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Members {
    /// Single addresses.
    Addresses(BTreeSet<IpAddr>),
    /// Ranges that do not overlap.
    Networks(BTreeSet<IpNet>),
    /// Tuples of address, protocol and port.
    Services(BTreeSet<(IpAddr, Protocol, u16)>),
}

/// An ordered list of steps. A packet that matches none is allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// The traffic direction.
    pub direction: Direction,
    /// The first matching step decides.
    pub steps: Vec<Step>,
    /// Dry run: only count and log denied packets.
    pub staged: bool,
}

/// One nftables rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Step {
    /// The peer to match.
    pub peer: PeerMatch,
    /// Protocol and destination port.
    pub ports: PortMatch,
    /// The action on a match.
    pub verdict: Verdict,
    /// The counter to increment.
    pub counter: Counter,
}

/// Identifies a packet counter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Counter {
    /// A rule, by its 1-based position.
    Rule(PolicyName, Direction, usize),
    /// The default deny of the policies that isolate a pod. It applies to the pod's own node only with [`THIS_HOST`].
    Isolation(Vec<PolicyName>, Direction),
    /// Nothing is counted.
    Nothing,
}

/// A name for [`PeerMatch::In`] that has no set. It matches packets to any address of this host.
pub const THIS_HOST: &str = "host";

/// The peers that a step matches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PeerMatch {
    /// Any address.
    Anyone,
    /// Any address of one family.
    Family {
        /// IPv6 rather than IPv4.
        v6: bool,
    },
    /// Addresses in this set.
    In(String),
    /// The address, protocol and destination port are in this set.
    Service(String),
}

/// The destination ports that a step matches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PortMatch {
    /// Any port and protocol.
    Anything,
    /// Inclusive port ranges of one protocol.
    Ranges(Protocol, BTreeSet<(u16, u16)>),
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verdict {
    /// Allow the packet in this direction.
    Accept,
    /// Drop the packet.
    Deny,
    /// Another chain decides.
    Continue(String),
}
