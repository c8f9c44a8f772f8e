//! An nftables table that `nft flush ruleset` cannot remove.
//!
//! A table with `NFT_TABLE_F_OWNER` (Linux 5.12) belongs to the netlink socket that created it and lives as long as that
//! socket. The `nft` program closes its socket on exit, so the few rules are encoded here
//! (`linux/netfilter/nf_tables.h`).

use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};

use super::firewall::{TABLE_FLAGS, TABLE_NAME, TABLE_OWNER, TableFamily};
use super::netfilter::{NetfilterSocket, Subsystem, attribute, nested, request, string};
use crate::Result;

/// Attribute numbers (`NFTA_*`), which `libc` does not define.
pub(super) mod nfta {
    pub(in crate::netlink) const CHAIN_NAME: u16 = 3;
    pub(in crate::netlink) const CHAIN_HOOK: u16 = 4;
    pub(in crate::netlink) const HOOK_NUMBER: u16 = 1;
    pub(in crate::netlink) const HOOK_PRIORITY: u16 = 2;
    pub(in crate::netlink) const RULE_CHAIN: u16 = 2;
    pub(in crate::netlink) const RULE_EXPRESSIONS: u16 = 4;
    pub(in crate::netlink) const LIST_ELEMENT: u16 = 1;
    pub(in crate::netlink) const EXPRESSION_NAME: u16 = 1;
    pub(in crate::netlink) const EXPRESSION_DATA: u16 = 2;
    pub(in crate::netlink) const DATA_VALUE: u16 = 1;
    pub(in crate::netlink) const DATA_VERDICT: u16 = 2;
    pub(in crate::netlink) const VERDICT_CODE: u16 = 1;
}

/// Every received packet ends in one of these hooks. The forward hook would miss the packets that IPVS forwards.
const HOOKS: [(&str, i32); 2] = [("postrouting", libc::NF_INET_POST_ROUTING), ("input", libc::NF_INET_LOCAL_IN)];

/// `NF_CT_STATE_BIT` of established and related connections.
const ESTABLISHED_OR_RELATED: u32 = 0b110;

/// The packet mark bit. It is set just before the interlock and cleared just after it.
const MARK: u32 = 0x1000;

/// Drops new connections to or from a group of interfaces unless another, ordinary table is present and has
/// marked the packet. The interlock is removed when this value is dropped or the process exits.
#[derive(Debug)]
pub struct Interlock {
    _owner: NetfilterSocket,
}

impl Interlock {
    /// Creates the `inet` table `name-N`, with an `N` that is unique in the network namespace. Its chains run on the
    /// input and postrouting hooks at `priority`, and require the mark on interfaces whose
    /// names start with `interface_prefix`. Packets without an input interface are the host's own, and pass.
    pub fn install(name: &str, priority: i32, interface_prefix: &str) -> Result<Self> {
        let mut owner = NetfilterSocket::open("create an owned nftables table")?;
        let table = string(TABLE_NAME, &format!("{name}-{}", owner.port()?));
        let create = |message: i32, flags: u16, attributes: &[Vec<u8>]| {
            let (kind, header) = (Subsystem::Firewall.message(message as u16), [TableFamily::Inet as u8, 0, 0, 0]);
            request(kind, header, NLM_F_CREATE | NLM_F_ACK | flags, &[table.clone(), attributes.concat()].concat())
        };
        let has_prefix = || compare(libc::NFT_CMP_EQ, interface_prefix.as_bytes());
        let mut batch =
            vec![create(libc::NFT_MSG_NEWTABLE, NLM_F_EXCL, &[attribute(TABLE_FLAGS, &TABLE_OWNER.to_be_bytes())])];
        for (chain, hook) in HOOKS {
            let rule = |expressions: &[Vec<u8>]| {
                let attributes =
                    [string(nfta::RULE_CHAIN, chain), nested(nfta::RULE_EXPRESSIONS, &expressions.concat())];
                create(libc::NFT_MSG_NEWRULE, NLM_F_APPEND, &attributes)
            };
            let hook = [number(nfta::HOOK_NUMBER, hook), number(nfta::HOOK_PRIORITY, priority)].concat();
            batch.extend([
                create(libc::NFT_MSG_NEWCHAIN, 0, &[string(nfta::CHAIN_NAME, chain), nested(nfta::CHAIN_HOOK, &hook)]),
                rule(&[load("ct", libc::NFT_CT_STATE), any_bit(ESTABLISHED_OR_RELATED), verdict(libc::NF_ACCEPT)]),
                rule(&[load("meta", libc::NFT_META_IIF), compare(libc::NFT_CMP_EQ, &[0; 4]), verdict(libc::NF_ACCEPT)]),
                rule(&[load("meta", libc::NFT_META_MARK), any_bit(MARK), verdict(libc::NF_ACCEPT)]),
                rule(&[load("meta", libc::NFT_META_IIFNAME), has_prefix(), verdict(libc::NF_DROP)]),
                rule(&[load("meta", libc::NFT_META_OIFNAME), has_prefix(), verdict(libc::NF_DROP)]),
            ]);
        }
        owner.transact(&batch)?;
        Ok(Self { _owner: owner })
    }

    /// The nft script by which `table` (family and name) attests its presence to the interlock at `priority`. It fails
    /// if the table does not exist.
    ///
    /// Deleting a table is not atomic for packets: its maps go empty first, then its chains are unhooked in the order of
    /// their creation. The mark therefore depends on a map, and this script should precede the table's other base chains.
    #[must_use]
    pub fn attest_script(table: &str, priority: i32, interface_prefix: &str) -> String {
        let mut script = format!(
            "add chain {table} attest_mark\nflush chain {table} attest_mark\n\
             add rule {table} attest_mark meta mark set meta mark | {MARK:#x}\n\
             add map {table} present {{ type nf_proto : verdict; }}\n\
             add element {table} present {{ ipv4 : goto attest_mark, ipv6 : goto attest_mark }}\n"
        );
        let clear = format!("meta mark set meta mark & {:#x}", !MARK);
        for (hook, _) in HOOKS {
            for (chain, priority, action) in [
                (format!("attest_{hook}"), priority - 1, "meta nfproto vmap @present"),
                (format!("attest_{hook}_clear"), priority + 1, &clear),
            ] {
                script += &format!(
                    "add chain {table} {chain} {{ type filter hook {hook} priority {priority}; }}\n\
                     flush chain {table} {chain}\n\
                     add rule {table} {chain} ct state established,related accept\n\
                     add rule {table} {chain} iifname \"{interface_prefix}*\" {action}\n\
                     add rule {table} {chain} oifname \"{interface_prefix}*\" {action}\n"
                );
            }
        }
        script
    }

    /// The nft script that takes the chains of [`Self::attest_script`] off the packet path.
    #[must_use]
    pub fn retract_script(table: &str) -> String {
        HOOKS
            .map(|(hook, _)| format!("delete chain {table} attest_{hook}\ndelete chain {table} attest_{hook}_clear\n"))
            .concat()
    }

    /// The scripts that delete what [`Self::retract_script`] leaves. Each needs a transaction of its own, because older kernels
    /// count an object as used until the one that named it is destroyed.
    #[must_use]
    pub fn removal_scripts(table: &str) -> [String; 2] {
        [format!("delete map {table} present\n"), format!("delete chain {table} attest_mark\n")]
    }
}

/// An argument of an expression. The kernel numbers each expression's attributes from 1, in this order.
pub(super) enum Argument<'a> {
    Number(i32),
    Value(&'a [u8]),
    Verdict(i32),
}

pub(super) const REGISTER: Argument<'_> = Argument::Number(libc::NFT_REG_1);

pub(super) fn expression(name: &str, arguments: &[Argument<'_>]) -> Vec<u8> {
    let encode = |(kind, argument): (u16, &Argument<'_>)| match *argument {
        Argument::Number(value) => number(kind, value),
        Argument::Value(bytes) => nested(kind, &attribute(nfta::DATA_VALUE, bytes)),
        Argument::Verdict(code) => nested(kind, &nested(nfta::DATA_VERDICT, &number(nfta::VERDICT_CODE, code))),
    };
    let data: Vec<u8> = (1..).zip(arguments).flat_map(encode).collect();
    nested(nfta::LIST_ELEMENT, &[string(nfta::EXPRESSION_NAME, name), nested(nfta::EXPRESSION_DATA, &data)].concat())
}

pub(super) fn number(kind: u16, value: i32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

pub(super) fn load(source: &str, key: i32) -> Vec<u8> {
    expression(source, &[REGISTER, Argument::Number(key)])
}

pub(super) fn compare(operator: i32, value: &[u8]) -> Vec<u8> {
    expression("cmp", &[REGISTER, Argument::Number(operator), Argument::Value(value)])
}

fn any_bit(mask: u32) -> Vec<u8> {
    let (mask, zero) = (mask.to_ne_bytes(), [0; 4]);
    let and = [REGISTER, REGISTER, Argument::Number(4), Argument::Value(&mask), Argument::Value(&zero)];
    [expression("bitwise", &and), compare(libc::NFT_CMP_NEQ, &zero)].concat()
}

pub(super) fn verdict(code: i32) -> Vec<u8> {
    expression("immediate", &[Argument::Number(libc::NFT_REG_VERDICT), Argument::Verdict(code)])
}
