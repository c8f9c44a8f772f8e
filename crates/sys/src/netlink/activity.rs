//! Packet counters of all interfaces, at a fraction of the cost of listing them, and how one interface is connected.

use netlink_sys::protocols::NETLINK_ROUTE;

use super::netfilter::{Message, NetfilterSocket, bytes_at, find, text};
use crate::Result;

/// The `libc` crate lacks it for musl, with which the CNI plugin is linked.
const RTM_GETSTATS: u16 = 94;
/// The sizes of `struct if_stats_msg` and `struct ifinfomsg`.
const STATISTICS_HEADER: usize = 12;
const LINK_HEADER: usize = 16;
/// `IFLA_STATS_LINK_64`, which is also its bit in the request's filter.
const LINK_STATISTICS: u16 = 1;

/// How an interface is connected.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkDetails {
    /// Interface name.
    pub name: String,
    /// Link type. `None` for hardware and loopback.
    pub kind: Option<String>,
    /// Whether its packets have an Ethernet header.
    pub is_ethernet: bool,
    /// Whether it is a port of a bridge, bond or VRF.
    pub has_master: bool,
    /// Whether it is a veth whose other end is in another namespace.
    pub has_remote_peer: bool,
}

/// The index of each interface, with the packets that it has sent and received.
pub fn packet_counts() -> Result<Vec<(u32, u64)>> {
    let rest = [0, u32::from(LINK_STATISTICS)].map(u32::to_ne_bytes);
    let mut socket = NetfilterSocket::open_protocol(NETLINK_ROUTE, "read interface counters")?;
    socket.collect(RTM_GETSTATS, 0, rest.as_flattened(), read_count)
}

/// `None` if the interface does not exist.
pub fn link_details(index: u32) -> Result<Option<LinkDetails>> {
    let mut socket = NetfilterSocket::open_protocol(NETLINK_ROUTE, "look up an interface")?;
    socket.send_request(libc::RTM_GETLINK, [0; 4], 0, [index, 0, 0].map(u32::to_ne_bytes).as_flattened())?;
    match socket.next() {
        Err(error) if error.is_not_found() => Ok(None),
        reply => Ok(Message::all(&reply?).find_map(|message| read_details(&message))),
    }
}

pub(super) fn read_count(message: &Message<'_>) -> Option<(u32, u64)> {
    let (header, attributes) = message.body().split_at_checked(STATISTICS_HEADER)?;
    let counters = find(attributes, LINK_STATISTICS)?;
    let [received, sent] = [0, 8].map(|offset| bytes_at(&counters, offset).map(u64::from_ne_bytes));
    Some((u32::from_ne_bytes(bytes_at(header, 4)?), received?.wrapping_add(sent?)))
}

pub(super) fn read_details(message: &Message<'_>) -> Option<LinkDetails> {
    let (header, attributes) = message.body().split_at_checked(LINK_HEADER)?;
    let string = |value: Vec<u8>| String::from_utf8(text(&value).to_vec()).ok();
    let kind = find(attributes, libc::IFLA_LINKINFO).and_then(|info| string(find(&info, libc::IFLA_INFO_KIND)?));
    Some(LinkDetails {
        name: string(find(attributes, libc::IFLA_IFNAME)?)?,
        is_ethernet: u16::from_ne_bytes(bytes_at(header, 2)?) == libc::ARPHRD_ETHER,
        has_master: find(attributes, libc::IFLA_MASTER).is_some(),
        has_remote_peer: kind.as_deref() == Some("veth") && find(attributes, libc::IFLA_LINK_NETNSID).is_some(),
        kind,
    })
}
