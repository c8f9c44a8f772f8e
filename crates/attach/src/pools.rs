//! Looks up address pools.

use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_api::client::{Client, ClientError};

/// The name and prefix of the pool that contains an address. An active definition takes precedence.
///
/// # Errors
/// The daemon is unreachable or too old to list pools.
pub fn pool_of(client: &Client, address: IpAddr) -> Result<Option<(String, IpNet)>, ClientError> {
    let pools = client.pools()?.pools.into_iter().filter(|pool| IpNet::V4(pool.cidr).contains(&address));
    Ok(pools.min_by_key(|pool| pool.state).map(|pool| (pool.name, pool.cidr.into())))
}
