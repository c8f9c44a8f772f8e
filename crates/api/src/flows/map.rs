//! Flows summed by workload and port, for the service map.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Losses, MAX_POLICIES};

/// Body of `POST /v1/flows/map`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct MapQuery {
    /// Nickname or ID of the node to read; this node by default.
    pub node: Option<String>,
}

/// Response of `POST /v1/flows/map`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct NodeMap {
    /// Dropped edges first, then by bytes.
    pub edges: Vec<Edge>,
    /// Edges that did not fit the response.
    pub omitted: u64,
    /// Losses since collection started.
    pub lost: Losses,
    /// Problems that make the data incomplete.
    pub warnings: Vec<String>,
}

/// The flows between two workloads that share a port and an outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Edge {
    /// What the flows have in common.
    #[serde(flatten)]
    pub key: EdgeKey,
    /// The flows as their sources' nodes count them.
    pub at_source: Totals,
    /// The flows as their destinations' nodes count them.
    pub at_destination: Totals,
    /// Up to four of the policies that decided.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub policies: BTreeSet<String>,
}

impl Edge {
    /// An edge without flows.
    #[must_use]
    pub fn new(key: EdgeKey) -> Self {
        Self { key, at_source: Totals::default(), at_destination: Totals::default(), policies: BTreeSet::new() }
    }

    /// Adds flows, counted at their sources and at their destinations.
    pub fn add<'a>(&mut self, totals: [Totals; 2], policies: impl IntoIterator<Item = &'a String>) {
        for (sum, more) in [&mut self.at_source, &mut self.at_destination].into_iter().zip(totals) {
            sum.flows = sum.flows.saturating_add(more.flows);
            sum.bytes = sum.bytes.saturating_add(more.bytes);
        }
        for policy in policies {
            self.policies.insert(policy.clone());
            if self.policies.len() > MAX_POLICIES {
                self.policies.pop_last();
            }
        }
    }

    /// Both ends count the same flows, but either may be outside the mesh or unreadable, so the larger count applies.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let (source, destination) = (self.at_source, self.at_destination);
        Totals { flows: source.flows.max(destination.flows), bytes: source.bytes.max(destination.bytes) }
    }

    /// Sorts the edges that matter most first.
    #[must_use]
    pub fn rank(&self) -> (bool, Reverse<u64>) {
        (self.key.outcome != Outcome::Dropped, Reverse(self.totals().bytes))
    }
}

/// Identifies an edge.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EdgeKey {
    /// The initiator.
    pub source: Workload,
    /// The responder.
    pub destination: Workload,
    /// Protocol, spelt as in a flow.
    pub protocol: String,
    /// Destination port.
    pub port: Option<u16>,
    /// What happened to the flows.
    pub outcome: Outcome,
}

/// What happened to the flows of an edge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Allowed and answered.
    Allowed,
    /// Allowed, but the destination sent nothing.
    NoReply,
    /// Allowed, but the destination refused the connection.
    Refused,
    /// Dropped by a network policy.
    Dropped,
}

/// A number of flows and their bytes in both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Totals {
    /// Flows.
    pub flows: u64,
    /// Bytes of the flows that have counters.
    pub bytes: u64,
}

/// The replicas of an application, a node, or an address outside the mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Workload {
    /// What `name` refers to.
    pub kind: WorkloadKind,
    /// Cluster; omitted for an address.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// Namespace of the pods.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// Pod name without its generated suffix, node nickname, or address.
    pub name: String,
}

/// The kind of a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum WorkloadKind {
    /// Pods.
    Pods,
    /// A node's overlay address.
    Node,
    /// Any other address.
    Address,
}
