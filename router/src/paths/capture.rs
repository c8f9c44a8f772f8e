//! The encryption self-test: sends a marked packet to a peer and captures how it leaves the host.
//!
//! The packet is routed like any overlay traffic, while small packets are captured on the underlay interfaces. Either
//! the marker is readable there, or an encrypted packet of the matching size appears. A second marker on loopback is
//! the positive control for the capture. A TTL of 1 keeps the peer from forwarding the packet.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_sys::netlink::Netlink;
use meshwork_sys::packet::Tap;
use socket2::{Domain, Socket, Type};

use crate::datapath::kernel::is_ours;

/// Marker length in bytes, enough to rule out a chance match.
const MARKER_LEN: usize = 32;
/// Longer packets are filtered out, so bulk traffic adds no cost.
const MAX_PACKET_BYTES: u32 = 256;
/// The capture is local, but a busy host may be slow.
const CAPTURE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The discard port.
const PORT: u16 = 9;
/// Encryption overhead: outer IPv4 or IPv6 and UDP headers, session header and tag, relay label and padding.
const OVERHEAD: std::ops::RangeInclusive<usize> = 60..=116;
/// The same over the TCP fallback, with a TCP header, a TLS record and a frame header instead of UDP's.
const TCP_OVERHEAD: std::ops::RangeInclusive<usize> = 98..=166;

/// The addresses of a test packet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TestPacket {
    /// An overlay address that this node owns.
    pub(crate) from: Ipv4Addr,
    /// An address that the peer owns.
    pub(crate) to: Ipv4Addr,
    /// The peer's tunnel endpoint.
    pub(crate) endpoint: Option<SocketAddr>,
}

/// How a packet left this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Captured {
    /// Encrypted.
    Encrypted,
    /// Unencrypted.
    Unencrypted,
    /// The test was inconclusive.
    Nothing,
}

/// Sends a marked packet and captures it. Blocks for up to [`CAPTURE_TIMEOUT`].
///
/// # Errors
/// A socket operation failed. Capturing requires `CAP_NET_RAW`.
pub(crate) fn capture(test: TestPacket, marks: [[u8; MARKER_LEN]; 2]) -> io::Result<Captured> {
    let overlay_interfaces = overlay_interfaces()?;
    let tap = Tap::open(MAX_PACKET_BYTES)?;
    let [mark, control] = marks;
    let sender = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    // The source may be a pod address, which no interface of the host has.
    sender.set_ip_transparent_v4(true)?;
    sender.bind(&SocketAddr::from((test.from, 0)).into())?;
    let sender = UdpSocket::from(sender);
    sender.set_ttl(1)?;
    sender.send_to(&mark, (test.to, PORT))?;
    let loopback = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let (mut seen, mut capture_works, started) = (Captured::Nothing, false, Instant::now());
    let mut buffer = [0; MAX_PACKET_BYTES as usize];
    while started.elapsed() < CAPTURE_TIMEOUT && !(capture_works && seen != Captured::Nothing) {
        // Repeated, because the capture may not have been active for the first one.
        let _ = loopback.send_to(&control, (Ipv4Addr::LOCALHOST, PORT));
        // Other traffic can keep the socket readable indefinitely.
        while started.elapsed() < CAPTURE_TIMEOUT
            && let Ok((interface, length)) = tap.receive(&mut buffer)
        {
            let packet = buffer.get(..length).unwrap_or_default();
            let has = |mark: &[u8]| packet.windows(MARKER_LEN).any(|window| window == mark);
            capture_works |= has(&control);
            if overlay_interfaces.contains(&interface) {
                continue;
            }
            if has(&mark) {
                return Ok(Captured::Unencrypted);
            }
            if test.endpoint.is_some_and(|endpoint| is_encrypted(packet, endpoint)) {
                seen = Captured::Encrypted;
            }
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(if capture_works { seen } else { Captured::Nothing })
}

/// Indices of our own interfaces, on which packets are legitimately unencrypted.
fn overlay_interfaces() -> io::Result<BTreeSet<u32>> {
    let links = Netlink::connect().and_then(|mut netlink| netlink.links()).map_err(io::Error::other)?;
    Ok(links.into_iter().filter(|link| is_ours(&link.name)).map(|link| link.index).collect())
}

/// Whether an IP packet is addressed to `endpoint` and has the size of the encrypted test packet.
fn is_encrypted(packet: &[u8], endpoint: SocketAddr) -> bool {
    let marked = 20 + 8 + MARKER_LEN;
    let is_tcp = packet.get(if endpoint.is_ipv4() { 9 } else { 6 }) == Some(&6);
    let overhead = if is_tcp { TCP_OVERHEAD } else { OVERHEAD };
    if !packet.len().checked_sub(marked).is_some_and(|added| overhead.contains(&added)) {
        return false;
    }
    let (header, destination) = match endpoint {
        SocketAddr::V4(to) => (20, (16..20, to.ip().octets().to_vec())),
        SocketAddr::V6(to) => (40, (24..40, to.ip().octets().to_vec())),
    };
    let port = packet.get(header + 2..header + 4);
    packet.get(destination.0) == Some(&destination.1[..]) && port == Some(&endpoint.port().to_be_bytes()[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_packet_is_recognised_by_size_and_destination() {
        let mut packet = vec![0; 20 + 8 + 16 + 60 + 16];
        packet[0] = 0x45;
        packet[16..20].copy_from_slice(&[192, 0, 2, 7]);
        packet[22..24].copy_from_slice(&6783_u16.to_be_bytes());
        let to = |text: &str| text.parse::<SocketAddr>().expect("an address");
        assert!(is_encrypted(&packet, to("192.0.2.7:6783")));
        assert!(!is_encrypted(&packet, to("192.0.2.7:6784")) && !is_encrypted(&packet, to("192.0.2.8:6783")));
        assert!(!is_encrypted(&packet[..60], to("192.0.2.7:6783")) && !is_encrypted(&packet, to("[2001:db8::1]:6783")));
    }
}
