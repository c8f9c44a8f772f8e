//! Builders for policy manifests.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};

/// A rule's direction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    In,
    Out,
}

pub(super) const DIRECTIONS: [Direction; 2] = [Direction::In, Direction::Out];

impl Direction {
    /// The field for its rules.
    pub(super) fn rules(self) -> &'static str {
        match self {
            Self::In => "ingress",
            Self::Out => "egress",
        }
    }

    /// Its policy type.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::In => "Ingress",
            Self::Out => "Egress",
        }
    }

    /// The name of a rule's peer field.
    pub(super) fn peers(self) -> &'static str {
        match self {
            Self::In => "from",
            Self::Out => "to",
        }
    }
}

/// Selects by one label.
pub(super) fn labelled(key: &str, value: &str) -> Value {
    json!({ "matchLabels": { key: value } })
}

/// Selects by one expression.
pub(super) fn expression(key: &str, operator: &str, values: &[&str]) -> Value {
    json!({ "matchExpressions": [requirement(key, operator, values)] })
}

/// One of several expressions.
pub(super) fn requirement(key: &str, operator: &str, values: &[&str]) -> Value {
    if values.is_empty() {
        json!({ "key": key, "operator": operator })
    } else {
        json!({ "key": key, "operator": operator, "values": values })
    }
}

/// Selects everything.
pub(super) fn all() -> Value {
    json!({})
}

/// The network of this prefix length that an address lies in.
pub(super) fn around(address: IpAddr, prefix: u8) -> IpNet {
    IpNet::new(address, prefix).expect("the prefix fits the family").trunc()
}

/// The address alone, as a network.
pub(super) fn only(address: IpAddr) -> IpNet {
    IpNet::from(address)
}

/// All addresses of both families.
pub(super) const EVERYWHERE: [&str; 2] = ["0.0.0.0/0", "::/0"];

/// A `NetworkPolicy`.
pub(super) fn network_policy(namespace: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": { "namespace": namespace },
        "spec": spec,
    })
}

/// Isolates pods of the namespace `x` in one direction, and allows what the rules match.
pub(super) fn isolate(direction: Direction, pods: Value, rules: &[Value]) -> Value {
    isolate_in("x", direction, pods, rules)
}

/// Isolates pods of a namespace in one direction, and allows what the rules match.
pub(super) fn isolate_in(namespace: &str, direction: Direction, pods: Value, rules: &[Value]) -> Value {
    network_policy(
        namespace,
        json!({ "podSelector": pods, "policyTypes": [direction.name()], direction.rules(): rules }),
    )
}

/// A rule for some peers at all ports.
pub(super) fn peers(direction: Direction, peers: &[Value]) -> Value {
    json!({ direction.peers(): peers })
}

/// A rule for these ports and any peer.
pub(super) fn ports(ports: &[Value]) -> Value {
    json!({ "ports": ports })
}

/// A rule for some ports of some peers.
pub(super) fn both(direction: Direction, peers: &[Value], ports: &[Value]) -> Value {
    json!({ direction.peers(): peers, "ports": ports })
}

/// Pods of the policy's own namespace.
pub(super) fn pods(selector: Value) -> Value {
    json!({ "podSelector": selector })
}

/// All pods of some namespaces.
pub(super) fn namespaces(selector: Value) -> Value {
    json!({ "namespaceSelector": selector })
}

/// Some pods of some namespaces. A `ClusterNetworkPolicy` has this too, one level deeper.
pub(super) fn pods_in(namespaces: Value, pods: Value) -> Value {
    json!({ "namespaceSelector": namespaces, "podSelector": pods })
}

pub(super) fn block(network: impl ToString) -> Value {
    json!({ "ipBlock": { "cidr": network.to_string() } })
}

pub(super) fn block_without(network: impl ToString, except: &[IpNet]) -> Value {
    json!({ "ipBlock": { "cidr": network.to_string(), "except": texts(except) } })
}

fn texts(networks: &[impl ToString]) -> Vec<String> {
    networks.iter().map(ToString::to_string).collect()
}

/// A port by its number or its name.
pub(super) fn port(protocol: &str, port: impl Into<Value>) -> Value {
    json!({ "protocol": protocol, "port": port.into() })
}

pub(super) fn port_range(protocol: &str, first: u16, last: u16) -> Value {
    json!({ "protocol": protocol, "port": first, "endPort": last })
}

/// A `ClusterNetworkPolicy` with rules for one direction.
pub(super) fn cluster_policy(
    tier: &str,
    priority: u32,
    subject: Value,
    direction: Direction,
    rules: &[Value],
) -> Value {
    cluster_policy_of(json!({ "tier": tier, "priority": priority, "subject": subject, direction.rules(): rules }))
}

/// A `ClusterNetworkPolicy`, as it is written.
pub(super) fn cluster_policy_of(spec: Value) -> Value {
    json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha2",
        "kind": "ClusterNetworkPolicy",
        "metadata": {},
        "spec": spec,
    })
}

/// All pods of some namespaces, as a subject or a peer.
pub(super) fn every_pod_of(namespaces: Value) -> Value {
    json!({ "namespaces": namespaces })
}

/// Some pods of some namespaces, as a subject or a peer.
pub(super) fn some_pods_of(namespaces: Value, pods: Value) -> Value {
    json!({ "pods": pods_in(namespaces, pods) })
}

/// An egress peer that matches these networks.
pub(super) fn networks(networks: &[impl ToString]) -> Value {
    json!({ "networks": texts(networks) })
}

/// A rule for some peers at all ports.
pub(super) fn act(action: &str, direction: Direction, peers: &[Value]) -> Value {
    json!({ "action": action, direction.peers(): peers })
}

/// A rule for some ports of some peers.
pub(super) fn act_at(action: &str, direction: Direction, peers: &[Value], protocols: &[Value]) -> Value {
    json!({ "action": action, direction.peers(): peers, "protocols": protocols })
}

/// A port by its number.
pub(super) fn number(protocol: &str, number: u16) -> Value {
    json!({ protocol: { "destinationPort": { "number": number } } })
}

pub(super) fn range(protocol: &str, start: u16, end: u16) -> Value {
    json!({ protocol: { "destinationPort": { "range": { "start": start, "end": end } } } })
}

/// A port by the name that its pod gives it.
pub(super) fn name(name: &str) -> Value {
    json!({ "destinationNamedPort": name })
}
