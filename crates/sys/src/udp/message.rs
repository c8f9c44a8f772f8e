//! Control messages and receive buffers for `sendmsg` and `recvmmsg`.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::{mem, ptr};

use socket2::{MsgHdr, SockAddr, SockRef};

/// Maximum size of a GRO batch.
const MAX_GRO_BYTES: usize = 65_535;
/// Space for a segment size, a packet-info of either family, a traffic class and a hop limit.
const CONTROL_BYTES: usize = 128;

#[repr(align(8))]
#[derive(Clone, Copy)]
struct Control([u8; CONTROL_BYTES]);

/// The address in `storage`, IPv4-mapped ones as IPv4; `None` for another family.
fn address_of(storage: &libc::sockaddr_storage) -> Option<SocketAddr> {
    match libc::c_int::from(storage.ss_family) {
        libc::AF_INET => {
            // SAFETY: the family says that this is a sockaddr_in, and the storage is large enough for any.
            let name = unsafe { &*ptr::from_ref(storage).cast::<libc::sockaddr_in>() };
            let ip = Ipv4Addr::from(name.sin_addr.s_addr.to_ne_bytes());
            Some((ip, u16::from_be(name.sin_port)).into())
        }
        libc::AF_INET6 => {
            // SAFETY: the family says that this is a sockaddr_in6, and the storage is large enough for any.
            let name = unsafe { &*ptr::from_ref(storage).cast::<libc::sockaddr_in6>() };
            let (ip, port) = (Ipv6Addr::from(name.sin6_addr.s6_addr), u16::from_be(name.sin6_port));
            Some(match ip.to_ipv4_mapped() {
                Some(v4) => (v4, port).into(),
                None => SocketAddrV6::new(ip, port, 0, name.sin6_scope_id).into(),
            })
        }
        _ => None,
    }
}

/// The addresses and IP header fields of a send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Envelope {
    /// The receiver.
    pub destination: SocketAddr,
    /// The source address. Routing chooses one if this is `None` or no longer local.
    pub source: Option<IpAddr>,
    /// DSCP and ECN bits.
    pub traffic_class: u8,
    /// The TTL or hop limit, instead of the route's.
    pub hop_limit: Option<u8>,
}

impl Envelope {
    /// An envelope with default header fields.
    #[must_use]
    pub const fn new(destination: SocketAddr, source: Option<IpAddr>) -> Self {
        Self { destination, source, traffic_class: 0, hop_limit: None }
    }
}

/// The destination and control messages of one send.
pub(super) struct Outgoing {
    name: SockAddr,
    control: Control,
    control_length: usize,
}

impl Outgoing {
    pub(super) fn new(envelope: Envelope, segment_size: Option<u16>) -> Self {
        let Envelope { destination, source, traffic_class, hop_limit } = envelope;
        let mut outgoing = Self { name: destination.into(), control: Control([0; CONTROL_BYTES]), control_length: 0 };
        if let Some(size) = segment_size {
            outgoing.push(libc::SOL_UDP, libc::UDP_SEGMENT, size);
        }
        match (source, destination) {
            (Some(IpAddr::V4(v4)), SocketAddr::V4(_)) => outgoing.push_source4(v4),
            (Some(IpAddr::V4(v4)), SocketAddr::V6(_)) => outgoing.push_source6(v4.to_ipv6_mapped()),
            (Some(IpAddr::V6(v6)), SocketAddr::V6(_)) => outgoing.push_source6(v6),
            _ => {}
        }
        let (level, class_option, hops_option) = match destination.ip().to_canonical() {
            IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_TOS, libc::IP_TTL),
            IpAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_TCLASS, libc::IPV6_HOPLIMIT),
        };
        if traffic_class != 0 {
            outgoing.push(level, class_option, libc::c_int::from(traffic_class));
        }
        if let Some(hops) = hop_limit {
            outgoing.push(level, hops_option, libc::c_int::from(hops));
        }
        outgoing
    }

    fn push_source4(&mut self, source: Ipv4Addr) {
        let address = libc::in_addr { s_addr: u32::from_ne_bytes(source.octets()) };
        let info = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address, ipi_addr: libc::in_addr { s_addr: 0 } };
        self.push(libc::IPPROTO_IP, libc::IP_PKTINFO, info);
    }

    fn push_source6(&mut self, source: Ipv6Addr) {
        let info = libc::in6_pktinfo { ipi6_addr: libc::in6_addr { s6_addr: source.octets() }, ipi6_ifindex: 0 };
        self.push(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, info);
    }

    /// Appends a control message. The buffer always fits one of each kind.
    fn push<T: Copy>(&mut self, level: libc::c_int, kind: libc::c_int, value: T) {
        // SAFETY: both macros only compute sizes.
        let (length, space) =
            unsafe { (libc::CMSG_LEN(size_of::<T>() as u32), libc::CMSG_SPACE(size_of::<T>() as u32)) };
        let Some(place) = self.control.0.get_mut(self.control_length..self.control_length + space as usize) else {
            return;
        };
        let header = place.as_mut_ptr().cast::<libc::cmsghdr>();
        // SAFETY: the buffer is 8-aligned, every space a multiple of 8, and `place` holds the header and the value.
        unsafe {
            (*header).cmsg_len = length as _;
            (*header).cmsg_level = level;
            (*header).cmsg_type = kind;
            libc::CMSG_DATA(header).cast::<T>().write_unaligned(value);
        }
        self.control_length += space as usize;
    }

    /// Sends with additional `MSG_*` flags.
    pub(super) fn send(&self, fd: BorrowedFd<'_>, slices: &[IoSlice<'_>], flags: libc::c_int) -> io::Result<()> {
        let control = self.control.0.get(..self.control_length).unwrap_or_default();
        let message = MsgHdr::new().with_addr(&self.name).with_buffers(slices).with_control(control);
        SockRef::from(&fd).sendmsg(&message, libc::MSG_NOSIGNAL | flags).map(drop)
    }
}

/// A GRO batch: equal-sized datagrams from one sender.
#[derive(Debug)]
pub struct Arrival<'a> {
    /// The concatenated datagrams. Never empty.
    pub bytes: &'a mut [u8],
    /// Datagram size, at least 1. The last may be shorter.
    pub segment_size: usize,
    /// The sender.
    pub from: SocketAddr,
    /// The local destination address.
    pub to: Option<IpAddr>,
}

/// Target bytes per receive call, so that the data stays in the CPU cache.
const RECEIVE_BUDGET: usize = 4 * MAX_GRO_BYTES;
/// Buffer spacing. A power of two would map all buffers to the same cache sets.
const STRIDE: usize = (64 << 10) + 4096 + 512;

/// Reusable `recvmmsg` buffers, each large enough for a full GRO batch. The number used adapts to the largest recent
/// batch, so that a call's data fits the CPU cache. Unused pages are never touched.
pub struct ReceiveBatch {
    buffers: Box<[u8]>,
    offered: usize,
    names: Vec<libc::sockaddr_storage>,
    controls: Vec<Control>,
    messages: Vec<libc::mmsghdr>,
    vectors: Vec<libc::iovec>,
    count: usize,
    is_full: bool,
}

// SAFETY: the pointers in `messages` and `vectors` refer only to this batch's buffers, are rewritten before every call
// and are never shared.
unsafe impl Send for ReceiveBatch {}

impl ReceiveBatch {
    /// Allocates `runs` buffers of 64 KB.
    #[must_use]
    pub fn new(runs: usize) -> Self {
        // SAFETY: all-zero is a valid value for these C structs.
        let (name, message, vector) = unsafe { (mem::zeroed(), mem::zeroed(), mem::zeroed()) };
        Self {
            buffers: vec![0; runs * STRIDE].into_boxed_slice(),
            offered: runs.min(RECEIVE_BUDGET / MAX_GRO_BYTES),
            names: vec![name; runs],
            controls: vec![Control([0; CONTROL_BYTES]); runs],
            messages: vec![message; runs],
            vectors: vec![vector; runs],
            count: 0,
            is_full: false,
        }
    }

    /// The batches from the last receive call.
    pub fn arrivals(&mut self) -> impl Iterator<Item = Arrival<'_>> {
        self.arrivals_with_class().map(|(arrival, _)| arrival)
    }

    /// Like [`Self::arrivals`], with DSCP and ECN bits. They are 0 without [`super::UdpSocket::report_traffic_class`].
    pub fn arrivals_with_class(&mut self) -> impl Iterator<Item = (Arrival<'_>, u8)> {
        let parts = self.buffers.chunks_mut(STRIDE).zip(&self.names).zip(&self.messages).take(self.count);
        parts.filter_map(|((buffer, name), message)| {
            let bytes = buffer.get_mut(..message.msg_len as usize).filter(|bytes| !bytes.is_empty())?;
            let (segment_size, to, class) = read_control(&message.msg_hdr);
            let segment_size = segment_size.filter(|size| *size > 0).unwrap_or(bytes.len());
            Some((Arrival { bytes, segment_size, from: address_of(name)?, to }, class))
        })
    }

    /// Whether the last receive call used all buffers, so that more datagrams may be waiting.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) fn receive(&mut self, fd: BorrowedFd<'_>) -> io::Result<usize> {
        (self.count, self.is_full) = (0, false);
        self.arm();
        let flags = libc::MSG_DONTWAIT;
        let limit = self.offered as libc::c_uint;
        // SAFETY: `arm` has pointed every message at buffers of this batch that outlive the call.
        let result =
            unsafe { libc::recvmmsg(fd.as_raw_fd(), self.messages.as_mut_ptr(), limit, flags as _, ptr::null_mut()) };
        self.count = usize::try_from(result).map_err(|_| io::Error::last_os_error())?;
        self.is_full = self.count == self.offered;
        let longest = self.messages.iter().take(self.count).map(|message| message.msg_len as usize).max();
        let fitting = RECEIVE_BUDGET / longest.unwrap_or(0).max(1);
        self.offered = fitting.max(RECEIVE_BUDGET / MAX_GRO_BYTES).min(self.messages.len());
        Ok(self.count)
    }

    fn arm(&mut self) {
        let parts = self.messages.iter_mut().zip(&mut self.vectors).zip(self.buffers.chunks_mut(STRIDE));
        let names = self.names.iter_mut().zip(&mut self.controls);
        for (((message, vector), buffer), (name, control)) in parts.zip(names).take(self.offered) {
            vector.iov_base = buffer.as_mut_ptr().cast();
            vector.iov_len = MAX_GRO_BYTES;
            message.msg_len = 0;
            let header = &mut message.msg_hdr;
            header.msg_name = ptr::from_mut(name).cast();
            header.msg_namelen = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
            header.msg_iov = vector;
            header.msg_iovlen = 1;
            header.msg_control = control.0.as_mut_ptr().cast();
            header.msg_controllen = CONTROL_BYTES as _;
            header.msg_flags = 0;
        }
    }
}

/// Segment size, local address and traffic class among the control messages of a received `message`.
fn read_control(message: &libc::msghdr) -> (Option<usize>, Option<IpAddr>, u8) {
    let (mut size, mut local, mut class) = (None, None, 0);
    // SAFETY: the kernel has filled the control buffer that the header points to and set its length; the macros stay
    // inside it.
    let mut next = unsafe { libc::CMSG_FIRSTHDR(message) };
    while !next.is_null() {
        // SAFETY: the macros return headers inside the control buffer only.
        let header = unsafe { &*next };
        // SAFETY: data follows the header; each read below is of the type that the level and kind promise.
        unsafe {
            let data = libc::CMSG_DATA(next);
            match (header.cmsg_level, header.cmsg_type) {
                (libc::SOL_UDP, libc::UDP_GRO) => {
                    size = usize::try_from(data.cast::<libc::c_int>().read_unaligned()).ok();
                }
                (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
                    let info = data.cast::<libc::in_pktinfo>().read_unaligned();
                    local = Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes()));
                }
                (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                    let info = data.cast::<libc::in6_pktinfo>().read_unaligned();
                    local = Some(IpAddr::from(info.ipi6_addr.s6_addr).to_canonical());
                }
                (libc::IPPROTO_IP, libc::IP_TOS) => class = data.read(),
                (libc::IPPROTO_IPV6, libc::IPV6_TCLASS) => class = data.cast::<libc::c_int>().read_unaligned() as u8,
                _ => {}
            }
            next = libc::CMSG_NXTHDR(message, next);
        }
    }
    (size, local, class)
}
