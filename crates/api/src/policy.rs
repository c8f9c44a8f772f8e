//! Network policy state, and messages between `meshd` and `mesh-npc`. The daemon proxies policy queries to the
//! controller.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use meshwork_wire::labels::{LabelKeys, LabelRecord, LabelRequest};
use meshwork_wire::record::PodKey;
use serde::{Deserialize, Serialize};

pub use crate::compat::policy::*;
use crate::model::{PeerName, PodIdentity};
#[cfg(test)]
use crate::openapi::schema;

/// The IPv4 and the IPv6 set in the table of `mesh-npc` in which `meshd` lists the addresses whose pods have changed while
/// the controller was down.
pub const OUTDATED_SETS: [&str; 2] = ["outdated4", "outdated6"];

/// Path of the policy controller's socket, next to the daemon's.
#[must_use]
pub fn controller_socket(daemon: &Path) -> PathBuf {
    daemon.with_file_name("mesh-npc.sock")
}

/// How a pod is treated until its rules are installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum PolicyWait {
    /// Traffic is blocked, and the attachment waits for the rules.
    Closed,
    /// Traffic is allowed. The attachment waits for the rules, but succeeds without them.
    Open,
    /// Traffic is allowed, and the attachment does not wait.
    #[default]
    None,
}

/// `POST /v1/policy/links`: registers the policy controller and reports the pod interfaces whose rules are installed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct InstalledRules {
    /// The complete list of host interfaces with rules.
    pub links: Vec<String>,
    /// Unregister the controller, so that pods no longer wait for rules.
    #[serde(default)]
    pub leaves: bool,
    /// Labels exchanged with other clusters.
    #[serde(default)]
    pub labels: LabelExchange,
}

/// The response to the policy controller's report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PodsWait {
    /// How pods that the report does not list are treated.
    pub wait: PolicyWait,
}

/// The controller's `POST /v1/policy/groups`: requests verdicts for multicast, which bypasses nftables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MulticastQueries {
    /// Host interfaces whose policy exemptions are requested.
    pub links: Vec<String>,
    /// One for each flow and pod.
    pub questions: Vec<MulticastQuery>,
}

/// Whether a pod may send or receive a multicast flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MulticastQuery {
    /// The pod's host interface.
    pub link: String,
    /// True for ingress, false for egress.
    pub receives: bool,
    /// Source address.
    pub source: IpAddr,
    /// Group address.
    pub group: IpAddr,
    /// IP protocol number, for protocols with ports.
    pub protocol: Option<u8>,
    /// Destination port.
    pub port: Option<u16>,
}

/// Verdicts for multicast flows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MulticastVerdicts {
    /// Changes whenever the rules change.
    pub revision: u64,
    /// Exemptions of the requested interfaces that the controller knows.
    pub links: Vec<MulticastExemption>,
    /// One verdict per query, in order.
    pub allowed: Vec<bool>,
}

/// The directions in which no policy restricts a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MulticastExemption {
    /// The pod's host interface.
    pub link: String,
    /// The pod may send to any group.
    pub sends: bool,
    /// The pod may receive from any source.
    pub hears: bool,
}

/// One line of `GET /v1/pods/mesh?watch`: every node, starting with this one, then `synced`, then nodes whose pods
/// changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "change", rename_all = "snake_case")]
pub enum MeshPodsChange {
    /// The current state of a node; empty if the node is gone.
    Node(NodePods),
    /// End of the initial list.
    Synced,
}

/// `GET /v1/pods/mesh`: pods of all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MeshPods {
    /// API version.
    pub api: u32,
    /// This node first.
    pub nodes: Vec<NodePods>,
}

/// The pods of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodePods {
    /// The node.
    pub node: PeerName,
    /// Cluster name. All nodes of the local cluster report the same name, even during a rename.
    #[serde(default)]
    pub cluster: String,
    /// Addresses of the host itself in the overlay.
    pub overlay: Vec<IpAddr>,
    /// Its pods.
    pub pods: Vec<MeshPod>,
    /// Label keys that other clusters request; set only for the local node.
    #[serde(default, skip_serializing_if = "LabelKeys::is_empty")]
    #[cfg_attr(test, schemars(with = "schema::LabelKeys"))]
    pub asked: LabelKeys,
}

/// A pod on any node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MeshPod {
    /// Sandbox id.
    pub sandbox: String,
    /// Namespace, name and labels.
    pub pod: PodIdentity,
    /// One address per family, followed by its floating addresses.
    pub addresses: Vec<IpAddr>,
    /// For a pod in another cluster, the requested labels that its node has published.
    #[serde(default, skip_serializing_if = "KnownLabels::is_empty")]
    pub known: KnownLabels,
}

/// A partial label set. A null value means that the label is known to be absent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct KnownLabels {
    /// Pod labels.
    pub pod: BTreeMap<String, Option<String>>,
    /// Namespace labels.
    pub namespace: BTreeMap<String, Option<String>>,
}

impl KnownLabels {
    /// Whether no label is known.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pod.is_empty() && self.namespace.is_empty()
    }
}

/// Labels that local policies need from other clusters, and local labels that those clusters request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LabelExchange {
    /// Label keys requested from other clusters.
    #[cfg_attr(test, schemars(with = "schema::LabelKeys"))]
    pub asked: LabelKeys,
    /// Labels of local pods. Pods whose labels are not known yet are omitted.
    #[cfg_attr(test, schemars(with = "Vec<(schema::PodKey, schema::LabelRecord)>"))]
    pub pods: Vec<(PodKey, LabelRecord)>,
}

/// `GET /v1/policy/labels`: the label requests and labels exchanged between clusters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SharedLabels {
    /// API version.
    pub api: u32,
    /// Nodes that request or publish labels.
    pub nodes: Vec<NodeLabels>,
}

/// The labels that one node requests and publishes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeLabels {
    /// The node.
    pub node: PeerName,
    /// Its cluster.
    pub cluster: String,
    /// Requested and published label keys.
    #[cfg_attr(test, schemars(with = "schema::LabelKeySets"))]
    pub names: LabelRequest,
    /// Labels of its pods.
    #[cfg_attr(test, schemars(with = "Vec<(schema::PodKey, schema::LabelRecord)>"))]
    pub pods: Vec<(PodKey, LabelRecord)>,
}

/// `GET /v1/policy`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PolicyList {
    /// API version.
    pub api: u32,
    /// Whether the current rules are installed in the kernel.
    pub enforced: bool,
    /// Milliseconds from receiving the latest change to installing its rules.
    #[serde(default)]
    pub changed_in_ms: Option<f64>,
    /// Pods of this node that have rules.
    pub links: usize,
    /// Packets dropped since the rules were installed, `ingress` and `egress`.
    pub dropped: BTreeMap<String, u64>,
    /// All loaded policies.
    pub policies: Vec<PolicyStatus>,
    /// Invalid objects, and errors that prevent installing the rules.
    pub faults: Vec<String>,
}

/// One policy as this node enforces it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PolicyStatus {
    /// `NAMESPACE/NAME`, or `NAME` for a cluster-scoped policy.
    pub name: String,
    /// `admin`, `namespaced` or `baseline`.
    pub tier: String,
    /// Whether the policy only counts and logs what it would drop.
    pub staged: bool,
    /// Pods of this node that it selects.
    pub pods: Vec<String>,
    /// Its rules.
    pub rules: Vec<PolicyRule>,
    /// Packets dropped because neither this nor another policy that isolates its pods had a matching rule.
    pub dropped: u64,
    /// Errors in the policy. Invalid parts allow no traffic.
    pub faults: Vec<String>,
}

/// One rule of a policy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PolicyRule {
    /// `ingress` or `egress`.
    pub direction: String,
    /// The rule's name, or its position counted from 1.
    pub rule: String,
    /// `accept`, `deny` or `pass`.
    pub action: String,
    /// First packets of connections that matched.
    pub packets: u64,
}

/// `GET /v1/policy/explain`: the verdict for one connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Explanation {
    /// `allow` or `deny`.
    pub verdict: String,
    /// The reason of the side that denies, or of both sides.
    pub reason: String,
    /// Result of the source's egress policies.
    pub egress: String,
    /// Result of the destination's ingress policies.
    pub ingress: String,
    /// The data path; absent in offline evaluation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The verdict of the installed kernel rules, if either pod is local.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub installed: Option<String>,
    /// Invalid manifests. Policies among them allow no traffic.
    #[serde(default)]
    pub faults: Vec<String>,
}

/// One line of `GET /v1/policy/drops?watch`. Drops are sampled, at most a few dozen per second.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DroppedPacket {
    /// `ingress` or `egress`.
    pub direction: String,
    /// Whether the packet passed, but a staged policy would have dropped it.
    pub staged: bool,
    /// Source pod or address.
    pub from: String,
    /// Destination pod or address.
    pub to: String,
    /// `PORT/PROTOCOL`; empty for protocols without ports.
    pub port: String,
    /// The policy, and the rule that came closest to allowing the packet.
    pub reason: String,
}
