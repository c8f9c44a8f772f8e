//! Reads nftables tables, counters and the ruleset generation over netlink (`linux/netfilter/nf_tables.h`), without
//! starting a process. [`crate::nft`] writes rules.

use std::collections::BTreeMap;
use std::io;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};

use super::netfilter::{Message, NetfilterSocket, Subsystem, attribute, find, string, text};
use crate::{Error, Result};

/// The table name attribute of all nftables messages except generation messages.
pub(super) const TABLE_NAME: u16 = 1;
/// `NFTA_TABLE_FLAGS` and `NFT_TABLE_F_OWNER`.
pub(super) const TABLE_FLAGS: u16 = 2;
pub(super) const TABLE_OWNER: u32 = 2;
/// `NFT_MSG_GETTABLE`.
const GET_TABLE: u16 = 1;
/// `NFT_MSG_NEWGEN`, which ends each transaction.
pub(super) const NEW_GENERATION: u16 = 15;
/// `NFT_MSG_GETGEN`.
const GET_GENERATION: u16 = 16;
/// `NFTA_GEN_ID`.
const GENERATION_ID: u16 = 1;
/// `NFT_MSG_NEWOBJ` and `NFT_MSG_GETOBJ`.
const NEW_OBJECT: u16 = 18;
const GET_OBJECT: u16 = 19;
/// `NFTA_OBJ_NAME`, `NFTA_OBJ_TYPE` and `NFTA_OBJ_DATA`; of the type, `NFT_OBJECT_COUNTER`; of the data,
/// `NFTA_COUNTER_BYTES` and `NFTA_COUNTER_PACKETS`.
const OBJECT_NAME: u16 = 2;
const OBJECT_TYPE: u16 = 3;
const OBJECT_DATA: u16 = 4;
const OBJECT_COUNTER: u32 = 1;
const COUNTER_BYTES: u16 = 1;
const COUNTER_PACKETS: u16 = 2;
/// Maximum attempts at a dump that concurrent changes interrupt.
const MAX_DUMP_ATTEMPTS: usize = 20;

const READ_GENERATION: &str = "read the nftables generation";

/// The address family of an nftables table (`NFPROTO_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TableFamily {
    /// IPv4 and IPv6.
    Inet = 1,
    /// IPv4.
    Ip = 2,
    /// IPv6.
    Ip6 = 10,
    /// The ingress and egress hooks of interfaces.
    Netdev = 5,
}

/// Properties of an nftables table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FirewallTable {
    /// Only the process that owns the table can change it.
    pub owned: bool,
}

/// Looks up a table without listing its contents.
pub fn firewall_table(family: TableFamily, name: &str) -> Result<Option<FirewallTable>> {
    let mut exchange = NetfilterSocket::open("look up an nftables table")?;
    exchange.send_request(
        Subsystem::Firewall.message(GET_TABLE),
        [family as u8, 0, 0, 0],
        0,
        &string(TABLE_NAME, name),
    )?;
    let answer = match exchange.next() {
        Err(error) if error.is_not_found() => return Ok(None),
        answer => answer?,
    };
    let flags = Message::all(&answer).find_map(|message| message.attribute(TABLE_FLAGS)?.try_into().ok());
    Ok(Some(FirewallTable { owned: flags.is_some_and(|flags| u32::from_be_bytes(flags) & TABLE_OWNER != 0) }))
}

/// The ruleset generation, which every nftables transaction increments.
pub fn firewall_generation() -> Result<u32> {
    generation(&mut NetfilterSocket::open(READ_GENERATION)?)
}

pub(super) fn generation(socket: &mut NetfilterSocket) -> Result<u32> {
    socket.send_request(Subsystem::Firewall.message(GET_GENERATION), [TableFamily::Inet as u8, 0, 0, 0], 0, &[])?;
    let answer = socket.next()?;
    let number = Message::all(&answer).find_map(|message| message.generation());
    number.ok_or_else(|| Error::Malformed { operation: READ_GENERATION.into(), reason: "missing generation ID".into() })
}

/// Packet counts of the named counters in an `inet` table. Fails with [`Error::is_not_found`] if the table is absent.
pub fn firewall_counters(table: &str) -> Result<BTreeMap<String, u64>> {
    list_counters(table, false)
}

/// Like [`firewall_counters`], but counts bytes.
pub fn firewall_byte_counters(table: &str) -> Result<BTreeMap<String, u64>> {
    list_counters(table, true)
}

fn list_counters(table: &str, in_bytes: bool) -> Result<BTreeMap<String, u64>> {
    const OPERATION: &str = "list nftables counters";
    let name = string(TABLE_NAME, table);
    let kind = attribute(OBJECT_TYPE, &OBJECT_COUNTER.to_be_bytes());
    for _ in 0..MAX_DUMP_ATTEMPTS {
        let mut exchange = send_request(OPERATION, GET_OBJECT, NLM_F_DUMP, &[name.as_slice(), &kind].concat())?;
        let mut listing = CounterDump { in_bytes, ..CounterDump::default() };
        while !listing.ended {
            listing.read(&exchange.next()?);
        }
        match (listing.changed, listing.counters) {
            (true, _) => {}
            // A missing table also produces an empty dump.
            (false, counters) if counters.is_empty() => return find_table(&name).map(|()| counters),
            (false, counters) => return Ok(counters),
        }
    }
    Err(Error::refused(OPERATION, io::Error::from_raw_os_error(libc::EINTR)))
}

fn find_table(name: &[u8]) -> Result<()> {
    send_request("look up an nftables table", GET_TABLE, NLM_F_ACK, name)?.next().map(drop)
}

fn send_request(operation: &'static str, message: u16, flags: u16, attributes: &[u8]) -> Result<NetfilterSocket> {
    let mut exchange = NetfilterSocket::open(operation)?;
    exchange.send_request(
        Subsystem::Firewall.message(message),
        [TableFamily::Inet as u8, 0, 0, 0],
        flags,
        attributes,
    )?;
    Ok(exchange)
}

/// A dump in progress.
#[derive(Default)]
struct CounterDump {
    in_bytes: bool,
    counters: BTreeMap<String, u64>,
    /// A concurrent change interrupted the dump.
    changed: bool,
    ended: bool,
}

impl CounterDump {
    fn read(&mut self, datagram: &[u8]) {
        for message in Message::all(datagram) {
            self.changed |= message.is_interrupted();
            self.ended |= message.is_last();
            self.counters.extend(message.counter(if self.in_bytes { COUNTER_BYTES } else { COUNTER_PACKETS }));
        }
    }
}

/// Counts the counters in a datagram.
pub(super) fn counters(datagram: &[u8]) -> usize {
    let mut listing = CounterDump::default();
    listing.read(datagram);
    listing.counters.len()
}

impl Message<'_> {
    fn is_firewall(&self, message: u16) -> bool {
        self.kind == Subsystem::Firewall.message(message)
    }

    /// Parses a generation message.
    pub(super) fn generation(&self) -> Option<u32> {
        let number = self.is_firewall(NEW_GENERATION).then(|| self.attribute(GENERATION_ID))??;
        Some(u32::from_be_bytes(number.as_slice().try_into().ok()?))
    }

    pub(super) fn names(&self, table: &[u8]) -> bool {
        let name = self.attribute(TABLE_NAME).filter(|_| self.is_of(Subsystem::Firewall));
        name.is_some_and(|name| text(&name) == table)
    }

    /// Parses a counter's name and packet count.
    fn counter(&self, unit: u16) -> Option<(String, u64)> {
        let name = self.is_firewall(NEW_OBJECT).then(|| self.attribute(OBJECT_NAME))??;
        let count = find(&self.attribute(OBJECT_DATA)?, unit)?;
        let count = u64::from_be_bytes(count.as_slice().try_into().ok()?);
        Some((String::from_utf8_lossy(text(&name)).into_owned(), count))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds an nftables message.
    pub(in crate::netlink) fn message(kind: u16, attributes: &[u8]) -> Vec<u8> {
        super::super::netfilter::tests::message(Subsystem::Firewall.message(kind), attributes)
    }

    pub(in crate::netlink) fn first(value: &[u8]) -> Vec<u8> {
        attribute(TABLE_NAME, value)
    }

    fn counter(name: &[u8], packets: u64) -> Vec<u8> {
        let data = attribute(OBJECT_DATA | 0x8000, &attribute(COUNTER_PACKETS, &packets.to_be_bytes()));
        message(NEW_OBJECT, &[first(b"meshwork\0"), attribute(OBJECT_NAME, name), data].concat())
    }

    #[test]
    fn counters_are_read_until_the_listing_ends() {
        let mut listing = CounterDump::default();
        listing.read(&[counter(b"one\0", 1), counter(b"two\0", u64::MAX)].concat());
        assert!(!listing.ended);
        listing.read(&super::super::netfilter::tests::last());
        assert_eq!(listing.counters, BTreeMap::from([("one".to_owned(), 1), ("two".to_owned(), u64::MAX)]));
        assert!(listing.ended && !listing.changed);
    }

    proptest! {
        #[test]
        fn arbitrary_dumps_do_not_panic(bytes: Vec<u8>) {
            counters(&bytes);
        }
    }
}
