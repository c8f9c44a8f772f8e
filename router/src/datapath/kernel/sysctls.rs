//! The sysctls that the overlay needs. Functions that write them return whether a value changed.

use std::fs;

use meshwork_sys::{Result, sysctl};

use super::is_ours;
use super::underlay::has_ipv6;

/// Enables IP forwarding.
///
/// # Errors
/// A sysctl cannot be accessed.
pub(super) fn configure_host() -> Result<bool> {
    let mut changed = sysctl::write("net.ipv4.ip_forward", "1")?;

    if has_ipv6() {
        // Every new interface needs this, such as the link of any container, so it does not count as a change.
        keep_router_advertisements()?;
        changed |= sysctl::write("net.ipv6.conf.all.forwarding", "1")?;
    }
    Ok(changed)
}

/// Strict reverse path filtering drops asymmetrically routed packets. Loose mode still rejects unroutable sources.
pub(super) fn loosen_reverse_path_filter() -> Result<bool> {
    let strict = sysctl::read("net.ipv4.conf.all.rp_filter")?.trim() == "1";
    if strict { sysctl::write("net.ipv4.conf.all.rp_filter", "2") } else { Ok(false) }
}

/// Does the same for each underlay interface. A peer's host address is reachable both there and through the overlay, and a
/// strict filter would even drop its ARP requests.
pub(super) fn loosen_underlay_filters() -> Result<bool> {
    raise_on_underlay("ipv4", "rp_filter")
}

/// A forwarding host ignores router advertisements unless `accept_ra` is 2, and would lose its default route. Only
/// underlay interfaces are changed, because new pod links inherit from `default`.
fn keep_router_advertisements() -> Result<bool> {
    raise_on_underlay("ipv6", "accept_ra")
}

/// Lets the reverse path filter see packet marks, on the underlay interfaces that have such a filter. It would otherwise look
/// up a proxy or listener in an accepted range, and drop its packets.
pub(super) fn validate_sources_by_mark() -> Result<bool> {
    let filters =
        |name: &str| sysctl::read(&format!("net/ipv4/conf/{name}/rp_filter")).is_ok_and(|it| it.trim() != "0");
    let (all_filter, mut changed) = (filters("all"), false);
    for name in underlay_interfaces("ipv4").filter(|name| all_filter || filters(name)) {
        changed |= sysctl::write(&format!("net/ipv4/conf/{name}/src_valid_mark"), "1")?;
    }
    Ok(changed)
}

/// Changes a setting from 1 to 2 on the underlay interfaces.
fn raise_on_underlay(family: &str, setting: &str) -> Result<bool> {
    let mut changed = false;
    for name in underlay_interfaces(family) {
        let key = format!("net/{family}/conf/{name}/{setting}");
        if sysctl::read(&key).is_ok_and(|value| value.trim() == "1") {
            changed |= sysctl::write(&key, "2")?;
        }
    }
    Ok(changed)
}

fn underlay_interfaces(family: &str) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(format!("/proc/sys/net/{family}/conf")).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| !["all", "default", "lo"].contains(&name.as_str()) && !is_ours(name))
}

/// Configures a TUN, VXLAN or probe device.
///
/// # Errors
/// A sysctl cannot be written.
pub(super) fn configure_device(name: &str) -> Result<bool> {
    let hardened = harden(name)?;
    Ok(has_ipv6() && enable_ipv6(name)? || hardened)
}

/// The overlay is dual-stack even if the host disables IPv6 for its own networks.
///
/// # Errors
/// The sysctl cannot be written.
pub(super) fn enable_ipv6(name: &str) -> Result<bool> {
    sysctl::write(&format!("net/ipv6/conf/{name}/disable_ipv6"), "0")
}

/// A floating address is often added with a prefix length such as /24. The pod then resolves that subnet with ARP.
///
/// # Errors
/// A sysctl cannot be written.
pub(super) fn enable_proxy_arp(name: &str) -> Result<bool> {
    let delay = sysctl::write(&format!("net/ipv4/neigh/{name}/proxy_delay"), "0")?;
    Ok(sysctl::write(&format!("net/ipv4/conf/{name}/proxy_arp"), "1")? || delay)
}

/// Whether IPv6 is enabled on an interface.
pub(super) fn is_ipv6_enabled(name: &str) -> bool {
    sysctl::read(&format!("net/ipv6/conf/{name}/disable_ipv6")).is_ok_and(|disabled| disabled.trim() == "0")
}

/// Ignores router advertisements (RFC 4861, section 6.3.4) and redirects on an overlay interface, so that they cannot
/// change the host's routes or addresses. Also clears its `rp_filter`.
///
/// # Errors
/// A sysctl cannot be written.
pub(super) fn harden(name: &str) -> Result<bool> {
    let mut changed = false;
    for setting in ["rp_filter", "accept_redirects"] {
        changed |= sysctl::write(&format!("net/ipv4/conf/{name}/{setting}"), "0")?;
    }
    for setting in ["accept_ra", "autoconf", "accept_redirects"].into_iter().filter(|_| has_ipv6()) {
        changed |= sysctl::write(&format!("net/ipv6/conf/{name}/{setting}"), "0")?;
    }
    Ok(changed)
}
