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
use crate::error::Result;
use crate::state::{Container, Endpoint, Network};

/// Publishes the container's name before it runs. After a failure, [`publish`] tries again.
pub(crate) fn publish_early(driver: &Driver, endpoint: &Endpoint, container: &Container, lease: &Lease) {
    if let Err(error) = change(driver, "/v1/dns/add", endpoint, lease, &container.pod.name) {
        tracing::warn!(container = container.pod.name, %error, "failed to publish a name before the container's start");
    }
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
        change(driver, "/v1/dns/remove", &endpoint, lease, name)?;
    }
    for name in &names {
        change(driver, "/v1/dns/add", &endpoint, lease, name)?;
    }
    driver.store.update_endpoint(key, |stored| {
        (stored.names, stored.hostname, stored.aliases) = (names, endpoint.hostname, settings.aliases);
    })
}

/// Adds or removes a name's records, unless DNS is off. One that `meshd` rejects, such as an invalid name, is skipped.
fn change(driver: &Driver, route: &str, endpoint: &Endpoint, lease: &Lease, name: &str) -> Result<()> {
    for address in endpoint.addresses().filter(|_| !lease.resolver.search.is_empty()) {
        let name = format!("{name}.{}", lease.pod.namespace);
        let record = DnsRecordChange { name, kind: None, data: Some(address.to_string()), ttl_s: None };
        match driver.mesh.post::<_, DnsRecordChange>(route, &record) {
            Err(error @ ClientError::Api { status: 400..500, .. }) => {
                tracing::warn!(name = record.name, %error, "skipped a container's DNS name");
            }
            changed => drop(changed?),
        }
    }
    Ok(())
}
