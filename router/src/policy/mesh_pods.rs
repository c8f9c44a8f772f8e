//! The pods of each node, as the policy controller reads them from `GET /v1/pods/mesh`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use meshwork_api::connectivity::TEST_NAMESPACE;
use meshwork_api::model::PodIdentity;
use meshwork_api::policy::{MeshPod, NodePods};
use meshwork_api::trust::LABEL_PREFIX;
use meshwork_gossip::MemberState;
use meshwork_ipam::Leases;
use meshwork_wire::PeerId;
use meshwork_wire::record::{PodKey, PodRecord, Pods};

use super::labels::Labels;
use crate::ipam::owners::Owners;
use crate::membership::Mesh;

/// By then the first neighbour has sent what it knows.
const FIRST_EXCHANGE: Duration = Duration::from_secs(2);

/// The other nodes may be gone.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a node that just started has had time to learn the other nodes' pods.
pub(crate) fn is_complete(mesh: &Mesh, uptime: Duration) -> bool {
    let alive = || mesh.gossip().members().filter(|member| member.state == MemberState::Alive);
    let has_peers = || alive().next().is_some() && alive().all(|member| mesh.gossip().is_loaded(member.id));
    uptime >= SYNC_TIMEOUT || uptime >= FIRST_EXCHANGE && has_peers()
}

/// Whether this node has an endpoint of a connectivity test.
pub(crate) fn is_testing(leases: &Leases) -> bool {
    leases.values().any(|lease| lease.pod.namespace == TEST_NAMESPACE)
}

/// A peer's claims count only for addresses that it may use, and certified labels come only from its certificate.
/// `leases` and `own` describe this node.
pub(crate) fn of_node(
    mesh: &Mesh,
    labels: &Labels,
    owners: &Owners,
    leases: &Leases,
    own: &[IpAddr],
    floating: impl Fn(&PodKey) -> Vec<IpAddr>,
    node: PeerId,
) -> NodePods {
    let mut known = labels.of_node(mesh, node);
    let claims = mesh.trust().registry().claims(node);
    let certified =
        claims.iter().flat_map(|it| &it.labels).map(|(key, value)| (format!("{LABEL_PREFIX}{key}"), value.clone()));
    let certified = BTreeMap::from_iter(certified);
    let asked =
        labels.asked().pods.iter().filter(|key| key.starts_with(LABEL_PREFIX) && mesh.is_in_other_cluster(node));
    let answers = Vec::from_iter(asked.map(|key| (key.clone(), certified.get(key).cloned())));
    let mut pod = |name: &PodKey, mut pod: PodRecord| {
        let mut known = known.remove(name).unwrap_or_default();
        known.pod.extend(answers.clone());
        pod.labels.retain(|key, _| !key.starts_with(LABEL_PREFIX));
        pod.labels.extend(certified.clone());
        MeshPod {
            sandbox: name.sandbox.clone(),
            pod: PodIdentity { namespace: pod.namespace, name: pod.name, labels: pod.labels },
            addresses: [pod.addresses, floating(name)].concat(),
            known,
        }
    };
    let valid = |addresses: &[IpAddr]| {
        addresses.iter().copied().filter(|address| owners.may_use(mesh, node, *address)).collect()
    };
    let (overlay, pods, asked) = if node == mesh.me() {
        let pods = leases.values().filter(|lease| !lease.is_node()).map(|lease| pod(&lease.name, lease.pod.clone()));
        (own.to_vec(), pods.collect(), labels.requested().clone())
    } else if mesh.is_gone(node) || mesh.trust().excludes(node) {
        Default::default()
    } else {
        // Outside a test, that namespace would let a limited node match the selectors that exclude its own.
        let admits_tests = !mesh.trust().is_limited(node) || is_testing(leases);
        let pods =
            mesh.gossip().entries_of::<Pods>(node).filter(|(_, it)| admits_tests || it.namespace != TEST_NAMESPACE);
        let pods = pods.map(|(name, record)| pod(&name, PodRecord { addresses: valid(&record.addresses), ..record }));
        (mesh.record(node).map(|record| valid(&record.overlay)).unwrap_or_default(), pods.collect(), Default::default())
    };
    NodePods { node: mesh.peer_name(node), cluster: mesh.cluster_of(node).to_owned(), overlay, pods, asked }
}
