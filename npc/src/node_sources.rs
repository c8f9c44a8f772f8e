//! Matches nodes at addresses that their Node objects do not list.
//!
//! Policies name nodes by the addresses of their Node objects. But a host's connection to a pod comes from the overlay
//! address if the socket is unbound, if kube-proxy masquerades it, or if either node runs an older release. And a
//! pod reaches its own node at every local address, such as its gateway.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::policy::{Action, Peer, Policy, Rule};
use crate::world::Node;

/// Whether an egress rule matches every address of the pod's own node. A service bound to the wildcard address answers at
/// all of them, so a Deny rule for one host address covers the rest. Blocks in other rules match only what they list.
pub(crate) fn matches_whole_node(rule: &Rule, node: &Node) -> bool {
    rule.peers.iter().flatten().any(|peer| match peer {
        Peer::Nodes(selector) => selector.selects(&node.labels),
        Peer::Block { .. } => rule.action == Action::Deny && node.host_addresses().any(|address| peer.covers(address)),
        Peer::Pods(_) => false,
    })
}

/// The addresses of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeSources {
    pub(crate) host: BTreeSet<IpAddr>,
    pub(crate) overlay: BTreeSet<IpAddr>,
}

impl NodeSources {
    /// Adds this node to `effective`, which started as a copy of `written`. If a block's CIDR contains host addresses,
    /// it matches the overlay address of that family unless one of them is excepted.
    pub(crate) fn apply(&self, written: &Policy, effective: &mut Policy) {
        for (written, effective) in written.ingress.iter().flatten().zip(effective.ingress.iter_mut().flatten()) {
            let (Some(written), Some(peers)) = (&written.peers, &mut effective.peers) else { continue };
            for (index, block) in written.iter().enumerate() {
                let Peer::Block { network, .. } = block else { continue };
                let mut inside = self.host.iter().filter(|address| network.contains(*address)).peekable();
                let Some(is_ipv4) = inside.peek().map(|address| address.is_ipv4()) else { continue };
                let matches = inside.all(|address| block.covers(*address));
                for &address in
                    self.overlay.iter().filter(|it| it.is_ipv4() == is_ipv4 && block.covers(**it) != matches)
                {
                    if matches {
                        peers.push(Peer::Block { network: address.into(), except: Vec::new() });
                    } else if let Some(Peer::Block { except, .. }) = peers.get_mut(index) {
                        except.push(address.into());
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::manifest::{Object, read};
    use crate::policy::{PodSelector, PolicyName, Tier};
    use crate::{Connection, EvaluationMode, MeshNode, Pod, PodName, Source, Sources, compile, decide};

    #[test]
    fn the_ruleset_and_its_explanation_agree_on_the_pods_own_node() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let (from, host, overlay) = (ip("10.32.0.2"), ip("192.0.2.1"), ip("10.32.0.1"));
        let name = PodName { cluster: None, namespace: "shop".to_owned(), name: "web".to_owned() };
        let pod = Pod { addresses: [from].into(), node: Some("n1".to_owned()), ..Pod::default() };
        let mut sources = Sources::default();
        let in_mesh = MeshNode { name: "n1".to_owned(), addresses: [overlay].into(), ..MeshNode::default() };
        sources.put_mesh_nodes([("id".to_owned(), in_mesh)]);
        sources.put(Source::Cluster, Object::Pod(name.clone(), Some(pod)));
        sources
            .put(Source::Cluster, Object::Node("n1".to_owned(), Node { addresses: [host].into(), ..Node::default() }));
        let mut put = |object| {
            read(object).into_iter().for_each(|object| sources.put(Source::Cluster, object.unwrap()));
            sources.world().clone()
        };
        put(json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "all", "namespace": "shop" },
            "spec": { "podSelector": {}, "policyTypes": ["Egress"] },
        }));

        let block = |action: &str, cidr: &str| json!({ "action": action, "to": [{ "networks": [cidr] }] });
        let nodes = json!({ "action": "Deny", "to": [{ "nodes": {} }] });
        for (egress, allowed) in [
            (json!([block("Deny", "198.51.100.0/24")]), [true; 4]),
            (json!([block("Deny", "192.0.2.0/24")]), [false; 4]),
            (json!([block("Deny", "10.32.0.0/12")]), [true, false, true, true]),
            (json!([block("Deny", "169.254.0.0/16")]), [true, true, false, true]),
            (json!([block("Accept", "192.0.2.0/24"), nodes]), [true, false, false, false]),
            (json!([block("Accept", "169.254.1.1/32"), block("Deny", "192.0.2.0/24")]), [false, false, true, false]),
        ] {
            for tier in ["Admin", "Baseline"] {
                let world = put(json!({
                    "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
                    "metadata": { "name": "nodes" },
                    "spec": { "tier": tier, "priority": 1, "subject": { "namespaces": {} }, "egress": egress },
                }));
                let ruleset = compile(&world, &[("mw1".to_owned(), name.clone())].into());
                for (to, allowed) in [host, overlay, ip("169.254.1.1"), ip("fe80::1")].into_iter().zip(allowed) {
                    let connection = Connection { from, to, service: None };
                    let explained = decide(&world, &connection, EvaluationMode::InForce).allows();
                    let enforced = ruleset.allows_to_host("mw1", &connection);
                    assert_eq!([enforced, explained], [allowed; 2], "{tier} {egress} to {to}");
                }
            }
        }
    }

    #[test]
    fn the_overlay_address_follows_the_host_address_while_the_node_exists() {
        let (host, overlay) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([10, 32, 0, 1]));
        for (cidr, except, expected) in [
            ("192.0.2.0/24", None, true),
            ("192.0.2.0/24", Some("192.0.2.1/32"), false),
            ("198.51.100.0/24", None, false),
            ("0.0.0.0/0", Some("192.0.2.0/24"), false),
            ("0.0.0.0/0", Some("10.32.0.0/12"), true),
            ("10.32.0.0/12", None, true),
        ] {
            let except = except.iter().map(|cidr: &&str| cidr.parse().unwrap()).collect();
            let peers = Some(vec![Peer::Block { network: cidr.parse().unwrap(), except }]);
            let ingress = Some(vec![Rule { name: "1".to_owned(), action: Action::Accept, peers, ports: None }]);
            let (tier, subject) = (Tier::Namespaced, PodSelector::default());
            let written = Policy { tier, subject, ingress, egress: None, faults: Vec::new(), staged: false };
            let name = PolicyName { namespace: None, name: "webhook".to_owned() };
            let policy = Object::Policy(name.clone(), written.clone());
            let node = Object::Node("n1".to_owned(), Node { addresses: [host].into(), ..Node::default() });
            for order in [[&policy, &node], [&node, &policy]] {
                let mut sources = Sources::default();
                let in_mesh = MeshNode { name: "n1".to_owned(), addresses: [overlay].into(), ..MeshNode::default() };
                sources.put_mesh_nodes([("id".to_owned(), in_mesh)]);
                order.into_iter().for_each(|object| sources.put(Source::Cluster, object.clone()));
                let rule = &sources.world().policies[&name].ingress.as_ref().unwrap()[0];
                assert_eq!(rule.peers.iter().flatten().any(|peer| peer.covers(overlay)), expected, "{written:?}");
                sources.remove(Source::Cluster, &node.name());
                assert_eq!(sources.world().policies[&name], written);
            }
        }
    }
}
