//! `ClusterNetworkPolicy` of `policy.networking.k8s.io/v1alpha2`: the first matching rule decides.
//!
//! An invalid rule fails closed: Accept matches nothing, and other actions deny everything. The specification requires this for
//! peers, and the evaluator extends it to all fields. `domainNames` count as invalid, because addresses do not reveal them.

use serde_json::Value;

use super::Protocol;
use super::cluster::Pod;
use super::fields::{self, Fields, Invalid};
use super::filter::{Filter, Peer, Port, network};
use super::selector::{PodSet, Selector};
use super::traffic::{Direction, Traffic};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tier {
    Admin,
    Baseline,
}

pub(super) struct ClusterNetworkPolicy {
    name: String,
    tier: Tier,
    priority: u64,
    subject: PodSet,
    ingress: Vec<Rule>,
    egress: Vec<Rule>,
}

struct Rule {
    action: Action,
    filter: Filter,
}

#[derive(Clone, Copy)]
enum Action {
    Accept,
    Deny,
    Pass,
}

/// What a tier decides about a connection, if it does. The policies have to be in the order of their precedence.
pub(super) fn verdict(
    policies: &[ClusterNetworkPolicy],
    tier: Tier,
    pod: &Pod,
    direction: Direction,
    traffic: &Traffic<'_>,
) -> Option<bool> {
    let concerned = policies.iter().filter(|policy| policy.tier == tier && policy.subject.contains(pod));
    let mut rules = concerned.flat_map(|policy| policy.rules(direction));
    match rules.find(|rule| rule.filter.matches(direction, traffic))?.action {
        Action::Accept => Some(true),
        Action::Deny => Some(false),
        Action::Pass => None,
    }
}

impl ClusterNetworkPolicy {
    /// All rules of an invalid policy fail closed. An unreadable priority sorts first, and an unreadable subject selects all pods.
    pub(super) fn read(manifest: &Value) -> Self {
        let spec = &manifest["spec"];
        let known = Fields::read(spec, &["tier", "priority", "subject", "ingress", "egress"]);
        let (tier, priority, subject) = (read_tier(spec), read_priority(spec), read_subject(&spec["subject"]));
        let is_clear = known.is_ok() && tier.is_ok() && priority.is_ok() && subject.is_ok();
        Self {
            name: manifest["metadata"]["name"].as_str().unwrap_or_default().to_owned(),
            tier: tier.unwrap_or(Tier::Admin),
            priority: priority.unwrap_or(0),
            subject: subject.unwrap_or_else(|Invalid| everyone()),
            ingress: Rule::read_all(spec, Direction::Ingress, is_clear),
            egress: Rule::read_all(spec, Direction::Egress, is_clear),
        }
    }

    /// Lower sorts first. Priority ties, which are unspecified, are broken by name.
    pub(super) fn precedence(&self) -> (u64, &str) {
        (self.priority, &self.name)
    }

    fn rules(&self, direction: Direction) -> &[Rule] {
        match direction {
            Direction::Ingress => &self.ingress,
            Direction::Egress => &self.egress,
        }
    }
}

impl Rule {
    fn read_all(spec: &Value, direction: Direction, is_clear: bool) -> Vec<Self> {
        match &spec[direction.rules()] {
            Value::Null => Vec::new(),
            Value::Array(rules) => rules.iter().filter_map(|rule| Self::read(rule, direction, is_clear)).collect(),
            _ => vec![Self::deny_all()],
        }
    }

    fn read(rule: &Value, direction: Direction, is_clear: bool) -> Option<Self> {
        match Self::read_valid(rule, direction) {
            Ok(rule) if is_clear => Some(rule),
            _ if rule["action"] == "Accept" => None,
            _ => Some(Self::deny_all()),
        }
    }

    fn deny_all() -> Self {
        Self { action: Action::Deny, filter: Filter::everything() }
    }

    fn read_valid(rule: &Value, direction: Direction) -> Result<Self, Invalid> {
        let fields = Fields::read(rule, &["name", "action", direction.peers(), "protocols"])?;
        let action = match fields.text("action")? {
            Some("Accept") => Action::Accept,
            Some("Deny") => Action::Deny,
            Some("Pass") => Action::Pass,
            _ => return Err(Invalid),
        };
        let peers = fields.list(direction.peers(), |peer| read_peer(peer, direction))?;
        let ports = fields.list("protocols", read_protocol)?;
        let is_empty = peers.is_empty() || (ports.is_empty() && fields.value("protocols").is_some());
        if is_empty || has_unresolvable_named_ports(&peers, &ports) {
            return Err(Invalid);
        }
        Ok(Self { action, filter: Filter { peers, ports } })
    }
}

/// Nodes and networks have no named ports, so a rule that combines them is invalid.
fn has_unresolvable_named_ports(peers: &[Peer], ports: &[Port]) -> bool {
    ports.iter().any(|port| matches!(port, Port::Named { .. }))
        && peers.iter().any(|peer| matches!(peer, Peer::Nodes(_) | Peer::Networks { .. }))
}

fn read_tier(spec: &Value) -> Result<Tier, Invalid> {
    match spec["tier"].as_str() {
        Some("Admin") => Ok(Tier::Admin),
        Some("Baseline") => Ok(Tier::Baseline),
        _ => Err(Invalid),
    }
}

fn read_priority(spec: &Value) -> Result<u64, Invalid> {
    spec["priority"].as_u64().filter(|priority| *priority <= 1000).ok_or(Invalid)
}

fn read_subject(subject: &Value) -> Result<PodSet, Invalid> {
    match Fields::read_one(subject, &["namespaces", "pods"])? {
        ("pods", pods) => read_pods(pods),
        (_, namespaces) => read_namespaces(namespaces),
    }
}

fn read_peer(peer: &Value, direction: Direction) -> Result<Peer, Invalid> {
    let known: &[_] = match direction {
        Direction::Ingress => &["namespaces", "pods"],
        Direction::Egress => &["namespaces", "pods", "nodes", "networks"],
    };
    match Fields::read_one(peer, known)? {
        ("namespaces", namespaces) => read_namespaces(namespaces).map(Peer::Pods),
        ("pods", pods) => read_pods(pods).map(Peer::Pods),
        ("nodes", nodes) => Selector::read(nodes).map(Peer::Nodes),
        (_, networks) => read_networks(networks),
    }
}

fn everyone() -> PodSet {
    PodSet { namespaces: Selector::everything(), pods: Selector::everything() }
}

fn read_namespaces(selector: &Value) -> Result<PodSet, Invalid> {
    Ok(PodSet { namespaces: Selector::read(selector)?, pods: Selector::everything() })
}

fn read_pods(pods: &Value) -> Result<PodSet, Invalid> {
    let fields = Fields::read(pods, &["namespaceSelector", "podSelector"])?;
    Ok(PodSet {
        namespaces: Selector::read_or_everything(fields.value("namespaceSelector"))?,
        pods: Selector::read(fields.value("podSelector").ok_or(Invalid)?)?,
    })
}

/// Bits beyond the prefix have been invalid since v0.2.1 of the API.
fn read_networks(networks: &Value) -> Result<Peer, Invalid> {
    let within: Vec<_> = networks.as_array().ok_or(Invalid)?.iter().map(network).collect::<Result<_, _>>()?;
    if within.is_empty() || within.iter().any(|network| *network != network.trunc()) {
        return Err(Invalid);
    }
    Ok(Peer::Networks { within, except: Vec::new() })
}

fn read_protocol(protocol: &Value) -> Result<Port, Invalid> {
    match Fields::read_one(protocol, &["tcp", "udp", "sctp", "destinationNamedPort"])? {
        ("tcp", ports) => read_ports(Protocol::Tcp, ports),
        ("udp", ports) => read_ports(Protocol::Udp, ports),
        ("sctp", ports) => read_ports(Protocol::Sctp, ports),
        (_, name) => match fields::text(name)? {
            name if name.is_empty() => Err(Invalid),
            name => Ok(Port::Named { protocol: None, name }),
        },
    }
}

/// A protocol without a port means all its ports: the overview says so, though the schema wants one to be set.
fn read_ports(protocol: Protocol, ports: &Value) -> Result<Port, Invalid> {
    let Some(port) = Fields::read(ports, &["destinationPort"])?.value("destinationPort") else {
        return Ok(Port::any(protocol));
    };
    let range = match Fields::read_one(port, &["number", "range"])? {
        ("number", number) => fields::port(number)?..=fields::port(number)?,
        (_, range) => read_range(range)?,
    };
    Ok(Port::Numbers { protocol, range })
}

/// The end must be strictly greater than the start.
fn read_range(range: &Value) -> Result<std::ops::RangeInclusive<u16>, Invalid> {
    let fields = Fields::read(range, &["start", "end"])?;
    let end_of = |name| fields.value(name).ok_or(Invalid).and_then(fields::port);
    let (start, end) = (end_of("start")?, end_of("end")?);
    if start < end { Ok(start..=end) } else { Err(Invalid) }
}
