//! Sends probes to a next hop, and receives them from the firewall log.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::ops::Range;

use meshwork_sys::netlink::{LoggedPacket, PacketLog};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::unix::AsyncFd;

use super::probe::HEAD_BYTES;
use crate::datapath::kernel::native::Link;

/// NFLOG groups. A group has one reader, and during a takeover the previous process still holds its own.
const GROUPS: Range<u16> = 6785..6789;

/// About a thousand probes.
const QUEUE_BYTES: usize = 4 << 20;

/// Datagrams per turn of the event loop.
const MAX_BATCH: usize = 256;

/// `IPPROTO_RAW`: the packet includes its IP header.
const RAW: i32 = 255;

#[derive(Debug, thiserror::Error)]
pub(super) enum LogError {
    #[error(transparent)]
    Kernel(#[from] meshwork_sys::Error),
    #[error("failed to wait for the firewall log: {0}")]
    Wait(#[from] io::Error),
}

pub(super) struct ProbeLog {
    pub(super) group: u16,
    log: AsyncFd<PacketLog>,
}

impl ProbeLog {
    #[allow(
        deprecated,
        reason = "the log owns its descriptor and never replaces it; the alternative is an unsafe function"
    )]
    pub(super) fn open() -> Result<Self, LogError> {
        let join = |group| PacketLog::join(group, HEAD_BYTES).map(|log| (group, log));
        let (group, log) = GROUPS.skip(1).fold(join(GROUPS.start), |joined, next| joined.or_else(|_| join(next)))?;
        log.set_queue_bytes(QUEUE_BYTES)?;
        Ok(Self { group, log: AsyncFd::new(log)? })
    }

    /// Cancel safe.
    pub(super) async fn receive(&mut self) -> Result<Vec<LoggedPacket>, LogError> {
        let (mut ready, mut packets) = (self.log.readable_mut().await?, Vec::new());
        for _ in 0..MAX_BATCH {
            let Some(queued) = ready.get_inner_mut().queued_packets()? else {
                ready.clear_ready();
                break;
            };
            packets.extend(queued);
        }
        Ok(packets)
    }
}

/// Hands an IP packet to the link's next hop, whatever its destination.
pub(super) fn send(link: &Link, packet: &[u8]) -> io::Result<()> {
    // An IPv4 route can have an IPv6 gateway, which the route to the peer then supplies.
    let next_hop = if link.gateway.is_ipv4() == link.remote.is_ipv4() { link.gateway } else { link.remote };
    // A new socket, because packets that wait for a dead neighbour would fill the send buffer of a shared one.
    let (address, interface) = (SocketAddr::new(next_hop, 0), NonZeroU32::new(link.interface));
    let socket = Socket::new(Domain::for_address(address), Type::RAW.nonblocking(), Some(Protocol::from(RAW)))?;
    match next_hop {
        IpAddr::V4(_) => socket.bind_device_by_index_v4(interface)?,
        IpAddr::V6(_) => socket.bind_device_by_index_v6(interface)?,
    }
    socket.send_to(packet, &address.into()).map(drop)
}
