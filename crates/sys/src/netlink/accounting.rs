//! Reads conntrack entries with their state and byte counters, from dumps and from destroy events.

use std::io::ErrorKind;

use super::connections::{self, CONNECTION, DELETE, TrackedConnection};
use super::netfilter::{Message, NetfilterSocket, Subsystem, find};
use crate::{Error, Result, sockopt};

/// `CTA_STATUS` and its bit `IPS_SEEN_REPLY`.
pub(super) const STATUS: u16 = 3;
pub(super) const SEEN_REPLY: u32 = 1 << 1;
/// `CTA_PROTOINFO`, `CTA_PROTOINFO_TCP` and `CTA_PROTOINFO_TCP_STATE`.
pub(super) const PROTOCOL_INFO: u16 = 4;
pub(super) const TCP_INFO: u16 = 1;
pub(super) const TCP_STATE: u16 = 1;
/// `TCP_CONNTRACK_TIME_WAIT` and `TCP_CONNTRACK_CLOSE`.
const TCP_CLOSED: [u8; 2] = [7, 8];
/// `CTA_COUNTERS_ORIG`, `CTA_COUNTERS_REPLY` and `CTA_COUNTERS_BYTES`.
pub(super) const ORIGINAL_COUNTERS: u16 = 9;
const REPLY_COUNTERS: u16 = 10;
const BYTES: u16 = 2;
/// `CTA_ID`.
pub(super) const ID: u16 = 12;
/// `NFNLGRP_CONNTRACK_DESTROY`.
const DESTROY_GROUP: u32 = 3;

/// Holds a few thousand events.
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;

/// Ends a read even if events arrive faster than they are parsed.
const MAX_EVENTS_PER_READ: usize = 4096;

/// An event has a few hundred bytes.
const MAX_EVENT_BYTES: usize = 8192;

/// A conntrack entry with its progress.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccountedConnection {
    /// Distinguishes entries that have the same addresses and ports.
    pub id: u32,
    /// Its addresses and ports.
    pub connection: TrackedConnection,
    /// Whether the responder has replied. A TCP reset that refuses the connection does not count.
    pub has_reply: bool,
    /// Whether the entry was destroyed, or TCP has closed the connection.
    pub has_ended: bool,
    /// IP bytes from the initiator and from the responder. Counted only if `nf_conntrack_acct` was set when the entry was
    /// created.
    pub bytes: Option<[u64; 2]>,
}

/// Calls `each` for every conntrack entry of this namespace.
pub fn visit_connections(mut each: impl FnMut(AccountedConnection)) -> Result<()> {
    connections::dump(|datagram| read(datagram).for_each(&mut each))
}

/// A subscription to the entries that the kernel destroys.
#[derive(Debug)]
pub struct EndedConnections(NetfilterSocket);

impl EndedConnections {
    /// Subscribes in the calling thread's namespace. By default, entries that are older than the subscription send no event.
    pub fn subscribe() -> Result<Self> {
        const OPERATION: &str = "subscribe to conntrack events";
        let events = NetfilterSocket::open(OPERATION)?;
        sockopt::set_receive_buffer(&events.socket, RECEIVE_BUFFER_BYTES)
            .and_then(|()| events.socket.set_no_enobufs(true))
            .and_then(|()| events.socket.add_membership(DESTROY_GROUP))
            .map_err(|source| Error::refused(OPERATION, source))?;
        Ok(Self(events))
    }

    /// Calls `each` for the queued events, without blocking.
    pub fn drain(&mut self, mut each: impl FnMut(AccountedConnection)) -> Result<()> {
        let mut buffer = [0; MAX_EVENT_BYTES];
        for _ in 0..MAX_EVENTS_PER_READ {
            match self.0.socket.recv(&mut buffer.as_mut_slice(), libc::MSG_DONTWAIT) {
                Ok(length) => read(buffer.get(..length).unwrap_or_default()).for_each(&mut each),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(source) => return Err(Error::refused("read conntrack events", source)),
            }
        }
        Ok(())
    }

    /// The number of events that the kernel has discarded because the queue was full.
    pub fn lost(&self) -> Result<u32> {
        sockopt::dropped_messages(&self.0.socket)
            .map_err(|source| Error::refused("count lost conntrack events", source))
    }
}

/// Parses the entries and events in a datagram.
pub(super) fn read(datagram: &[u8]) -> impl Iterator<Item = AccountedConnection> {
    Message::all(datagram).filter_map(|message| parse(&message))
}

fn parse(message: &Message<'_>) -> Option<AccountedConnection> {
    let is_destroyed = message.kind == Subsystem::Connections.message(DELETE);
    if !is_destroyed && message.kind != Subsystem::Connections.message(CONNECTION) {
        return None;
    }
    let number = |kind| Some(u32::from_be_bytes(message.attribute(kind)?.try_into().ok()?));
    let bytes = |kind| Some(u64::from_be_bytes(find(&message.attribute(kind)?, BYTES)?.try_into().ok()?));
    let tcp_state = || find(&find(&message.attribute(PROTOCOL_INFO)?, TCP_INFO)?, TCP_STATE)?.first().copied();
    Some(AccountedConnection {
        id: number(ID)?,
        connection: connections::connection(message)?,
        has_reply: number(STATUS)? & SEEN_REPLY != 0,
        has_ended: is_destroyed || tcp_state().is_some_and(|state| TCP_CLOSED.contains(&state)),
        bytes: bytes(ORIGINAL_COUNTERS).zip(bytes(REPLY_COUNTERS)).map(Into::into),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_recorded_open_connection_and_a_refused_one() {
        let parsed = read(include_bytes!("../../tests/data/conntrack.bin"));
        let summary =
            |entry: AccountedConnection| (entry.connection.to.is_ipv4(), entry.has_reply, entry.has_ended, entry.bytes);
        let expected = [(true, true, false, Some([112, 60])), (false, false, true, Some([80, 60]))];
        assert_eq!(parsed.map(summary).collect::<Vec<_>>(), expected);
    }
}
