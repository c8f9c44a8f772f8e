//! The driver's NAT table, which exists in each container for DNS and on the host for published ports.

use std::net::SocketAddr;

use meshwork_sys::netlink::{delete_connections, tracked_connections};
use meshwork_sys::{Result, nft};

use crate::protocol::UDP;

const TABLE: &str = "meshwork-docker";

/// Replaces the table in the calling thread's network namespace.
pub(crate) fn replace(contents: &str) -> Result<()> {
    nft::apply(&format!("add table ip {TABLE}\ndelete table ip {TABLE}\ntable ip {TABLE} {{\n{contents}\n}}\n"))
}

pub(crate) fn remove() -> Result<()> {
    nft::delete_table("ip", TABLE)
}

/// The table's contents; `None` if it is absent.
pub(crate) fn list() -> Result<Option<String>> {
    nft::list_table("ip", TABLE)
}

/// Makes new rules apply to the UDP flows with these destinations. A busy flow would keep its translation for ever.
pub(crate) fn reset_udp_flows(is_affected: impl Fn(SocketAddr) -> bool) -> Result<()> {
    let flows =
        tracked_connections(|flow| flow.protocol == UDP && flow.original_destination().is_some_and(&is_affected));
    delete_connections(&flows?)
}
