//! Creates and removes networks.
//!
//! Each network has its own link-local gateway. It links the IPAM driver's pool to the network driver's network, and it
//! keeps the routes of a container on several networks apart.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use ipnet::Ipv4Net;
use serde_json::{Value, json};

use crate::driver::Driver;
use crate::error::{Error, Result};
use crate::protocol::{AddressRequest, DRIVER, GATEWAY, NetworkOptions, NetworkRequest, PoolRequest};
use crate::state::Network;
use crate::{creating, ipv6, pools, replace};

const FIRST_GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 2, 1);

/// Keeps the gateways below the DNS server's address.
const MAX_NETWORKS: u32 = 4096;

/// The length limit of a pool's name.
const MAX_POOL_LEN: usize = 63;

/// Leaves room for the prefix of the default pool's name.
const MAX_NAMESPACE_LEN: usize = 56;

/// The smallest MTU of a pod's link.
const MIN_MTU: u32 = 1280;

pub(crate) const AUX_UNSUPPORTED: &str = "meshwork networks cannot reserve addresses; remove --aux-address";

pub(crate) fn request_pool(driver: &Driver, request: &PoolRequest) -> Result<Value> {
    if request.v6 {
        return ipv6::request_pool(driver, request);
    }
    if !request.sub_pool.is_empty() {
        return Err(Error::Invalid("all hosts allocate from the whole subnet; remove --ip-range".to_owned()));
    }
    if let Some(option) = request.options.keys().find(|option| !option.starts_with("com.docker.")) {
        return Err(Error::Invalid(format!("unknown IPAM option {option:?}; pass driver options with --opt")));
    }
    let subnet = (!request.pool.is_empty()).then(|| request.pool.parse::<Ipv4Net>()).transpose();
    let subnet =
        subnet.map_err(|_| Error::Invalid(format!("invalid subnet {:?}; use IPv4 CIDR notation", request.pool)))?;
    let subnet = subnet.map(|subnet| subnet.trunc()).filter(|subnet| subnet.prefix_len() > 0);
    if let Some(subnet) = subnet {
        pools::check_subnet(&driver.mesh, subnet)?;
    }
    let gateway = driver.store.update(|state| {
        let mut gateways = (0..MAX_NETWORKS).map(|number| Ipv4Addr::from_bits(FIRST_GATEWAY.to_bits() + number));
        let gateway = gateways.find(|gateway| !state.networks.contains_key(gateway))?;
        state.networks.insert(gateway, Network { subnet, ..Network::default() });
        Some(gateway)
    })?;
    let full = || Error::Invalid(format!("this host has {MAX_NETWORKS} meshwork networks; remove one first"));
    let gateway = gateway.ok_or_else(full)?;
    // The pool depends on the network's name, which Docker reports only later. It accepts 0.0.0.0/0 as "any address".
    Ok(json!({ "PoolID": gateway, "Pool": subnet.unwrap_or_default(), "Data": { GATEWAY: Ipv4Net::from(gateway) } }))
}

pub(crate) fn release_pool(driver: &Driver, request: &AddressRequest) -> Result<()> {
    let IpAddr::V4(gateway) = request.pool_id else { return Ok(()) };
    forget(driver, gateway)
}

/// Forgets a network that Docker has removed.
pub(crate) fn forget(driver: &Driver, gateway: Ipv4Addr) -> Result<()> {
    let pool = driver.store.update(|state| {
        state.endpoints.retain(|_, endpoint| endpoint.gateway != gateway);
        let network = state.networks.remove(&gateway)?;
        // A pool that the user named outlives the network.
        let pool = (network.pool.is_none() && !network.namespace.is_empty()).then(|| network.pool_name())?;
        state.pool_removals.insert(pool.clone());
        Some(pool)
    })?;
    // After a failure, reconciliation tries again.
    if let Some(pool) = pool
        && matches!(pools::remove_if_unused(&driver.mesh, &pool), Ok(true))
    {
        driver.store.update(|state| state.pool_removals.remove(&pool))?;
    }
    driver.wake();
    Ok(())
}

pub(crate) fn create(driver: &Arc<Driver>, request: &NetworkRequest) -> Result<()> {
    let configured = Network { ipv6: !request.ipv6.is_empty(), ..parse_options(&request.options)? };
    let [ipam] = request.ipv4.as_slice() else {
        return Err(Error::Invalid("a meshwork network has one IPv4 subnet; use --subnet at most once".to_owned()));
    };
    if !ipam.aux_addresses.is_empty() {
        return Err(Error::Invalid(AUX_UNSUPPORTED.to_owned()));
    }
    // A replacement has been checked as the original, and the next container is waiting for it.
    let is_original = driver.store.read(|state| state.replacements.is_empty());
    if is_original && let Ok(info) = driver.engine.info() {
        info.check_version()?;
    }
    if ipam.address_space != DRIVER {
        return replace::schedule(driver, &request.id, ipam, configured);
    }
    let gateway = ipam.gateway.parse::<Ipv4Net>().map_err(|_| Error::Unknown("network"))?.addr();
    let network = Network { id: request.id.clone(), subnet: driver.store.network(gateway)?.subnet, ..configured };
    pools::check_new(driver, &network)?;
    if is_original {
        creating::check(driver, &network)?;
    }
    driver.store.update(|state| state.networks.insert(gateway, network))?;
    driver.wake();
    Ok(())
}

fn parse_options(options: &NetworkOptions) -> Result<Network> {
    let mut network = Network { internal: options.internal, ..Network::default() };
    for (key, value) in &options.driver {
        let invalid = |remedy: &str| Error::Invalid(format!("invalid driver option {key}={value}; {remedy}"));
        let boolean = || match value.trim().to_ascii_lowercase().as_str() {
            "" | "true" | "yes" | "on" | "1" => Ok(true),
            "false" | "no" | "off" | "0" => Ok(false),
            _ => Err(invalid("use true or false")),
        };
        match key.as_str() {
            "pool" if is_pool_name(value) => network.pool = Some(value.clone()),
            "pool" => return Err(invalid("use up to 63 letters, digits, `-`, `_` or `.`")),
            "isolated" => network.isolated = Some(boolean()?),
            "service-names" if matches!(value.as_str(), "all" | "local") => {
                network.local_service_names = value == "local";
            }
            "service-names" => return Err(invalid("use all or local")),
            "allow-policy-bypass" => network.allow_policy_bypass = boolean()?,
            "com.docker.network.driver.mtu" => {
                let mtu = value.trim().parse::<u32>().ok().filter(|mtu| *mtu >= MIN_MTU);
                network.mtu = Some(mtu.ok_or_else(|| invalid(&format!("use a number of at least {MIN_MTU}")))?);
            }
            // Docker adds options of its own, and multicast is always on.
            _ if key.starts_with("com.docker.") || key == "works.weave.multicast" => {}
            _ => {
                return Err(invalid(
                    "the options are pool, isolated, service-names, allow-policy-bypass and com.docker.network.driver.mtu",
                ));
            }
        }
    }
    Ok(network)
}

fn is_pool_name(name: &str) -> bool {
    (1..=MAX_POOL_LEN).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Returns a network with its namespace, which is read from Docker once.
pub(crate) fn resolve(driver: &Driver, gateway: Ipv4Addr) -> Result<Network> {
    let network = driver.store.network(gateway)?;
    if !network.namespace.is_empty() {
        return Ok(network);
    }
    let name = driver.engine.network(&network.id)?.ok_or(Error::Unknown("network"))?.name;
    let namespace = namespace_of(&name);
    let accepted = driver.store.update(|state| {
        let taken = state.networks.values().any(|other| other.namespace == namespace && other.id != network.id);
        let stored = state.networks.get_mut(&gateway).filter(|stored| !taken && stored.id == network.id)?;
        (stored.name, stored.namespace) = (name.clone(), namespace.clone());
        Some(stored.clone())
    })?;
    accepted.ok_or_else(|| {
        Error::Invalid(format!(
            "cannot use the network {name}: another one is also {namespace} in the mesh; rename either"
        ))
    })
}

/// Converts a network's name to an RFC 1123 label, as policy manifests require of a namespace.
fn namespace_of(name: &str) -> String {
    let convert = |letter: char| if letter.is_ascii_alphanumeric() { letter.to_ascii_lowercase() } else { '-' };
    let converted: String = name.chars().map(convert).collect();
    let label = converted.trim_matches('-');
    // The DNS zone reserves `node` for nodes.
    if (1..=MAX_NAMESPACE_LEN).contains(&label.len()) && label != "node" && name.is_ascii() {
        return label.to_owned();
    }
    let hash = HEXLOWER.encode(digest(&SHA256, name.as_bytes()).as_ref());
    format!("{label:.47}-{hash:.8}").trim_start_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_network_name_becomes_a_label() {
        assert_eq!(["shop", "Shop_default", "_a.b_"].map(namespace_of), ["shop", "shop-default", "a-b"]);
        let names = ["node", "_", "сеть", "сети", &"a".repeat(57), &"a".repeat(65)].map(namespace_of);
        assert!(names.iter().all(|name| namespace_of(name) == *name), "{names:?}");
        assert_eq!(std::collections::BTreeSet::from_iter(&names).len(), names.len());
    }

    #[test]
    fn options_are_validated() {
        let parse = |key: &str, value: &str| {
            parse_options(&NetworkOptions { driver: [(key.to_owned(), value.to_owned())].into(), internal: false })
        };
        assert_eq!(parse("isolated", "False").unwrap().isolated, Some(false));
        assert!(parse("allow-policy-bypass", "true").unwrap().allow_policy_bypass);
        assert!(!parse("allow-policy-bypass", "no").unwrap().allow_policy_bypass);
        assert_eq!(parse("pool", "db").unwrap().pool_name(), "db");
        assert_eq!(parse("com.docker.network.driver.mtu", "1300").unwrap().mtu, Some(1300));
        assert_eq!(parse("works.weave.multicast", "true").unwrap(), Network::default());
        for (key, value) in [
            ("isolated", "maybe"),
            ("pool", ""),
            ("com.docker.network.driver.mtu", "9"),
            ("isolate", ""),
            ("service-names", "near"),
        ] {
            assert!(parse(key, value).unwrap_err().to_string().contains(key));
        }
    }
}
