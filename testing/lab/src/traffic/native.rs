//! Gives the fabric routes for pod prefixes, and observes native routing.

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use meshwork_api::model::PathsReport;

use crate::error::{Error, Result};
use crate::host::Host;
use crate::host::pod::Pod;
use crate::lab::Lab;
use crate::wait::{Progress, eventually};

/// The flags of a node that routes natively.
pub const FLAGS: &[&str] = &["--encryption", "off", "--native-routing"];

const TIMEOUT: Duration = Duration::from_secs(30);

/// Routes the blocks that hold a pod's addresses to its host, as BGP would. `observer` is another host with native routing.
///
/// # Errors
/// If the observer does not learn of the blocks.
pub fn announce(lab: &Lab, observer: &Host, (host, pod): (&Host, &Pod)) -> Result<()> {
    for (address, gateway) in [pod.ipv4()?, pod.ipv6()?].into_iter().zip(host.underlay()) {
        let (block, gateway) = (block_of(observer, address)?.to_string(), gateway.to_string());
        lab.fabric().namespace().exec(["ip", "route", "replace", &block, "via", &gateway])?;
    }
    Ok(())
}

/// The smallest block of a peer of `observer` that contains `address`.
///
/// # Errors
/// If the observer does not learn of one.
pub fn block_of(observer: &Host, address: IpAddr) -> Result<IpNet> {
    eventually(TIMEOUT, &format!("the block of {address}"), || {
        let peers = observer.get::<PathsReport>("/v1/paths")?.native.map(|native| native.peers).unwrap_or_default();
        let blocks = peers.iter().flat_map(|peer| peer.routed.iter().chain(&peer.encapsulated));
        let block = blocks.filter(|block| block.contains(&address)).max_by_key(|block| block.prefix_len());
        Ok(block.map_or_else(|| Progress::Missing(format!("{peers:?}")), |block| Progress::Done(*block)))
    })
}

/// The interface through which `host` forwards packets from its pod address `from` to `to`.
///
/// # Errors
/// If there is no such route.
pub fn interface(host: &Host, from: IpAddr, to: IpAddr) -> Result<String> {
    let device = |words: &str| {
        let route = host.exec(["ip", "route", "get"].into_iter().chain(words.split(' ')))?;
        let name = route.split_whitespace().skip_while(|word| *word != "dev").nth(1).map(str::to_owned);
        name.ok_or_else(|| Error::Unproven(format!("a route without a device: {route}")))
    };
    device(&format!("{to} from {from} iif {}", device(&from.to_string())?))
}

/// Waits until both hosts forward between the pods, in both families, through an interface whose name starts with `prefix`.
///
/// # Errors
/// On timeout.
pub fn wait_for(one: (&Host, &Pod), other: (&Host, &Pod), prefix: &str) -> Result<()> {
    eventually(TIMEOUT, &format!("routes through {prefix}"), || {
        for ((host, from), (_, to)) in [(one, other), (other, one)] {
            for (from, to) in [(from.ipv4()?, to.ipv4()?), (from.ipv6()?, to.ipv6()?)] {
                let used = interface(host, from, to).unwrap_or_else(|error| error.to_string());
                if !used.starts_with(prefix) {
                    return Ok(Progress::Missing(format!("{from} to {to}: {used}; {:?}", host.meshctl(&["paths"]))));
                }
            }
        }
        Ok(Progress::Done(()))
    })
}
