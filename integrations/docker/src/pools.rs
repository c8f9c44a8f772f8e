//! Maps networks to address pools. Hosts derive the same pool from the same name, which makes their networks one.

use std::collections::BTreeSet;

use ipnet::{IpNet, Ipv4Net};
use meshwork_api::client::{Client, ClientError};
use meshwork_api::model::{Ipam, Pool, PoolRemoval, PoolRequest, PoolState};

use crate::driver::Driver;
use crate::error::{Error, Result};
use crate::state::{DEFAULT_POOL_PREFIX, Network};

/// The most pools that `meshd` allows in a mesh.
const MAX_POOLS: usize = 1024;

/// Checks that a pool can have this subnet.
pub(crate) fn check_subnet(mesh: &Client, subnet: Ipv4Net) -> Result<()> {
    let ranges = mesh.get::<Ipam>("/v1/ipam")?.summary.range;
    if let Some(range) = ranges.into_iter().find(|range| range.addr().is_ipv4())
        && !range.contains(&IpNet::V4(subnet))
    {
        return Err(Error::Invalid(format!(
            "the subnet {subnet} is outside the mesh's range; choose one inside {range}, or omit --subnet"
        )));
    }
    match overlapping(mesh, subnet)? {
        Some(pool) if pool.cidr != subnet => Err(Error::Invalid(format!(
            "the subnet {subnet} overlaps the pool {} ({}); choose another, or omit --subnet",
            pool.name, pool.cidr
        ))),
        _ => Ok(()),
    }
}

/// Checks a network that is being created against the existing pools. Docker reveals its name only afterwards, so without the
/// `pool` option, any default pool may be its own unless another network of this host has it.
pub(crate) fn check_new(driver: &Driver, network: &Network) -> Result<()> {
    if let Ok(pools) = driver.mesh.pools() {
        if let Some(pool) = network.pool.as_ref().and_then(|name| pools.active(name)) {
            return check_settings(network, pool);
        }
        let active = pools.pools.iter().filter(|pool| pool.state == PoolState::Active).map(|pool| pool.name.as_str());
        let own = driver.store.read(|state| state.networks.values().map(Network::pool_name).collect());
        check_room(network, &active.collect(), &own)?;
    }
    let Some(subnet) = network.subnet else { return Ok(()) };
    let Some(Pool { name, .. }) = overlapping(&driver.mesh, subnet)? else { return Ok(()) };
    let has_it = |other: &Network| other.pool.is_none() && other.pool_name() == name;
    let is_taken = driver.store.read(|state| state.networks.values().any(has_it));
    if network.pool.is_none() && name.starts_with(DEFAULT_POOL_PREFIX) && !is_taken {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the subnet {subnet} belongs to the pool {name}; use that pool with --opt pool={name}, or choose another subnet"
    )))
}

/// Refuses a network that needs a new pool in a full mesh. One that may be joining another host's network is let through.
fn check_room(network: &Network, active: &BTreeSet<&str>, own: &BTreeSet<String>) -> Result<()> {
    let may_join =
        |name: &&str| network.pool.is_none() && name.starts_with(DEFAULT_POOL_PREFIX) && !own.contains(*name);
    if active.len() < MAX_POOLS || active.iter().any(may_join) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the mesh has {MAX_POOLS} pools, which is the limit; remove a network, or share a pool with --opt pool=NAME"
    )))
}

fn overlapping(mesh: &Client, subnet: Ipv4Net) -> Result<Option<Pool>> {
    let mut active = mesh.pools()?.pools.into_iter().filter(|pool| pool.state == PoolState::Active);
    Ok(active.find(|pool| pool.cidr.contains(&subnet) || subnet.contains(&pool.cidr)))
}

/// Returns the network's pool. Another host may have removed the pool, so it is created whenever it is missing.
pub(crate) fn ensure(mesh: &Client, network: &Network) -> Result<Pool> {
    let name = network.pool_name();
    let pools = mesh.pools()?;
    let Some(pool) = pools.active(&name) else {
        let (cidr, isolated) = (network.subnet, network.isolated.unwrap_or(true));
        return Ok(mesh.create_pool(&PoolRequest { name, cidr, isolated, prefix_length: None })?);
    };
    check_settings(network, pool).map(|()| pool.clone())
}

pub(crate) fn check_settings(network: &Network, pool: &Pool) -> Result<()> {
    // A pool that the user named is taken as it is.
    let isolated = network.isolated.unwrap_or(network.pool.is_none() || pool.isolated);
    if network.subnet.is_some_and(|subnet| subnet != pool.cidr) || isolated != pool.isolated {
        return Err(Error::Invalid(format!(
            "cannot use the network: its pool {} has other settings; create the network again with \
             --subnet {} --opt isolated={}",
            pool.name, pool.cidr, pool.isolated
        )));
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_mesh_refuses_a_network_unless_another_host_may_have_it() {
        let mut own: BTreeSet<String> = (0..MAX_POOLS).map(|number| format!("{DEFAULT_POOL_PREFIX}{number}")).collect();
        let names = own.clone();
        let (mut active, unnamed) = (names.iter().map(String::as_str).collect(), Network::default());
        let named = Network { pool: Some("new".to_owned()), ..Network::default() };
        assert!(check_room(&unnamed, &active, &own).is_err());
        own.pop_first();
        assert!(check_room(&unnamed, &active, &own).is_ok() && check_room(&named, &active, &own).is_err());
        active.pop_first();
        assert!(check_room(&named, &active, &own).is_ok());
    }
}
