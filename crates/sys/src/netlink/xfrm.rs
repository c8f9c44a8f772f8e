//! Reads IPsec policies (`struct xfrm_userpolicy_info` in `linux/xfrm.h`) and the kernel's reasons for IPsec drops.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_XFRM;

use super::netfilter::{Message, NetfilterSocket, bytes_at, find};
use crate::Result;

/// `XFRM_MSG_GETPOLICY`.
const GET_POLICY: u16 = 21;

/// `XFRMA_TMPL`, `XFRMA_MARK` and `XFRMA_IF_ID`.
const TEMPLATES: u16 = 5;
const MARK: u16 = 21;
const INTERFACE_ID: u16 = 31;

/// Offsets in a policy. A mask follows each port.
mod offset {
    pub(super) const DESTINATION: usize = 0;
    pub(super) const SOURCE: usize = 16;
    pub(super) const DESTINATION_PORT: usize = 32;
    pub(super) const SOURCE_PORT: usize = 36;
    pub(super) const FAMILY: usize = 40;
    pub(super) const PREFIX_LENGTHS: usize = 42;
    pub(super) const INTERFACE: usize = 48;
    pub(super) const PRIORITY: usize = 152;
    pub(super) const INDEX: usize = 156;
    pub(super) const DIRECTION: usize = 160;
    pub(super) const END: usize = 168;
}

/// An IPsec policy.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct IpsecPolicy {
    /// `in`, `out` or `fwd`.
    pub direction: &'static str,
    /// Identifies the policy.
    pub index: u32,
    /// Of the policies that select a packet, the one with the lowest number applies.
    pub priority: u32,
    /// The selected sources.
    pub source: IpNet,
    /// The selected destinations.
    pub destination: IpNet,
    /// Whether the action is `block`.
    pub blocks: bool,
    /// Whether it has templates, and so asks for a security association.
    pub transforms: bool,
    /// 0 for any.
    protocol: u8,
    /// The source and destination ports, each with its mask.
    ports: [(u16, u16); 2],
}

impl IpsecPolicy {
    /// Whether the selector matches. For ICMP, the ports are the type and the code.
    #[must_use]
    pub fn selects(&self, protocol: u8, source: SocketAddr, destination: SocketAddr) -> bool {
        [0, protocol].contains(&self.protocol)
            && self.source.contains(&source.ip())
            && self.destination.contains(&destination.ip())
            && self.ports.iter().zip([source, destination]).all(|((port, mask), end)| (port ^ end.port()) & mask == 0)
    }
}

/// The policies that depend on packet headers alone, and not on a socket, a mark or an interface.
pub fn ipsec_policies() -> Result<Vec<IpsecPolicy>> {
    NetfilterSocket::open_protocol(NETLINK_XFRM, "list IPsec policies")?.collect(GET_POLICY, 0, &[], read)
}

/// Dropped packets by reason, such as `XfrmOutPolBlock`. Empty without `CONFIG_XFRM_STATISTICS`.
#[must_use]
pub fn ipsec_drops() -> BTreeMap<String, u64> {
    read_drops(&std::fs::read_to_string("/proc/thread-self/net/xfrm_stat").unwrap_or_default())
}

pub(super) fn read_drops(text: &str) -> BTreeMap<String, u64> {
    let lines = text.lines().filter_map(|line| line.split_once(char::is_whitespace));
    lines.filter_map(|(name, count)| Some((name.to_owned(), count.trim().parse().ok()?))).collect()
}

pub(super) fn read(message: &Message<'_>) -> Option<IpsecPolicy> {
    let (policy, attributes) = message.body().split_at_checked(offset::END)?;
    let number = |at| bytes_at(policy, at).map(u32::from_ne_bytes);
    let has = |kind| find(attributes, kind).is_some();
    if has(MARK) || has(INTERFACE_ID) || number(offset::INTERFACE)? != 0 {
        return None;
    }
    let address = |at| match i32::from(u16::from_ne_bytes(bytes_at(policy, offset::FAMILY)?)) {
        libc::AF_INET => bytes_at::<4>(policy, at).map(IpAddr::from),
        libc::AF_INET6 => bytes_at::<16>(policy, at).map(IpAddr::from),
        _ => None,
    };
    let port = |at| bytes_at(policy, at).map(|[a, b, c, d]| (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])));
    let [destination_length, source_length, protocol] = bytes_at(policy, offset::PREFIX_LENGTHS)?;
    let [direction, action] = bytes_at(policy, offset::DIRECTION)?;
    Some(IpsecPolicy {
        direction: ["in", "out", "fwd"].get(usize::from(direction)).copied()?,
        index: number(offset::INDEX)?,
        priority: number(offset::PRIORITY)?,
        source: IpNet::new(address(offset::SOURCE)?, source_length).ok()?,
        destination: IpNet::new(address(offset::DESTINATION)?, destination_length).ok()?,
        blocks: action != 0,
        transforms: has(TEMPLATES),
        protocol,
        ports: [port(offset::SOURCE_PORT)?, port(offset::DESTINATION_PORT)?],
    })
}
