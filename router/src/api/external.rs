//! Add-on mode: keeps one lease for each pod of the other CNI.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use futures_util::{StreamExt, stream};
use meshwork_api::connectivity::TEST_NAMESPACE;
use meshwork_api::external::{ExternalPod, ExternalPods};
use meshwork_api::model::Done;
use meshwork_credentials::address::Scope;
use meshwork_ipam::{LeaseRequest, NODE_SANDBOX, Origin};
use meshwork_wire::labels::LabelRecord;
use meshwork_wire::record::PodKey;

use super::Services;
use super::errors::{ApiError, Body, Reply};
use crate::support::external_key;

/// Several times what a kubelet can run.
const MAX_PODS: usize = 4096;

/// With two addresses, it must fit in a gossip key. A UID has 36 bytes.
const MAX_ID: usize = 128;

/// As in Kubernetes.
const MAX_NAME: usize = 253;

/// The client repeats the request.
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Concurrent leases share a write to disk.
const CONCURRENT_LEASES: usize = 32;

pub(super) async fn replace(State(services): State<Services>, Body(request): Body<ExternalPods>) -> Reply<Done> {
    if !services.node.is_add_on().await? {
        let message = "cannot add the pods of another CNI: this node is not in add-on mode";
        return Err(ApiError::new(StatusCode::CONFLICT, "not_add_on", message, "start meshd with --add-on"));
    }
    if request.pods.len() > MAX_PODS || !request.pods.iter().all(is_valid) {
        let remedy = format!(
            "send up to {MAX_PODS} pods, each with an ID of 1 to {MAX_ID} bytes, names of up to {MAX_NAME} and one unicast address per family"
        );
        return Err(ApiError::bad_request("invalid list of pods", remedy));
    }
    let (mut seen, mut pods) = (BTreeSet::new(), request.pods);
    pods.retain(|it| it.pod.namespace != TEST_NAMESPACE && it.addresses.iter().all(|address| seen.insert(*address)));
    let pods = BTreeMap::from_iter(pods.into_iter().map(|pod| (external_key::new(&pod.id, &pod.addresses), pod)));

    // Releases come first, because the other CNI reuses addresses. A quarantined pod simply gets another mesh address.
    let view = services.allocator.view();
    let is_kept = |key: &PodKey| pods.contains_key(key) && view.leases.get(key).is_some() && view.lost(key).is_none();
    let leased = view.leases.values().map(|lease| &lease.name);
    for key in Vec::from_iter(leased.filter(|key| external_key::is_external(key) && !is_kept(key)).cloned()) {
        services.allocator.release(key.sandbox, Some(key.interface)).await?;
    }
    let new = Vec::from_iter(pods.iter().filter(|(key, _)| !is_kept(key)).map(|(key, pod)| lease(&services, key, pod)));
    let results: Vec<_> = stream::iter(new).buffer_unordered(CONCURRENT_LEASES).collect().await;
    let labels =
        pods.into_iter().map(|(key, it)| (key, LabelRecord { pod: it.pod.labels, namespace: it.namespace_labels }));
    services.node.report_external(labels.collect(), results.into_iter().find_map(Result::err)).await?;
    Ok(Json(Done {}))
}

fn is_valid(ExternalPod { id, pod, addresses, .. }: &ExternalPod) -> bool {
    let families = BTreeSet::from_iter(addresses.iter().filter_map(|it| Some(Scope::of(*it)?.is_ipv6)));
    (1..=MAX_ID).contains(&id.len())
        && id != NODE_SANDBOX
        && pod.name.len().max(pod.namespace.len()) <= MAX_NAME
        && families.len() == addresses.len().max(1)
}

async fn lease(
    services: &Services,
    key: &PodKey,
    ExternalPod { pod, addresses, .. }: &ExternalPod,
) -> Result<(), String> {
    let failed = |cause: &str| format!("cannot add pod {}/{} to the mesh: {cause}", pod.namespace, pod.name);
    for address in addresses {
        if services.node.is_in_pod_range(*address).await.unwrap_or(true) {
            return Err(failed(&format!(
                "its address {address} is in a range of the mesh; choose another --ipam-range, or connect again with --avoid"
            )));
        }
    }
    let request = LeaseRequest {
        sandbox: key.sandbox.clone(),
        interface: key.interface.clone(),
        netns: String::new(),
        namespace: pod.namespace.clone(),
        pod: pod.name.clone(),
        labels: BTreeMap::new(),
        wished: None,
        claim: None,
        pool: None,
        origin: Origin { network: Some("external".to_owned()), address_only: true, ..Origin::default() },
    };
    services.allocator.lease(request, LEASE_TIMEOUT).await.map(drop).map_err(|error| failed(&error.to_string()))
}
