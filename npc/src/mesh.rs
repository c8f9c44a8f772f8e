//! Converts the daemon's nodes and pods for policy evaluation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use meshwork_api::model::PodIdentity;
use meshwork_api::policy::{MeshPod, NodePods};
use meshwork_wire::labels::LabelKeys;

use crate::remote::RemotePod;
use crate::world::{Pod, PodName};

/// The namespace of pods attached without one, as with `kubectl`.
const DEFAULT_NAMESPACE: &str = "default";

/// Precedes the number that distinguishes pods of the same name. It cannot occur in a name.
const NUMBER: char = '@';

/// A node as reported by the daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MeshNode {
    /// The Node's name. Empty for other clusters, whose node names may collide with local ones.
    pub name: String,
    /// Addresses of the host in the overlay.
    pub addresses: BTreeSet<IpAddr>,
    /// Its pods, if it is in the local cluster.
    pub pods: BTreeMap<PodName, Pod>,
    /// Its pods by sandbox, if it is in another cluster.
    pub remote: BTreeMap<String, RemotePod>,
    /// Set for the node of this controller.
    pub here: Option<LocalNode>,
}

/// Details that the daemon reports only for the local node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalNode {
    /// Name of the cluster.
    pub cluster: String,
    /// The label keys that other clusters request.
    pub asked: LabelKeys,
}

impl MeshNode {
    /// Converts a node of the local cluster.
    #[must_use]
    pub fn told(node: &NodePods, name: &str) -> Self {
        let mut pods: BTreeMap<PodName, Pod> = BTreeMap::new();
        for MeshPod { sandbox, pod, addresses, .. } in &node.pods {
            // The daemon reports each interface of a pod separately.
            let known = pods.entry(PodName::told(pod, sandbox)).or_default();
            known.labels.extend(pod.labels.clone());
            known.addresses.extend(addresses);
            known.node = Some(name.to_owned());
        }
        Self { pods, addresses: node.overlay.iter().copied().collect(), name: name.to_owned(), ..Self::default() }
    }

    /// Converts a node of another cluster.
    #[must_use]
    pub fn remote(node: &NodePods) -> Self {
        let mut remote: BTreeMap<String, RemotePod> = BTreeMap::new();
        for pod in &node.pods {
            let found = RemotePod::told(pod, &node.node.nickname, &node.cluster);
            remote.entry(pod.sandbox.clone()).or_insert_with(|| found.clone()).addresses.extend(found.addresses);
        }
        Self { remote, ..Self::default() }
    }
}

impl PodName {
    /// The name used when attaching the pod, or its sandbox id if it has none.
    #[must_use]
    pub fn told(pod: &PodIdentity, sandbox: &str) -> Self {
        let namespace = if pod.namespace.is_empty() { DEFAULT_NAMESPACE } else { &pod.namespace };
        let name = if pod.name.is_empty() { sandbox } else { &pod.name };
        Self { cluster: None, namespace: namespace.to_owned(), name: name.replace(NUMBER, "_") }
    }

    /// The unique name of a pod that follows `others` pods of the same name.
    pub(crate) fn numbered(&self, others: usize) -> Self {
        let number = if others == 0 { String::new() } else { format!("{NUMBER}{}", others + 1) };
        Self { name: format!("{}{number}", self.name), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unnamed_pod_uses_its_sandbox_id() {
        let named = |namespace: &str, name: &str| {
            let pod = PodIdentity { namespace: namespace.to_owned(), name: name.to_owned(), labels: BTreeMap::new() };
            PodName::told(&pod, "0abc").to_string()
        };
        assert_eq!(
            [named("shop", "web"), named("", "web"), named("", "")],
            ["shop/web", "default/web", "default/0abc"]
        );
    }
}
