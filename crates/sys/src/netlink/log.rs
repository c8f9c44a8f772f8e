//! Receives packets logged by firewall rules (NFLOG, `linux/netfilter/nfnetlink_log.h`).

use std::os::fd::{AsRawFd, RawFd};

use netlink_packet_core::NLM_F_ACK;

use super::netfilter::{Message, NetfilterSocket, Subsystem, attribute, text};
use crate::sockopt::set_receive_buffer;
use crate::{Error, Result};

/// `NFULNL_MSG_PACKET` and `NFULNL_MSG_CONFIG`.
const PACKET: u16 = 0;
const CONFIGURE: u16 = 1;
/// `NFULA_CFG_CMD` with `NFULNL_CFG_CMD_BIND`.
const COMMAND: u16 = 1;
const BIND: u8 = 1;
/// `NFULA_CFG_MODE` with `NFULNL_COPY_PACKET`.
const MODE: u16 = 2;
const COPY_PACKET: u8 = 2;
/// `NFULA_CFG_TIMEOUT`: the kernel's batching delay, in hundredths of a second.
const TIMEOUT: u16 = 4;
const BATCH_DELAY: u32 = 10;
/// `NFULA_PAYLOAD` and `NFULA_PREFIX`.
const PAYLOAD: u16 = 9;
const PREFIX: u16 = 10;

/// The start of a logged packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedPacket {
    /// The rule's log prefix.
    pub prefix: String,
    /// The packet, starting at the IP header.
    pub packet: Vec<u8>,
}

/// A subscription to one NFLOG group in the namespace where it was created.
pub struct PacketLog(NetfilterSocket);

impl PacketLog {
    /// Subscribes to the first `length` bytes of each packet. Fails with `EBUSY` if another socket has the group.
    pub fn join(group: u16, length: u32) -> Result<Self> {
        let mut exchange = NetfilterSocket::open("subscribe to the firewall log")?;
        let [first, second] = group.to_be_bytes();
        let mode = [&length.to_be_bytes()[..], &[COPY_PACKET, 0]].concat();
        for setting in
            [attribute(COMMAND, &[BIND]), attribute(MODE, &mode), attribute(TIMEOUT, &BATCH_DELAY.to_be_bytes())]
        {
            exchange.send_request(Subsystem::Log.message(CONFIGURE), [0, 0, first, second], NLM_F_ACK, &setting)?;
            exchange.next()?;
        }
        Ok(Self(exchange))
    }

    /// Waits for packets.
    pub fn packets(&mut self) -> Result<Vec<LoggedPacket>> {
        loop {
            match self.0.wait() {
                Ok(datagram) => return Ok(read(&datagram).collect()),
                // Loss is acceptable, because the log is only a sample.
                Err(error) if [Some(libc::ENOBUFS), Some(libc::EINTR)].contains(&error.errno()) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The packets of the next queued datagram, or `None` if there is none. Does not block.
    pub fn queued_packets(&mut self) -> Result<Option<Vec<LoggedPacket>>> {
        match self.0.next() {
            Ok(datagram) => Ok(Some(read(&datagram).collect())),
            Err(error) if error.errno() == Some(libc::EAGAIN) => Ok(None),
            Err(error) if [Some(libc::ENOBUFS), Some(libc::EINTR)].contains(&error.errno()) => Ok(Some(Vec::new())),
            Err(error) => Err(error),
        }
    }

    /// Sets the size of the queue, in which each datagram takes up several kilobytes.
    pub fn set_queue_bytes(&self, bytes: usize) -> Result<()> {
        set_receive_buffer(&self.0.socket, bytes).map_err(|source| Error::refused("enlarge the firewall log", source))
    }
}

impl AsRawFd for PacketLog {
    fn as_raw_fd(&self) -> RawFd {
        self.0.socket.as_raw_fd()
    }
}

/// Parses the logged packets in a datagram.
pub(super) fn read(datagram: &[u8]) -> impl Iterator<Item = LoggedPacket> {
    Message::all(datagram).filter(|message| message.kind == Subsystem::Log.message(PACKET)).filter_map(|message| {
        let prefix = message.attribute(PREFIX).unwrap_or_default();
        let prefix = String::from_utf8_lossy(text(&prefix)).trim().to_owned();
        Some(LoggedPacket { prefix, packet: message.attribute(PAYLOAD)? })
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::netfilter::tests::message;
    use super::*;

    #[test]
    fn parses_prefix_and_payload() {
        let attributes = [attribute(PREFIX, b"ingress \0"), attribute(PAYLOAD, &[0x45, 0, 0, 20])].concat();
        let parsed: Vec<_> = read(&message(Subsystem::Log.message(PACKET), &attributes)).collect();
        assert_eq!(parsed, [LoggedPacket { prefix: "ingress".to_owned(), packet: vec![0x45, 0, 0, 20] }]);
    }

    proptest! {
        #[test]
        fn arbitrary_notifications_do_not_panic(bytes: Vec<u8>) {
            read(&bytes).count();
        }
    }
}
