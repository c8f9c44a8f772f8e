//! Changes the elements of nftables sets in one transaction (`linux/netfilter/nf_tables.h`), without starting `nft`.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NlasIterator};

use super::firewall::{TABLE_NAME, TableFamily};
use super::interlock::{nfta, number};
use super::netfilter::{Message, NetfilterSocket, Subsystem, attribute, find, nested, request, string};
use super::statement::{Statement, expressions};
use super::{Family, firewall};
use crate::Result;

/// `NFTA_SET_*`. The name has the same number in messages about elements.
const SET_NAME: u16 = 2;
const SET_FLAGS: u16 = 3;
const SET_KEY_TYPE: u16 = 4;
const SET_KEY_LENGTH: u16 = 5;
const SET_DATA_TYPE: u16 = 6;
const SET_DATA_LENGTH: u16 = 7;
const SET_DESCRIPTION: u16 = 9;
const SET_ID: u16 = 10;
const DESCRIPTION_SIZE: u16 = 1;
/// `NFTA_SET_ELEM_LIST_ELEMENTS` and `NFTA_SET_ELEM_*`.
const ELEMENTS: u16 = 3;
const ELEMENT_KEY: u16 = 1;
const ELEMENT_DATA: u16 = 2;
const ELEMENT_KEY_END: u16 = 10;

/// Bytes of elements per message. The length of an attribute has 16 bits.
const MAX_LIST_BYTES: usize = 32 * 1024;

/// A concatenation of values, each padded to a 32-bit register.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
#[must_use]
pub struct Tuple(Vec<u8>);

impl Tuple {
    /// Appends an `ipv4_addr` or `ipv6_addr`.
    pub fn address(self, address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => self.with(&address.octets()),
            IpAddr::V6(address) => self.with(&address.octets()),
        }
    }

    /// Appends an `inet_proto`.
    pub fn protocol(self, protocol: u8) -> Self {
        self.with(&[protocol, 0, 0, 0])
    }

    /// Appends an `inet_service`.
    pub fn port(self, port: u16) -> Self {
        self.with(&(u32::from(port) << 16).to_be_bytes())
    }

    /// Appends a `mark`, which has the byte order of `numgen`.
    pub fn number(self, number: u32) -> Self {
        self.with(&number.to_ne_bytes())
    }

    /// This tuple without a final address of `family`.
    pub fn without_address(&self, family: Family) -> Self {
        Self(self.0[..self.0.len().saturating_sub(ValueType::Address(family).bytes())].to_vec())
    }

    fn with(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    fn attribute(&self, kind: u16) -> Vec<u8> {
        nested(kind, &attribute(nfta::DATA_VALUE, &self.0))
    }
}

/// The type of one value of a [`Tuple`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValueType {
    /// An IP address.
    Address(Family),
    /// An IP protocol number.
    Protocol,
    /// A port.
    Port,
    /// A 32-bit number.
    Number,
}

impl ValueType {
    pub(super) fn bytes(self) -> usize {
        if self == Self::Address(Family::V6) { 16 } else { 4 }
    }

    /// The number by which `nft` knows how to print the value. The kernel only stores it.
    fn id(self) -> i32 {
        match self {
            Self::Address(Family::V4) => 7,
            Self::Address(Family::V6) => 8,
            Self::Protocol => 12,
            Self::Port => 13,
            Self::Number => 19,
        }
    }
}

/// An element of a set or map.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Element {
    /// A key of a set.
    Key(Tuple),
    /// The lowest and highest values of each field, in a set with the flag `interval`.
    Range(Tuple, Tuple),
    /// A key and its value.
    Entry(Tuple, Tuple),
}

impl Element {
    fn encode(&self) -> Vec<u8> {
        let attributes = match self {
            Self::Key(key) => key.attribute(ELEMENT_KEY),
            Self::Range(first, last) => [first.attribute(ELEMENT_KEY), last.attribute(ELEMENT_KEY_END)].concat(),
            Self::Entry(key, value) => [key.attribute(ELEMENT_KEY), value.attribute(ELEMENT_DATA)].concat(),
        };
        nested(nfta::LIST_ELEMENT, &attributes)
    }
}

/// Changes to one `inet` table, which take effect together or not at all.
#[derive(Debug)]
pub struct Batch {
    table: Vec<u8>,
    messages: Vec<u8>,
    /// Consecutive elements for one set share a message: its type, the set and the elements so far.
    list: Option<(i32, String, Vec<u8>)>,
}

impl Batch {
    /// Starts without changes.
    #[must_use]
    pub fn new(table: &str) -> Self {
        Self { table: string(TABLE_NAME, table), messages: Vec::new(), list: None }
    }

    /// Whether there are no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.list.is_none()
    }

    /// Creates a map unless it exists. nft 0.9.8 cannot declare one whose values are concatenations. With `dynamic_size`,
    /// rules may add that many entries, which time out.
    pub fn declare_map(&mut self, name: &str, key: &[ValueType], value: &[ValueType], dynamic_size: Option<i32>) {
        let id = |types: &[ValueType]| types.iter().fold(0, |id, next| id << 6 | next.id());
        let length = |types: &[ValueType]| types.iter().map(|next| next.bytes() as i32).sum();
        let dynamic = dynamic_size.map_or(0, |_| libc::NFT_SET_TIMEOUT | libc::NFT_SET_EVAL);
        let attributes = [
            string(SET_NAME, name),
            number(SET_FLAGS, libc::NFT_SET_MAP | dynamic),
            number(SET_KEY_TYPE, id(key)),
            number(SET_KEY_LENGTH, length(key)),
            number(SET_DATA_TYPE, id(value)),
            number(SET_DATA_LENGTH, length(value)),
            // Required, although rules refer to the map by name.
            number(SET_ID, 0),
            dynamic_size.map(|size| nested(SET_DESCRIPTION, &number(DESCRIPTION_SIZE, size))).unwrap_or_default(),
        ];
        self.push(libc::NFT_MSG_NEWSET, NLM_F_CREATE, &attributes.concat());
    }

    /// Deletes a set or map that no rule uses.
    pub fn delete_set(&mut self, name: &str) {
        self.push(libc::NFT_MSG_DELSET, 0, &string(SET_NAME, name));
    }

    /// Deletes all elements of a set or map.
    pub fn flush_set(&mut self, name: &str) {
        self.push(libc::NFT_MSG_DELSETELEM, 0, &string(SET_NAME, name));
    }

    /// Adds an element.
    pub fn add(&mut self, set: &str, element: &Element) {
        self.element(libc::NFT_MSG_NEWSETELEM, set, element);
    }

    /// Deletes an element. The transaction fails if it is absent.
    pub fn delete(&mut self, set: &str, element: &Element) {
        self.element(libc::NFT_MSG_DELSETELEM, set, element);
    }

    /// Deletes all rules of a chain.
    pub fn flush_chain(&mut self, chain: &str) {
        self.push(libc::NFT_MSG_DELRULE, 0, &string(nfta::RULE_CHAIN, chain));
    }

    /// Appends a rule for the packets of one family.
    pub fn add_rule(&mut self, chain: &str, family: Family, statements: &[Statement<'_>]) {
        let attributes =
            [string(nfta::RULE_CHAIN, chain), nested(nfta::RULE_EXPRESSIONS, &expressions(family, statements))];
        self.push(libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &attributes.concat());
    }

    fn element(&mut self, message: i32, set: &str, element: &Element) {
        let continues = |(kind, name, list): &(i32, String, Vec<u8>)| {
            *kind == message && name == set && list.len() < MAX_LIST_BYTES
        };
        if !self.list.as_ref().is_some_and(continues) {
            self.end_list();
        }
        self.list.get_or_insert_with(|| (message, set.to_owned(), Vec::new())).2.extend_from_slice(&element.encode());
    }

    fn end_list(&mut self) {
        if let Some((message, set, list)) = self.list.take() {
            let flags = if message == libc::NFT_MSG_NEWSETELEM { NLM_F_CREATE } else { 0 };
            self.push(message, flags, &[string(SET_NAME, &set), nested(ELEMENTS, &list)].concat());
        }
    }

    fn push(&mut self, message: i32, flags: u16, attributes: &[u8]) {
        self.end_list();
        let encoded = request(kind(message), INET, flags, &[self.table.as_slice(), attributes].concat());
        self.messages.extend_from_slice(&encoded);
    }
}

const INET: [u8; 4] = [TableFamily::Inet as u8, 0, 0, 0];

fn kind(message: i32) -> u16 {
    Subsystem::Firewall.message(message as u16)
}

/// Commits batches. Keep it between transactions: closing a netfilter socket after a deletion waits for an RCU grace period.
#[derive(Debug, Default)]
pub struct Committer(Option<NetfilterSocket>);

impl Committer {
    /// Returns the ruleset's generations before and after the transaction, for [`super::Transactions::note`].
    pub fn commit(&mut self, mut batch: Batch) -> Result<(u32, u32)> {
        batch.end_list();
        // After a failure the socket is dropped, with any further errors that it holds.
        let mut socket = self.0.take().map_or_else(|| NetfilterSocket::open("change an nftables table"), Ok)?;
        let before = firewall::generation(&mut socket)?;
        socket.send_batch(&batch.messages)?;
        // Errors are queued during the send, so they precede this reply.
        let after = firewall::generation(&mut socket)?;
        self.0 = Some(socket);
        Ok((before, after))
    }
}

/// Passes each key and value of a map in an `inet` table to `each`. Entries that change meanwhile may be missed.
pub fn visit_map(table: &str, map: &str, mut each: impl FnMut(Tuple, Tuple)) -> Result<()> {
    let mut socket = NetfilterSocket::open("list an nftables map")?;
    let names = [string(TABLE_NAME, table), string(SET_NAME, map)].concat();
    socket.send_request(kind(libc::NFT_MSG_GETSETELEM), INET, NLM_F_DUMP, &names)?;
    loop {
        let datagram = socket.next()?;
        entries(&datagram).into_iter().for_each(|(key, value)| each(key, value));
        if Message::all(&datagram).any(|message| message.is_last()) {
            return Ok(());
        }
    }
}

/// Parses the map entries in a datagram.
pub(super) fn entries(datagram: &[u8]) -> Vec<(Tuple, Tuple)> {
    let mut entries = Vec::new();
    let messages = Message::all(datagram).filter(|message| message.kind == kind(libc::NFT_MSG_NEWSETELEM));
    for list in messages.filter_map(|message| message.attribute(ELEMENTS)) {
        for element in NlasIterator::new(list.as_slice()).map_while(|element| element.ok()) {
            let tuple = |kind| Some(Tuple(find(&find(element.value(), kind)?, nfta::DATA_VALUE)?));
            entries.extend(tuple(ELEMENT_KEY).zip(tuple(ELEMENT_DATA)));
        }
    }
    entries
}

/// Whether a table has a chain of this name.
pub fn has_chain(family: TableFamily, table: &str, chain: &str) -> Result<bool> {
    exists(libc::NFT_MSG_GETCHAIN, family, table, &string(nfta::CHAIN_NAME, chain))
}

/// Whether a chain of an `inet` table exists and has a rule.
pub fn has_rule(table: &str, chain: &str) -> Result<bool> {
    let mut socket = NetfilterSocket::open("list an nftables chain")?;
    let names = [string(TABLE_NAME, table), string(nfta::RULE_CHAIN, chain)].concat();
    socket.send_request(kind(libc::NFT_MSG_GETRULE), INET, NLM_F_DUMP, &names)?;
    Ok(Message::all(&socket.next()?).any(|message| message.kind == kind(libc::NFT_MSG_NEWRULE)))
}

/// Whether a table has a set or map of this name.
pub fn has_set(family: TableFamily, table: &str, set: &str) -> Result<bool> {
    exists(libc::NFT_MSG_GETSET, family, table, &string(SET_NAME, set))
}

fn exists(message: i32, family: TableFamily, table: &str, name: &[u8]) -> Result<bool> {
    let mut socket = NetfilterSocket::open("look up an nftables object")?;
    let names = [string(TABLE_NAME, table).as_slice(), name].concat();
    socket.send_request(kind(message), [family as u8, 0, 0, 0], NLM_F_ACK, &names)?;
    match socket.next() {
        Err(error) if error.is_not_found() => Ok(false),
        answer => answer.map(|_| true),
    }
}
