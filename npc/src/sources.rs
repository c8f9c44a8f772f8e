//! Merges objects from the API server, files and the mesh.
//!
//! The API server takes precedence over files. Addresses are combined from all sources, because the mesh learns pod addresses
//! first and is the only source of nodes' overlay addresses. A pod known only to the mesh keeps the labels it was attached
//! with. Remote pods are stored separately and never affect local pods of the same name. Only files, which have no notion of
//! clusters, may describe remote pods.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::IpAddr;

use meshwork_api::trust::LABEL_PREFIX;
use meshwork_wire::labels::LabelKeys;

use crate::manifest::Object;
use crate::mesh::{LocalNode, MeshNode};
use crate::node_sources::NodeSources;
use crate::policy::PolicyName;
use crate::remote::RemotePod;
use crate::world::{Node, Pod, PodName, World};

/// A source of objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The API server.
    Cluster,
    /// A directory of manifests.
    Files,
}

/// An object's kind and name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectName {
    /// A namespace.
    Namespace(String),
    /// A pod.
    Pod(PodName),
    /// A node.
    Node(String),
    /// A policy of any kind.
    Policy(PolicyName),
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Namespace(name) => write!(f, "namespace {name}"),
            Self::Pod(name) => write!(f, "pod {name}"),
            Self::Node(name) => write!(f, "node {name}"),
            Self::Policy(name) => write!(f, "policy {name}"),
        }
    }
}

/// The objects of each source, and their merged view.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// Everything but the pods.
    cluster: World,
    /// The API server's addresses for each of its pods. Merging changes no other field, so the rest is stored only in `world`.
    listed_pods: BTreeMap<PodName, Box<[IpAddr]>>,
    files: World,
    /// By the node's id.
    mesh: BTreeMap<String, MeshNode>,
    /// The owner of each address according to the mesh. Other sources may still list a previous owner.
    holders: HashMap<IpAddr, PodName>,
    /// The label keys requested from other clusters.
    asked: LabelKeys,
    /// The nodes that are both in the mesh and described by an object, by name.
    node_sources: BTreeMap<String, NodeSources>,
    world: World,
}

impl Sources {
    /// The merged view.
    #[must_use]
    pub fn world(&self) -> &World {
        &self.world
    }

    /// Applies egress policy in full to a pod's own node, from now on.
    pub fn restrict_node_egress(&mut self) {
        self.world.restrict_node_egress();
    }

    /// Inserts or replaces an object.
    pub fn put(&mut self, source: Source, object: Object) {
        let name = object.name();
        match (source, object) {
            (Source::Cluster, Object::Pod(name, Some(pod))) => {
                self.listed_pods.insert(name.clone(), pod.addresses.iter().copied().collect());
                self.world.pods.insert(name, pod);
            }
            (Source::Cluster, Object::Pod(name, None)) => _ = self.listed_pods.remove(&name),
            (_, object) => self.of(source).put(object),
        }
        self.merge(&name);
    }

    /// Removes an object.
    pub fn remove(&mut self, source: Source, name: &ObjectName) {
        match (source, name) {
            (Source::Cluster, ObjectName::Pod(name)) => _ = self.listed_pods.remove(name),
            _ => self.of(source).remove(name),
        }
        self.merge(name);
    }

    /// Replaces all objects of a source. `differences` names those that changed.
    pub fn replace(&mut self, source: Source, mut world: World, differences: &[ObjectName]) {
        if source == Source::Cluster {
            self.listed_pods.clear();
            for (name, pod) in std::mem::take(&mut world.pods) {
                self.put(source, Object::Pod(name, Some(pod)));
            }
        }
        *self.of(source) = world;
        differences.iter().for_each(|name| self.merge(name));
    }

    /// Replaces mesh nodes by id. A removed node is passed as an empty one.
    pub fn put_mesh_nodes(&mut self, nodes: impl IntoIterator<Item = (String, MeshNode)>) {
        let (mut pods, mut moved) = (BTreeSet::new(), BTreeSet::new());
        for (id, mut now) in nodes {
            if let Some(here) = &now.here {
                self.world.cluster.clone_from(&here.cluster);
            }
            self.put_remote(&id, std::mem::take(&mut now.remote), &mut moved);
            let before = self.mesh.insert(id, now.clone()).unwrap_or_default();
            if (&before.name, &before.addresses) != (&now.name, &now.addresses) {
                [&before, &now].iter().for_each(|node| self.merge(&ObjectName::Node(node.name.clone())));
            }
            self.update_holders(&before, &now, &mut pods, &mut moved);
        }
        let listed = self.listed_pods.iter().filter(|(_, addresses)| addresses.iter().any(|one| moved.contains(one)));
        pods.extend(listed.map(|(name, _)| name.clone()));
        let in_files = self.files.pods.iter().filter(|(_, pod)| !pod.addresses.is_disjoint(&moved));
        pods.extend(in_files.map(|(name, _)| name.clone()));
        pods.into_iter().for_each(|name| self.merge(&ObjectName::Pod(name)));
    }

    /// Replaces a node's remote pods, and adds the affected addresses to `moved`.
    fn put_remote(&mut self, id: &str, mut now: BTreeMap<String, RemotePod>, moved: &mut BTreeSet<IpAddr>) {
        let before = self.world.remote.remove(id).unwrap_or_default();
        for pod in before.values() {
            moved.extend(&pod.addresses);
            self.release_addresses(pod.addresses.iter(), &pod.name);
        }
        for (sandbox, pod) in &mut now {
            moved.extend(&pod.addresses);
            self.holders.extend(pod.addresses.iter().map(|address| (*address, pod.name.clone())));
            if let Some(before) = before.get(sandbox).filter(|before| before.name.has_same_name(&pod.name)) {
                pod.remember(before, &self.asked);
            }
        }
        if !now.is_empty() {
            self.world.remote.insert(id.to_owned(), now);
        }
    }

    /// Recomputes the label keys needed from other clusters, and discards all other remote labels.
    pub fn ask(&mut self) -> &LabelKeys {
        let asked = self.world.asked_labels();
        if asked != self.asked {
            self.world.remote.values_mut().flat_map(BTreeMap::values_mut).for_each(|pod| pod.forget_all_but(&asked));
            self.asked = asked;
        }
        &self.asked
    }

    /// The daemon's details for the local node.
    #[must_use]
    pub fn here(&self) -> Option<&LocalNode> {
        self.mesh.values().find_map(|node| node.here.as_ref())
    }

    /// The addresses that the daemon has reported for a pod of the local node.
    #[must_use]
    pub fn local_addresses(&self, pod: &PodName) -> Vec<IpAddr> {
        let pod = self.mesh.values().find(|node| node.here.is_some()).and_then(|node| node.pods.get(pod));
        pod.map(|pod| pod.addresses.iter().copied().collect()).unwrap_or_default()
    }

    /// Whether the daemon has reported these addresses for a pod.
    #[must_use]
    pub fn mesh_has(&self, pod: &PodName, addresses: &BTreeSet<IpAddr>) -> bool {
        // The index is faster, but has only one owner for a disputed address.
        addresses.iter().all(|address| self.holders.get(address) == Some(pod))
            || self.mesh.values().filter_map(|node| node.pods.get(pod)).any(|pod| addresses.is_subset(&pod.addresses))
    }

    /// Updates a node's address owners, and collects the affected pods and addresses.
    fn update_holders(
        &mut self,
        before: &MeshNode,
        now: &MeshNode,
        pods: &mut BTreeSet<PodName>,
        moved: &mut BTreeSet<IpAddr>,
    ) {
        let changed = |(name, _): &(&PodName, &Pod)| before.pods.get(*name) != now.pods.get(*name);
        for (name, pod) in before.pods.iter().filter(changed) {
            pods.insert(name.clone());
            moved.extend(&pod.addresses);
            self.release_addresses(pod.addresses.iter(), name);
        }
        for (name, pod) in now.pods.iter().filter(changed) {
            pods.insert(name.clone());
            moved.extend(&pod.addresses);
            self.holders.extend(pod.addresses.iter().map(|address| (*address, name.clone())));
        }
    }

    fn release_addresses<'a>(&mut self, addresses: impl Iterator<Item = &'a IpAddr>, pod: &PodName) {
        for address in addresses {
            if self.holders.get(address) == Some(pod) {
                self.holders.remove(address);
            }
        }
    }

    /// Whether a source contains a pod.
    #[must_use]
    pub fn tells_of(&self, source: Source, pod: &PodName) -> bool {
        match source {
            Source::Cluster => self.listed_pods.contains_key(pod),
            Source::Files => self.files.pods.contains_key(pod),
        }
    }

    fn of(&mut self, source: Source) -> &mut World {
        match source {
            Source::Cluster => &mut self.cluster,
            Source::Files => &mut self.files,
        }
    }

    /// Recomputes one merged object.
    fn merge(&mut self, name: &ObjectName) {
        let declared = [&self.cluster, &self.files];
        match name {
            ObjectName::Namespace(name) => {
                set(
                    &mut self.world.namespaces,
                    name,
                    declared.iter().find_map(|world| world.namespaces.get(name)).cloned(),
                );
            }
            ObjectName::Node(name) => {
                let in_mesh = || self.mesh.values().filter(|node| node.name == *name && !name.is_empty());
                let known = declared.iter().find_map(|world| world.nodes.get(name)).cloned();
                let overlay: BTreeSet<IpAddr> = in_mesh().flat_map(|node| &node.addresses).copied().collect();
                let host = known.as_ref().filter(|_| !overlay.is_empty()).map(|node| node.addresses.clone());
                let node = known.or_else(|| in_mesh().next().map(|_| Node::default())).map(|mut node| {
                    overlay.iter().for_each(|address| node.add_overlay_address(*address));
                    node
                });
                set(&mut self.world.nodes, name, node);
                self.set_node_sources(name, host.map(|host| NodeSources { host, overlay }));
            }
            ObjectName::Policy(name) => {
                let policy = declared.iter().find_map(|world| world.policies.get(name)).map(|written| {
                    let mut effective = written.clone();
                    self.node_sources.values().for_each(|node| node.apply(written, &mut effective));
                    effective
                });
                set(&mut self.world.policies, name, policy);
            }
            ObjectName::Pod(name) => self.merge_pod(name),
        }
    }

    /// Updates the policies for a node's addresses. A new node is added incrementally, because a list adds thousands.
    fn set_node_sources(&mut self, name: &String, sources: Option<NodeSources>) {
        let before = self.node_sources.remove(name);
        set(&mut self.node_sources, name, sources.clone());
        if let (None, Some(added)) = (&before, &sources) {
            for (name, effective) in &mut self.world.policies {
                if let Some(written) = [&self.cluster, &self.files].iter().find_map(|world| world.policies.get(name)) {
                    added.apply(written, effective);
                }
            }
        } else if before != sources {
            let names: Vec<_> = self.world.policies.keys().cloned().map(ObjectName::Policy).collect();
            names.iter().for_each(|name| self.merge(name));
        }
    }

    /// Recomputes the pods with this name. For pods known only to the mesh, each node is trusted for its own, the local node
    /// first, and different labels yield separate pods. If the API server names the pod's node, reports from other nodes are
    /// ignored.
    fn merge_pod(&mut self, name: &PodName) {
        let listed = self.listed_pods.get(name).zip(self.world.pods.get_mut(name)).map(|(addresses, merged)| Pod {
            addresses: addresses.iter().copied().collect(),
            ..std::mem::take(merged)
        });
        let is_of_files = listed.is_none() && self.files.pods.contains_key(name);
        let runs_on = listed.as_ref().and_then(|pod| pod.node.as_ref());
        let mut declared = listed.iter().chain(self.files.pods.get(name));
        let mut pods: Vec<Pod> = declared.next().cloned().into_iter().collect();
        let is_told = !pods.is_empty();
        let in_mesh = |here: bool| {
            let nodes = self.mesh.values().filter(move |node| node.here.is_some() == here);
            nodes.filter(move |node| runs_on.is_none_or(|its| *its == node.name)).filter_map(|node| node.pods.get(name))
        };
        let certified = |pod: &Pod| {
            Vec::from_iter(
                pod.labels
                    .iter()
                    .filter(|(key, _)| key.starts_with(LABEL_PREFIX))
                    .map(|(key, value)| (key.clone(), value.clone())),
            )
        };
        let certify = |pod: &mut Pod, labels| {
            pod.labels.retain(|key, _| !key.starts_with(LABEL_PREFIX));
            pod.labels.extend::<Vec<_>>(labels);
        };
        // A declared pod has the certified labels of the node that reports it.
        pods.iter_mut().for_each(|pod| {
            certify(pod, in_mesh(true).chain(in_mesh(false)).next().map(certified).unwrap_or_default());
        });
        let reported = in_mesh(true).chain(in_mesh(false)).map(|pod| (pod, true));
        for (pod, is_reported) in declared.map(|pod| (pod, false)).chain(reported) {
            let is_same = |known: &Pod| {
                if is_told { !is_reported || certified(known) == certified(pod) } else { known.labels == pod.labels }
            };
            match pods.iter_mut().find(|known| is_same(known)) {
                // A host-network pod has only its node's addresses.
                Some(known) if known.host_network => {}
                Some(known) => {
                    known.addresses.extend(&pod.addresses);
                    known.node = known.node.take().or_else(|| pod.node.clone());
                }
                None if is_told => {
                    let mut twin = Pod { addresses: pod.addresses.clone(), node: pod.node.clone(), ..pods[0].clone() };
                    certify(&mut twin, certified(pod));
                    pods.push(twin);
                }
                None => pods.push(pod.clone()),
            }
        }
        let is_it = |holder: &PodName| holder == name || is_of_files && holder.has_same_name(name);
        let mut place = 0;
        for mut pod in pods {
            if !pod.host_network {
                pod.addresses.retain(|address| self.holders.get(address).is_none_or(is_it));
            }
            self.world.pods.insert(name.numbered(place), pod);
            place += 1;
        }
        while self.world.pods.remove(&name.numbered(place)).is_some() {
            place += 1;
        }
    }
}

fn set<K: Ord + Clone, V>(map: &mut BTreeMap<K, V>, key: &K, value: Option<V>) {
    match value {
        Some(value) => drop(map.insert(key.clone(), value)),
        None => drop(map.remove(key)),
    }
}

impl Object {
    /// The object's kind and name.
    #[must_use]
    pub fn name(&self) -> ObjectName {
        match self {
            Self::Namespace(name, _) => ObjectName::Namespace(name.clone()),
            Self::Pod(name, _) => ObjectName::Pod(name.clone()),
            Self::Node(name, _) => ObjectName::Node(name.clone()),
            Self::Policy(name, _) => ObjectName::Policy(name.clone()),
        }
    }
}

impl World {
    /// Removes an object.
    pub fn remove(&mut self, name: &ObjectName) {
        match name {
            ObjectName::Namespace(name) => drop(self.namespaces.remove(name)),
            ObjectName::Pod(name) => drop(self.pods.remove(name)),
            ObjectName::Node(name) => drop(self.nodes.remove(name)),
            ObjectName::Policy(name) => drop(self.policies.remove(name)),
        }
    }

    /// The names of the objects that differ in `other`.
    #[must_use]
    pub fn differences(&self, other: &Self) -> Vec<ObjectName> {
        let namespaces = differing(&self.namespaces, &other.namespaces).map(ObjectName::Namespace);
        let nodes = differing(&self.nodes, &other.nodes).map(ObjectName::Node);
        let pods = differing(&self.pods, &other.pods).map(ObjectName::Pod);
        let policies = differing(&self.policies, &other.policies).map(ObjectName::Policy);
        namespaces.chain(nodes).chain(pods).chain(policies).collect()
    }
}

fn differing<'a, K: Ord + Clone, V: PartialEq>(
    one: &'a BTreeMap<K, V>,
    other: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = K> {
    let changed = one.iter().filter(|(key, value)| other.get(*key) != Some(*value)).map(|(key, _)| key);
    changed.chain(other.keys().filter(|key| !one.contains_key(*key))).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::PartlyKnown;

    fn name(name: &str) -> PodName {
        PodName { cluster: None, namespace: "shop".to_owned(), name: name.to_owned() }
    }

    fn pod(label: &str, address: [u8; 4]) -> Pod {
        let labels = [("app".to_owned(), label.to_owned())].into();
        Pod { labels, addresses: [IpAddr::from(address)].into(), ..Pod::default() }
    }

    #[test]
    fn a_pod_has_the_labels_of_the_first_source_and_the_addresses_of_all() {
        let mut sources = Sources::default();
        let pods = [(name("web"), pod("attached", [10, 32, 0, 2]))].into();
        let addresses = [IpAddr::from([10, 32, 0, 1])].into();
        let node = MeshNode { name: "h1".to_owned(), addresses, pods, ..MeshNode::default() };
        sources.put_mesh_nodes([("1".to_owned(), node)]);
        assert_eq!(sources.world().nodes["h1"].addresses.len(), 1);
        assert_eq!(sources.world().pods[&name("web")].labels["app"], "attached");
        let listed = Pod { addresses: BTreeSet::new(), ..pod("listed", [0; 4]) };
        sources.put(Source::Cluster, Object::Pod(name("web"), Some(listed)));
        let both = &sources.world().pods[&name("web")];
        assert_eq!((both.labels["app"].as_str(), both.addresses.len()), ("listed", 1));
        sources.remove(Source::Cluster, &ObjectName::Pod(name("web")));
        assert_eq!(sources.world().pods[&name("web")].labels["app"], "attached");
        sources.put_mesh_nodes([("1".to_owned(), MeshNode::default())]);
        assert!(sources.world().pods.is_empty() && sources.world().nodes.is_empty());
    }

    #[test]
    fn a_node_cannot_override_another_nodes_pods() {
        let node = |here: bool, label: &str, address: [u8; 4]| MeshNode {
            here: here.then(LocalNode::default),
            pods: [(name("web"), pod(label, address))].into(),
            ..MeshNode::default()
        };
        let mut sources = Sources::default();
        let nodes = [("1", node(false, "posing", [10, 32, 0, 2])), ("2", node(true, "web", [10, 32, 4, 2]))];
        sources.put_mesh_nodes(nodes.map(|(id, node)| (id.to_owned(), node)));
        let labels = |sources: &Sources| {
            let pods = sources.world().pods.iter();
            pods.map(|(name, pod)| (name.to_string(), pod.labels["app"].clone())).collect::<Vec<_>>()
        };
        let entry = |name: &str, label: &str| (name.to_owned(), label.to_owned());
        assert_eq!(labels(&sources), [entry("shop/web", "web"), entry("shop/web@2", "posing")]);
        assert!(sources.world().pods.values().all(|pod| pod.addresses.len() == 1));
        sources.put_mesh_nodes([("1".to_owned(), MeshNode::default())]);
        assert_eq!(labels(&sources), [entry("shop/web", "web")]);
    }

    #[test]
    fn a_pod_is_removed_with_its_last_source() {
        let mut sources = Sources::default();
        let namespace = |name: &str| Object::Namespace(name.to_owned(), [("from".to_owned(), name.to_owned())].into());
        let mut files = World::default();
        files.put(namespace("shop"));
        files.put(namespace("bank"));
        let differences = World::default().differences(&files);
        sources.replace(Source::Files, files.clone(), &differences);
        sources.put(Source::Cluster, namespace("shop"));
        sources.replace(Source::Files, World::default(), &files.differences(&World::default()));
        assert_eq!(sources.world().namespaces.keys().collect::<Vec<_>>(), ["shop"]);
    }

    #[test]
    fn the_mesh_decides_address_ownership() {
        let mut sources = Sources::default();
        let address = [10, 32, 0, 2];
        sources.put(Source::Files, Object::Pod(name("web"), Some(pod("web", address))));
        let other = MeshNode { pods: [(name("other"), pod("other", address))].into(), ..MeshNode::default() };
        sources.put_mesh_nodes([("1".to_owned(), other)]);
        let held = |sources: &Sources| sources.world().pods[&name("web")].addresses.len();
        assert_eq!(held(&sources), 0, "who had it before has it no more");
        sources.put_mesh_nodes([("1".to_owned(), MeshNode::default())]);
        assert_eq!(held(&sources), 1);
    }

    #[test]
    fn a_listed_pod_takes_addresses_only_from_its_node() {
        let node = |called: &str, address: [u8; 4]| MeshNode {
            name: called.to_owned(),
            pods: [(name("web"), pod("attached", address))].into(),
            ..MeshNode::default()
        };
        let mut sources = Sources::default();
        let nodes = [("1", node("h1", [10, 32, 0, 2])), ("2", node("h2", [10, 32, 4, 2]))];
        sources.put_mesh_nodes(nodes.map(|(id, node)| (id.to_owned(), node)));
        let mut list = |node: Option<&str>| {
            let listed = Pod { addresses: BTreeSet::new(), node: node.map(str::to_owned), ..pod("web", [0; 4]) };
            sources.put(Source::Cluster, Object::Pod(name("web"), Some(listed)));
            sources.world().pods[&name("web")].addresses.clone()
        };
        assert_eq!(list(Some("h2")), [IpAddr::from([10, 32, 4, 2])].into(), "the other one poses");
        assert_eq!(list(None).len(), 2, "its node is unknown");
    }

    /// The node of another cluster that has one pod.
    fn remote_node(called: &str, labels: PartlyKnown) -> [(String, MeshNode); 1] {
        let pod = RemotePod {
            name: PodName { cluster: Some("b".to_owned()), ..name(called) },
            node: "h2".to_owned(),
            addresses: [IpAddr::from([10, 32, 0, 2])].into(),
            labels,
            namespace: PartlyKnown::new(),
        };
        [("2".to_owned(), MeshNode { remote: [("0abc".to_owned(), pod)].into(), ..MeshNode::default() })]
    }

    #[test]
    fn a_file_can_describe_a_remote_cluster_pod() {
        let mut sources = Sources::default();
        let told = || Object::Pod(name("web"), Some(pod("web", [10, 32, 0, 2])));
        let held = |sources: &Sources| sources.world().pods[&name("web")].addresses.len();
        sources.put(Source::Files, told());
        sources.put_mesh_nodes(remote_node("web", PartlyKnown::new()));
        assert_eq!(held(&sources), 1);
        assert_eq!(sources.world().undescribed_pods().count(), 0, "its labels are known");
        sources.put_mesh_nodes(remote_node("other", PartlyKnown::new()));
        assert_eq!((held(&sources), sources.world().undescribed_pods().count()), (0, 1));
        sources.put_mesh_nodes(remote_node("web", PartlyKnown::new()));
        sources.put(Source::Cluster, told());
        assert_eq!(held(&sources), 0, "the API server tells of its own cluster alone");
    }

    #[test]
    fn cached_labels_apply_only_to_the_same_pod() {
        let mut sources = Sources::default();
        sources.asked.pods.insert("app".to_owned());
        sources.put_mesh_nodes(remote_node("web", [("app".to_owned(), Some("web".to_owned()))].into()));
        let mut known = |called: &str| {
            sources.put_mesh_nodes(remote_node(called, PartlyKnown::new()));
            sources.world().remote["2"]["0abc"].labels.len()
        };
        assert_eq!([known("web"), known("other")], [1, 0]);
    }
}
