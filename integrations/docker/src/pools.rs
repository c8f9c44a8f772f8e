//! Maps networks to address pools. Hosts derive the same pool from the same name, which makes their networks one.

use ipnet::{IpNet, Ipv4Net};
use meshwork_api::client::{Client, ClientError};
use meshwork_api::model::{Ipam, Pool, PoolRemoval, PoolRequest};

use crate::error::{Error, Result};
use crate::state::Network;

/// Checks that a pool can have this subnet.
pub(crate) fn check_subnet(mesh: &Client, subnet: Ipv4Net) -> Result<()> {
    let ranges = mesh.get::<Ipam>("/v1/ipam")?.summary.range;
    match ranges.into_iter().find(|range| range.addr().is_ipv4()) {
        Some(range) if !range.contains(&IpNet::V4(subnet)) => Err(Error::Invalid(format!(
            "the subnet {subnet} is outside the mesh's range; choose one inside {range}, or omit --subnet"
        ))),
        _ => Ok(()),
    }
}

/// Returns the network's pool. Another host may have removed the pool, so it is created whenever it is missing.
pub(crate) fn ensure(mesh: &Client, network: &Network) -> Result<Pool> {
    let name = network.pool_name();
    let pools = mesh.pools()?;
    let Some(pool) = pools.active(&name) else {
        let (cidr, isolated) = (network.subnet, network.isolated.unwrap_or(true));
        return Ok(mesh.create_pool(&PoolRequest { name, cidr, isolated, prefix_length: None })?);
    };
    // A pool that the user named is taken as it is.
    let isolated = network.isolated.unwrap_or(network.pool.is_none() || pool.isolated);
    if network.subnet.is_some_and(|subnet| subnet != pool.cidr) || isolated != pool.isolated {
        return Err(Error::Invalid(format!(
            "cannot use the network: its pool {name} has other settings; create the network again with \
             --subnet {} --opt isolated={}",
            pool.cidr, pool.isolated
        )));
    }
    Ok(pool.clone())
}

/// Returns false while a container on any host uses the pool.
pub(crate) fn remove_if_unused(mesh: &Client, name: &str) -> Result<bool> {
    match mesh.remove_pool(&PoolRemoval { name: name.to_owned(), ..PoolRemoval::default() }) {
        Err(ClientError::Api { error, .. }) if error.code == "pool_in_use" => Ok(false),
        Err(ClientError::Api { error, .. }) if matches!(error.code.as_str(), "unknown_pool" | "pool_is_flag") => {
            Ok(true)
        }
        Err(error) => Err(error.into()),
        Ok(()) => Ok(true),
    }
}
