//! Connects containers to networks.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use meshwork_api::link::Mac;
use meshwork_api::model::{Lease, LeaseName, PodIdentity, Status, StatusReport};
use meshwork_attach::selectable_labels;
use serde_json::{Value, json};

use crate::addresses::{self, when_ready};
use crate::driver::Driver;
use crate::error::{Error, Result};
use crate::protocol::{DRIVER, EndpointRequest, InterfaceName, JoinResponse, StaticRoute};
use crate::state::{Container, Endpoint, Joined, Network};
use crate::{ipv6, link, names, pools};

const MULTICAST: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4);

pub(crate) fn create(driver: &Driver, request: &EndpointRequest) -> Result<Value> {
    if driver.store.read(|state| state.replacements.contains_key(&request.network)) {
        let remedy = format!("try again, or create the network with --ipam-driver {DRIVER}");
        return Err(Error::Invalid(format!("the network is still being set up; {remedy}")));
    }
    let address = request.interface.address.parse::<Ipv4Net>().map_err(|_| Error::Unknown("network"))?.addr();
    let reserved = driver.store.find_endpoint(|endpoint| endpoint.address == Some(address) && endpoint.id.is_empty());
    let (key, endpoint) = reserved.ok_or(Error::Unknown("network"))?;
    // Docker requests no IPv6 address for a container that has disabled IPv6.
    driver.ipv6_turn.end(|holder| holder == key);
    let address6 = request.interface.address6.parse::<Ipv6Net>().ok().map(|net| net.addr());
    let network = driver.store.network(endpoint.gateway)?;
    let mtu = when_ready(|| addresses::reserved_lease(driver, &key, &network, Some(address)))?.mtu;
    driver.store.update_endpoint(&key, |endpoint| (endpoint.id, endpoint.address6) = (request.id.clone(), address6))?;
    let (chosen, [a, b, c, d]) = (Mac::parse(&request.interface.mac_address), address.octets());
    let mac = chosen.unwrap_or(Mac([0x02, 0x4d, a, b, c, d]));
    link::create(&key, &gateways(&Endpoint { address6, ..endpoint }), mtu, mac)?;
    // Docker rejects a response that repeats what it has chosen.
    Ok(if chosen.is_some() { json!({}) } else { json!({ "Interface": { "MacAddress": mac.to_string() } }) })
}

pub(crate) fn join(driver: &Driver, request: &EndpointRequest) -> Result<JoinResponse> {
    let found = driver.store.find_endpoint(|endpoint| endpoint.id == request.id);
    let (key, endpoint) = found.ok_or(Error::Unknown("container"))?;
    let (gateway, netns) = (endpoint.gateway, &request.sandbox_key);
    let network = driver.store.network(gateway)?;
    let has_ipv6 = |endpoint: &Endpoint| endpoint.address6.is_some();
    // Networks have no IPv6 prefix of their own, by which the container could choose a link.
    if has_ipv6(&endpoint) && driver.store.read(|state| state.endpoints_in(netns).any(has_ipv6)) {
        let remedy = "create one of the networks without --ipv6";
        return Err(Error::Invalid(format!(
            "cannot connect the container to a second meshwork network with IPv6; {remedy}"
        )));
    }
    let node = when_ready(|| Ok(driver.mesh.get::<StatusReport>("/v1/status")?))?;
    // Docker lists only the ports that it publishes itself, which takes a bridge with the default route. Policy does not apply
    // there, so beside a policy controller the driver publishes them. A daemon that does not say is assumed to have one.
    let may_bypass = network.allow_policy_bypass || node.policy_controller == Some(false);
    let uses_bridge = !network.internal && may_bypass && !request.options.published_ports.is_empty();
    let (is_default, bypasses_policy) =
        (!network.internal && !uses_bridge, uses_bridge && !network.allow_policy_bypass);
    let mut routes = when_ready(|| destinations(driver, &key, &endpoint, &network, is_default))?;
    driver.store.read(|state| {
        let links = state.endpoints_in(netns).filter_map(|other| other.joined.as_ref());
        links.for_each(|joined| routes = &routes - &joined.routes);
    });
    let joined = Joined { netns: netns.clone(), routes: routes.clone(), bypasses_policy };
    match identify(driver, &endpoint, &network) {
        Ok(container) => {
            let lease = when_ready(|| admit(driver, &key, &joined, &container))?;
            names::publish_early(driver, &endpoint, &container, &lease)?;
        }
        Err(error) => tracing::info!(%error, "a container's link stays down until Docker reports its labels"),
    }
    driver.store.update_endpoint(&key, |endpoint| endpoint.joined = Some(joined))?;
    driver.resolvers.configure(&node.status);
    driver.resolvers.start(netns)?;
    driver.wake();

    let gateway6 = endpoint.address6.map(|_| ipv6::gateway(gateway));
    let on_link = gateways(&endpoint).into_iter().map(|gateway| StaticRoute::new(gateway.into(), None));
    let routes = routes.into_iter().map(|to| StaticRoute::new(to.into(), (to != MULTICAST).then_some(gateway.into())));
    let ranges = node.status.ipam.range.into_iter().chain(node.status.ipam.reached);
    let routes6 =
        ranges.filter(|to| to.addr().is_ipv6()).filter_map(|to| Some(StaticRoute::new(to, Some(gateway6?.into()))));
    Ok(JoinResponse {
        interface_name: InterfaceName { src_name: link::container_end(&key), dst_prefix: "eth" },
        gateway: is_default.then_some(gateway),
        gateway6: gateway6.filter(|_| is_default),
        static_routes: on_link.chain(routes).chain(routes6).collect(),
        disable_gateway_service: network.internal,
    })
}

pub(crate) fn leave(driver: &Driver, request: &EndpointRequest) -> Result<()> {
    let Some((key, _)) = driver.store.find_endpoint(|endpoint| endpoint.id == request.id) else { return Ok(()) };
    driver.store.update_endpoint(&key, |endpoint| endpoint.joined = None)?;
    driver.wake();
    driver.ports.set(&driver.store, request)
}

/// The endpoint's gateway in each of its families.
fn gateways(endpoint: &Endpoint) -> Vec<IpAddr> {
    let gateway6 = endpoint.address6.map(|_| ipv6::gateway(endpoint.gateway).into());
    [endpoint.gateway.into()].into_iter().chain(gateway6).collect()
}

/// What a container reaches through the link, whichever of its networks has the default route.
///
/// Docker refuses an address that an existing route covers, so a route to the whole mesh keeps a container from joining a
/// further network. It is added only if nothing else leads there.
fn destinations(
    driver: &Driver,
    key: &str,
    endpoint: &Endpoint,
    network: &Network,
    is_default: bool,
) -> Result<BTreeSet<Ipv4Net>> {
    let (status, pool) = (driver.mesh.get::<Status>("/v1/status")?, pools::ensure(&driver.mesh, network)?);
    let servers = addresses::reserved_lease(driver, key, network, endpoint.address)?.resolver.nameservers;
    let mesh = status.ipam.range.into_iter().filter(|_| !is_default && !pool.isolated);
    let all = mesh.chain(status.ipam.reached).chain(servers.into_iter().chain(status.overlay).map(IpNet::from));
    let ipv4 = all.filter_map(|net| if let IpNet::V4(net) = net { Some(net) } else { None });
    Ok(ipv4.chain([pool.cidr, MULTICAST]).collect())
}

/// Asks Docker which container has the endpoint.
pub(crate) fn identify(driver: &Driver, endpoint: &Endpoint, network: &Network) -> Result<Container> {
    let unlisted = || Error::Runtime {
        what: format!("find the container of endpoint {:.12}", endpoint.id),
        why: "Docker does not list it".to_owned(),
    };
    let details = driver.engine.network(&network.id)?.ok_or_else(unlisted)?;
    let name = details.container_name(&endpoint.id).ok_or_else(unlisted)?;
    let listed = driver.engine.container_named(name)?.ok_or_else(unlisted)?;
    let (namespace, labels) = (network.namespace.clone(), selectable_labels(listed.labels));
    Ok(Container { id: listed.id, pod: PodIdentity { namespace, name: name.to_owned(), labels } })
}

/// Leases the address in the container's name, and has `meshd` bring the link up once its policy rules exist. Idempotent.
pub(crate) fn admit(driver: &Driver, key: &str, joined: &Joined, container: &Container) -> Result<Lease> {
    let endpoint = driver.store.endpoint(key)?;
    let network = driver.store.network(endpoint.gateway)?;
    pools::ensure(&driver.mesh, &network)?;
    let Joined { netns, bypasses_policy, .. } = joined;
    let lease = addresses::lease(driver, key, &network, &endpoint, netns, &container.pod, *bypasses_policy)?;
    driver.store.update_endpoint(key, |endpoint| {
        endpoint.host_interface = Some(lease.host_interface.clone());
        endpoint.container = Some(container.clone());
    })?;
    link::rename(key, &lease.host_interface)?;
    let name = LeaseName { sandbox: key.to_owned(), interface: Some(lease.interface.clone()) };
    driver.mesh.post::<_, Lease>("/v1/pods/confirm", &name)?;
    Ok(lease)
}
