//! Opening the socket, sending and receiving.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, Timeout};
use socket2::{Domain, Socket, Type};

use super::MAX_SEGMENTS;
use super::gso::GsoFallback;
use super::message::{Envelope, Outgoing, ReceiveBatch};
use crate::sockopt::{enable, set_receive_buffer};

/// Socket buffers: at 10 Gbit/s a receiver that is not scheduled for 6 ms still loses nothing. Throughput fell by a
/// quarter with the kernel's default.
const BUFFER_BYTES: usize = 8 << 20;

/// Maximum wait for buffer space. A working link drains its queue much sooner.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The socket cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The address is in use.
    #[error("UDP {0} is in use by another program; stop it or choose another port")]
    InUse(SocketAddr),
    /// Anything else, such as an address that is not this host's.
    #[error("cannot listen on UDP {address}: {source}")]
    Refused {
        /// The bind address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
}

impl BindError {
    /// Classifies a bind error.
    #[must_use]
    pub fn of(address: SocketAddr, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::AddrInUse => Self::InUse(address),
            _ => Self::Refused { address, source },
        }
    }
}

/// A bound UDP socket with GSO and GRO. IPv4-mapped peer addresses are reported as IPv4.
#[derive(Debug)]
pub struct UdpSocket {
    fd: OwnedFd,
    local: SocketAddr,
    gso: GsoFallback,
}

impl UdpSocket {
    /// Binds `address`. `[::]` takes both families; port 0 lets the kernel choose.
    pub fn bind(address: SocketAddr) -> Result<Self, BindError> {
        bind(address, false)
    }

    /// Like [`Self::bind`], with the options of [`share`].
    pub fn bind_shared(address: SocketAddr) -> Result<Self, BindError> {
        bind(address, true)
    }

    /// Adopts a socket that another process created with [`UdpSocket::bind`].
    ///
    /// # Errors
    /// If the descriptor is not a bound socket.
    pub fn from_descriptor(descriptor: OwnedFd) -> io::Result<Self> {
        let standard = std::net::UdpSocket::from(descriptor);
        let local = standard.local_addr()?;
        Ok(Self { fd: standard.into(), local, gso: GsoFallback::default() })
    }

    /// Where the socket is bound, with the port the kernel chose.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.local
    }

    /// Sends `slices` as datagrams of `segment_size` bytes (the last may be shorter), from `source` if that is still a
    /// local address. Waits at most a second for buffer space, so that a stalled device cannot block the caller.
    ///
    /// A call is limited to [`MAX_SEGMENTS`] and [`super::MAX_SEND_BYTES`]. Errors about earlier datagrams or a full
    /// device queue count as packet loss and are not reported.
    pub fn send_segments(
        &self,
        destination: SocketAddr,
        source: Option<IpAddr>,
        slices: &[IoSlice<'_>],
        segment_size: usize,
    ) -> io::Result<()> {
        self.send_all(Envelope::new(destination, source), slices, segment_size, 0)
    }

    /// Like [`Self::send_segments`], but returns [`io::ErrorKind::WouldBlock`] instead of waiting.
    pub fn try_send_segments(
        &self,
        destination: SocketAddr,
        source: Option<IpAddr>,
        slices: &[IoSlice<'_>],
        segment_size: usize,
    ) -> io::Result<()> {
        self.try_send(Envelope::new(destination, source), slices, segment_size)
    }

    /// Like [`Self::try_send_segments`], with control over the IP header.
    pub fn try_send(&self, envelope: Envelope, slices: &[IoSlice<'_>], segment_size: usize) -> io::Result<()> {
        self.send_all(envelope, slices, segment_size, libc::MSG_DONTWAIT)
    }

    /// Enables the traffic class in [`ReceiveBatch::arrivals_with_class`].
    pub fn report_traffic_class(&self) -> io::Result<()> {
        if self.local.is_ipv6() {
            sockopt::set_ipv6_recvtclass(self, true)?;
        }
        Ok(sockopt::set_ip_recvtos(self, true)?)
    }

    /// Fills `batch` without blocking and returns the number of GRO batches.
    pub fn receive(&self, batch: &mut ReceiveBatch) -> io::Result<usize> {
        loop {
            match batch.receive(self.fd.as_fd()) {
                Ok(count) => return Ok(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(0),
                // A pending error from an earlier datagram, which this call has cleared.
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn send_all(
        &self,
        envelope: Envelope,
        slices: &[IoSlice<'_>],
        segment_size: usize,
        flags: libc::c_int,
    ) -> io::Result<()> {
        if slices.iter().map(|slice| slice.len()).sum::<usize>() <= segment_size {
            return self.send(envelope, slices, None, flags);
        }
        let route = (envelope.destination.ip(), envelope.source);
        if segment_size > 0 && !self.gso.is_disabled(route, Instant::now) {
            match self.send(envelope, slices, u16::try_from(segment_size).ok(), flags) {
                Err(error) if error.raw_os_error() == Some(libc::EIO) => self.gso.disable(route, Instant::now()),
                // This may affect only one send.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
                result => return result,
            }
        }
        let whole: Vec<u8> = slices.iter().flat_map(|slice| slice.iter().copied()).collect();
        let mut segments = whole.chunks(segment_size.max(1)).take(MAX_SEGMENTS);
        segments.try_for_each(|segment| self.send(envelope, &[IoSlice::new(segment)], None, flags))
    }

    fn send(
        &self,
        mut envelope: Envelope,
        slices: &[IoSlice<'_>],
        gso_size: Option<u16>,
        flags: libc::c_int,
    ) -> io::Result<()> {
        envelope.destination = self.in_family(envelope.destination);
        loop {
            match Outgoing::new(envelope, gso_size).send(self.fd.as_fd(), slices, flags) {
                Err(error) if is_transient(&error) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The source address was removed, so let routing choose one.
                Err(error) if envelope.source.is_some() && is_source_error(&error) => envelope.source = None,
                result => return result,
            }
        }
    }

    fn in_family(&self, address: SocketAddr) -> SocketAddr {
        match (self.local, address) {
            (SocketAddr::V6(_), SocketAddr::V4(v4)) => {
                SocketAddrV6::new(v4.ip().to_ipv6_mapped(), v4.port(), 0, 0).into()
            }
            _ => address,
        }
    }
}

impl AsFd for UdpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Whether this is an ICMP error for an earlier datagram or a temporary lack of memory.
fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::ECONNREFUSED | libc::EHOSTUNREACH | libc::EHOSTDOWN | libc::ENETDOWN | libc::ENOBUFS)
    )
}

fn is_source_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EADDRNOTAVAIL | libc::ENETUNREACH | libc::ENODEV))
}

fn bind(address: SocketAddr, is_shared: bool) -> Result<UdpSocket, BindError> {
    open(address, is_shared).map_err(|source| BindError::of(address, source))
}

pub(super) fn open(address: SocketAddr, is_shared: bool) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    configure(socket.as_fd(), address)?;
    if is_shared {
        share(socket.as_fd(), address)?;
    }
    socket.bind(&address.into())?;
    UdpSocket::from_descriptor(socket.into())
}

/// Sets `IP_FREEBIND` and `SO_REUSEPORT` on an unbound socket of any protocol. It can then bind an address that is not
/// yet assigned, or that the previous process still uses.
///
/// # Errors
/// If the kernel rejects an option.
pub fn share(fd: BorrowedFd<'_>, address: SocketAddr) -> io::Result<()> {
    sockopt::set_socket_reuseport(fd, true)?;
    match address {
        SocketAddr::V4(_) => Ok(sockopt::set_ip_freebind(fd, true)?),
        SocketAddr::V6(_) => Ok(sockopt::set_ipv6_freebind(fd, true)?),
    }
}

fn configure(fd: BorrowedFd<'_>, address: SocketAddr) -> io::Result<()> {
    if let SocketAddr::V6(v6) = address {
        sockopt::set_ipv6_v6only(fd, *v6.ip() != Ipv6Addr::UNSPECIFIED)?;
        enable(fd, libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO)?;
        sockopt::set_ipv6_mtu_discover(fd, Ipv6PathMtuDiscovery::PROBE)?;
    }
    // These apply to IPv4 on a dual-stack socket and are harmless on an IPv6-only one.
    sockopt::set_ip_mtu_discover(fd, Ipv4PathMtuDiscovery::PROBE)?;
    if address.is_ipv4() {
        enable(fd, libc::IPPROTO_IP, libc::IP_PKTINFO)?;
    }
    if enable(fd, libc::SOL_UDP, libc::UDP_GRO).is_err() {
        tracing::warn!("the kernel does not support UDP GRO; encrypted throughput is reduced");
    }
    set_receive_buffer(fd, BUFFER_BYTES)?;
    sockopt::set_socket_send_buffer_size_force(fd, BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_send_buffer_size(fd, BUFFER_BYTES))?;
    Ok(sockopt::set_socket_timeout(fd, Timeout::Send, Some(SEND_TIMEOUT))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound(address: &str) -> UdpSocket {
        UdpSocket::bind(address.parse().unwrap()).unwrap()
    }

    /// Collects `count` datagrams with their addresses, waiting at most 5 s.
    fn segments(socket: &UdpSocket, count: usize) -> Vec<(Vec<u8>, SocketAddr, Option<IpAddr>)> {
        let (mut batch, mut found) = (ReceiveBatch::new(4), Vec::new());
        let deadline = Instant::now() + Duration::from_secs(5);
        let wake = crate::wake::Wake::new().unwrap();
        while found.len() < count && Instant::now() < deadline {
            wake.wait_readable(socket.as_fd(), Some(Duration::from_millis(50))).unwrap();
            socket.receive(&mut batch).unwrap();
            for arrival in batch.arrivals() {
                let segments = arrival.bytes.chunks(arrival.segment_size);
                found.extend(segments.map(|segment| (segment.to_vec(), arrival.from, arrival.to)));
            }
        }
        found
    }

    #[test]
    fn gso_works_for_both_families() {
        let receiver = bound("[::]:0");
        let port = receiver.local_address().port();
        let text: Vec<u8> = (0..2500_u32).map(|n| n as u8).collect();
        for (from, to) in [("127.0.0.1:0", "127.0.0.1"), ("[::1]:0", "::1"), ("[::]:0", "127.0.0.1")] {
            let sender = bound(from);
            let to: IpAddr = to.parse().unwrap();
            let slices = [IoSlice::new(&text[..700]), IoSlice::new(&text[700..])];
            sender.send_segments((to, port).into(), Some(to), &slices, 1000).unwrap();
            let found = segments(&receiver, 3);
            assert_eq!(found.iter().map(|(bytes, ..)| bytes.len()).collect::<Vec<_>>(), [1000, 1000, 500]);
            assert_eq!(found.iter().flat_map(|(bytes, ..)| bytes.clone()).collect::<Vec<_>>(), text);
            let source = SocketAddr::new(to, sender.local_address().port());
            assert!(found.iter().all(|(_, from, local)| *from == source && *local == Some(to)), "{found:?}");
        }
    }

    #[test]
    fn a_device_without_segmentation_gets_single_datagrams() {
        let (sender, receiver) = (bound("127.0.0.1:0"), bound("127.0.0.1:0"));
        sender.gso.disable((receiver.local_address().ip(), None), Instant::now());
        sender.send_segments(receiver.local_address(), None, &[IoSlice::new(&[7; 2100])], 1000).unwrap();
        let lengths: Vec<_> = segments(&receiver, 3).iter().map(|(bytes, ..)| bytes.len()).collect();
        assert_eq!(lengths, [1000, 1000, 100]);
    }

    #[test]
    fn send_has_a_timeout() {
        let sender = bound("127.0.0.1:0");
        let standard = std::net::UdpSocket::from(sender.fd.try_clone().unwrap());
        assert_eq!(standard.write_timeout().unwrap(), Some(SEND_TIMEOUT));
    }

    #[test]
    fn a_port_in_use_is_its_own_error() {
        let first = bound("127.0.0.1:0");
        assert!(matches!(UdpSocket::bind(first.local_address()), Err(BindError::InUse(_))));
    }

    #[test]
    fn send_survives_stale_source_and_closed_port() {
        let sender = bound("[::]:0");
        let closed = bound("127.0.0.1:0").local_address();
        let receiver = bound("127.0.0.1:0");
        for destination in [closed, closed, receiver.local_address()] {
            let foreign = Some("192.0.2.1".parse().unwrap());
            sender.send_segments(destination, foreign, &[IoSlice::new(b"hello")], 5).unwrap();
        }
        assert_eq!(segments(&receiver, 1).len(), 1);
    }

    #[test]
    fn traffic_class_arrives_in_both_families() {
        for (local, to) in [("0.0.0.0:0", "127.0.0.1"), ("[::]:0", "127.0.0.1"), ("[::]:0", "::1")] {
            let (socket, to, mut batch) = (bound(local), to.parse().unwrap(), ReceiveBatch::new(1));
            socket.report_traffic_class().unwrap();
            let plain = Envelope::new(SocketAddr::new(to, socket.local_address().port()), Some(to));
            let envelope = Envelope { traffic_class: 0xba, hop_limit: Some(70), ..plain };
            socket.try_send(envelope, &[IoSlice::new(&[7; 200])], 100).unwrap();
            crate::wake::Wake::new().unwrap().wait_readable(socket.as_fd(), Some(Duration::from_secs(5))).unwrap();
            socket.receive(&mut batch).unwrap();
            let (arrival, class) = batch.arrivals_with_class().next().unwrap();
            assert_eq!((arrival.to, arrival.segment_size, class), (Some(to), 100, 0xba));
        }
    }
}
