//! Test cases for a small cluster: each API feature, pairs of features, and tiers.
//!
//! Most cases exist for both ingress and egress. A name that begins with "open:" marks unspecified behaviour, where the
//! evaluator documents its choice and other implementations may differ.
//!
//! [`world()`] has the pods `a`, `b` and `c` in the namespaces `x`, `y` and `z`. [`world_at`] and similar functions take custom
//! addresses and adapt the IP blocks to them.

mod blocks;
mod cluster_invalid;
mod cluster_peers;
mod cluster_protocols;
mod cluster_rules;
mod invalid;
mod isolation;
mod objects;
mod pairs;
mod peers;
mod ports;
mod random;
mod selectors;
mod tiers;
mod world;

use serde_json::{Value, json};

use objects::{DIRECTIONS, Direction};

pub use random::{random_policies, random_policies_at};
pub use world::{Addresses, PLANNED, STRANGERS, world, world_at};

/// The policies of one test case.
pub struct Case {
    /// A unique, descriptive name.
    pub name: String,
    /// The policies, to be joined with the manifests of the world.
    pub policies: Vec<Value>,
}

/// All cases, for the world with its planned addresses.
pub fn cases() -> Vec<Case> {
    cases_at(&PLANNED)
}

/// All cases, with blocks around the addresses that pods and nodes have.
pub fn cases_at(addresses: &Addresses<'_>) -> Vec<Case> {
    let groups = [
        isolation::cases(),
        selectors::cases(),
        peers::cases(),
        blocks::cases(addresses),
        ports::cases(),
        pairs::cases(addresses),
        invalid::cases(addresses),
        cluster_rules::cases(),
        cluster_peers::cases(addresses),
        cluster_protocols::cases(),
        cluster_invalid::cases(addresses),
        tiers::cases(),
    ];
    groups.into_iter().flatten().collect()
}

impl Case {
    fn new(name: impl Into<String>, policies: impl IntoIterator<Item = Value>) -> Self {
        Self { name: name.into(), policies: numbered(policies) }
    }

    /// Creates a case for ingress and one for egress.
    fn both_directions<P: IntoIterator<Item = Value>>(name: &str, policies: impl Fn(Direction) -> P) -> Vec<Self> {
        DIRECTIONS.map(|direction| Self::new(format!("{name}, {}", direction.rules()), policies(direction))).into()
    }
}

/// Prefixes a name with its group, keeping "open:" first.
fn titled(group: &str, name: &str) -> String {
    match name.strip_prefix("open: ") {
        Some(name) => format!("open: {group}: {name}"),
        None => format!("{group}: {name}"),
    }
}

/// The policies with a name each.
fn numbered(policies: impl IntoIterator<Item = Value>) -> Vec<Value> {
    let mut policies: Vec<_> = policies.into_iter().collect();
    for (number, policy) in policies.iter_mut().enumerate() {
        policy["metadata"]["name"] = json!(format!("policy-{number}"));
    }
    policies
}
