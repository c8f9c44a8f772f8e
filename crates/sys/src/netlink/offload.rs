//! Adapts single conntrack entries to packets that bypass them.

use std::net::{IpAddr, SocketAddr};

use netlink_packet_core::NLM_F_ACK;

use super::Family;
use super::accounting::{ID, ORIGINAL_COUNTERS, PROTOCOL_INFO, SEEN_REPLY, STATUS, TCP_INFO, TCP_STATE};
use super::connections::{
    self, ADDRESSES, CONNECTION, DESTINATION, DESTINATION_PORT, GET, NUMBER, ORIGINAL, PROTOCOL, REPLY, SOURCE,
    SOURCE_PORT, ZONE, address, port,
};
use super::netfilter::{Message, NetfilterSocket, Subsystem, attribute, find, nested};
use crate::{Result, sysctl};

/// `CTA_HELP` and `CTA_TIMEOUT`.
const HELPER: u16 = 5;
const TIMEOUT: u16 = 7;
/// `IPS_NAT_MASK` and `IPS_SEQ_ADJUST`.
const NAT: u32 = 0x30;
const ADJUSTS_SEQUENCE: u32 = 0x40;
/// `TCP_CONNTRACK_ESTABLISHED`.
const TCP_ESTABLISHED: u8 = 3;
/// `CTA_PROTOINFO_TCP_FLAGS_ORIGINAL` and `CTA_PROTOINFO_TCP_FLAGS_REPLY`.
const TCP_FLAGS: [u16; 2] = [4, 5];
/// `IP_CT_TCP_FLAG_BE_LIBERAL`, `IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED` and `IP_CT_TCP_FLAG_MAXACK_SET`.
const LIBERAL: u8 = 0x08;
const UNACKNOWLEDGED: u8 = 0x10;
const CHECKS_RESETS: u8 = 0x20;

/// The addresses and ports of one direction, as its packets arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FlowTuple {
    /// The IP protocol number.
    pub protocol: u8,
    /// The sender.
    pub source: SocketAddr,
    /// The destination before NAT.
    pub destination: SocketAddr,
}

impl FlowTuple {
    /// Both addresses must be of one family.
    #[must_use]
    pub const fn new(protocol: u8, source: SocketAddr, destination: SocketAddr) -> Self {
        Self { protocol, source, destination }
    }

    /// Swaps the ends.
    #[must_use]
    pub const fn reversed(self) -> Self {
        Self::new(self.protocol, self.destination, self.source)
    }

    fn encode(self) -> Vec<u8> {
        let ip = |[kind4, kind6]: [u16; 2], end: SocketAddr| match end.ip() {
            IpAddr::V4(ip) => attribute(kind4, &ip.octets()),
            IpAddr::V6(ip) => attribute(kind6, &ip.octets()),
        };
        let addresses = [ip(SOURCE, self.source), ip(DESTINATION, self.destination)];
        let protocol = [
            attribute(NUMBER, &[self.protocol]),
            attribute(SOURCE_PORT, &self.source.port().to_be_bytes()),
            attribute(DESTINATION_PORT, &self.destination.port().to_be_bytes()),
        ];
        nested(ORIGINAL, &[nested(ADDRESSES, &addresses.concat()), nested(PROTOCOL, &protocol.concat())].concat())
    }

    fn decode(tuple: &[u8]) -> Option<Self> {
        let protocol = find(tuple, PROTOCOL)?;
        let end = |ip, kind| Some(SocketAddr::new(address(tuple, ip)?, port(&protocol, kind)?));
        let number = *find(&protocol, NUMBER)?.first()?;
        Some(Self::new(number, end(SOURCE, SOURCE_PORT)?, end(DESTINATION, DESTINATION_PORT)?))
    }
}

/// An open TCP or UDP connection in the default zone, of whose packets netfilter rewrites only addresses and ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct EstablishedConnection {
    /// Distinguishes entries that have the same tuples.
    pub id: u32,
    /// From the initiator, and from the responder.
    pub tuples: [FlowTuple; 2],
    /// Whether the entry counts bytes.
    pub is_accounted: bool,
    /// Seconds until the entry expires.
    timeout: u32,
    /// The union of both directions. `None` for UDP.
    tcp_flags: Option<u8>,
}

impl EstablishedConnection {
    /// Whether this is a TCP connection without window tracking.
    #[must_use]
    pub fn is_relaxed(&self) -> bool {
        self.tcp_flags.is_some_and(|flags| flags & LIBERAL != 0)
    }
}

/// A socket for requests about single conntrack entries. Changes to an entry that has ended are ignored.
#[derive(Debug)]
pub struct Conntrack(NetfilterSocket);

impl Conntrack {
    /// Opens the socket in the calling thread's namespace.
    pub fn open() -> Result<Self> {
        NetfilterSocket::open("access a conntrack entry").map(Self)
    }

    /// Looks up a connection by either of its tuples.
    pub fn established(&mut self, tuple: FlowTuple) -> Result<Option<EstablishedConnection>> {
        Ok(read(&self.request(GET, 0, tuple, &[])?).next())
    }

    /// The TCP connections without window tracking that match `wanted`.
    pub fn relaxed(wanted: impl Fn(&EstablishedConnection) -> bool) -> Result<Vec<EstablishedConnection>> {
        let mut found = Vec::new();
        connections::dump(|datagram| {
            found.extend(read(datagram).filter(EstablishedConnection::is_relaxed).filter(&wanted))
        })?;
        Ok(found)
    }

    /// Disables window tracking permanently, and clears the acknowledgement against which resets are checked.
    pub fn relax(&mut self, entry: &EstablishedConnection) -> Result<()> {
        self.update(entry, CHECKS_RESETS, &[])
    }

    /// Call this when packets stop bypassing the entry. It may have missed the last acknowledgement, and would then expire
    /// after minutes instead of days.
    pub fn resume(&mut self, entry: &EstablishedConnection) -> Result<()> {
        let setting =
            |state| sysctl::read(&format!("net.netfilter.nf_conntrack_tcp_timeout_{state}")).ok()?.parse::<u32>().ok();
        // An entry can stay established after a reset, with the timeout of a closed one.
        let extended = setting("established").filter(|_| Some(entry.timeout) > setting("close"));
        let extended = extended.filter(|seconds| entry.timeout < seconds / 2);
        let timeout = extended.map(|seconds| attribute(TIMEOUT, &seconds.to_be_bytes())).unwrap_or_default();
        self.update(entry, CHECKS_RESETS | UNACKNOWLEDGED, &timeout)
    }

    fn update(&mut self, entry: &EstablishedConnection, cleared: u8, more: &[u8]) -> Result<()> {
        if entry.tcp_flags.is_none() {
            return Ok(());
        }
        let flags = TCP_FLAGS.map(|kind| attribute(kind, &[LIBERAL, LIBERAL | cleared])).concat();
        let attributes = [&nested(PROTOCOL_INFO, &nested(TCP_INFO, &flags)), more].concat();
        self.request(CONNECTION, NLM_F_ACK, entry.tuples[0], &attributes).map(drop)
    }

    fn request(&mut self, kind: u16, flags: u16, tuple: FlowTuple, more: &[u8]) -> Result<Vec<u8>> {
        let header = [Family::of(tuple.source.ip()).number(), 0, 0, 0];
        self.0.send_request(Subsystem::Connections.message(kind), header, flags, &[&tuple.encode(), more].concat())?;
        self.0.next().or_else(|error| if error.is_not_found() { Ok(Vec::new()) } else { Err(error) })
    }
}

pub(super) fn read(datagram: &[u8]) -> impl Iterator<Item = EstablishedConnection> {
    let entries = Message::all(datagram).filter(|message| message.kind == Subsystem::Connections.message(CONNECTION));
    entries.filter_map(|message| parse(&message))
}

fn parse(message: &Message<'_>) -> Option<EstablishedConnection> {
    let number = |kind| Some(u32::from_be_bytes(message.attribute(kind)?.try_into().ok()?));
    let tuple = |kind| FlowTuple::decode(&message.attribute(kind)?);
    let (status, original, reply) = (number(STATUS)?, tuple(ORIGINAL)?, tuple(REPLY)?);
    // IPVS changes the reply tuple without NAT, and keeps state of its own.
    let is_plain = status & (SEEN_REPLY | ADJUSTS_SEQUENCE) == SEEN_REPLY
        && (status & NAT != 0 || reply == original.reversed())
        && [HELPER, ZONE].iter().all(|kind| message.attribute(*kind).is_none());
    let tcp_flags = match original.protocol.into() {
        libc::IPPROTO_UDP => None,
        libc::IPPROTO_TCP => {
            let tcp = find(&message.attribute(PROTOCOL_INFO)?, TCP_INFO)?;
            let byte = |kind| find(&tcp, kind)?.first().copied();
            byte(TCP_STATE).filter(|state| *state == TCP_ESTABLISHED)?;
            Some(byte(TCP_FLAGS[0])? | byte(TCP_FLAGS[1])?)
        }
        _ => return None,
    };
    let is_accounted = message.attribute(ORIGINAL_COUNTERS).is_some();
    let (id, timeout) = (number(ID)?, number(TIMEOUT)?);
    is_plain.then_some(EstablishedConnection { id, timeout, tuples: [original, reply], is_accounted, tcp_flags })
}
