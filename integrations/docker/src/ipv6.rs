//! The IPv6 half of `--ipv6` networks. Every lease has an IPv6 address from its node's prefix, so networks have no IPv6 pool.
//!
//! Docker requests an endpoint's IPv6 address directly after its IPv4 address, and nothing in the requests relates the two. One
//! endpoint at a time is therefore between them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::model::Ipam;
use serde_json::{Value, json};

use crate::addresses;
use crate::driver::{Driver, lock};
use crate::error::{Error, Result};
use crate::protocol::{AddressRequest, GATEWAY, PoolRequest};

/// The IPv6 pool ID of all networks, and the gateway that Docker shows for them.
const POOL: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));

/// After this time, dockerd has ended between the two requests.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The endpoint to which the next IPv6 request belongs.
#[derive(Default)]
pub(crate) struct Turn {
    holder: Mutex<Option<(String, Instant)>>,
    ended: Condvar,
}

impl Turn {
    pub(crate) fn begin(&self, key: &str) {
        let mut holder = lock(&self.holder);
        while let Some(left) = holder.as_ref().and_then(|(_, since)| TURN_TIMEOUT.checked_sub(since.elapsed())) {
            holder = self.ended.wait_timeout(holder, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        *holder = Some((key.to_owned(), Instant::now()));
    }

    /// Ends the turn if its holder matches, and returns that.
    pub(crate) fn end(&self, matches: impl Fn(&str) -> bool) -> Option<String> {
        let (key, _) = lock(&self.holder).take_if(|(key, _)| matches(key))?;
        self.ended.notify_all();
        Some(key)
    }
}

/// A network's IPv6 gateway. Docker finds a gateway's link by a route lookup, so each network needs its own.
pub(crate) fn gateway(ipv4: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(0xfe80 << 112 | u128::from(ipv4.to_bits()))
}

pub(crate) fn request_pool(driver: &Driver, request: &PoolRequest) -> Result<Value> {
    if !request.pool.is_empty() {
        return Err(Error::Invalid("IPv6 addresses come from each node's prefix; remove the IPv6 --subnet".to_owned()));
    }
    let ranges = driver.mesh.get::<Ipam>("/v1/ipam")?.summary.range;
    let range = ranges.into_iter().find(|range| range.addr().is_ipv6()).ok_or_else(disabled)?;
    Ok(json!({ "PoolID": POOL, "Pool": range, "Data": { GATEWAY: IpNet::from(POOL) } }))
}

pub(crate) fn request_address(driver: &Driver, request: &AddressRequest) -> Result<IpAddr> {
    let key = driver.ipv6_turn.end(|_| true).ok_or(Error::Unknown("container"))?;
    if !request.address.is_empty() {
        return Err(Error::Invalid("IPv6 addresses come from the node's prefix; remove --ip6".to_owned()));
    }
    let endpoint = driver.store.endpoint(&key)?;
    let network = driver.store.network(endpoint.gateway)?;
    let lease = addresses::when_ready(|| addresses::reserved_lease(driver, &key, &network, endpoint.address))?;
    lease.addresses.into_iter().find(IpAddr::is_ipv6).ok_or_else(disabled)
}

fn disabled() -> Error {
    Error::Invalid(
        "meshd leases no IPv6 addresses; enable IPv6 for pods, or create the network without --ipv6".to_owned(),
    )
}
