//! Finds the pod or node that has an address.

use std::collections::HashMap;
use std::net::IpAddr;

use meshwork_api::flows::{AddressOwner, MAX_NAME_BYTES, clip};
use meshwork_api::policy::NodePods;
use meshwork_wire::PeerId;

/// A pod without a name is shown by this much of its sandbox ID, as in `docker ps`.
const SHORT_ID_BYTES: usize = 12;

/// The addresses of all pods and nodes of the mesh.
pub(super) struct Directory {
    local: Option<PeerId>,
    owners: HashMap<IpAddr, (PeerId, AddressOwner)>,
}

impl Directory {
    /// The first of `nodes` is this node.
    pub(super) fn new(nodes: &[NodePods]) -> Self {
        let mut directory = Self { local: nodes.first().map(|node| node.node.id), owners: HashMap::new() };
        directory.update(nodes);
        directory
    }

    /// Replaces the addresses of these nodes.
    pub(super) fn update(&mut self, nodes: &[NodePods]) {
        self.owners.retain(|_, (id, _)| nodes.iter().all(|node| node.node.id != *id));
        for NodePods { node, cluster, overlay, pods, .. } in nodes {
            let name = |text: &str| clip(text, MAX_NAME_BYTES);
            let host = AddressOwner { node: name(&node.nickname), cluster: name(cluster), ..AddressOwner::default() };
            self.owners.extend(overlay.iter().map(|address| (*address, (node.id, host.clone()))));
            for pod in pods {
                let is_named = !pod.pod.name.is_empty();
                let owner = AddressOwner {
                    pod: if is_named { name(&pod.pod.name) } else { clip(&pod.sandbox, SHORT_ID_BYTES) },
                    namespace: name(&pod.pod.namespace),
                    ..host.clone()
                };
                self.owners.extend(pod.addresses.iter().map(|address| (*address, (node.id, owner.clone()))));
            }
        }
    }

    pub(super) fn owner(&self, address: IpAddr) -> Option<&AddressOwner> {
        self.owners.get(&address).map(|(_, owner)| owner)
    }

    pub(super) fn is_pod(&self, address: IpAddr) -> bool {
        self.owner(address).is_some_and(|owner| !owner.pod.is_empty())
    }

    /// Whether the address belongs to this node or one of its pods.
    pub(super) fn is_local(&self, address: IpAddr) -> bool {
        self.owners.get(&address).is_some_and(|(id, _)| Some(*id) == self.local)
    }
}
