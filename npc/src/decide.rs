//! Interprets policies directly to explain the verdict for one connection.
//!
//! The result must agree with the compiled ruleset that the kernel evaluates.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::compile::matches_port;
use crate::connectivity::policies_for;
use crate::node_egress::NodeEgress;
use crate::node_sources::matches_whole_node;
use crate::order::{Named, Tiers};
use crate::policy::{Action, Direction, Peer, Policy, PolicyName, Ports, Protocol, Rule};
use crate::remote::{RemotePod, uses_peer_port_names};
use crate::world::{NamedPort, Node, Pod, PodName, World};

/// Every pod's gateways, which are addresses of its own node.
pub(crate) const GATEWAYS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1)), IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1))];

/// A connection to evaluate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connection {
    /// The source address.
    pub from: IpAddr,
    /// The destination address.
    pub to: IpAddr,
    /// The protocol and destination port; `None` for protocols that policies cannot match, such as ICMP.
    pub service: Option<(Protocol, u16)>,
}

/// Which policies to evaluate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvaluationMode {
    /// Only enforced policies.
    InForce,
    /// Enforced and staged policies.
    Staged,
}

/// The verdicts for a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// The verdict of the source's policies.
    pub egress: DirectionVerdict,
    /// The verdict of the destination's policies.
    pub ingress: DirectionVerdict,
}

impl Decision {
    /// Whether both directions allow the connection.
    #[must_use]
    pub fn allows(&self) -> bool {
        self.egress.allows() && self.ingress.allows()
    }
}

/// The verdict for one direction, with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DirectionVerdict {
    /// The endpoint is not a pod that policies can select.
    NoPod,
    /// Traffic between a pod and itself or its node. Unless egress to the node is restricted, only cluster-wide rules deny it.
    Always,
    /// Allowed by default: no policy isolates the pod or decides the connection.
    Free,
    /// The pod belongs to another cluster, which evaluates its policies.
    Elsewhere(String),
    /// A rule matched.
    Ruled {
        /// The rule's policy.
        policy: PolicyName,
        /// The rule's name or number.
        rule: String,
        /// Whether the rule denies the connection.
        denied: bool,
    },
    /// A rule failed closed because the remote pod's labels or named ports are unknown.
    Doubted {
        /// The rule's policy.
        policy: PolicyName,
        /// The rule's name or number.
        rule: String,
    },
    /// Policies isolate the pod, and none of their rules matches.
    Isolated {
        /// The isolating policies.
        by: Vec<PolicyName>,
        /// A rule that matches either the peer or the port.
        nearest: Option<Nearest>,
    },
}

/// A rule that nearly matched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nearest {
    /// The rule's policy.
    pub policy: PolicyName,
    /// The rule's name or number.
    pub rule: String,
    /// True if the port does not match, false if the peer does not.
    pub by_port: bool,
}

impl DirectionVerdict {
    /// Whether the connection is allowed.
    #[must_use]
    pub fn allows(&self) -> bool {
        !matches!(self, Self::Isolated { .. } | Self::Doubted { .. } | Self::Ruled { denied: true, .. })
    }
}

impl fmt::Display for DirectionVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoPod => f.write_str("policies do not apply to this endpoint"),
            Self::Always => f.write_str("NetworkPolicy does not apply to a pod's traffic with itself, from its node, or to its node while node egress is `open`"),
            Self::Free => f.write_str("no policy restricts this connection"),
            Self::Elsewhere(cluster) => {
                write!(f, "decided by the policies of cluster {cluster}; run this command there")
            }
            Self::Doubted { policy, rule } => {
                write!(
                    f,
                    "denied by rule {rule} of {policy}, which fails closed because the remote pod's labels or named ports are unknown"
                )
            }
            Self::Ruled { policy, rule, denied } => {
                write!(f, "{} by rule {rule} of {policy}", if *denied { "denied" } else { "allowed" })
            }
            Self::Isolated { by, nearest } => {
                let names: Vec<String> = by.iter().map(ToString::to_string).collect();
                write!(f, "isolated by {}", names.join(", "))?;
                let Some(Nearest { policy, rule, by_port }) = nearest else { return Ok(()) };
                let what = if *by_port { "port" } else { "peer" };
                write!(f, "; the closest is rule {rule} of {policy}, which does not match the {what}")
            }
        }
    }
}

/// Evaluates the source's egress and the destination's ingress policies.
#[must_use]
pub fn decide(world: &World, connection: &Connection, mode: EvaluationMode) -> Decision {
    let [from, to] = [connection.from, connection.to].map(|address| End::at(world, address));
    let asked = |direction| {
        let (subject, other) = if direction == Direction::Egress { (&from, &to) } else { (&to, &from) };
        let ports = to.pod.map_or(&[][..], |(_, pod)| &pod.ports);
        let own_node = subject.pod.and_then(|(_, pod)| world.nodes.get(pod.node.as_ref()?));
        let restricted = if direction == Direction::Egress { NodeEgress::new(world, own_node) } else { None };
        evaluate(subject, &MatchContext { world, own_node, restricted, other, ports, connection, mode }, direction)
    };
    Decision { egress: asked(Direction::Egress), ingress: asked(Direction::Ingress) }
}

/// An address and the pod that has it.
#[derive(Debug, Clone, Copy)]
struct End<'a> {
    address: IpAddr,
    pod: Option<(&'a PodName, &'a Pod)>,
    /// A pod of another cluster.
    remote: Option<&'a RemotePod>,
}

impl<'a> End<'a> {
    fn at(world: &'a World, address: IpAddr) -> Self {
        let pod = world.pod_at(address).and_then(|name| world.pods.get_key_value(name));
        let remote = world.remote_pods().find(|remote| pod.is_none() && remote.addresses.contains(&address));
        Self { address, pod, remote }
    }
}

fn evaluate(subject: &End<'_>, asked: &MatchContext<'_>, direction: Direction) -> DirectionVerdict {
    let (world, other) = (asked.world, asked.other);
    if let Some(cluster) = subject.remote.and_then(|remote| remote.name.cluster.clone()) {
        return DirectionVerdict::Elsewhere(cluster);
    }
    let Some((name, pod)) = subject.pod else { return DirectionVerdict::NoPod };
    let is_own_node = asked.is_own_node();
    let is_query = direction == Direction::Egress && asked.connection.node_dns_protocol().is_some();
    let exempts_node = !world.restricts_node_egress();
    if subject.address == other.address || is_own_node && direction == Direction::Ingress || is_query && exempts_node {
        return DirectionVerdict::Always;
    }
    let is_exempt = is_own_node && exempts_node;
    let counts = |policy: &Policy| asked.mode == EvaluationMode::Staged || !policy.staged;
    let selecting =
        world.policies.iter().filter(|(_, policy)| counts(policy) && world.selects(&policy.subject, name, pod));
    let tiers = Tiers::new(policies_for(name, selecting), direction);
    match asked.first(&tiers.admin, direction) {
        Some(Found { action: Some(Action::Pass), .. }) | None => {}
        Some(found) => return found.into(),
    }
    if !tiers.namespaced.is_empty() {
        match asked.first(&tiers.namespaced, direction) {
            Some(found) => return found.into(),
            None if is_exempt => {}
            None => {
                let by = tiers.namespaced.iter().map(|(name, _)| (*name).clone()).collect();
                return DirectionVerdict::Isolated { by, nearest: asked.nearest(&tiers.namespaced, direction) };
            }
        }
    }
    match asked.first(&tiers.baseline, direction) {
        Some(Found { action: Some(Action::Pass), .. }) | None if is_exempt => DirectionVerdict::Always,
        Some(Found { action: Some(Action::Pass), .. }) | None => DirectionVerdict::Free,
        Some(found) => found.into(),
    }
}

/// A rule that decides.
struct Found<'a> {
    policy: &'a PolicyName,
    rule: &'a Rule,
    /// `None` if it is unknown whether the rule matches the peer.
    action: Option<Action>,
}

impl From<Found<'_>> for DirectionVerdict {
    fn from(Found { policy, rule, action }: Found<'_>) -> Self {
        let (policy, rule) = (policy.clone(), rule.name.clone());
        match action {
            Some(action) => Self::Ruled { policy, rule, denied: action == Action::Deny },
            None => Self::Doubted { policy, rule },
        }
    }
}

/// The context for matching rules.
struct MatchContext<'a> {
    world: &'a World,
    /// The node of the pod whose policies are evaluated.
    own_node: Option<&'a Node>,
    /// Set for egress on a restricted node.
    restricted: Option<NodeEgress<'a>>,
    other: &'a End<'a>,
    /// The destination's named ports.
    ports: &'a [NamedPort],
    connection: &'a Connection,
    mode: EvaluationMode,
}

impl MatchContext<'_> {
    /// Whether the other endpoint is the pod's own node.
    fn is_own_node(&self) -> bool {
        let address = &self.other.address;
        GATEWAYS.contains(address) || self.own_node.is_some_and(|node| node.addresses.contains(address))
    }

    fn first<'p>(&self, policies: &[Named<'p>], direction: Direction) -> Option<Found<'p>> {
        rules(policies, direction).find_map(|(policy, rule)| {
            let fails_closed = self.other.remote.is_some_and(|remote| remote.fails_closed(rule, direction));
            let action = if fails_closed && (uses_peer_port_names(rule, direction) || self.is_port(rule)) {
                None
            } else if self.matches(rule) {
                Some(rule.action)
            } else {
                return None;
            };
            Some(Found { policy, rule, action })
        })
    }

    fn nearest(&self, policies: &[Named<'_>], direction: Direction) -> Option<Nearest> {
        let near = |by_port: bool| {
            let mut rules = rules(policies, direction);
            let found = rules.find(|(_, rule)| if by_port { self.is_addressed(rule) } else { self.is_port(rule) });
            found.map(|(policy, rule)| Nearest { policy: policy.clone(), rule: rule.name.clone(), by_port })
        };
        near(true).or_else(|| near(false))
    }

    fn is_peer(&self, rule: &Rule) -> bool {
        let is = |peer: &Peer| match peer {
            Peer::Pods(selector) => {
                let is_selected = |remote: &RemotePod| remote.is_selected(selector, rule.action) == Some(true);
                let is_remote = || self.other.remote.is_some_and(is_selected);
                self.other.pod.map_or_else(is_remote, |(name, pod)| self.world.selects(selector, name, pod))
            }
            Peer::Nodes(selector) => {
                let selected = self.world.nodes.values().filter(|node| selector.selects(&node.labels));
                selected.into_iter().any(|node| node.addresses.contains(&self.other.address))
            }
            Peer::Block { .. } => peer.covers(self.other.address),
        };
        rule.peers.as_ref().is_none_or(|peers| peers.iter().any(is))
            || self.is_own_node() && self.own_node.is_some_and(|node| matches_whole_node(rule, node))
    }

    fn matches(&self, rule: &Rule) -> bool {
        let query = self.restricted.as_ref().zip(self.connection.node_dns_protocol());
        query.is_some_and(|(node, protocol)| node.protocols(rule).contains(&protocol))
            || self.is_addressed(rule) && self.is_port(rule)
    }

    /// [`Self::is_peer`], with the differences of egress on a restricted node.
    fn is_addressed(&self, rule: &Rule) -> bool {
        let is_query = self.connection.node_dns_protocol().is_some();
        self.restricted
            .as_ref()
            .map_or_else(|| self.is_peer(rule), |node| self.is_peer(&node.by_address(rule, is_query)))
    }

    fn is_port(&self, rule: &Rule) -> bool {
        let Some((protocol, port)) = self.connection.service else { return rule.ports.is_none() };
        let asked = NamedPort { name: String::new(), protocol, port };
        let is = |ports: &Ports| match ports {
            Ports::Numbered { .. } => matches_port(ports, &asked),
            Ports::Named { .. } => {
                let mut own = self.ports.iter().filter(|own| (own.protocol, own.port) == (protocol, port));
                own.any(|own| matches_port(ports, own))
            }
        };
        rule.ports.as_ref().is_none_or(|ports| ports.iter().any(is))
    }
}

fn rules<'p>(policies: &[Named<'p>], direction: Direction) -> impl Iterator<Item = (&'p PolicyName, &'p Rule)> {
    let all = policies.iter().flat_map(move |(name, policy)| {
        policy.rules(direction).unwrap_or_default().iter().map(move |rule| (*name, rule))
    });
    all.collect::<Vec<_>>().into_iter()
}
