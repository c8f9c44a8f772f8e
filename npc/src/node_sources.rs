//! Makes ingress `ipBlock` rules treat a node's overlay address like its host addresses.
//!
//! Policies name nodes by the addresses of their Node objects. But a host's connection to a pod comes from the overlay
//! address if the socket is unbound, if kube-proxy masquerades it, or if either node runs an older release.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::policy::{Peer, Policy};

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
    use super::*;
    use crate::manifest::Object;
    use crate::policy::{Action, PodSelector, PolicyName, Rule, Tier};
    use crate::{MeshNode, Node, Source, Sources};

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
