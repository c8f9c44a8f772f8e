//! Raw Ethernet frames and packet capture (packet(7)).
//!
//! Frames bypass routing and the firewall. They are sent and received by interface index.

use std::io;
use std::mem::size_of;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use socket2::{Domain, SockAddr, SockAddrStorage, SockFilter, Socket, Type};

use crate::netlink::{Family, PacketPattern};
use crate::sockopt::dropped_messages;

/// Ethernet header: destination, source, type.
pub const ETHERNET_HEADER: usize = 14;

/// A socket for one EtherType.
#[derive(Debug)]
pub struct PacketSocket {
    descriptor: Socket,
    ethertype: u16,
}

impl PacketSocket {
    /// Opens a non-blocking socket in the calling thread's namespace. Needs `CAP_NET_RAW`.
    pub fn open(ethertype: u16) -> io::Result<Self> {
        Ok(Self { descriptor: open(Type::RAW, ethertype)?, ethertype })
    }

    /// Sends an Ethernet frame on the given interface.
    pub fn send(&self, interface: u32, source: [u8; 6], destination: [u8; 6], payload: &[u8]) -> io::Result<()> {
        let frame = [&destination[..], &source, &self.ethertype.to_be_bytes(), payload].concat();
        self.descriptor.send_to(&frame, &link_address(self.ethertype, interface)?).map(drop)
    }

    /// Receives a frame addressed to this host, truncated to `buffer`. Returns its interface index and length, or
    /// [`io::ErrorKind::WouldBlock`].
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<(u32, usize)> {
        loop {
            let (address, received) = receive(&self.descriptor, buffer)?;
            // The socket also receives outgoing and flooded frames.
            if address.sll_pkttype == libc::PACKET_HOST {
                return Ok((u32::try_from(address.sll_ifindex).unwrap_or_default(), received));
            }
        }
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }
}

impl AsRawFd for PacketSocket {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.descriptor.as_raw_fd()
    }
}

/// A packet capture on all interfaces, in both directions.
#[derive(Debug)]
pub struct Tap {
    descriptor: Socket,
}

impl Tap {
    /// Starts a non-blocking capture of packets up to `longest` bytes in the calling thread's namespace. Needs
    /// `CAP_NET_RAW`.
    pub fn open(longest: u32) -> io::Result<Self> {
        // Protocol 0 receives nothing, so no packet arrives before the filter is attached.
        let descriptor = open(Type::DGRAM, 0)?;
        let take = (libc::BPF_RET | libc::BPF_K) as u16;
        // Classic BPF: accept the packet unless it is longer than `longest`.
        attach_filter(
            &descriptor,
            &[
                instruction(LOAD | libc::BPF_LEN as u16, 0, 0, 0),
                instruction((libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K) as u16, 1, 0, longest),
                instruction(take, 0, 0, u32::MAX),
                instruction(take, 0, 0, 0),
            ],
        )?;
        bind(&descriptor, libc::ETH_P_ALL as u16)?;
        Ok(Self { descriptor })
    }

    /// Receives a packet, starting at its IP header. Returns its interface index and length, or
    /// [`io::ErrorKind::WouldBlock`].
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<(u32, usize)> {
        let (address, received) = receive(&self.descriptor, buffer)?;
        Ok((u32::try_from(address.sll_ifindex).unwrap_or_default(), received))
    }
}

/// Captures the headers of selected packets on all interfaces. It sees a received packet before tc filters and netdev
/// chains do, and a sent one only after these and the qdisc have let it pass.
#[derive(Debug)]
pub struct HeaderCapture {
    descriptor: Socket,
    family: Family,
}

/// A packet in a [`HeaderCapture`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CapturedHeaders {
    /// Interface index.
    pub interface: u32,
    /// Whether the packet was handed to the driver, as opposed to received.
    pub is_outgoing: bool,
    /// The IP header.
    pub network: Vec<u8>,
    /// The start of the transport header.
    pub transport: Vec<u8>,
}

impl HeaderCapture {
    /// An IPv6 and a TCP header.
    const LENGTH: usize = 60;

    /// Starts a capture in the calling thread's namespace. Needs `CAP_NET_RAW`.
    pub fn open(family: Family, patterns: &[PacketPattern]) -> io::Result<Self> {
        let capture = Self { descriptor: open(Type::DGRAM, 0)?, family };
        capture.select(patterns)?;
        bind(&capture.descriptor, libc::ETH_P_ALL as u16)?;
        Ok(capture)
    }

    /// The offset of the protocol number, and the length of the IP header.
    fn layout(&self) -> (u32, u32) {
        if self.family == Family::V4 { (9, 20) } else { (6, 40) }
    }

    /// Replaces the patterns. They assume that a packet has no IP options or extension headers.
    pub fn select(&self, patterns: &[PacketPattern]) -> io::Result<()> {
        const BYTE: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16;
        const EQUALS: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
        const TAKE: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
        let (protocol, transport) = self.layout();
        let mut program = vec![
            instruction(LOAD | libc::BPF_ABS as u16, 0, 0, (libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL) as u32),
            instruction(EQUALS, 1, 0, self.family.ethertype().into()),
            instruction(TAKE, 0, 0, 0),
        ];
        for pattern in patterns {
            let mut bytes = vec![(protocol, pattern.protocol)];
            for (base, fields) in [(0, &pattern.network), (transport, &pattern.transport)] {
                bytes
                    .extend(fields.iter().flat_map(|(at, value)| (base + u32::from(*at)..).zip(value.iter().copied())));
            }
            for (done, &(offset, value)) in bytes.iter().enumerate() {
                let to_next_pattern =
                    u8::try_from(2 * (bytes.len() - done) - 1).map_err(|_| io::ErrorKind::InvalidInput)?;
                program
                    .extend([instruction(BYTE, 0, 0, offset), instruction(EQUALS, 0, to_next_pattern, value.into())]);
            }
            program.push(instruction(TAKE, 0, 0, Self::LENGTH as u32));
        }
        program.push(instruction(TAKE, 0, 0, 0));
        attach_filter(&self.descriptor, &program)
    }

    /// The next packet, or [`io::ErrorKind::WouldBlock`].
    pub fn receive(&self) -> io::Result<CapturedHeaders> {
        let mut network = vec![0; Self::LENGTH];
        let (address, length) = receive(&self.descriptor, &mut network)?;
        network.truncate(length);
        let transport = network.split_off(length.min(self.layout().1 as usize));
        let (interface, is_outgoing) =
            (address.sll_ifindex.cast_unsigned(), address.sll_pkttype == libc::PACKET_OUTGOING);
        Ok(CapturedHeaders { interface, is_outgoing, network, transport })
    }

    /// Whether the receive buffer has had room for every packet.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        dropped_messages(&self.descriptor).is_ok_and(|count| count == 0)
    }
}

/// The classic BPF opcode that loads a word.
pub(crate) const LOAD: u16 = (libc::BPF_LD | libc::BPF_W) as u16;

pub(crate) const fn instruction(code: u16, jt: u8, jf: u8, k: u32) -> libc::sock_filter {
    libc::sock_filter { code, jt, jf, k }
}

pub(crate) fn attach_filter(descriptor: &Socket, program: &[libc::sock_filter]) -> io::Result<()> {
    let program: Vec<_> = program.iter().map(|step| SockFilter::new(step.code, step.jt, step.jf, step.k)).collect();
    descriptor.attach_filter(&program)
}

/// Starts receiving this EtherType on all interfaces.
pub(crate) fn bind(descriptor: &Socket, ethertype: u16) -> io::Result<()> {
    descriptor.bind(&link_address(ethertype, 0)?)
}

pub(crate) fn open(kind: Type, protocol: u16) -> io::Result<Socket> {
    Socket::new(Domain::PACKET, kind.nonblocking(), Some(i32::from(protocol.to_be()).into()))
}

fn receive(descriptor: &Socket, buffer: &mut [u8]) -> io::Result<(libc::sockaddr_ll, usize)> {
    let mut address = empty_address(0);
    let mut length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: the buffer and the address are writable for the given lengths.
    let received = unsafe {
        libc::recvfrom(
            descriptor.as_raw_fd(),
            buffer.as_mut_ptr().cast(),
            buffer.len(),
            0,
            (&raw mut address).cast(),
            &raw mut length,
        )
    };
    Ok((address, usize::try_from(received).map_err(|_| io::Error::last_os_error())?))
}

/// The wildcard address for an EtherType.
pub(crate) fn empty_address(ethertype: u16) -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ethertype.to_be(),
        sll_ifindex: 0,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    }
}

/// The link-layer socket address of one interface, or of all if `interface` is 0.
pub(crate) fn link_address(ethertype: u16, interface: u32) -> io::Result<SockAddr> {
    let sll_ifindex = i32::try_from(interface).map_err(|_| io::ErrorKind::InvalidInput)?;
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: `sockaddr_ll` is a socket address type, and the family and length match it.
    unsafe {
        *storage.view_as() = libc::sockaddr_ll { sll_ifindex, ..empty_address(ethertype) };
        Ok(SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t))
    }
}
