//! The structures that the daemon shares with `bpf/flow_cache.c`.

use std::net::{IpAddr, SocketAddr};

use meshwork_sys::netlink::FlowTuple;

/// `struct tuple`.
pub(crate) type Key = [u8; 40];
/// `struct flow`.
pub(crate) type Flow = [u8; 128];

pub(crate) const LINK_DIRECT: u32 = 1;
pub(crate) const LINK_UPLINK: u32 = 2;

/// Offsets in a [`Key`]. Each end has an address and a port.
const ENDS: [(usize, usize); 2] = [(0, 32), (16, 34)];
const PROTOCOL: usize = 36;
const IS_IPV6: usize = 38;

/// Offsets in a [`Flow`].
const BYTES: usize = 40;
const IS_CLOSED: usize = 48;
const IS_INTERNAL: usize = 49;

fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[offset + index])
}

pub(crate) fn key(tuple: FlowTuple) -> Key {
    let mut key = [0; _];
    for (end, (address, port)) in [tuple.source, tuple.destination].into_iter().zip(ENDS) {
        match end.ip() {
            IpAddr::V4(ip) => key[address..][..4].copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => key[address..][..16].copy_from_slice(&ip.octets()),
        }
        key[port..][..2].copy_from_slice(&end.port().to_be_bytes());
    }
    (key[PROTOCOL], key[IS_IPV6]) = (tuple.protocol, tuple.source.is_ipv6().into());
    key
}

pub(crate) fn tuple(key: &Key) -> FlowTuple {
    let [source, destination] = ENDS.map(|(address, port)| {
        let ip = if key[IS_IPV6] == 0 { field::<4>(key, address).into() } else { field::<16>(key, address).into() };
        SocketAddr::new(ip, u16::from_be_bytes(field(key, port)))
    });
    FlowTuple::new(key[PROTOCOL], source, destination)
}

/// A flow without a permit. `opposite` is the conntrack tuple of the other direction.
pub(crate) fn flow(opposite: FlowTuple, is_internal: bool) -> Flow {
    let mut flow = [0; _];
    flow[..size_of::<Key>()].copy_from_slice(&key(opposite.reversed()));
    flow[IS_INTERNAL] = is_internal.into();
    flow
}

pub(crate) fn bytes(flow: &Flow) -> u64 {
    u64::from_ne_bytes(field(flow, BYTES))
}

pub(crate) const fn is_closed(flow: &Flow) -> bool {
    flow[IS_CLOSED] != 0
}
