//! Refuses a new network whose subnet contradicts the pool that other hosts use for its name.
//!
//! Docker tells a driver neither the name of the network that it is creating nor lists the network yet. From release 25 it locks
//! the name meanwhile, so the driver tests the names that would be a contradiction. What this misses becomes a fault in the status.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use meshwork_api::model::PoolState;

use crate::driver::Driver;
use crate::error::Result;
use crate::pools;
use crate::state::{DEFAULT_POOL_PREFIX, Network};

/// No further name is tested after this time, because Docker waits only 30 s for a driver.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn check(driver: &Driver, network: &Network) -> Result<()> {
    if network.pool.is_some() || network.subnet.is_none() {
        return Ok(());
    }
    // Two searches would each find the other's name locked.
    let Ok(_searching) = driver.searching.try_lock() else { return Ok(()) };
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let own: BTreeSet<String> = driver
        .store
        .read(|state| state.networks.values().map(Network::pool_name).chain(state.pool_removals.clone()).collect());
    let all = driver.mesh.pools()?.pools;
    for pool in all.iter().filter(|pool| pool.state == PoolState::Active && !own.contains(&pool.name)) {
        if let Some(namespace) = pool.name.strip_prefix(DEFAULT_POOL_PREFIX)
            && let Err(contradiction) = pools::check_settings(network, pool)
            && spellings(namespace).iter().any(|name| Instant::now() < deadline && driver.engine.is_creating(name))
        {
            return Err(contradiction);
        }
    }
    Ok(())
}

/// The usual network names that have this namespace. Compose writes `PROJECT_NETWORK`.
fn spellings(namespace: &str) -> BTreeSet<String> {
    let of_compose =
        namespace.match_indices('-').map(|(at, _)| format!("{}_{}", &namespace[..at], &namespace[at + 1..]));
    of_compose.chain([namespace.to_owned(), namespace.replace('-', "_")]).collect()
}
