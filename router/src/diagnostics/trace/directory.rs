//! Finds the pods, nodes and Services that a trace names. No I/O.

use std::net::IpAddr;

use meshwork_api::model::{Peer, PeerName, PeerState};
use meshwork_api::policy::NodePods;
use meshwork_api::service::SharedService;

/// A pod or a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// For example `pod shop/web`.
    pub(super) label: String,
    pub(super) node: PeerName,
    /// `None` for a node.
    pub(super) namespace: Option<String>,
    pub(super) addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Destination {
    /// In any family.
    Addresses(Vec<IpAddr>),
    Name(DnsName),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DnsName {
    pub(super) name: String,
    /// Whether it was given as `NAMESPACE/NAME`.
    pub(super) is_service: bool,
}

impl DnsName {
    pub(super) fn new(text: &str) -> Self {
        match text.split_once('/') {
            Some((namespace, name)) => Self { name: format!("{name}.{namespace}"), is_service: true },
            None => Self { name: text.to_owned(), is_service: false },
        }
    }
}

/// Lower is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_remote: bool,
    is_node: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("several pods or nodes are named {0}; use CLUSTER/NAMESPACE/NAME or an address")]
pub(crate) struct Ambiguous(String);

pub(super) struct Directory {
    /// This node first.
    pub(super) nodes: Vec<NodePods>,
    pub(super) peers: Vec<Peer>,
    pub(super) services: Vec<SharedService>,
}

impl Directory {
    /// Omits removed peers, whose names and addresses may belong to rebuilt hosts.
    pub(super) fn new(mut nodes: Vec<NodePods>, mut peers: Vec<Peer>, services: Vec<SharedService>) -> Self {
        let removed: Vec<_> =
            peers.extract_if(.., |peer| peer.state == PeerState::Removed).map(|peer| peer.id).collect();
        nodes.retain(|node| !removed.contains(&node.node.id));
        Self { nodes, peers, services }
    }

    /// This node's cluster takes precedence over others, and then pods over nodes.
    pub(super) fn endpoint(&self, name: &str) -> Result<Option<Endpoint>, Ambiguous> {
        if let Ok(address) = name.parse() {
            return Ok(self.holder(address));
        }
        let found = self.matches(name);
        match found.as_slice() {
            [(first, _), (second, _), ..] if first == second => Err(Ambiguous(name.to_owned())),
            _ => Ok(found.into_iter().next().map(|(_, endpoint)| endpoint)),
        }
    }

    /// Whether pods or nodes have this name, but only in other clusters.
    pub(super) fn is_only_remote(&self, name: &str) -> bool {
        self.matches(name).first().is_some_and(|(rank, _)| rank.is_remote)
    }

    /// The best match first.
    fn matches(&self, name: &str) -> Vec<(Rank, Endpoint)> {
        let own_cluster = self.nodes.first().map(|own| &own.cluster);
        let mut found = Vec::new();
        for node in &self.nodes {
            let is_remote = Some(&node.cluster) != own_cluster;
            for (index, pod) in node.pods.iter().enumerate() {
                let whole = [&pod.pod.name, &pod.pod.namespace, &node.cluster];
                if name.rsplit('/').eq(whole.into_iter().take(name.split('/').count())) {
                    found.push((Rank { is_remote, is_node: false }, pod_endpoint(node, index)));
                }
            }
            if node.node.nickname == name {
                found.push((Rank { is_remote, is_node: true }, node_endpoint(node)));
            }
        }
        found.sort_by_key(|(rank, _)| *rank);
        // A pod with several interfaces is listed once for each.
        found.dedup_by(|(_, one), (_, other)| (&one.label, &one.node) == (&other.label, &other.node));
        found
    }

    /// A Service of this node's cluster takes precedence over the pods and nodes of others. The directory knows only
    /// exported Services, so `is_cluster_service` says whether the cluster zone has the name.
    pub(super) fn destination(&self, name: &str, is_cluster_service: bool) -> Result<Destination, Ambiguous> {
        if let Ok(address) = name.parse() {
            return Ok(Destination::Addresses(vec![address]));
        }
        let key = name.split_once('/');
        let exported = self.services.iter().find(|service| key == Some((&service.namespace, &service.name)));
        let is_exported_here =
            exported.zip(self.nodes.first()).is_some_and(|(service, own)| service.clusters.contains(&own.cluster));
        let prefers_service = (is_cluster_service || is_exported_here) && self.is_only_remote(name);
        if !prefers_service && let Some(endpoint) = self.endpoint(name)? {
            return Ok(Destination::Addresses(endpoint.addresses));
        }
        Ok(match exported.filter(|service| !service.headless) {
            Some(service) => Destination::Addresses(service.addresses.clone()),
            None => Destination::Name(DnsName::new(name)),
        })
    }

    /// The pod or node with this address. An underlay address counts only if no other node has it.
    pub(super) fn holder(&self, address: IpAddr) -> Option<Endpoint> {
        let in_overlay = self.nodes.iter().find_map(|node| {
            let pod = node.pods.iter().position(|pod| pod.addresses.contains(&address));
            pod.map(|index| pod_endpoint(node, index))
                .or_else(|| node.overlay.contains(&address).then(|| node_endpoint(node)))
        });
        in_overlay.or_else(|| {
            let mut hosts = self.peers.iter().filter(|peer| peer.endpoints.iter().any(|end| end.ip() == address));
            let host = hosts.next().filter(|_| hosts.next().is_none())?;
            self.nodes.iter().find(|node| node.node.id == host.id).map(node_endpoint)
        })
    }

    pub(super) fn is_in_own_cluster(&self, node: &PeerName) -> bool {
        let cluster = self.nodes.iter().find(|known| known.node.id == node.id).map(|known| &known.cluster);
        cluster == self.nodes.first().map(|own| &own.cluster)
    }

    /// `NAMESPACE/NAME` of the exported Service with this address.
    pub(super) fn service(&self, address: IpAddr) -> Option<String> {
        let service = self.services.iter().find(|service| service.addresses.contains(&address))?;
        Some(format!("{}/{}", service.namespace, service.name))
    }
}

fn pod_endpoint(node: &NodePods, index: usize) -> Endpoint {
    let pod = &node.pods[index];
    let label = match (pod.pod.namespace.as_str(), pod.pod.name.as_str()) {
        (_, "") => format!("pod {:.12}", pod.sandbox),
        ("", name) => format!("pod {name}"),
        (namespace, name) => format!("pod {namespace}/{name}"),
    };
    Endpoint {
        label,
        node: node.node.clone(),
        namespace: Some(pod.pod.namespace.clone()),
        addresses: pod.addresses.clone(),
    }
}

fn node_endpoint(node: &NodePods) -> Endpoint {
    let label = format!("node {}", node.node.nickname);
    Endpoint { label, node: node.node.clone(), namespace: None, addresses: node.overlay.clone() }
}

#[cfg(test)]
mod tests {
    use meshwork_api::model::PodIdentity;
    use meshwork_api::policy::MeshPod;
    use meshwork_wire::PeerId;

    use super::*;

    fn node(number: u8, cluster: &str, pods: &[(&str, &str)]) -> NodePods {
        let pod = |(index, (namespace, name)): (u8, &(&str, &str))| MeshPod {
            sandbox: format!("{number}-{index}"),
            pod: PodIdentity { namespace: (*namespace).into(), name: (*name).into(), ..PodIdentity::default() },
            addresses: vec![[10, number, 0, index].into()],
            known: Default::default(),
        };
        NodePods {
            node: PeerName { id: PeerId([number; 16]), nickname: format!("h{number}") },
            cluster: cluster.into(),
            overlay: vec![[10, number, 0, 1].into()],
            pods: (2..).zip(pods).map(pod).collect(),
            asked: Default::default(),
        }
    }

    #[test]
    fn names_resolve_to_the_nearest_match() {
        let nodes = vec![
            node(1, "a", &[("shop", "web"), ("shop", "db")]),
            node(2, "a", &[("blog", "web")]),
            node(3, "b", &[("shop", "db"), ("shop", "cache")]),
        ];
        let directory = Directory { nodes, peers: Vec::new(), services: Vec::new() };
        let node_of = |name| directory.endpoint(name).unwrap().map(|found| found.node.nickname);
        for (name, node) in
            [("db", "h1"), ("b/shop/db", "h3"), ("cache", "h3"), ("blog/web", "h2"), ("h2", "h2"), ("10.3.0.2", "h3")]
        {
            assert_eq!(node_of(name).as_deref(), Some(node), "{name}");
        }
        assert_eq!([node_of("x/a/shop/db"), node_of("10.9.0.2"), node_of("")], [None, None, None]);
        assert!(directory.endpoint("web").is_err());
        assert_eq!([1, 2].map(|index| directory.is_in_own_cluster(&directory.nodes[index].node)), [true, false]);
        let service = DnsName { name: "api.shop".into(), is_service: true };
        assert_eq!(directory.destination("shop/api", false), Ok(Destination::Name(service)));
    }

    #[test]
    fn local_nodes_and_services_outrank_remote_pods() {
        let remote = node(3, "b", &[("shop", "h1"), ("shop", "api"), ("shop", "db"), ("shop", "cache")]);
        let exported = |name: &str, cluster: &str| SharedService {
            namespace: "shop".into(),
            name: name.into(),
            headless: false,
            addresses: vec![[240, 64, 0, 1].into()],
            ports: Vec::new(),
            clusters: vec![cluster.into()],
            endpoints: Vec::new(),
            conflicts: Vec::new(),
        };
        let (nodes, services) = (vec![node(1, "a", &[]), remote], vec![exported("api", "a"), exported("cache", "b")]);
        let directory = Directory { nodes, peers: Vec::new(), services };
        for (name, address) in [
            ("h1", [10, 1, 0, 1]),
            ("shop/api", [240, 64, 0, 1]),
            ("b/shop/api", [10, 3, 0, 3]),
            ("shop/db", [10, 3, 0, 4]),
            ("shop/cache", [10, 3, 0, 5]),
        ] {
            assert_eq!(directory.destination(name, false), Ok(Destination::Addresses(vec![address.into()])), "{name}");
        }
        assert_eq!(directory.destination("shop/db", true), Ok(Destination::Name(DnsName::new("shop/db"))));
    }
}
