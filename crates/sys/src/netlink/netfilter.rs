//! Message framing shared by the netfilter subsystems (`linux/netfilter/nfnetlink.h`).

use std::io;

use netlink_packet_core::{NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NlasIterator};
use netlink_sys::protocols::NETLINK_NETFILTER;
use netlink_sys::{Socket, SocketAddr};

use crate::sockopt::set_send_buffer;
use crate::{Error, Result};

/// `NLA_TYPE_MASK` and `NLA_F_NESTED`.
const KIND: u16 = 0x3fff;
const NESTED: u16 = 0x8000;
/// `NLMSG_ERROR` (also used for acknowledgements) and `NLMSG_DONE`.
const ERROR: u16 = 2;
const DONE: u16 = 3;
/// Sizes of `struct nlmsghdr` and the following `nfgenmsg`, `netconfmsg` or start of `ndmsg`.
const MESSAGE_HEADER: usize = 16;
const FAMILY_HEADER: usize = 4;
/// Larger than any datagram from the kernel.
const DATAGRAM_LIMIT: usize = 64 * 1024;

/// A netfilter subsystem (`NFNL_SUBSYS_*`): the upper byte of the message type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subsystem {
    Connections = 1,
    Log = 4,
    /// IP sets.
    IpSet = 6,
    Firewall = 10,
}

impl Subsystem {
    /// The full type of one of the subsystem's messages.
    pub(super) const fn message(self, number: u16) -> u16 {
        (self as u16) << 8 | number
    }
}

/// A netfilter socket. The kernel queues its replies synchronously.
#[derive(Debug)]
pub(super) struct NetfilterSocket {
    pub(super) socket: Socket,
    operation: &'static str,
}

impl NetfilterSocket {
    /// `operation` follows "failed to" in errors.
    pub(super) fn open(operation: &'static str) -> Result<Self> {
        Self::open_protocol(NETLINK_NETFILTER, operation)
    }

    /// Generic netlink has the same framing, with a command and a version in the family header.
    pub(super) fn open_protocol(protocol: isize, operation: &'static str) -> Result<Self> {
        let refused = |source| Error::refused(operation, source);
        let mut socket = Socket::new(protocol).map_err(refused)?;
        socket.bind_auto().map_err(refused)?;
        Ok(Self { socket, operation })
    }

    /// `header` is the `struct nfgenmsg`.
    pub(super) fn send_request(&mut self, kind: u16, header: [u8; 4], flags: u16, attributes: &[u8]) -> Result<()> {
        self.send(&request(kind, header, flags, attributes))
    }

    /// Requests a dump and returns what `read` accepts. A concurrent change may hide or repeat an entry.
    pub(super) fn collect<T>(
        &mut self,
        kind: u16,
        family: u8,
        rest: &[u8],
        read: impl Fn(&Message<'_>) -> Option<T>,
    ) -> Result<Vec<T>> {
        self.send_request(kind, [family, 0, 0, 0], NLM_F_DUMP, rest)?;
        let mut entries = Vec::new();
        loop {
            for message in Message::all(&self.next()?) {
                if message.is_last() {
                    return Ok(entries);
                }
                entries.extend(read(&message));
            }
        }
    }

    /// Sends nftables requests, each with `NLM_F_ACK`, as one transaction.
    pub(super) fn transact(&mut self, requests: &[Vec<u8>]) -> Result<()> {
        self.send_batch(&requests.concat())?;
        requests.iter().try_for_each(|_| self.next().map(drop))
    }

    /// Sends nftables requests as one transaction, which has to fit in one datagram.
    pub(super) fn send_batch(&mut self, requests: &[u8]) -> Result<()> {
        let [begin, end] = [libc::NFNL_MSG_BATCH_BEGIN, libc::NFNL_MSG_BATCH_END]
            .map(|kind| request(kind as u16, [0, 0, 0, Subsystem::Firewall as u8], 0, &[]));
        if requests.len() > DATAGRAM_LIMIT {
            let resized = set_send_buffer(&self.socket, requests.len());
            resized.map_err(|source| Error::refused(self.operation, source))?;
        }
        self.send(&[begin.as_slice(), requests, &end].concat())
    }

    /// The socket's netlink port, which is unique in its network namespace.
    pub(super) fn port(&self) -> Result<u32> {
        let mut address = SocketAddr::new(0, 0);
        self.socket.get_address(&mut address).map_err(|source| Error::refused(self.operation, source))?;
        Ok(address.port_number())
    }

    fn send(&mut self, datagram: &[u8]) -> Result<()> {
        let sent = self.socket.send_to(datagram, &SocketAddr::new(0, 0), 0);
        sent.map(drop).map_err(|source| Error::refused(self.operation, source))
    }

    /// Reads the next reply datagram without blocking.
    pub(super) fn next(&mut self) -> Result<Vec<u8>> {
        self.receive(libc::MSG_DONTWAIT)
    }

    /// Blocks until a datagram arrives.
    pub(super) fn wait(&mut self) -> Result<Vec<u8>> {
        self.receive(0)
    }

    fn receive(&mut self, flags: libc::c_int) -> Result<Vec<u8>> {
        let refused = |source| Error::refused(self.operation, source);
        let mut buffer = vec![0; DATAGRAM_LIMIT];
        let length = self.socket.recv(&mut buffer.as_mut_slice(), flags).map_err(refused)?;
        buffer.truncate(length);
        let error = Message::all(&buffer).find_map(|message| message.error());
        error.map_or(Ok(buffer), |error| Err(refused(io::Error::from_raw_os_error(error))))
    }
}

/// One message of a datagram.
pub(super) struct Message<'a> {
    pub(super) kind: u16,
    flags: u16,
    /// Netlink port of the socket that caused this message.
    pub(super) port: u32,
    bytes: &'a [u8],
}

impl<'a> Message<'a> {
    fn read(bytes: &'a [u8]) -> Option<Self> {
        let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
        let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
        let flags = u16::from_ne_bytes(bytes.get(6..8)?.try_into().ok()?);
        let port = u32::from_ne_bytes(bytes.get(12..16)?.try_into().ok()?);
        let bytes = bytes.get(..length).filter(|bytes| bytes.len() >= MESSAGE_HEADER)?;
        Some(Self { kind, flags, port, bytes })
    }

    /// Iterates over a datagram's messages, stopping at a truncated one.
    pub(super) fn all(datagram: &'a [u8]) -> impl Iterator<Item = Self> {
        let mut rest = datagram;
        std::iter::from_fn(move || {
            let message = Self::read(rest)?;
            rest = rest.get(message.bytes.len().next_multiple_of(4)..).unwrap_or_default();
            Some(message)
        })
    }

    pub(super) fn is_of(&self, part: Subsystem) -> bool {
        self.kind >> 8 == part as u16
    }

    /// Whether a concurrent change interrupted the dump.
    pub(super) fn is_interrupted(&self) -> bool {
        self.flags & NLM_F_DUMP_INTR != 0
    }

    /// Whether this message ends a dump.
    pub(super) fn is_last(&self) -> bool {
        self.kind == DONE
    }

    /// The address family in the `struct nfgenmsg`.
    pub(super) fn family(&self) -> Option<u8> {
        self.bytes.get(MESSAGE_HEADER).copied()
    }

    /// The bytes after the `struct nlmsghdr`.
    pub(super) fn body(&self) -> &'a [u8] {
        self.bytes.get(MESSAGE_HEADER..).unwrap_or_default()
    }

    /// The bytes after the headers.
    pub(super) fn attributes(&self) -> &'a [u8] {
        self.bytes.get(MESSAGE_HEADER + FAMILY_HEADER..).unwrap_or_default()
    }

    pub(super) fn attribute(&self, kind: u16) -> Option<Vec<u8>> {
        find(self.attributes(), kind)
    }

    /// The interface index of a neighbour message (`struct ndmsg`).
    pub(super) fn neighbours_interface(&self) -> Option<i32> {
        Some(i32::from_ne_bytes(self.attributes().get(..4)?.try_into().ok()?))
    }

    /// The errno of an error message.
    fn error(&self) -> Option<i32> {
        let number = self.bytes.get(MESSAGE_HEADER..MESSAGE_HEADER + 4).filter(|_| self.kind == ERROR)?;
        let number = i32::from_ne_bytes(number.try_into().ok()?);
        (number != 0).then(|| number.saturating_neg())
    }
}

/// Encodes one request. `header` is the `struct nfgenmsg`.
pub(super) fn request(kind: u16, header: [u8; 4], flags: u16, attributes: &[u8]) -> Vec<u8> {
    let length = (MESSAGE_HEADER + FAMILY_HEADER + attributes.len()) as u32;
    let start = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &(NLM_F_REQUEST | flags).to_ne_bytes(), &[0; 8]];
    [&start.concat(), &header[..], attributes].concat()
}

/// An attribute with a NUL-terminated string.
pub(super) fn string(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), b"\0"].concat())
}

/// An attribute with its header and padding.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    // Values are names, numbers or addresses, so the length fits.
    let length = (4 + value.len()) as u16;
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Encodes a nested attribute.
pub(super) fn nested(kind: u16, attributes: &[u8]) -> Vec<u8> {
    attribute(kind | NESTED, attributes)
}

/// The value of the first attribute of a kind.
pub(super) fn find(attributes: &[u8], kind: u16) -> Option<Vec<u8>> {
    let mut attributes = NlasIterator::new(attributes).map_while(|attribute| attribute.ok());
    let found = attributes.find(|attribute| attribute.kind() & KIND == kind)?;
    Some(found.value().to_vec())
}

/// A field of a C structure.
pub(super) fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// The bytes before the first NUL.
pub(super) fn text(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A message with these attributes.
    pub(in crate::netlink) fn message(kind: u16, attributes: &[u8]) -> Vec<u8> {
        let length = (MESSAGE_HEADER + FAMILY_HEADER + attributes.len()) as u32;
        [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &[0; 14], attributes].concat()
    }

    /// The message that ends a dump.
    pub(in crate::netlink) fn last() -> Vec<u8> {
        message(DONE, &[])
    }

    #[test]
    fn distinguishes_errors_from_acks() {
        let mut failure = message(ERROR, &[]);
        let parsed = |bytes: &[u8]| Message::all(bytes).find_map(|message| message.error());
        assert_eq!(parsed(&failure), None);
        failure[16..20].copy_from_slice(&(-libc::ENOENT).to_ne_bytes());
        assert_eq!(parsed(&failure), Some(libc::ENOENT));
    }
}
