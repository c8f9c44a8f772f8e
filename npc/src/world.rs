//! The input to policy evaluation: a snapshot of namespaces, pods, nodes and policies.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::IpAddr;

use crate::labels::{LabelSelector, Labels};
use crate::policy::{Namespaces, PodSelector, Policy, PolicyName, Protocol};
use crate::remote::RemotePod;

/// A fully qualified pod name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PodName {
    /// `None` for the local cluster.
    pub cluster: Option<String>,
    /// The namespace.
    pub namespace: String,
    /// The object name.
    pub name: String,
}

impl PodName {
    /// The IP address that an end of a query stands for.
    pub(crate) fn as_address(&self) -> Option<IpAddr> {
        (self.cluster.is_none() && self.namespace.is_empty()).then(|| self.name.parse().ok())?
    }

    /// Whether the namespace and name are equal, ignoring the cluster.
    pub(crate) fn has_same_name(&self, other: &Self) -> bool {
        (&self.namespace, &self.name) == (&other.namespace, &other.name)
    }
}

impl fmt::Display for PodName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.as_address().is_some() {
            return f.write_str(&self.name);
        }
        let cluster = self.cluster.iter().map(|cluster| format!("{cluster}/")).collect::<String>();
        write!(f, "{cluster}{}/{}", self.namespace, self.name)
    }
}

/// A pod that has not terminated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pod {
    /// Its labels.
    pub labels: Labels,
    /// Its addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// Its named container ports.
    pub ports: Vec<NamedPort>,
    /// Its node, if known.
    pub node: Option<String>,
    /// It has the addresses of its node, and no policy selects it.
    pub host_network: bool,
}

/// A named container port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamedPort {
    /// Its name.
    pub name: String,
    /// Its protocol.
    pub protocol: Protocol,
    /// Its number.
    pub port: u16,
}

/// A node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Node {
    /// Its labels. Keys that start with `overlay ` are internal, and mark overlay addresses.
    pub labels: Labels,
    /// Its addresses.
    pub addresses: BTreeSet<IpAddr>,
}

impl Node {
    /// Adds an overlay address. It is marked in the labels, because a new field would break this released struct.
    pub(crate) fn add_overlay_address(&mut self, address: IpAddr) {
        self.addresses.insert(address);
        self.labels.insert(overlay_marker(address), String::new());
    }

    /// The addresses in the pod range.
    pub(crate) fn overlay_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().copied().filter(|address| self.labels.contains_key(&overlay_marker(*address)))
    }

    /// The addresses of the Node object, without those in the pod range.
    pub(crate) fn host_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().copied().filter(|address| !self.labels.contains_key(&overlay_marker(*address)))
    }
}

/// Not a valid label key, so no Node object can have it.
fn overlay_marker(address: IpAddr) -> String {
    format!("overlay {address}")
}

/// A snapshot of all objects that affect policy evaluation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct World {
    /// Name of the local cluster.
    pub cluster: String,
    /// Pods of other clusters, by the ids of their nodes and sandboxes.
    pub remote: BTreeMap<String, BTreeMap<String, RemotePod>>,
    /// Labels of namespaces.
    pub namespaces: BTreeMap<String, Labels>,
    /// Pods that have not terminated.
    pub pods: BTreeMap<PodName, Pod>,
    /// Nodes.
    pub nodes: BTreeMap<String, Node>,
    /// Policies of all kinds.
    pub policies: BTreeMap<PolicyName, Policy>,
}

/// The implicit label with a namespace's name.
pub(crate) const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// The implicit namespace label with the cluster's name. Accept rules that do not use it match only the local cluster.
pub(crate) const CLUSTER_LABEL: &str = "meshwork/cluster";

impl World {
    /// The labels of a local namespace. An unknown namespace has only the implicit labels.
    #[must_use]
    pub fn namespace_labels(&self, name: &str) -> Labels {
        let mut labels = self.namespaces.get(name).cloned().unwrap_or_default();
        labels.insert(NAME_LABEL.to_owned(), name.to_owned());
        labels.insert(CLUSTER_LABEL.to_owned(), self.cluster.clone());
        labels
    }

    /// Whether a selector matches a pod of the local cluster. [`Index`] is faster for many pods.
    #[must_use]
    pub fn selects(&self, selector: &PodSelector, name: &PodName, pod: &Pod) -> bool {
        let there = match &selector.namespaces {
            Namespaces::Named(namespace) => *namespace == name.namespace,
            Namespaces::Labelled(labels) => labels.selects(&self.namespace_labels(&name.namespace)),
        };
        !pod.host_network && there && selector.pods.selects(&pod.labels)
    }

    /// Finds the pod with this address in the local cluster.
    #[must_use]
    pub fn pod_at(&self, address: IpAddr) -> Option<&PodName> {
        let holds = |pod: &Pod| !pod.host_network && pod.addresses.contains(&address);
        self.pods.iter().find(|(_, pod)| holds(pod)).map(|(name, _)| name)
    }

    /// The node that has an address.
    #[must_use]
    pub fn node_at(&self, address: IpAddr) -> Option<&str> {
        self.nodes.iter().find(|(_, node)| node.addresses.contains(&address)).map(|(name, _)| name.as_str())
    }
}

/// Indexes the local cluster's pods by namespace and label.
#[derive(Debug)]
pub(crate) struct Index<'a> {
    world: &'a World,
    by_namespace: HashMap<&'a str, Vec<Entry<'a>>>,
    by_label: HashMap<(&'a str, &'a str), Vec<Entry<'a>>>,
    namespace_labels: HashMap<&'a str, Labels>,
    /// Pods of other clusters, collected on first use.
    remote: OnceCell<Vec<&'a RemotePod>>,
}

type Entry<'a> = (&'a PodName, &'a Pod);

impl<'a> Index<'a> {
    /// Indexes all selectable pods.
    pub(crate) fn new(world: &'a World) -> Self {
        Self::of(world, |_| true)
    }

    /// Indexes the pods for which `wanted` is true.
    pub(crate) fn of(world: &'a World, wanted: impl Fn(&PodName) -> bool) -> Self {
        let mut index = Self {
            world,
            by_namespace: HashMap::new(),
            by_label: HashMap::new(),
            namespace_labels: HashMap::new(),
            remote: OnceCell::new(),
        };
        for entry @ (name, pod) in world.pods.iter().filter(|(name, pod)| !pod.host_network && wanted(name)) {
            index.by_namespace.entry(&name.namespace).or_default().push(entry);
            for (label, value) in &pod.labels {
                index.by_label.entry((label, value)).or_default().push(entry);
            }
        }
        let labels = index.by_namespace.keys().map(|name| (*name, world.namespace_labels(name)));
        index.namespace_labels = labels.collect();
        index
    }

    /// The matching pods, in arbitrary order.
    pub(crate) fn select(&self, selector: &PodSelector) -> impl Iterator<Item = Entry<'a>> {
        let places = self.places(&selector.namespaces);
        let labelled = selector.pods.certain().map(|label| self.by_label.get(&label).map_or(&[][..], Vec::as_slice));
        let there: usize = places.iter().map(|(_, pods)| pods.len()).sum();
        let narrow = labelled.filter(|pods| pods.len() < there);
        let names: BTreeSet<&str> = places.iter().map(|(name, _)| *name).collect();
        let candidates: Vec<Entry<'a>> = match narrow {
            Some(pods) => pods.iter().filter(|(name, _)| names.contains(name.namespace.as_str())).copied().collect(),
            None => places.into_iter().flat_map(|(_, pods)| pods.iter().copied()).collect(),
        };
        let pods = selector.pods.clone();
        candidates.into_iter().filter(move |(_, pod)| pods.selects(&pod.labels))
    }

    /// Pods of other clusters. They are not indexed, because few selectors apply to them.
    pub(crate) fn remote(&self) -> impl Iterator<Item = &'a RemotePod> {
        self.remote.get_or_init(|| self.world.undescribed_pods().collect()).iter().copied()
    }

    /// Nodes that are selected.
    pub(crate) fn nodes(&self, selector: &LabelSelector) -> impl Iterator<Item = &'a Node> {
        self.world.nodes.values().filter(|node| selector.selects(&node.labels))
    }

    fn places(&self, namespaces: &Namespaces) -> Vec<(&'a str, &[Entry<'a>])> {
        let pods = |name: &'a str| self.by_namespace.get(name).map(|pods| (name, pods.as_slice()));
        match namespaces {
            Namespaces::Named(name) => {
                let found = self.by_namespace.get_key_value(name.as_str());
                found.map(|(name, pods)| (*name, pods.as_slice())).into_iter().collect()
            }
            Namespaces::Labelled(selector) => {
                let selected = self.namespace_labels.iter().filter(|(_, labels)| selector.selects(labels));
                selected.filter_map(|(name, _)| pods(name)).collect()
            }
        }
    }
}
