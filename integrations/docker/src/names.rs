//! Publishes containers' names to the other hosts, where [`crate::resolver`] looks them up.
//!
//! Every name is a static record under the network's domain. `meshd` merges the records of all hosts and deletes them with the
//! lease. Being static, they also hide the lease's IPv6 address if the container does not have it.

use std::collections::BTreeSet;
use std::time::Instant;

use meshwork_api::client::ClientError;
use meshwork_api::dns::DnsRecordChange;
use meshwork_api::model::Lease;

use crate::driver::Driver;
use crate::engine::READ_TIMEOUT;
use crate::error::{Error, Result};
use crate::state::{Container, Endpoint, Network};

const ADD: &str = "/v1/dns/add";

/// The status for a name that is reserved or not valid in DNS.
const INVALID_NAME: u16 = 400;

/// Publishes the container's name and short ID before it runs, and fails its start if the node cannot take them.
pub(crate) fn publish_early(driver: &Driver, endpoint: &Endpoint, container: &Container, lease: &Lease) -> Result<()> {
    for name in [container.pod.name.as_str()].into_iter().chain(container.id.get(..12)) {
        match change(driver, ADD, endpoint, lease, name) {
            // Docker runs containers with invalid names too.
            Err(error @ Error::Mesh(ClientError::Api { status, .. })) if status != INVALID_NAME => {
                return Err(rejection(name, error));
            }
            // Reconciliation tries again and reports a failure.
            _ => {}
        }
    }
    Ok(())
}

/// Publishes all names. Docker reports the host name and aliases only once the container has started.
pub(crate) fn publish(driver: &Driver, key: &str, network: &Network, lease: &Lease) -> Result<()> {
    let mut endpoint = driver.store.endpoint(key)?;
    let Some(container) = &endpoint.container else { return Ok(()) };
    let asked = Instant::now();
    let details = match driver.engine.container(&container.id) {
        // dockerd does not answer for a container until it has started, and a slow start is not a failure.
        Err(_) if asked.elapsed() > READ_TIMEOUT / 2 => {
            driver.wake();
            None
        }
        details => details?,
    };
    let Some(details) = details else { return Ok(()) };
    let mut networks = details.network_settings.networks.into_values();
    let Some(settings) = networks.find(|settings| settings.endpoint == endpoint.id) else { return Ok(()) };
    endpoint.hostname = Some(details.config.hostname);
    let shared = settings.aliases.iter().map(String::as_str).filter(|_| !network.local_service_names);
    let names: BTreeSet<String> = endpoint.own_names().chain(shared).map(str::to_owned).collect();
    // Removals come first, because the zone ignores case.
    for name in endpoint.names.difference(&names) {
        match change(driver, "/v1/dns/remove", &endpoint, lease, name) {
            // It was never published.
            Err(Error::Mesh(ClientError::Api { status: 400..500, .. })) => {}
            removed => removed?,
        }
    }
    let (rejected, result) = add_all(driver, &endpoint, lease, &names);
    driver.store.update_endpoint(key, |stored| {
        (stored.names, stored.hostname, stored.aliases) = (names, endpoint.hostname, settings.aliases);
        stored.rejected_names = rejected;
    })?;
    result
}

/// Tries the rejected names again.
pub(crate) fn retry(driver: &Driver, key: &str, endpoint: &Endpoint, lease: &Lease) -> Result<()> {
    let (rejected, result) = add_all(driver, endpoint, lease, &endpoint.rejected_names);
    if rejected != endpoint.rejected_names {
        driver.store.update_endpoint(key, |stored| stored.rejected_names = rejected)?;
    }
    result
}

/// Returns the names that failed, and the first error.
fn add_all(
    driver: &Driver,
    endpoint: &Endpoint,
    lease: &Lease,
    names: &BTreeSet<String>,
) -> (BTreeSet<String>, Result<()>) {
    let (mut rejected, mut result) = (BTreeSet::new(), Ok(()));
    for name in names {
        if let Err(error) = change(driver, ADD, endpoint, lease, name) {
            rejected.insert(name.clone());
            result = result.and(Err(rejection(name, error)));
        }
    }
    (rejected, result)
}

fn rejection(name: &str, error: Error) -> Error {
    let Error::Mesh(ClientError::Api { status, error }) = error else { return error };
    let remedy = match status {
        INVALID_NAME => "change the container's name, host name or alias".to_owned(),
        _ => error.hint,
    };
    Error::NameRejected { name: name.to_owned(), cause: error.message, remedy }
}

/// Adds or removes a name's records, unless DNS is off.
fn change(driver: &Driver, route: &str, endpoint: &Endpoint, lease: &Lease, name: &str) -> Result<()> {
    for address in endpoint.addresses().filter(|_| !lease.resolver.search.is_empty()) {
        let name = format!("{name}.{}", lease.pod.namespace);
        let record = DnsRecordChange { name, kind: None, data: Some(address.to_string()), ttl_s: None };
        driver.mesh.post::<_, DnsRecordChange>(route, &record).map_err(|error| Error::Mesh(error).classify())?;
    }
    Ok(())
}
