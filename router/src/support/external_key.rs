//! The lease of a pod in add-on mode names the pod's own addresses in place of an interface. They are therefore stored and
//! replicated together with its mesh addresses. Part of the stored format and of the wire format.

use std::net::IpAddr;

use meshwork_wire::record::PodKey;

/// No interface name contains a slash.
const PREFIX: &str = "external/";

pub(crate) fn new(id: &str, addresses: &[IpAddr]) -> PodKey {
    let addresses = Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(",");
    PodKey { sandbox: id.to_owned(), interface: format!("{PREFIX}{addresses}") }
}

pub(crate) fn is_external(key: &PodKey) -> bool {
    key.interface.starts_with(PREFIX)
}

/// Empty for an ordinary lease.
pub(crate) fn addresses(key: &PodKey) -> impl Iterator<Item = IpAddr> {
    key.interface.strip_prefix(PREFIX).into_iter().flat_map(|list| list.split(',')).flat_map(str::parse)
}

/// Each leased address with the pod's own address of that family.
pub(crate) fn pairs(key: &PodKey, leased: &[IpAddr]) -> Vec<(IpAddr, IpAddr)> {
    let pair = |leased: &IpAddr| Some((*leased, addresses(key).find(|own| own.is_ipv4() == leased.is_ipv4())?));
    leased.iter().filter_map(pair).collect()
}
