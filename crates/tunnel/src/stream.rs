//! Paths over a reliable stream, such as the TCP fallback, that the tunnel's owner provides.
//!
//! The stream to a peer has a virtual address in the discard prefix `100::/64` (RFC 6666). Sessions, probes and relay
//! labels treat it like any UDP address. It never appears on the wire, and datagrams that claim it as their source are
//! dropped.

use std::io::{self, IoSlice};
use std::net::{Ipv6Addr, SocketAddr};

use meshwork_wire::PeerId;

const PREFIX: [u8; 8] = [1, 0, 0, 0, 0, 0, 0, 0];

/// The virtual address of the stream to `peer`. It holds 79 bits of the ID, and so survives reconnects and takeovers.
#[must_use]
pub fn stream_address(peer: PeerId) -> SocketAddr {
    let mut octets = [0; 16];
    octets[..8].copy_from_slice(&PREFIX);
    octets[8..].copy_from_slice(&peer.0[..8]);
    // QUIC rejects port 0.
    (Ipv6Addr::from(octets), u16::from_be_bytes([peer.0[8], peer.0[9]]) | 1).into()
}

/// Whether this is a [`stream_address`].
#[must_use]
pub fn is_stream_address(address: SocketAddr) -> bool {
    matches!(address, SocketAddr::V6(address) if address.ip().octets().starts_with(&PREFIX))
}

/// Sends the datagrams that are addressed to streams.
pub trait StreamSink: Send + Sync + 'static {
    /// Queues `slices` as datagrams of `segment_size` bytes, of which the last may be shorter. Must not block.
    ///
    /// # Errors
    /// If there is no such stream, or its queue is full.
    fn send(&self, to: SocketAddr, slices: &[IoSlice<'_>], segment_size: usize) -> io::Result<()>;
}

/// An address as status text shows it.
pub(crate) fn describe(address: SocketAddr) -> String {
    if is_stream_address(address) { "the TCP fallback".to_owned() } else { address.to_string() }
}
