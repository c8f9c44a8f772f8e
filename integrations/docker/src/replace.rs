//! Makes `docker network create -d meshwork` work without `--ipam-driver`.
//!
//! Docker's built-in IPAM gives out the same addresses on every host, and a network driver can change neither an endpoint's
//! address nor a network's IPAM driver. The driver therefore accepts such a network and replaces it with an equal one that
//! uses Meshwork's IPAM. dockerd lists a network before it has finished creating it, so this usually ends before the
//! user's command does. No container can join the original.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net};
use serde_json::json;

use crate::driver::{Driver, lock};
use crate::error::{Error, Result};
use crate::protocol::{DRIVER, IpamData};
use crate::state::Network;
use crate::{creating, pools};

/// The address space of Docker's built-in IPAM.
const BUILT_IN: &str = "LocalDefault";

/// The next container may start a few tens of milliseconds after the network appears.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// After this time, reconciliation takes over.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Validates a network that is being created, and starts its replacement.
pub(crate) fn schedule(driver: &Arc<Driver>, id: &str, ipam: &IpamData, configured: Network) -> Result<()> {
    if ipam.address_space != BUILT_IN {
        return Err(Error::Invalid(format!("a meshwork network needs its own addresses; use --ipam-driver {DRIVER}")));
    }
    let subnet = chosen_subnet(driver, ipam.pool)?;
    let network = Network { subnet, ..configured };
    pools::check_new(driver, &network)?;
    creating::check(driver, &network)?;
    driver.store.update(|state| state.replacements.insert(id.to_owned(), subnet))?;
    let (driver, id) = (Arc::clone(driver), id.to_owned());
    let poll = move || {
        let deadline = Instant::now() + POLL_TIMEOUT;
        while matches!(replace(&driver, &id), Ok(false)) && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
        driver.wake();
    };
    thread::Builder::new().name("replace".to_owned()).spawn(poll).map(drop).map_err(Error::io("start a thread"))
}

/// The subnet, unless Docker picked it. Docker does not say which, so this compares it with Docker's default pools.
fn chosen_subnet(driver: &Driver, subnet: Ipv4Net) -> Result<Option<Ipv4Net>> {
    if matches!((subnet.addr().octets(), subnet.prefix_len()), ([172, 17..=31, ..], 16) | ([192, 168, ..], 20)) {
        return Ok(None);
    }
    let Err(outside) = pools::check_subnet(&driver.mesh, subnet) else { return Ok(Some(subnet)) };
    let defaults = driver.engine.info()?.default_address_pools;
    let is_default =
        defaults.iter().any(|pool| pool.size == subnet.prefix_len() && pool.base.contains(&IpNet::V4(subnet)));
    if is_default { Ok(None) } else { Err(outside) }
}

/// Replaces a scheduled network. Returns false if Docker does not list it.
pub(crate) fn replace(driver: &Driver, id: &str) -> Result<bool> {
    let _replacing = lock(&driver.replacing);
    let Some(subnet) = driver.store.read(|state| state.replacements.get(id).copied()) else { return Ok(true) };
    let Some(original) = driver.engine.network(id)? else { return Ok(false) };
    if driver.engine.remove_network(id)? {
        let config = Vec::from_iter(subnet.map(|subnet| json!({ "Subnet": subnet })));
        let created = driver.engine.create_network(&json!({
            "Name": original.name,
            "CheckDuplicate": true,
            "Driver": DRIVER,
            "IPAM": { "Driver": DRIVER, "Config": config },
            "Internal": original.internal,
            "EnableIPv6": original.ipv6,
            "Attachable": original.attachable,
            "Options": original.options,
            "Labels": original.labels,
        }));
        match created {
            Ok(()) => tracing::info!(network = original.name, "switched the network to Meshwork's IPAM"),
            Err(error) => tracing::error!(
                network = original.name,
                %error,
                "failed to switch the network to Meshwork's IPAM; create it again with --ipam-driver {DRIVER}"
            ),
        }
    }
    driver.store.update(|state| state.replacements.remove(id))?;
    Ok(true)
}
