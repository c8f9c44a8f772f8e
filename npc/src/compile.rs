//! Deterministically compiles policies into one node's ruleset.

mod peers;

pub(crate) use peers::name;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use crate::connectivity::policies_for;
use crate::node_egress::{DNS_PORT, NODE_DNS, NodeEgress};
use crate::node_sources::matches_whole_node;
use crate::order::{Named, Tiers};
use crate::policy::{Action, Direction, PolicyName, Ports, Rule};
use crate::remote::uses_peer_port_names;
use crate::ruleset::{Chain, Counter, LinkRules, PeerMatch, PortMatch, Ruleset, Step, THIS_HOST, Verdict};
use crate::world::{Index, NamedPort, Node, Pod, PodName, World};

/// The chains for links whose pod is not known yet.
const UNKNOWN: [(&str, Direction); 2] = [("unknown_in", Direction::Ingress), ("unknown_out", Direction::Egress)];

/// Compiles the ruleset for the pods on these links.
#[must_use]
pub fn compile(world: &World, links: &BTreeMap<String, PodName>) -> Ruleset {
    let local: HashSet<&PodName> = links.values().collect();
    let here = Index::of(world, |name| local.contains(name));
    let mut selecting: HashMap<&PodName, Vec<Named<'_>>> = HashMap::new();
    for policy in &world.policies {
        for (pod, _) in here.select(&policy.1.subject) {
            selecting.entry(pod).or_default().push(policy);
        }
    }
    let node = links.values().find_map(|name| world.nodes.get(world.pods.get(name)?.node.as_ref()?));
    let (restricted, mut ruleset) = (NodeEgress::new(world, node), Ruleset::default());
    if restricted.is_some() {
        ruleset.restrict_node_egress();
    }
    let (all, chains) = (Index::new(world), HashMap::new());
    let mut compiler = Compiler { all, node, restricted, staged: false, for_queries: false, chains, ruleset };
    for (link, name) in links {
        let rules = match world.pods.get_key_value(name) {
            Some((name, pod)) => {
                let policies = &policies_for(name, selecting.get(name).into_iter().flatten().copied());
                let in_force: Vec<Named<'_>> = policies.iter().copied().filter(|(_, policy)| !policy.staged).collect();
                let [ingress, egress] = Direction::ALL.map(|direction| compiler.chain_of(pod, &in_force, direction));
                let [staged_ingress, staged_egress] =
                    Direction::ALL.map(|direction| compiler.staged_chain_of(pod, policies, direction));
                LinkRules { ingress, egress, staged_ingress, staged_egress }
            }
            None => compiler.unknown(),
        };
        compiler.ruleset.links.insert(link.clone(), rules);
    }
    compiler.ruleset
}

/// Pods with equal profiles share a chain.
#[derive(PartialEq, Eq, Hash)]
struct Profile {
    direction: Direction,
    staged: bool,
    policies: Tiers<PolicyName>,
    /// The pod's named ports, if any rule uses port names.
    ports: Vec<NamedPort>,
}

struct Compiler<'a> {
    all: Index<'a>,
    /// The node that has the links.
    node: Option<&'a Node>,
    /// Set if egress to that node is restricted.
    restricted: Option<NodeEgress<'a>>,
    /// Whether a staged (dry-run) chain is being compiled.
    staged: bool,
    /// Whether a chain for queries to the node's DNS server is being compiled.
    for_queries: bool,
    chains: HashMap<Profile, Option<String>>,
    ruleset: Ruleset,
}

impl<'a> Compiler<'a> {
    fn unknown(&mut self) -> LinkRules {
        let [ingress, egress] = UNKNOWN.map(|(name, direction)| {
            let chain = Chain { direction, steps: vec![always(Verdict::Deny, Counter::Nothing)], staged: false };
            self.ruleset.chains.insert(name.to_owned(), chain);
            Some(name.to_owned())
        });
        LinkRules { ingress, egress, ..LinkRules::default() }
    }

    /// The dry-run chain for all of a pod's policies, if any of them is staged.
    fn staged_chain_of(&mut self, pod: &Pod, policies: &[Named<'a>], direction: Direction) -> Option<String> {
        let mut staged = policies.iter().filter(|(_, policy)| policy.staged && policy.rules(direction).is_some());
        staged.next()?;
        self.staged = true;
        let chain = self.chain_of(pod, policies, direction);
        self.staged = false;
        chain
    }

    /// The chain for one direction of a pod, shared by pods with the same policies.
    fn chain_of(&mut self, pod: &Pod, policies: &[Named<'a>], direction: Direction) -> Option<String> {
        let tiers = Tiers::new(policies.iter().copied(), direction);
        if tiers.is_empty() {
            return None;
        }
        let names_ports = policies.iter().flat_map(|(_, policy)| policy.rules(direction).unwrap_or_default());
        let names_ports =
            direction == Direction::Ingress && names_ports.flat_map(|rule| rule.ports.iter().flatten()).any(is_named);
        let ports = if names_ports { pod.ports.clone() } else { Vec::new() };
        let profile = Profile { direction, staged: self.staged, policies: tiers.names(), ports };
        if let Some(chain) = self.chains.get(&profile) {
            return chain.clone();
        }
        let separates_queries = direction == Direction::Egress && self.restricted.is_some();
        let mut compile = |for_queries| {
            self.for_queries = for_queries;
            let last = self.last(&tiers, direction, &profile.ports);
            self.first(&tiers.admin, direction, &profile.ports, last)
        };
        let chain = if separates_queries {
            let [queries, others] = [true, false].map(|it| compile(it).map_or(Verdict::Accept, Verdict::Continue));
            let queries = Step { peer: PeerMatch::In(NODE_DNS.to_owned()), ..always(queries, Counter::Nothing) };
            self.add(direction, vec![queries, always(others, Counter::Nothing)])
        } else {
            compile(false)
        };
        self.chains.insert(profile, chain.clone());
        chain
    }

    /// The chain that follows the Admin tier.
    fn last(&mut self, tiers: &Tiers<Named<'a>>, direction: Direction, ports: &[NamedPort]) -> Option<String> {
        let mut steps = Vec::new();
        if tiers.namespaced.is_empty() {
            // Baseline is the last tier, so Pass accepts.
            self.steps(&tiers.baseline, direction, ports, &Verdict::Accept, &mut steps);
        } else {
            self.steps(&tiers.namespaced, direction, ports, &Verdict::Accept, &mut steps);
            let isolating = tiers.namespaced.iter().map(|(name, _)| (*name).clone()).collect();
            let isolation = always(Verdict::Deny, Counter::Isolation(isolating, direction));
            if direction == Direction::Egress && self.restricted.is_some() {
                steps.push(Step { peer: PeerMatch::In(THIS_HOST.to_owned()), ..isolation.clone() });
            } else if direction == Direction::Egress {
                // Isolation exempts the pod's own node, and must not thereby lift a Baseline rule for it.
                let mut baseline = Vec::new();
                self.steps(&tiers.baseline, direction, ports, &Verdict::Accept, &mut baseline);
                let onwards =
                    self.add(direction, baseline).map(|chain| always(Verdict::Continue(chain), Counter::Nothing));
                steps.extend(onwards.map(|step| Step { peer: PeerMatch::In(THIS_HOST.to_owned()), ..step }));
            }
            steps.push(isolation);
        }
        self.add(direction, steps)
    }

    /// The chain that begins with the Admin tier.
    fn first(
        &mut self,
        admin: &[Named<'a>],
        direction: Direction,
        ports: &[NamedPort],
        last: Option<String>,
    ) -> Option<String> {
        let onwards = last.clone().map_or(Verdict::Accept, Verdict::Continue);
        let mut steps = Vec::new();
        self.steps(admin, direction, ports, &onwards, &mut steps);
        if steps.is_empty() {
            return last;
        }
        steps.extend(last.map(|last| always(Verdict::Continue(last), Counter::Nothing)));
        self.add(direction, steps)
    }

    fn steps(
        &mut self,
        policies: &[Named<'a>],
        direction: Direction,
        ports: &[NamedPort],
        pass: &Verdict,
        steps: &mut Vec<Step>,
    ) {
        for (name, policy) in policies {
            for (number, rule) in policy.rules(direction).unwrap_or_default().iter().enumerate() {
                let verdict = match rule.action {
                    Action::Accept => Verdict::Accept,
                    Action::Deny => Verdict::Deny,
                    Action::Pass => pass.clone(),
                };
                let counter = Counter::Rule((*name).clone(), direction, number + 1);
                let mut add = |matches: Vec<(PeerMatch, PortMatch)>, verdict: &Verdict| {
                    let step = |(peer, ports)| Step { peer, ports, verdict: verdict.clone(), counter: counter.clone() };
                    steps.extend(matches.into_iter().map(step));
                };
                add(self.fail_closed_matches(rule, direction, ports), &Verdict::Deny);
                add(self.all_matches(rule, direction, ports), &verdict);
            }
        }
    }

    /// The peer and port combinations that a rule matches.
    fn matches(&mut self, rule: &Rule, direction: Direction, own: &[NamedPort]) -> Vec<(PeerMatch, PortMatch)> {
        let services = if uses_peer_port_names(rule, direction) {
            let named: Vec<&Ports> = rule.ports.iter().flatten().filter(|port| is_named(port)).collect();
            self.services(rule.peers.as_deref(), &named)
        } else {
            Vec::new()
        };
        let ports = port_matches(rule, direction, own);
        let mut peers = if ports.is_empty() { Vec::new() } else { self.peers(rule.peers.as_deref(), rule.action) };
        if direction == Direction::Egress
            && !self.for_queries
            && self.node.is_some_and(|node| matches_whole_node(rule, node))
        {
            peers.push(PeerMatch::In(THIS_HOST.to_owned()));
        }
        let services = services.into_iter().map(|set| (PeerMatch::Service(set), PortMatch::Anything));
        combined(&peers, &ports).chain(services).collect()
    }

    /// [`Self::matches`], with the differences of egress on a restricted node.
    fn all_matches(&mut self, rule: &Rule, direction: Direction, own: &[NamedPort]) -> Vec<(PeerMatch, PortMatch)> {
        let Some(node) = self.restricted.as_ref().filter(|_| direction == Direction::Egress) else {
            return self.matches(rule, direction, own);
        };
        let protocols = if self.for_queries { node.protocols(rule) } else { BTreeSet::new() };
        let query = |protocol| (PeerMatch::Anyone, PortMatch::Ranges(protocol, [(DNS_PORT, DNS_PORT)].into()));
        let by_address = node.by_address(rule, self.for_queries);
        protocols.into_iter().map(query).chain(self.matches(&by_address, direction, own)).collect()
    }

    /// The combinations that a rule might match, depending on unknown remote labels or ports.
    fn fail_closed_matches(
        &mut self,
        rule: &Rule,
        direction: Direction,
        own: &[NamedPort],
    ) -> Vec<(PeerMatch, PortMatch)> {
        let peers = self.doubted(rule, direction);
        let any_port = uses_peer_port_names(rule, direction);
        let ports = if any_port { vec![PortMatch::Anything] } else { port_matches(rule, direction, own) };
        combined(&peers, &ports).collect()
    }

    /// Stores a chain under its content hash. Returns `None` for an empty chain, which accepts everything.
    fn add(&mut self, direction: Direction, steps: Vec<Step>) -> Option<String> {
        (!steps.is_empty()).then(|| {
            let name = name("c", &(direction, self.staged, &steps));
            self.ruleset.chains.insert(name.clone(), Chain { direction, steps, staged: self.staged });
            name
        })
    }
}

fn combined(peers: &[PeerMatch], ports: &[PortMatch]) -> impl Iterator<Item = (PeerMatch, PortMatch)> {
    peers.iter().flat_map(|peer| ports.iter().map(|ports| (peer.clone(), ports.clone())))
}

/// A rule's numeric ports, and its named ports resolved against the local pod.
fn port_matches(rule: &Rule, direction: Direction, own: &[NamedPort]) -> Vec<PortMatch> {
    let Some(written) = &rule.ports else { return vec![PortMatch::Anything] };
    let mut ranges = BTreeMap::new();
    for port in written {
        if let Ports::Numbered { protocol, first, last } = port {
            ranges.entry(*protocol).or_insert_with(BTreeSet::new).insert((*first, *last));
        }
    }
    let named = |port: &&NamedPort| written.iter().any(|written| is_named(written) && matches_port(written, port));
    for port in own.iter().filter(|port| direction == Direction::Ingress && named(port)) {
        ranges.entry(port.protocol).or_default().insert((port.port, port.port));
    }
    ranges.into_iter().map(|(protocol, ranges)| PortMatch::Ranges(protocol, disjoint(ranges))).collect()
}

fn always(verdict: Verdict, counter: Counter) -> Step {
    Step { peer: PeerMatch::Anyone, ports: PortMatch::Anything, verdict, counter }
}

/// Merges overlapping and adjacent port ranges.
fn disjoint(ranges: BTreeSet<(u16, u16)>) -> BTreeSet<(u16, u16)> {
    let mut joined: Vec<(u16, u16)> = Vec::new();
    for (first, last) in ranges {
        match joined.last_mut() {
            Some(before) if first <= before.1.saturating_add(1) => before.1 = before.1.max(last),
            _ => joined.push((first, last)),
        }
    }
    joined.into_iter().collect()
}

fn is_named(ports: &Ports) -> bool {
    matches!(ports, Ports::Named { .. })
}

/// Whether a rule's port matches a pod's port.
pub(crate) fn matches_port(ports: &Ports, port: &NamedPort) -> bool {
    match ports {
        Ports::Numbered { protocol, first, last } => {
            *protocol == port.protocol && (*first..=*last).contains(&port.port)
        }
        Ports::Named { protocol, name } => {
            *name == port.name && protocol.is_none_or(|protocol| protocol == port.protocol)
        }
    }
}
