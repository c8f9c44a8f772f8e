//! Egress policy for a pod's own node, which is exempt from NetworkPolicy unless the world restricts it.
//!
//! The node's DNS server answers in place of the cluster's DNS pods, so a rule that matches those also matches it. Queries
//! have chains of their own, because their destination is not translated to such a pod's address.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use ipnet::IpNet;

use crate::compile::matches_port;
use crate::decide::{Connection, GATEWAYS};
use crate::policy::{Action, Peer, Protocol, Rule};
use crate::ruleset::{Members, Ruleset, Set};
use crate::world::{NamedPort, Node, Pod, PodName, World};

/// Marks a restricted [`World`] among its namespaces, and a restricted [`Ruleset`] among its sets, because a new field would
/// break these released structs. It is not a valid namespace name.
const MARKER: &str = "node_egress_restricted";

/// A name for [`crate::ruleset::PeerMatch::In`] that has no set. It matches the untracked packets to port 53 of this host, which
/// is how queries reach both the node's DNS server and NodeLocal DNSCache.
pub(crate) const NODE_DNS: &str = "node_dns";

pub(crate) const DNS_PORT: u16 = 53;

/// The default addresses of the node's DNS server.
const DNS_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(169, 254, 67, 53)), IpAddr::V6(Ipv6Addr::new(0xfd4d, 0x6573, 0x6877, 0, 0, 0, 0, 0x53))];

const DNS_NAMESPACE: &str = "kube-system";
const DNS_LABEL: &str = "k8s-app";
const DNS_APPS: [&str; 2] = ["kube-dns", "coredns"];

/// Addresses that lead a pod to its own node, whatever the node's are: the link-local gateways and the DNS server's.
static LOCAL_ONLY: LazyLock<[IpNet; 4]> = LazyLock::new(|| {
    let link_local = IpNet::new_assert(GATEWAYS[1], 10).trunc();
    [GATEWAYS[0].into(), link_local, DNS_ADDRESSES[0].into(), DNS_ADDRESSES[1].into()]
});

/// A DNS pod as kubeadm creates it. With it, rules keep working after the real ones have been scaled to zero.
static USUAL_DNS_POD: LazyLock<(PodName, Pod)> = LazyLock::new(|| {
    let port = |(name, protocol): (&str, _)| NamedPort { name: name.to_owned(), protocol, port: DNS_PORT };
    let ports = [("dns", Protocol::Udp), ("dns-tcp", Protocol::Tcp)].map(port).into();
    let labels = [(DNS_LABEL.to_owned(), DNS_APPS[0].to_owned())].into();
    let name = PodName { cluster: None, namespace: DNS_NAMESPACE.to_owned(), name: String::new() };
    (name, Pod { labels, ports, ..Pod::default() })
});

impl World {
    pub(crate) fn restrict_node_egress(&mut self) {
        self.namespaces.entry(MARKER.to_owned()).or_default();
    }

    /// Whether egress policy applies in full to a pod's own node, including its DNS server.
    #[must_use]
    pub fn restricts_node_egress(&self) -> bool {
        self.namespaces.contains_key(MARKER)
    }
}

impl Ruleset {
    pub(crate) fn restrict_node_egress(&mut self) {
        self.sets.insert(MARKER.to_owned(), Set { v6: false, members: Members::Addresses(BTreeSet::new()) });
    }

    pub(crate) fn restricts_node_egress(&self) -> bool {
        self.sets.contains_key(MARKER)
    }
}

impl Connection {
    /// The protocol, if this is a query to the node's DNS server.
    pub(crate) fn node_dns_protocol(&self) -> Option<Protocol> {
        let (protocol, port) = self.service?;
        (port == DNS_PORT && protocol != Protocol::Sctp && DNS_ADDRESSES.contains(&self.to)).then_some(protocol)
    }
}

/// Matches egress rules against one restricted node.
pub(crate) struct NodeEgress<'a> {
    world: &'a World,
    /// The pods in whose place its DNS server answers.
    pods: Vec<(&'a PodName, &'a Pod)>,
    /// The node's addresses in the pod range, which stand in for those of missing pods.
    substitutes: Vec<IpAddr>,
    host: Vec<IpAddr>,
}

impl<'a> NodeEgress<'a> {
    /// `None` unless the world restricts egress to nodes.
    pub(crate) fn new(world: &'a World, node: Option<&Node>) -> Option<Self> {
        if !world.restricts_node_egress() {
            return None;
        }
        let usual = &*USUAL_DNS_POD;
        let in_namespace = world.pods.range(&usual.0..).take_while(|(name, _)| name.namespace == DNS_NAMESPACE);
        let is_dns = |pod: &Pod| pod.labels.get(DNS_LABEL).is_some_and(|app| DNS_APPS.contains(&app.as_str()));
        let mut pods = Vec::from_iter(
            in_namespace.filter(|(_, pod)| is_dns(pod) && !pod.host_network && !pod.addresses.is_empty()),
        );
        let substitutes = node.filter(|_| pods.is_empty()).into_iter().flat_map(Node::overlay_addresses).collect();
        if pods.is_empty() {
            pods.push((&usual.0, &usual.1));
        }
        Some(Self { world, pods, substitutes, host: node.into_iter().flat_map(Node::host_addresses).collect() })
    }

    /// The rule as it applies to the destination address of a query, or of any other packet.
    pub(crate) fn by_address(&self, rule: &Rule, is_query: bool) -> Rule {
        let mut rule = rule.clone();
        let accepts = rule.action == Action::Accept;
        if let Some(peers) = &mut rule.peers {
            // A range that denies link-local or Service addresses does not deny the DNS pods either.
            let is_kept = |network: &IpNet| accepts || network.prefix_len() == network.max_prefix_len();
            peers.retain(|peer| !is_query || matches!(peer, Peer::Block { network, .. } if is_kept(network)));
            peers.iter_mut().filter(|_| accepts).for_each(|peer| self.except_local(peer));
        }
        rule
    }

    /// The node's services answer at [`LOCAL_ONLY`] too, so a block for the internet must not include these.
    fn except_local(&self, peer: &mut Peer) {
        let covers_host = self.host.iter().any(|address| peer.covers(*address));
        let Peer::Block { network, except } = peer else { return };
        let is_specific = network.prefix_len() >= if network.addr().is_ipv4() { 16 } else { 10 };
        if !(covers_host || is_specific || self.host.is_empty() && except.is_empty()) {
            except.extend(LOCAL_ONLY.iter().filter(|local| network.contains(*local)));
        }
    }

    /// The protocols of the queries that an egress rule matches.
    pub(crate) fn protocols(&self, rule: &Rule) -> BTreeSet<Protocol> {
        let is_peer = |(name, pod): &&(&PodName, &Pod)| {
            let matches = |peer: &Peer| match peer {
                Peer::Pods(selector) => self.world.selects(selector, name, pod),
                Peer::Block { .. } => {
                    pod.addresses.iter().chain(&self.substitutes).any(|address| peer.covers(*address))
                }
                Peer::Nodes(_) => false,
            };
            rule.peers.as_ref().is_none_or(|peers| peers.iter().any(matches))
        };
        // Some distributions let CoreDNS listen on an unprivileged port, which rules then name.
        let ports =
            self.pods.iter().filter(is_peer).flat_map(|(_, pod)| pod.ports.iter().chain(&USUAL_DNS_POD.1.ports));
        let ports = ports.filter(|port| port.port == DNS_PORT || port.name.starts_with("dns"));
        let is_matched =
            |port: &&NamedPort| rule.ports.as_ref().is_none_or(|all| all.iter().any(|ports| matches_port(ports, port)));
        ports.filter(is_matched).map(|port| port.protocol).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::manifest::{Object, read};
    use crate::{EvaluationMode, MeshNode, Source, Sources, compile, decide};

    /// Whether a pod reaches its node's kubelet, its gateway, and its node's DNS server by UDP and by TCP.
    fn verdicts(is_restricted: bool, objects: &[Value]) -> String {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let (from, host) = (ip("10.32.0.2"), ip("192.0.2.1"));
        let name = PodName { cluster: None, namespace: "shop".to_owned(), name: "web".to_owned() };
        let pod = Pod { addresses: [from].into(), node: Some("n1".to_owned()), ..Pod::default() };
        let mut sources = Sources::default();
        if is_restricted {
            sources.restrict_node_egress();
        }
        let in_mesh = MeshNode { name: "n1".to_owned(), addresses: [ip("10.32.0.1")].into(), ..MeshNode::default() };
        sources.put_mesh_nodes([("id".to_owned(), in_mesh)]);
        let node = Object::Node("n1".to_owned(), Node { addresses: [host].into(), ..Node::default() });
        let objects = objects.iter().flat_map(|object| read(object.clone())).map(Result::unwrap);
        objects.chain([node, Object::Pod(name.clone(), Some(pod))]).for_each(|it| sources.put(Source::Cluster, it));
        let ruleset = compile(sources.world(), &[("mw1".to_owned(), name)].into());
        let verdict = |(to, protocol, port)| {
            let connection = Connection { from, to, service: Some((protocol, port)) };
            let allowed = ruleset.allows_to_host("mw1", &connection);
            assert_eq!(
                decide(sources.world(), &connection, EvaluationMode::InForce).allows(),
                allowed,
                "{connection:?}"
            );
            if allowed { '+' } else { '-' }
        };
        let [dns, gateway] = [DNS_ADDRESSES[0], ip("169.254.1.1")];
        [(host, Protocol::Tcp, 10250), (gateway, Protocol::Tcp, 22), (dns, Protocol::Udp, 53), (dns, Protocol::Tcp, 53)]
            .map(verdict)
            .iter()
            .collect()
    }

    fn isolate(egress: Value) -> Value {
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "all", "namespace": "shop" },
            "spec": { "podSelector": {}, "policyTypes": ["Egress"], "egress": egress },
        })
    }

    #[test]
    fn an_isolated_pod_reaches_only_what_its_rules_allow_on_its_node() {
        let system = json!({ "matchLabels": { "kubernetes.io/metadata.name": "kube-system" } });
        let pods = |labels| json!({ "namespaceSelector": system, "podSelector": { "matchLabels": labels } });
        let (dns, udp) = (pods(json!({ "k8s-app": "kube-dns" })), json!([{ "port": 53, "protocol": "UDP" }]));
        let block = |cidr| json!({ "ipBlock": { "cidr": cidr } });
        let outside = json!({ "ipBlock": { "cidr": "0.0.0.0/0", "except": ["10.0.0.0/8", "169.254.169.254/32", "192.0.2.0/24"] } });
        for (egress, expected) in [
            (json!([]), "----"),
            (json!([{}]), "++++"),
            (json!([{ "ports": udp }]), "--+-"),
            (json!([{ "ports": [{ "port": "dns-tcp" }] }]), "---+"),
            (json!([{ "to": [dns] }]), "--++"),
            (json!([{ "to": [dns], "ports": udp }]), "--+-"),
            (json!([{ "to": [dns], "ports": [{ "port": 9153 }] }]), "----"),
            (json!([{ "to": [{ "namespaceSelector": {} }] }]), "--++"),
            (json!([{ "to": [{ "podSelector": {} }] }]), "----"),
            (json!([{ "to": [pods(json!({ "k8s-app": "metrics-server" }))] }]), "----"),
            (json!([{ "to": [block("10.32.0.0/12")], "ports": udp }]), "--+-"),
            (json!([{ "to": [block("169.254.67.53/32")] }]), "--++"),
            (json!([{ "to": [block("192.0.2.1/32")] }]), "+---"),
            (json!([{ "to": [outside] }]), "----"),
            (json!([{ "to": [block("0.0.0.0/0")] }]), "++++"),
            (json!([{ "to": [block("169.254.1.1/32")] }]), "-+--"),
        ] {
            assert_eq!(verdicts(true, &[isolate(egress.clone())]), expected, "{egress}");
            assert_eq!(verdicts(false, &[isolate(egress.clone())]), "++++", "{egress}");
        }
        assert_eq!(verdicts(true, &[]), "++++");

        let coredns = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": { "name": "coredns", "namespace": "kube-system", "labels": { "k8s-app": "kube-dns", "app": "coredns" } },
            "spec": { "containers": [{ "ports": [{ "name": "dns-udp", "protocol": "UDP", "containerPort": 8053 }] }] },
            "status": { "podIPs": [{ "ip": "10.40.0.9" }] },
        });
        for (egress, expected) in [
            (json!([{ "to": [pods(json!({ "app": "coredns" }))] }]), "--++"),
            (json!([{ "to": [dns], "ports": [{ "port": 8053, "protocol": "UDP" }] }]), "--+-"),
            (json!([{ "to": [block("10.40.0.0/24")] }]), "--++"),
            (json!([{ "to": [block("10.32.0.0/24")] }]), "----"),
        ] {
            assert_eq!(verdicts(true, &[isolate(egress.clone()), coredns.clone()]), expected, "{egress}");
        }
    }

    #[test]
    fn cluster_wide_rules_treat_the_nodes_dns_server_like_a_dns_pod() {
        let rule = |action: &str, to| json!({ "action": action, "to": [to] });
        let (nodes, everything) = (json!({ "nodes": {} }), json!({ "networks": ["0.0.0.0/0"] }));
        let system = json!({ "namespaces": { "matchLabels": { "kubernetes.io/metadata.name": "kube-system" } } });
        for (egress, restricted, open) in [
            (json!([rule("Deny", &nodes)]), "--++", "--++"),
            (json!([rule("Deny", &everything)]), "----", "--++"),
            (json!([rule("Accept", &system), rule("Deny", &everything)]), "--++", "--++"),
            (json!([rule("Deny", &system)]), "++--", "++++"),
            (json!([rule("Deny", &json!({ "networks": ["169.254.0.0/16"] }))]), "+-++", "+-++"),
            (json!([rule("Deny", &json!({ "networks": ["169.254.67.53/32"] }))]), "++--", "++++"),
        ] {
            for tier in ["Admin", "Baseline"] {
                let policy = [json!({
                    "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
                    "metadata": { "name": "nodes" },
                    "spec": { "tier": tier, "priority": 1, "subject": { "namespaces": {} }, "egress": egress },
                })];
                assert_eq!([verdicts(true, &policy), verdicts(false, &policy)], [restricted, open], "{tier} {egress}");
            }
        }
    }
}
