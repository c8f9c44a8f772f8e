//! Pods of other clusters.
//!
//! Their labels arrive on request ([`World::asked_labels`]), after a short delay. A rule that depends on an unknown label fails
//! closed: an Accept rule does not match, and any other rule drops the packet. A node is trusted only for its own pods, so
//! reports are stored per node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use meshwork_api::policy::MeshPod;
use meshwork_api::quota::{Overflow, fair_order};
use meshwork_wire::labels::LabelKeys;

use crate::labels::{LabelSelector, PartlyKnown, all};
use crate::policy::{Action, Direction, Namespaces, Peer, PodSelector, Policy, Ports, Rule};
use crate::world::{CLUSTER_LABEL, NAME_LABEL, PodName, World};

/// The most label keys of one kind that [`LabelKeys::add`] accepts from a node, and their size.
const MAX_KEYS: usize = 64;
const MAX_KEY_BYTES: usize = 4096;

/// A pod of another cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemotePod {
    /// The name reported by its node.
    pub name: PodName,
    /// Name of its node.
    pub node: String,
    /// Its addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// Its known labels.
    pub labels: PartlyKnown,
    /// Its namespace's known labels.
    pub namespace: PartlyKnown,
}

impl RemotePod {
    /// Converts a pod reported by the daemon.
    pub(crate) fn told(pod: &MeshPod, node: &str, cluster: &str) -> Self {
        let name = PodName { cluster: Some(cluster.to_owned()), ..PodName::told(&pod.pod, &pod.sandbox) };
        let mut namespace = pod.known.namespace.clone();
        namespace.insert(NAME_LABEL.to_owned(), Some(name.namespace.clone()));
        namespace.insert(CLUSTER_LABEL.to_owned(), Some(cluster.to_owned()));
        let addresses = pod.addresses.iter().copied().collect();
        Self { name, node: node.to_owned(), addresses, labels: pod.known.pod.clone(), namespace }
    }

    /// Keeps previously known, requested labels that the update omits. A restarted daemon may not have received the requests yet.
    pub(crate) fn remember(&mut self, before: &Self, asked: &LabelKeys) {
        let kept = |known: &PartlyKnown, asked: &BTreeSet<String>| -> PartlyKnown {
            let kept = known.iter().filter(|(name, _)| asked.contains(*name));
            kept.map(|(name, value)| (name.clone(), value.clone())).collect()
        };
        for (now, before) in [
            (&mut self.labels, kept(&before.labels, &asked.pods)),
            (&mut self.namespace, kept(&before.namespace, &asked.namespaces)),
        ] {
            for (name, value) in before {
                now.entry(name).or_insert(value);
            }
        }
    }

    /// Discards labels that are no longer requested.
    pub(crate) fn forget_all_but(&mut self, asked: &LabelKeys) {
        self.labels.retain(|name, _| asked.pods.contains(name));
        self.namespace.retain(|name, _| asked.namespaces.contains(name) || is_implicit(name));
    }

    /// Whether the selector matches in a rule with this action; `None` if that depends on unknown labels.
    #[must_use]
    pub fn is_selected(&self, selector: &PodSelector, action: Action) -> Option<bool> {
        match remote_namespaces(selector, action) {
            Some(namespaces) => {
                all([namespaces.selects_known(&self.namespace), selector.pods.selects_known(&self.labels)])
            }
            None => Some(false),
        }
    }

    /// Whether any pod selector in `peers` matches.
    fn is_among(&self, peers: &[Peer], action: Action) -> Option<bool> {
        let selectors = peers.iter().filter_map(|peer| if let Peer::Pods(pods) = peer { Some(pods) } else { None });
        all(selectors.map(|selector| self.is_selected(selector, action).map(|selected| !selected))).map(|none| !none)
    }

    /// Whether a rule must fail closed for this pod. Named ports of remote pods are always unknown.
    pub(crate) fn fails_closed(&self, rule: &Rule, direction: Direction) -> bool {
        let is_meant = || rule.peers.as_ref().map_or(Some(false), |peers| self.is_among(peers, rule.action));
        rule.action != Action::Accept && is_meant().is_none_or(|meant| meant && uses_peer_port_names(rule, direction))
    }
}

/// Whether a rule depends on the peer's named ports.
pub(crate) fn uses_peer_port_names(rule: &Rule, direction: Direction) -> bool {
    direction == Direction::Egress && rule.ports.iter().flatten().any(|port| matches!(port, Ports::Named { .. }))
}

/// Whether every namespace has this label, so that it need not be requested.
fn is_implicit(label: &str) -> bool {
    [NAME_LABEL, CLUSTER_LABEL].contains(&label)
}

/// The namespace selector, if it applies to other clusters. Accept rules must use the cluster label. Other rules always apply,
/// so that remote pods cannot bypass them.
pub(crate) fn remote_namespaces(selector: &PodSelector, action: Action) -> Option<&LabelSelector> {
    match &selector.namespaces {
        Namespaces::Labelled(namespaces) => {
            Some(namespaces).filter(|selector| action != Action::Accept || selector.is_about(CLUSTER_LABEL))
        }
        // Only a NetworkPolicy names its namespace, and it only accepts.
        Namespaces::Named(_) => None,
    }
}

impl World {
    /// The label keys that policies need from other clusters. Cluster-wide policies come first, and namespaces share the rest.
    #[must_use]
    pub fn asked_labels(&self) -> LabelKeys {
        let [pods, namespaces] = self.wanted_keys().each_ref().map(fair_keys);
        LabelKeys { pods, namespaces }
    }

    /// The Namespaces whose policies need keys beyond [`Self::asked_labels`], if other clusters have pods.
    #[must_use]
    pub fn label_overflows(&self) -> Vec<Overflow> {
        if self.remote_pods().next().is_none() {
            return Vec::new();
        }
        let refused = self.wanted_keys().into_iter().flat_map(|wanted| {
            let asked = fair_keys(&wanted);
            wanted.into_iter().filter(move |(_, key)| !is_implicit(key) && !asked.contains(*key))
        });
        let message = format!(
            "some rules of its network policies deny pods of other clusters, because it has used up its share of the \
             {MAX_KEYS} label keys that those clusters answer; select on fewer keys"
        );
        Overflow::of_cluster("Namespace", refused.map(|(namespace, _)| (namespace, namespace)), &message)
    }

    /// The keys of pod labels and of namespace labels that policies select on, each with the policy's namespace.
    fn wanted_keys(&self) -> [BTreeSet<(&str, &str)>; 2] {
        let (mut pods, mut namespaces) = (BTreeSet::new(), BTreeSet::new());
        for (name, policy) in &self.policies {
            let owner = name.namespace.as_deref().unwrap_or_default();
            for (selector, action) in remote_selectors(policy) {
                pods.extend(selector.pods.demands().map(|demand| (owner, demand.name())));
                let demands = remote_namespaces(selector, action).into_iter().flat_map(LabelSelector::demands);
                namespaces.extend(demands.map(|demand| (owner, demand.name())));
            }
        }
        [pods, namespaces]
    }

    /// The number of pods per cluster whose selection depends on unknown labels.
    #[must_use]
    pub fn doubted(&self) -> BTreeMap<&str, usize> {
        let selectors: BTreeSet<(&PodSelector, Action)> = self.remote_selectors().collect();
        let fails_closed =
            |pod: &&RemotePod| selectors.iter().any(|(selector, action)| pod.is_selected(selector, *action).is_none());
        let mut doubted = BTreeMap::new();
        for pod in self.undescribed_pods().filter(fails_closed) {
            *doubted.entry(pod.name.cluster.as_deref().unwrap_or_default()).or_default() += 1;
        }
        doubted
    }

    /// Pods of other clusters.
    pub(crate) fn remote_pods(&self) -> impl Iterator<Item = &RemotePod> {
        self.remote.values().flat_map(BTreeMap::values)
    }

    /// Pods of other clusters, except those defined by local manifests, which take precedence.
    pub(crate) fn undescribed_pods(&self) -> impl Iterator<Item = &RemotePod> {
        self.remote_pods().filter(move |remote| {
            let described = self.pods.get(&PodName { cluster: None, ..remote.name.clone() });
            described.is_none_or(|pod| pod.host_network || !remote.addresses.is_subset(&pod.addresses))
        })
    }

    /// Finds the pod with this address in any cluster.
    #[must_use]
    pub fn name_at(&self, address: IpAddr) -> Option<&PodName> {
        let remote = || self.remote_pods().find(|pod| pod.addresses.contains(&address)).map(|pod| &pod.name);
        self.pod_at(address).or_else(remote)
    }

    /// The addresses and, if known, the node of a pod in any cluster.
    #[must_use]
    pub fn place_of(&self, name: &PodName) -> Option<(&BTreeSet<IpAddr>, Option<&str>)> {
        let here = self.pods.get(name).map(|pod| (&pod.addresses, pod.node.as_deref()));
        let remote = || self.remote_pods().find(|pod| pod.name == *name);
        here.or_else(|| remote().map(|pod| (&pod.addresses, Some(pod.node.as_str()))))
    }

    /// The peer selectors that apply to other clusters, with their rules' actions.
    fn remote_selectors(&self) -> impl Iterator<Item = (&PodSelector, Action)> {
        self.policies.values().flat_map(remote_selectors)
    }
}

fn remote_selectors(policy: &Policy) -> impl Iterator<Item = (&PodSelector, Action)> {
    let rules = [&policy.ingress, &policy.egress].into_iter().flatten().flatten();
    let peers = rules.flat_map(|rule| rule.peers.iter().flatten().map(move |peer| (peer, rule.action)));
    peers.filter_map(|(peer, action)| match peer {
        Peer::Pods(selector) if remote_namespaces(selector, action).is_some() => Some((selector, action)),
        _ => None,
    })
}

/// Chooses the keys that other clusters will answer, given each with the namespace that needs it.
fn fair_keys(wanted: &BTreeSet<(&str, &str)>) -> BTreeSet<String> {
    let cost = |key: &str| (key.len() + 1).max(MAX_KEY_BYTES / MAX_KEYS);
    let wanted = wanted.iter().copied().filter(|(_, key)| !is_implicit(key));
    let mut wanted = fair_order(wanted, |(namespace, key)| (*namespace, cost(key)));
    wanted.sort_by_key(|(namespace, _)| !namespace.is_empty());
    let (mut keys, mut room) = (BTreeSet::new(), MAX_KEY_BYTES);
    for (_, key) in wanted {
        if cost(key) <= room && keys.insert(key.to_owned()) {
            room -= cost(key);
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespaces_label_keys_do_not_displace_anothers() {
        let short = Vec::from_iter((0..500).map(|number| number.to_string()));
        let wanted =
            short.iter().map(|key| ("greedy", key.as_str())).chain([("shop", "example.com/tier"), ("", "zone")]);
        let mut accepted = LabelKeys::default();
        accepted.add(LabelKeys { pods: fair_keys(&wanted.collect()), ..LabelKeys::default() });
        assert!(accepted.pods.contains("example.com/tier") && accepted.pods.contains("zone"));
        assert_eq!(accepted.pods.len(), MAX_KEYS);
    }
}
