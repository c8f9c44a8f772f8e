//! Implements `--purge`: removes all of our kernel objects.

use meshwork_sys::netlink::Netlink;
use meshwork_sys::{Result, nft};

use super::policy_interlock::POLICY_TABLE;
use super::{GATEWAY4, guard, host_firewall, host_prefix, is_ours, policy_routing, reconcile, rules, services};

/// Removes our links, routes, rules, nexthop objects, loopback addresses and firewall rules, and describes what was
/// removed. Forwarding sysctls are kept, because other software may rely on them by now.
///
/// # Errors
/// The kernel rejected a change. Calling again continues the removal.
pub fn purge(netlink: &mut Netlink) -> Result<Vec<String>> {
    let mut removed = rules::purge(netlink)?;
    removed.extend(
        policy_routing::purge(netlink)?
            .then(|| "routing rules for node addresses, subnets and native routing".to_owned()),
    );
    let present = reconcile::present(netlink)?;
    for route in &present.routes {
        netlink.delete_route(route)?;
        removed.push(format!("route {}", route.destination));
    }
    for id in present.nexthops.keys() {
        netlink.delete_nexthop(*id)?;
        removed.push(format!("nexthop {id}"));
    }
    for link in netlink.links()? {
        if is_ours(&link.name) {
            netlink.delete_link(&link.name)?;
            removed.push(format!("link {}", link.name));
        }
    }
    if let Some(lo) = netlink.link("lo")? {
        let listing = nft::list_table("inet", guard::TABLE_NAME)?.unwrap_or_default();
        for address in guard::on_loopback(&listing).into_iter().chain([GATEWAY4.into()]) {
            netlink.delete_address(lo.index, host_prefix(address))?;
        }
    }
    // The tables go last, so that the guard outlives the routes and links.
    for table in [POLICY_TABLE, super::PROXY_TABLE, services::TABLE_NAME, guard::TABLE_NAME] {
        nft::delete_table("inet", table)?;
    }
    removed.extend(host_firewall::purge()?);
    Ok(removed)
}
