//! Which pod or node uses an address, according to local leases and to what peers publish.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use meshwork_api::model::PeerName;
use meshwork_ipam::{Lease, Leases};
use meshwork_wire::PeerId;
use meshwork_wire::record::{PodRecord, Pods};

use super::owners::{OwnerIndex, Owners};
use crate::membership::Mesh;

/// [`Holder::who`] for a node's own address.
pub(crate) const NODE_HOLDER: &str = "the node itself";

/// A pod or node with an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    /// The address.
    pub address: IpAddr,
    /// The node that it is on.
    pub node: PeerId,
    /// A description: `pod shop/web-0`, or `the node itself`.
    pub who: String,
}

/// A snapshot of all holders and owners, for `meshctl ipam check`.
#[derive(Debug)]
pub struct KnownHolders {
    me: PeerId,
    /// All holders.
    pub holders: Vec<Holder>,
    owners: OwnerIndex,
    /// Removed peers.
    pub removed: BTreeSet<PeerId>,
    names: BTreeMap<PeerId, PeerName>,
}

impl KnownHolders {
    pub(crate) fn new(
        me: PeerId,
        holders: Vec<Holder>,
        parts: impl IntoIterator<Item = (PeerId, IpNet)>,
        removed: BTreeSet<PeerId>,
        names: BTreeMap<PeerId, PeerName>,
    ) -> Self {
        Self { me, holders, owners: OwnerIndex::new(parts), removed, names }
    }

    pub(crate) fn collect(mesh: &Mesh, leases: &Leases, owners: &Owners) -> Self {
        let names = mesh.records().keys().copied().chain([mesh.me()]).map(|id| (id, mesh.peer_name(id))).collect();
        let holders = holders(mesh, leases).filter(|holder| !mesh.is_gone(holder.node)).collect();
        Self::new(mesh.me(), holders, owners.prefixes(), mesh.removals().removed().clone(), names)
    }

    /// This node.
    #[must_use]
    pub fn us(&self) -> PeerName {
        self.name(self.me)
    }

    /// A node's nickname, or else its short id.
    #[must_use]
    pub fn name(&self, id: PeerId) -> PeerName {
        let named = self.names.get(&id).filter(|name| !name.nickname.is_empty());
        named.cloned().unwrap_or_else(|| PeerName { id, nickname: id.short() })
    }

    /// The node that may lease an address.
    #[must_use]
    pub fn owner(&self, address: IpAddr) -> Option<PeerId> {
        self.owners.owner(address)
    }
}

/// Local pods, then remote pods, then nodes.
pub(crate) fn holders(mesh: &Mesh, leases: &Leases) -> impl Iterator<Item = Holder> {
    let local = leases.values().filter(|lease| !lease.is_node());
    let local = local.flat_map(|lease| of_pod(mesh.me(), describe_lease(lease), &lease.pod));
    let remote =
        mesh.gossip().entries::<Pods>().filter(|(node, ..)| *node != mesh.me() && !mesh.trust().excludes(*node));
    let remote = remote.flat_map(|(node, name, pod)| of_pod(node, name_pod(&name.sandbox, &pod), &pod));
    let nodes = mesh.records().iter().flat_map(|(node, record)| {
        let who = || NODE_HOLDER.to_owned();
        record.overlay.iter().map(move |address| Holder { address: *address, node: *node, who: who() })
    });
    local.chain(remote).chain(nodes)
}

/// Names the holder of `address`, or else of another address in `block`.
pub(crate) fn describe_holder(mesh: &Mesh, leases: &Leases, address: Ipv4Addr, block: Ipv4Net) -> Option<String> {
    let within = holders(mesh, leases).filter(|holder| IpNet::V4(block).contains(&holder.address));
    let Holder { address, node, who } = within.min_by_key(|holder| (holder.address != address, holder.address))?;
    Some(format!("{address} is held by {who} on {}", mesh.label(node)))
}

/// Names the pod of a lease, or its sandbox if the pod has no name.
#[must_use]
pub fn describe_lease(lease: &Lease) -> String {
    name_pod(&lease.name.sandbox, &lease.pod)
}

fn name_pod(sandbox: &str, pod: &PodRecord) -> String {
    match (pod.namespace.as_str(), pod.name.as_str()) {
        (_, "") => format!("sandbox {sandbox}"),
        ("", name) => format!("pod {name}"),
        (namespace, name) => format!("pod {namespace}/{name}"),
    }
}

fn of_pod(node: PeerId, who: String, pod: &PodRecord) -> Vec<Holder> {
    pod.addresses.iter().map(|address| Holder { address: *address, node, who: who.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_described_by_name_or_sandbox() {
        let described = |namespace: &str, name: &str| {
            let (namespace, name) = (namespace.to_owned(), name.to_owned());
            name_pod("0abc", &PodRecord { namespace, name, labels: BTreeMap::new(), addresses: Vec::new() })
        };
        assert_eq!(
            [described("shop", "web-0"), described("", "web"), described("shop", "")],
            ["pod shop/web-0", "pod web", "sandbox 0abc"]
        );
    }
}
