//! Pod routes: lease an address, confirm the link, release.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meshwork_api::connectivity::TEST_NAMESPACE;
use meshwork_api::fault::code;
use meshwork_api::model::{Done, FloatingLeaseRequest, Lease, LeaseName, LeaseRequest};
use meshwork_ipam::{self as ipam, Claim, LeaseError};
use meshwork_sys::netlink::Netlink;
use meshwork_wire::record::PodKey;
use tokio::task::spawn_blocking;

use super::errors::{ApiError, Body, Reply};
use super::{Services, floating};
use crate::datapath::kernel::held_by_pods;
use crate::floating::Declaration;
use crate::ipam::pods::entry_size;
use crate::node::host_interface;
use crate::tasks::sandboxes;

/// Well below the timeouts of kubelet and of our clients, so that they receive the reason.
const LEASE_DEADLINE: Duration = Duration::from_secs(10);

/// Maximum bytes of a field. Container ids, paths and Kubernetes names are far shorter.
const MAX_FIELD: usize = 512;

/// Maximum bytes of sandbox plus interface, which form the gossip key with their lengths and a format byte.
const MAX_NAME: usize = meshwork_gossip::limits::MAX_KEY - 8;

/// Maximum bytes of all fields, so that the gossip entry has room for addresses and lengths.
const MAX_POD: usize = meshwork_gossip::limits::MAX_VALUE - 1024;

pub(super) async fn lease(State(services): State<Services>, Body(body): Body<FloatingLeaseRequest>) -> Reply<Lease> {
    let request = body.request;
    // The users' policies do not apply in this namespace.
    if request.pod.namespace == TEST_NAMESPACE {
        let message = format!("cannot lease an address: the namespace {TEST_NAMESPACE} is reserved");
        return Err(ApiError::bad_request(message, "use another namespace"));
    }
    check(&request)?;
    super::trust::require_namespace(&services.node, &request.pod.namespace).await?;
    let declaration = floating::declaration(&request, &body.floating)?;
    let outcome = lease_and_declare(&services, request, body.ipv6, &declaration).await;
    if outcome.is_err() {
        services.node.abort_floating(declaration.key).await?;
    }
    outcome.map(Json)
}

async fn lease_and_declare(
    services: &Services,
    request: LeaseRequest,
    ipv6: Option<Ipv6Addr>,
    declaration: &Declaration,
) -> Result<Lease, ApiError> {
    if let Some(IpAddr::V4(address)) = request.address {
        services.node.check_not_floating(address).await??;
    }
    services.node.check_room(declaration.key.clone(), entry_size(&declaration.key, &request.pod)).await?.map_err(
        |full| {
            let remedy = "run the pod on another node, or use fewer labels";
            ApiError::new(StatusCode::CONFLICT, code::GOSSIP_QUOTA_FULL.name, full.to_string(), remedy)
        },
    )?;
    floating::reserve(services, declaration).await?;
    let is_new = services.allocator.view().leases.get(&declaration.key).is_none();
    let lease = create_lease(services, request, ipv6).await?;
    let committed = services.node.commit_floating(declaration.clone()).await?;
    if committed.is_err() && is_new {
        services.allocator.release(lease.sandbox.clone(), Some(lease.interface.clone())).await?;
    }
    committed?;
    Ok(lease)
}

pub(super) async fn create_lease(
    services: &Services,
    request: LeaseRequest,
    ipv6: Option<Ipv6Addr>,
) -> Result<Lease, ApiError> {
    check(&request)?;
    let mtu = request.mtu;
    let lease = match super::pools::lease(services, into_ipam(request, ipv6).await?, LEASE_DEADLINE).await {
        Ok(lease) => lease,
        Err(error) => return Err(refused(services, error).await?),
    };
    super::pools::isolate_unlinked(services, &lease).await?;
    let mut lease = services.node.lease_model(lease).await?;
    lease.mtu = mtu.map_or(lease.mtu, |wished| wished.min(lease.mtu));
    Ok(lease)
}

/// Explains a failed lease, naming the pod and node that hold the address if they are known.
async fn refused(services: &Services, error: LeaseError) -> Result<ApiError, ApiError> {
    let mut message = services.node.with_nicknames(error.to_string()).await?;
    if let Some((address, block)) = error.held()
        && let Some(holder) = services.node.holder_of(address, block).await?
    {
        message = format!("{message}; {holder}");
    }
    Ok(ApiError::of_lease(&error, message))
}

pub(super) async fn confirm(State(services): State<Services>, Body(request): Body<LeaseName>) -> Reply<Lease> {
    let LeaseName { sandbox, interface } = request;
    let Some(interface) = interface else {
        return Err(ApiError::bad_request("cannot confirm a lease without an interface", "set `interface`"));
    };
    let unknown = || ApiError::not_found("unknown_lease", "no such lease", "create it with POST /v1/pods");
    let lease = services.node.find_lease(sandbox, interface).await?.ok_or_else(unknown)?;
    if lease.address_only {
        let message = "cannot confirm an address-only lease: its link is not managed by meshd";
        return Err(ApiError::bad_request(message, "request it again without `address_only`"));
    }
    super::connections::before_first_packet(&services.node).await?;
    // The pod has no connectivity until it is confirmed.
    services.policy.before_first_packet(&lease.host_interface).await?;
    services.node.route_pod(lease.host_interface.clone(), key(&lease)).await??;
    Ok(Json(Lease { routed: true, ..lease }))
}

fn key(lease: &Lease) -> PodKey {
    PodKey { sandbox: lease.sandbox.clone(), interface: lease.interface.clone() }
}

pub(super) async fn release(State(services): State<Services>, Body(request): Body<LeaseName>) -> Reply<Done> {
    let LeaseName { sandbox, interface } = request;
    // The link is removed first, so that an address is never reused while a pod still has it.
    let links = services.node.detach(sandbox.clone(), interface.clone()).await?;
    for link in &links {
        services.kernel.remove_link(link.clone()).await?;
    }
    services.allocator.release(sandbox, interface).await?;
    // A confirmation may have come in between; a later lease of the same name must not begin as routed.
    services.node.unroute(links).await?;
    Ok(Json(Done {}))
}

/// Validates a lease request.
pub(super) fn check(request: &LeaseRequest) -> Result<(), ApiError> {
    let LeaseRequest { sandbox, interface, netns, pod, network, pool, .. } = request;
    let labels = pod.labels.iter().flat_map(|(key, value)| [key, value]);
    let texts =
        [sandbox, interface, netns, &pod.namespace, &pod.name].into_iter().chain(network).chain(pool).chain(labels);
    let (mut longest, mut all) = (0, 0);
    // Each string is encoded with its length.
    texts.for_each(|text| (longest, all) = (longest.max(text.len()), all + text.len() + 2));
    if sandbox.is_empty() || interface.is_empty() || sandbox == ipam::NODE_SANDBOX {
        return Err(ApiError::bad_request(
            "missing or invalid `sandbox` or `interface`",
            "set both; the sandbox name \"node\" is reserved",
        ));
    }
    if longest > MAX_FIELD || sandbox.len() + interface.len() > MAX_NAME || all > MAX_POD {
        let message = format!(
            "the request is too large: the limits are {MAX_FIELD} bytes per field, {MAX_NAME} for sandbox plus interface, and {MAX_POD} in total"
        );
        return Err(ApiError::bad_request(message, "shorten it"));
    }
    Ok(())
}

async fn into_ipam(request: LeaseRequest, ipv6: Option<Ipv6Addr>) -> Result<ipam::LeaseRequest, ApiError> {
    let LeaseRequest {
        sandbox, interface, netns, pod, address, claim, pool, network, address_only, masquerade, ..
    } = request;
    let wished = match address {
        None => None,
        Some(IpAddr::V4(address)) => Some(address),
        Some(IpAddr::V6(_)) => {
            return Err(ApiError::bad_request(
                "only an IPv4 address can be requested",
                "the IPv6 address is assigned from the node's prefix",
            ));
        }
    };
    let claim = match (claim, wished) {
        (false, _) => None,
        (true, Some(_)) if ipv6.is_some() => Some(Claim::InUse { ipv6 }),
        (true, Some(address)) => Some(claimed(&sandbox, &interface, address).await),
        (true, None) => return Err(ApiError::bad_request("`claim` needs an address", "set `address`")),
    };
    let seen = sandboxes::see(netns.clone()).await;
    let origin = ipam::Origin { network, namespace: seen, address_only, unmasqueraded: !masquerade };
    let (namespace, name, labels) = (pod.namespace, pod.name, pod.labels);
    Ok(ipam::LeaseRequest { sandbox, interface, netns, namespace, pod: name, labels, wished, claim, pool, origin })
}

/// Checks whether the claimed address is already on the sandbox's link.
async fn claimed(sandbox: &str, interface: &str, address: Ipv4Addr) -> Claim {
    let link = host_interface(&PodKey { sandbox: sandbox.to_owned(), interface: interface.to_owned() });
    let held = spawn_blocking(|| held_by_pods(&mut Netlink::connect()?)).await;
    let held = held.ok().and_then(Result::ok).unwrap_or_default();
    let on_link: Vec<IpAddr> = held.into_iter().filter(|(_, of)| *of == link).map(|(address, _)| address).collect();
    let ipv6 = crate::ipam::first_v6(&on_link);
    if on_link.contains(&address.into()) { Claim::InUse { ipv6 } } else { Claim::Moves }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use meshwork_api::model::PodIdentity;
    use meshwork_gossip::limits::{MAX_KEY, MAX_VALUE};
    use meshwork_wire::frame;
    use meshwork_wire::record::PodRecord;

    use super::*;

    fn request(sandbox: usize, labels: usize) -> LeaseRequest {
        let label = |number| (format!("{number:0>253}"), "v".repeat(63));
        LeaseRequest {
            sandbox: "s".repeat(sandbox),
            interface: "eth0".to_owned(),
            netns: String::new(),
            pod: PodIdentity {
                namespace: "n".repeat(63),
                name: "p".repeat(253),
                labels: (0..labels).map(label).collect::<BTreeMap<_, _>>(),
            },
            address: None,
            claim: false,
            pool: None,
            mtu: None,
            network: None,
            address_only: false,
            masquerade: true,
        }
    }

    #[test]
    fn every_accepted_pod_fits_into_gossip() {
        let most = (0..).take_while(|labels| check(&request(64, *labels)).is_ok()).last().expect("some labels");
        assert!(most >= 40, "{most}");
        let LeaseRequest { interface, pod, .. } = request(64, most);
        let addresses = vec![IpAddr::from([0xff; 16]), IpAddr::from([0xff; 4])];
        let (namespace, name, labels) = (pod.namespace, pod.name, pod.labels);
        let record = frame::encode(&PodRecord { namespace, name, labels, addresses });
        assert!(record.len() <= MAX_VALUE, "{}", record.len());
        let sandbox = "s".repeat(MAX_NAME - interface.len());
        assert!(check(&request(sandbox.len(), 0)).is_ok() && check(&request(sandbox.len() + 1, 0)).is_err());
        assert!(frame::encode(&PodKey { sandbox, interface }).len() <= MAX_KEY);
    }

    #[test]
    fn a_lease_without_a_name_and_the_nodes_own_are_refused() {
        assert!(check(&request(0, 0)).is_err());
        assert!(check(&LeaseRequest { sandbox: ipam::NODE_SANDBOX.to_owned(), ..request(1, 0) }).is_err());
    }
}
