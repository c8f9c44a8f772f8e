//! Follows selected packets through netfilter with `meta nftrace` (`NFT_MSG_TRACE` in `linux/netfilter/nf_tables.h`).
//!
//! A temporary table selects the packets. It has a chain at both ends of every hook, so a packet that disappears outside
//! nftables, as in iptables-legacy or routing, is still located. The table belongs to a socket (Linux 5.12) and
//! disappears with it.

use std::collections::BTreeSet;
use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NlasIterator};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use super::Family;
use super::firewall::{TABLE_FLAGS, TABLE_NAME, TABLE_OWNER, TableFamily};
use super::interlock::{Argument, REGISTER, compare, expression, load, nfta, number};
use super::netfilter::{Message, NetfilterSocket, Subsystem, attribute, find, nested, request, string, text};
use crate::sockopt::set_receive_buffer;
use crate::{Error, Result};

/// `NFNLGRP_NFTRACE` and `NFT_MSG_TRACE`.
const TRACE_GROUP: u32 = 9;
const TRACE: u16 = 17;

/// `NFTA_TRACE_*`.
mod key {
    pub(super) const TABLE: u16 = 1;
    pub(super) const CHAIN: u16 = 2;
    pub(super) const RULE_HANDLE: u16 = 3;
    pub(super) const TYPE: u16 = 4;
    pub(super) const VERDICT: u16 = 5;
    pub(super) const ID: u16 = 6;
    pub(super) const NETWORK_HEADER: u16 = 8;
    pub(super) const TRANSPORT_HEADER: u16 = 9;
    pub(super) const INPUT: u16 = 10;
    pub(super) const OUTPUT: u16 = 12;
    pub(super) const POLICY: u16 = 16;
}

/// `NFT_TRACETYPE_POLICY`.
const TYPE_POLICY: u32 = 1;

/// `NFTA_META_KEY` and `NFTA_META_SREG`.
const META_KEY: u16 = 2;
const META_SOURCE: u16 = 3;

/// `NFTA_HOOK_DEV`, `NFTA_HOOK_DEVS` and `NF_INET_INGRESS`.
const HOOK_DEVICE: u16 = 3;
const HOOK_DEVICES: u16 = 4;
const INET_INGRESS: i32 = 5;

/// Each interface costs a transaction.
const MAX_INGRESS_DEVICES: usize = 256;

/// Room for some thousand events, which wait here between reads.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// A netfilter hook (`NF_INET_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Received packets, before routing.
    Prerouting = 0,
    /// Packets for the host.
    Input = 1,
    /// Routed packets.
    Forward = 2,
    /// The host's packets.
    Output = 3,
    /// Packets that are about to leave.
    Postrouting = 4,
}

impl Hook {
    const ALL: [Self; 5] = [Self::Prerouting, Self::Input, Self::Forward, Self::Output, Self::Postrouting];

    /// The name in nftables.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Prerouting => "prerouting",
            Self::Input => "input",
            Self::Forward => "forward",
            Self::Output => "output",
            Self::Postrouting => "postrouting",
        }
    }
}

/// A place on a packet's way through the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checkpoint {
    /// Ahead of all other chains of the hook.
    Before(Hook),
    /// Behind them.
    After(Hook),
}

impl Checkpoint {
    /// Where packets are selected. After prerouting, a reply has lost the address that source NAT gave it.
    const SELECTING: [Self; 3] =
        [Self::Before(Hook::Prerouting), Self::After(Hook::Prerouting), Self::Before(Hook::Output)];

    fn all() -> impl Iterator<Item = Self> {
        Hook::ALL.into_iter().flat_map(|hook| [Self::Before(hook), Self::After(hook)])
    }

    fn chain(self) -> String {
        match self {
            Self::Before(hook) => format!("before_{}", hook.name()),
            Self::After(hook) => format!("after_{}", hook.name()),
        }
    }
}

/// Selects packets by bytes at fixed offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PacketPattern {
    /// The IP protocol number.
    pub protocol: u8,
    /// Offsets in the IP header, each with at most 16 expected bytes.
    pub network: Vec<(u8, Vec<u8>)>,
    /// The same for the transport header.
    pub transport: Vec<(u8, Vec<u8>)>,
}

/// Something that happened to a traced packet. Packets that other software traces are reported too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceEvent {
    /// Identifies the packet on this host. A later packet of the same flow may have the same ID.
    pub id: u32,
    /// What happened.
    pub record: TraceRecord,
    /// The start of the IP header. Only the first event of each base chain has headers and interfaces.
    pub network_header: Vec<u8>,
    /// The start of the transport header.
    pub transport_header: Vec<u8>,
    /// Index of the input interface.
    pub input: Option<u32>,
    /// Index of the output interface.
    pub output: Option<u32>,
}

/// The kind of a [`TraceEvent`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TraceRecord {
    /// The packet matched one of this tracer's patterns.
    Selected(Checkpoint),
    /// The packet passed a checkpoint.
    Passed(Checkpoint),
    /// A rule or a chain policy of another table applied.
    Rule {
        /// The table's family, or `None` for ARP and bridge tables.
        family: Option<TableFamily>,
        /// The table's name.
        table: String,
        /// The chain's name.
        chain: String,
        /// The rule's handle; `None` for the end of the chain.
        handle: Option<u64>,
        /// Whether the packet was dropped or rejected.
        dropped: bool,
    },
}

/// Traces packets in the network namespace in which it was created. Dropping it waits for a kernel grace period.
#[derive(Debug)]
pub struct PacketTracer {
    table: String,
    _owner: NetfilterSocket,
    /// The owners of the netdev tables.
    ingress: Vec<NetfilterSocket>,
    events: NetfilterSocket,
}

impl PacketTracer {
    /// Creates the table `name-N`, with an `N` that is unique in the network namespace.
    pub fn start(name: &str, family: Family, patterns: &[PacketPattern]) -> Result<Self> {
        const SUBSCRIBE: &str = "read nftables trace events";
        let events = NetfilterSocket::open(SUBSCRIBE)?;
        set_receive_buffer(&events.socket, RECEIVE_BUFFER_BYTES)
            .and_then(|()| events.socket.add_membership(TRACE_GROUP))
            .map_err(|source| Error::refused(SUBSCRIBE, source))?;
        let mut owner = NetfilterSocket::open("create an owned nftables table (Linux 5.12 or later)")?;
        let table = format!("{name}-{}", owner.port()?);
        owner.transact(&batch(&table, family, patterns))?;
        Ok(Self { table, _owner: owner, ingress: Vec::new(), events })
    }

    /// Also selects packets ahead of the ingress chains of other software, which run before prerouting. A match is
    /// reported as a [`TraceRecord::Rule`] of the netdev table `name-N`. Creates nothing if there are no such chains.
    pub fn select_on_ingress(&mut self, name: &str, family: Family, patterns: &[PacketPattern]) -> Result<()> {
        let mut owner = NetfilterSocket::open("trace ingress chains")?;
        let (list, mut devices) = (Subsystem::Firewall.message(libc::NFT_MSG_GETCHAIN as u16), BTreeSet::new());
        for tables in [TableFamily::Netdev, TableFamily::Inet] {
            devices.extend(owner.collect(list, tables as u8, &[], |chain| ingress_devices(chain, name))?.concat());
        }
        if devices.is_empty() {
            return Ok(());
        }
        let table = format!("{name}-{}", owner.port()?);
        let create = creator(TableFamily::Netdev, &table);
        owner.transact(&[create(
            libc::NFT_MSG_NEWTABLE,
            NLM_F_EXCL,
            &[attribute(TABLE_FLAGS, &TABLE_OWNER.to_be_bytes())],
        )])?;
        let ethertype =
            [load("meta", libc::NFT_META_PROTOCOL), compare(libc::NFT_CMP_EQ, &family.ethertype().to_be_bytes())]
                .concat();
        for (index, device) in devices.iter().take(MAX_INGRESS_DEVICES).enumerate() {
            let chain = format!("ingress_{index}");
            let hook = [
                number(nfta::HOOK_NUMBER, libc::NF_NETDEV_INGRESS),
                number(nfta::HOOK_PRIORITY, i32::MIN),
                string(HOOK_DEVICE, device),
            ];
            let mut batch = vec![create(
                libc::NFT_MSG_NEWCHAIN,
                0,
                &[string(nfta::CHAIN_NAME, &chain), nested(nfta::CHAIN_HOOK, &hook.concat())],
            )];
            batch.extend(patterns.iter().map(|pattern| {
                let expressions = nested(nfta::RULE_EXPRESSIONS, &[ethertype.clone(), select(pattern)].concat());
                create(libc::NFT_MSG_NEWRULE, NLM_F_APPEND, &[string(nfta::RULE_CHAIN, &chain), expressions])
            }));
            owner.send_batch(&batch.concat())?;
            // An interface that has gone must not keep the others from being traced.
            batch.iter().for_each(|_| drop(owner.next()));
        }
        self.ingress.push(owner);
        Ok(())
    }

    /// Returns the next events, or none after `timeout`. Fails with `ENOBUFS` if events were lost.
    pub fn events(&mut self, timeout: Duration) -> Result<Vec<TraceEvent>> {
        let mut socket = [PollFd::new(&self.events.socket, PollFlags::IN)];
        match poll(&mut socket, timeout.try_into().ok().as_ref()) {
            Ok(0) | Err(Errno::INTR) => Ok(Vec::new()),
            Ok(_) => Ok(read(&self.events.next()?, &self.table).collect()),
            Err(errno) => Err(Error::refused("wait for nftables trace events", errno.into())),
        }
    }
}

/// The interfaces of an ingress chain, unless the name of its table starts with `own`.
pub(super) fn ingress_devices(chain: &Message<'_>, own: &str) -> Option<Vec<String>> {
    let hook = chain.attribute(nfta::CHAIN_HOOK)?;
    let ingress = if chain.family()? == TableFamily::Netdev as u8 { libc::NF_NETDEV_INGRESS } else { INET_INGRESS };
    if find(&hook, nfta::HOOK_NUMBER)? != ingress.to_be_bytes()
        || chain.attribute(TABLE_NAME)?.starts_with(own.as_bytes())
    {
        return None;
    }
    let list = find(&hook, HOOK_DEVICES).unwrap_or_default();
    let listed = NlasIterator::new(list.as_slice()).map_while(|device| Some(device.ok()?.value().to_vec()));
    Some(listed.chain(find(&hook, HOOK_DEVICE)).map(|name| String::from_utf8_lossy(text(&name)).into_owned()).collect())
}

/// Encodes the requests that create a table and its contents.
fn creator(family: TableFamily, table: &str) -> impl Fn(i32, u16, &[Vec<u8>]) -> Vec<u8> {
    let header = [family as u8, 0, 0, 0];
    move |message: i32, flags: u16, attributes: &[Vec<u8>]| {
        let attributes = [string(TABLE_NAME, table), attributes.concat()].concat();
        request(Subsystem::Firewall.message(message as u16), header, NLM_F_CREATE | NLM_F_ACK | flags, &attributes)
    }
}

fn batch(table: &str, family: Family, patterns: &[PacketPattern]) -> Vec<Vec<u8>> {
    let create = creator(if family == Family::V4 { TableFamily::Ip } else { TableFamily::Ip6 }, table);
    let mut batch =
        vec![create(libc::NFT_MSG_NEWTABLE, NLM_F_EXCL, &[attribute(TABLE_FLAGS, &TABLE_OWNER.to_be_bytes())])];
    for checkpoint in Checkpoint::all() {
        // The extremes themselves belong to the kernel: conntrack confirms connections at `i32::MAX`.
        let (hook, priority) = match checkpoint {
            Checkpoint::Before(hook) => (hook, i32::MIN + 1),
            Checkpoint::After(hook) => (hook, i32::MAX - 1),
        };
        let hook = [number(nfta::HOOK_NUMBER, hook as i32), number(nfta::HOOK_PRIORITY, priority)].concat();
        let chain = [string(nfta::CHAIN_NAME, &checkpoint.chain()), nested(nfta::CHAIN_HOOK, &hook)];
        batch.push(create(libc::NFT_MSG_NEWCHAIN, 0, &chain));
    }
    for checkpoint in Checkpoint::SELECTING {
        batch.extend(patterns.iter().map(|pattern| {
            let rule =
                [string(nfta::RULE_CHAIN, &checkpoint.chain()), nested(nfta::RULE_EXPRESSIONS, &select(pattern))];
            create(libc::NFT_MSG_NEWRULE, NLM_F_APPEND, &rule)
        }));
    }
    batch
}

/// The expressions of `PATTERN meta nftrace set 1`.
fn select(pattern: &PacketPattern) -> Vec<u8> {
    let mut rule = vec![load("meta", libc::NFT_META_L4PROTO), compare(libc::NFT_CMP_EQ, &[pattern.protocol])];
    for (base, fields) in
        [(libc::NFT_PAYLOAD_NETWORK_HEADER, &pattern.network), (libc::NFT_PAYLOAD_TRANSPORT_HEADER, &pattern.transport)]
    {
        for (offset, bytes) in fields {
            let [base, offset, length] = [base, i32::from(*offset), bytes.len() as i32].map(Argument::Number);
            rule.extend([expression("payload", &[REGISTER, base, offset, length]), compare(libc::NFT_CMP_EQ, bytes)]);
        }
    }
    let set = [number(META_KEY, libc::NFT_META_NFTRACE), number(META_SOURCE, libc::NFT_REG_1)].concat();
    let set = [string(nfta::EXPRESSION_NAME, "meta"), nested(nfta::EXPRESSION_DATA, &set)].concat();
    rule.extend([expression("immediate", &[REGISTER, Argument::Value(&[1])]), nested(nfta::LIST_ELEMENT, &set)]);
    rule.concat()
}

/// Parses the events in a datagram. `own` is the tracer's table.
pub(super) fn read(datagram: &[u8], own: &str) -> impl Iterator<Item = TraceEvent> {
    let messages = Message::all(datagram).filter(|message| message.kind == Subsystem::Firewall.message(TRACE));
    messages.filter_map(move |message| event(&message, own))
}

fn event(message: &Message<'_>, own: &str) -> Option<TraceEvent> {
    let integer = |bytes: Vec<u8>| Some(u32::from_be_bytes(bytes.try_into().ok()?));
    let field = |kind| message.attribute(kind).and_then(integer);
    let name = |kind| Some(String::from_utf8_lossy(text(&message.attribute(kind)?)).into_owned());
    let (table, chain, is_policy) = (name(key::TABLE)?, name(key::CHAIN)?, field(key::TYPE)? == TYPE_POLICY);
    let record = if table == own {
        let checkpoint = Checkpoint::all().find(|checkpoint| checkpoint.chain() == chain)?;
        if is_policy { TraceRecord::Passed(checkpoint) } else { TraceRecord::Selected(checkpoint) }
    } else {
        let verdict = match is_policy {
            true => field(key::POLICY)?,
            false => integer(find(&message.attribute(key::VERDICT)?, nfta::VERDICT_CODE)?)?,
        };
        let families = [TableFamily::Inet, TableFamily::Ip, TableFamily::Ip6, TableFamily::Netdev];
        let handle = message.attribute(key::RULE_HANDLE).filter(|_| !is_policy);
        TraceRecord::Rule {
            family: families.into_iter().find(|family| message.family() == Some(*family as u8)),
            table,
            chain,
            handle: handle.and_then(|handle| handle.try_into().ok()).map(u64::from_be_bytes),
            // The upper bits may hold an error number.
            dropped: verdict & libc::NF_VERDICT_MASK as u32 == libc::NF_DROP as u32,
        }
    };
    Some(TraceEvent {
        id: field(key::ID)?,
        record,
        network_header: message.attribute(key::NETWORK_HEADER).unwrap_or_default(),
        transport_header: message.attribute(key::TRANSPORT_HEADER).unwrap_or_default(),
        input: field(key::INPUT),
        output: field(key::OUTPUT),
    })
}
