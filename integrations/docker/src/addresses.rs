//! Leases and releases the addresses of endpoints.
//!
//! Docker asks for an address before it says who will use it, so the address is first held by a nameless reservation.
//! Updating that lease in place would let it pass `meshd`'s policy gate with rules compiled without the container's labels.
//! The container's lease therefore has another key, and with it another link name.

use std::net::{IpAddr, Ipv4Addr};
use std::thread;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use ipnet::IpNet;
use meshwork_api::dns::INTERNAL_NETWORK;
use meshwork_api::model::{
    Done, FloatingLeaseRequest, Lease, LeaseName, LeaseRequest, Leases, POLICY_BYPASS_NETWORK, PodIdentity,
};

use crate::driver::{Driver, lock};
use crate::error::{Error, Result};
use crate::protocol::{AddressRequest, GATEWAY};
use crate::state::{Endpoint, Network};
use crate::{ipv6, link, networks, pools};

/// Prefix of the sandbox IDs of the driver's leases.
const SANDBOX_PREFIX: &str = "mesh-docker-";

/// The interface names in the keys of a reservation and of a container's lease.
const RESERVED: &str = "reserved";
pub(crate) const INTERFACE: &str = "eth";

/// The namespace of reservations, so that policies do not take them for pods of `default` or of the network.
const RESERVED_NAMESPACE: &str = "meshwork-reserved";

/// How long a container's start waits for `meshd`. It covers a restart, but does not hold up dockerd for long.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

const READY_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Limits on the stopped containers that are remembered, and on those considered for one request.
const MAX_RELEASED: usize = 256;
const MAX_CANDIDATES: usize = 8;

/// The last address of a stopped container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Released {
    gateway: Ipv4Addr,
    container: String,
    address: Ipv4Addr,
}

pub(crate) fn request(driver: &Driver, request: &AddressRequest) -> Result<IpNet> {
    if request.options.get("RequestAddressType").is_some_and(|kind| kind == GATEWAY) {
        return Ok(request.pool_id.into());
    }
    let IpAddr::V4(gateway) = request.pool_id else { return ipv6::request_address(driver, request).map(IpNet::from) };
    let requested = parse_address(&request.address)?;
    if driver.store.network(gateway)?.id.is_empty() {
        return Err(Error::Invalid(match requested {
            Some(_) => networks::AUX_UNSUPPORTED.to_owned(),
            None => "the meshwork IPAM driver serves only networks created with --driver meshwork".to_owned(),
        }));
    }
    let network = networks::resolve(driver, gateway)?;
    let previous = if requested.is_none() { previous_address(driver, gateway) } else { None };
    let key = new_key()?;
    driver.store.update(|state| state.endpoints.insert(key.clone(), Endpoint::new(gateway)))?;
    let reserved = when_ready(|| {
        pools::ensure(&driver.mesh, &network)?;
        if let Some(address) = requested {
            release_stale(driver, address)?;
        }
        if let Some(address) = previous {
            // meshd may have been down when the container stopped.
            release_leaked(driver)?;
            match reserve(driver, &key, &network, Some(address)).map_err(Error::classify) {
                Err(error) if !error.is_temporary() || error.is_owner_silent() => {
                    tracing::info!(%error, "a container gets a new address");
                }
                reserved => return reserved,
            }
        }
        reserve(driver, &key, &network, requested)
    });
    if let Ok(address) = &reserved {
        lock(&driver.released).retain(|old| old.address != *address && Some(old.address) != previous);
    }
    match reserved {
        Ok(address) => driver.store.update_endpoint(&key, |endpoint| endpoint.address = Some(address))?,
        Err(_) => driver.store.update(|state| drop(state.endpoints.remove(&key)))?,
    }
    let address = IpAddr::V4(reserved?);
    if network.ipv6 {
        driver.ipv6_turn.begin(&key);
    }
    Ok(address.into())
}

pub(crate) fn release(driver: &Driver, request: &AddressRequest) -> Result<()> {
    // An IPv6 address ends with the lease of the IPv4 address.
    let IpAddr::V4(gateway) = request.pool_id else { return Ok(()) };
    let Some(address) = parse_address(&request.address)? else { return Ok(()) };
    let holds = |endpoint: &Endpoint| endpoint.gateway == gateway && endpoint.address == Some(address);
    let Some((key, endpoint)) = driver.store.find_endpoint(holds) else { return Ok(()) };
    if let Some(container) = &endpoint.container {
        let mut released = lock(&driver.released);
        released.retain(|old| old.address != address && (old.gateway, &old.container) != (gateway, &container.id));
        released.push_front(Released { gateway, container: container.id.clone(), address });
        released.truncate(MAX_RELEASED);
    }
    forget(driver, &key, &endpoint)
}

/// Removes an endpoint with its link. If `meshd` is down, reconciliation releases the lease later.
pub(crate) fn forget(driver: &Driver, key: &str, endpoint: &Endpoint) -> Result<()> {
    link::remove(key, endpoint)?;
    driver.store.update(|state| state.endpoints.remove(key))?;
    if release_lease(driver, key, None).is_err() {
        driver.wake();
    }
    Ok(())
}

/// Releases the driver's leases that belong to no endpoint, and returns the others.
pub(crate) fn release_leaked(driver: &Driver) -> Result<Vec<Lease>> {
    let leases = driver.mesh.get::<Leases>("/v1/pods")?.leases;
    let ours = leases.into_iter().filter(|lease| lease.sandbox.starts_with(SANDBOX_PREFIX));
    let (used, leaked): (Vec<_>, Vec<_>) = ours.partition(|lease| driver.store.endpoint(&lease.sandbox).is_ok());
    for lease in leaked {
        release_lease(driver, &lease.sandbox, None)?;
        tracing::info!(addresses = ?lease.addresses, "released the lease of a removed endpoint");
    }
    Ok(used)
}

/// Exchanges the reservation for the container's lease, or updates that lease.
pub(crate) fn lease(
    driver: &Driver,
    key: &str,
    network: &Network,
    endpoint: &Endpoint,
    netns: &str,
    pod: &PodIdentity,
    bypasses_policy: bool,
) -> Result<Lease> {
    let request = LeaseRequest {
        network: Some(lease_network(network, bypasses_policy).to_owned()),
        interface: INTERFACE.to_owned(),
        netns: netns.to_owned(),
        pod: pod.clone(),
        ..reservation(key, network, endpoint.address)
    };
    let mut request = FloatingLeaseRequest::new(request, Vec::new());
    request.ipv6 = endpoint.address6;
    let _leasing = lock(&driver.leasing);
    release_lease(driver, key, Some(RESERVED))?;
    let lease: Lease = driver.mesh.post("/v1/pods", &request)?;
    match endpoint.addresses().find(|address| !lease.addresses.contains(address)) {
        Some(lost) => Err(Error::Invalid(format!(
            "cannot lease {lost}: it is taken, or meshd is older than mesh-docker; start the container again"
        ))),
        None => Ok(lease),
    }
}

/// What a lease names as its network. It tells the other daemons how to treat the container.
pub(crate) fn lease_network(network: &Network, bypasses_policy: bool) -> &'static str {
    match (network.internal, bypasses_policy) {
        (true, _) => INTERNAL_NETWORK,
        (false, true) => POLICY_BYPASS_NETWORK,
        (false, false) => "Docker",
    }
}

/// Retries while `meshd` is starting or an address is being released.
pub(crate) fn when_ready<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        match attempt().map_err(Error::classify) {
            Err(error) if error.is_temporary() && Instant::now() < deadline => thread::sleep(READY_POLL_INTERVAL),
            result => return result,
        }
    }
}

/// The endpoint's reservation. Requesting it again changes nothing.
pub(crate) fn reserved_lease(
    driver: &Driver,
    key: &str,
    network: &Network,
    address: Option<Ipv4Addr>,
) -> Result<Lease> {
    let _leasing = lock(&driver.leasing);
    Ok(driver.mesh.post("/v1/pods", &reservation(key, network, address))?)
}

fn reserve(driver: &Driver, key: &str, network: &Network, address: Option<Ipv4Addr>) -> Result<Ipv4Addr> {
    let lease = reserved_lease(driver, key, network, address)?;
    let ipv4 = lease.addresses.iter().find_map(|address| match address {
        IpAddr::V4(address) => Some(*address),
        IpAddr::V6(_) => None,
    });
    ipv4.ok_or_else(|| Error::Invalid("meshd leased no IPv4 address; enable IPv4 for pods".to_owned()))
}

fn reservation(key: &str, network: &Network, address: Option<Ipv4Addr>) -> LeaseRequest {
    LeaseRequest {
        sandbox: key.to_owned(),
        interface: RESERVED.to_owned(),
        // meshd does not reclaim a lease without a namespace.
        netns: String::new(),
        pod: PodIdentity { namespace: RESERVED_NAMESPACE.to_owned(), ..PodIdentity::default() },
        address: address.map(Into::into),
        claim: address.is_some(),
        pool: Some(network.pool_name()),
        mtu: network.mtu,
        network: Some(lease_network(network, false).to_owned()),
        address_only: false,
        masquerade: !network.internal,
    }
}

fn release_lease(driver: &Driver, key: &str, interface: Option<&str>) -> Result<()> {
    let name = LeaseName { sandbox: key.to_owned(), interface: interface.map(str::to_owned) };
    Ok(driver.mesh.post::<_, Done>("/v1/pods/release", &name).map(drop)?)
}

/// Frees an address whose release was missed, because the host crashed or a daemon was down.
fn release_stale(driver: &Driver, address: Ipv4Addr) -> Result<()> {
    if let Some((key, endpoint)) = driver.store.find_endpoint(|endpoint| endpoint.address == Some(address)) {
        // dockerd deletes its record of an endpoint before it releases the address, and may exit in between. A release that
        // is merely late would remove the address's next endpoint, so this one must not be forgotten yet.
        if endpoint.joined.is_none() {
            return Err(Error::AddressPending(address));
        }
        if !link::exists(&key, &endpoint)? {
            forget(driver, &key, &endpoint)?;
        }
    }
    release_leaked(driver).map(drop)
}

/// The address that the starting container had before it stopped. The request does not name the container, but dockerd holds
/// its lock. If several candidates are locked, none is chosen, so that they do not swap addresses.
fn previous_address(driver: &Driver, gateway: Ipv4Addr) -> Option<Ipv4Addr> {
    let candidates: Vec<Released> =
        lock(&driver.released).iter().filter(|old| old.gateway == gateway).take(MAX_CANDIDATES).cloned().collect();
    let locks: Vec<Option<bool>> = thread::scope(|scope| {
        let probes: Vec<_> =
            candidates.iter().map(|old| scope.spawn(|| driver.engine.is_locked(&old.container))).collect();
        probes.into_iter().map(|probe| probe.join().ok().flatten()).collect()
    });
    let with =
        |state| Vec::from_iter(candidates.iter().zip(&locks).filter(|(_, is)| **is == state).map(|(old, _)| old));
    let (removed, locked) = (with(None), with(Some(true)));
    lock(&driver.released).retain(|old| !removed.contains(&old));
    locked.first().filter(|_| locked.len() == 1).map(|old| old.address)
}

fn parse_address(text: &str) -> Result<Option<Ipv4Addr>> {
    let address = (!text.is_empty()).then(|| text.parse::<Ipv4Addr>()).transpose();
    address.map_err(|_| Error::Invalid(format!("invalid address {text:?}; use an IPv4 address")))
}

/// A random sandbox ID, so that DNS records and policy rules of an earlier lease never apply to a new one.
fn new_key() -> Result<String> {
    let mut random = [0; 8];
    aws_lc_rs::rand::fill(&mut random).map_err(std::io::Error::other).map_err(Error::io("generate a sandbox ID"))?;
    Ok(format!("{SANDBOX_PREFIX}{}", HEXLOWER.encode(&random)))
}
