//! Encodes the nftables statements for load balancing, which `nft` can list but not create on every supported version: it
//! refuses `numgen` in the key of a map with an ordinary type, and version 1.0.6 miscompiles long IPv6 concatenations.

use std::time::Duration;

use super::Family;
use super::batch::ValueType;
use super::interlock::{compare, load, nfta, number, verdict};
use super::netfilter::{attribute, nested, string};

/// One value of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Field {
    /// `ip saddr`
    Source,
    /// `ip daddr`
    Destination,
    /// `meta l4proto`
    Protocol,
    /// `th dport`
    Port,
    /// `ct original ip daddr`
    OriginalDestination,
    /// `ct original proto-dst`
    OriginalPort,
    /// `numgen random`: one of `count` numbers from `first`.
    Random {
        /// The lowest number.
        first: u32,
        /// At least 1.
        count: u32,
    },
}

/// A part of a rule. A lookup that fails ends the rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Statement<'a> {
    /// `KEY @SET`
    In(&'a [Field], &'a str),
    /// `KEY != @SET`
    NotIn(&'a [Field], &'a str),
    /// `dnat to KEY map @MAP`, with an address and a port as the value.
    Dnat(&'a [Field], &'a str),
    /// `update @MAP { KEY timeout TIME : ip daddr . th dport }`
    StoreDestination(&'a [Field], &'a str, Duration),
    /// `drop`
    Drop,
}

/// Concatenations start in the first 32-bit register.
const FIRST: i32 = libc::NFT_REG32_00;

pub(super) fn expressions(family: Family, statements: &[Statement<'_>]) -> Vec<u8> {
    let nfproto = if family == Family::V4 { libc::NFPROTO_IPV4 } else { libc::NFPROTO_IPV6 };
    let mut encoded = [load("meta", libc::NFT_META_NFPROTO), compare(libc::NFT_CMP_EQ, &[nfproto as u8])].concat();
    // The attribute numbers are those of `NFTA_LOOKUP_*`, `NFTA_NAT_*` and `NFTA_DYNSET_*`.
    for statement in statements {
        let last = match *statement {
            Statement::In(key, set) | Statement::NotIn(key, set) => {
                load_fields(&mut encoded, family, key, FIRST);
                let is_inverted = matches!(statement, Statement::NotIn(..));
                expression("lookup", &[string(1, set), number(2, FIRST), number(5, is_inverted.into())])
            }
            Statement::Dnat(key, map) => {
                load_fields(&mut encoded, family, key, FIRST);
                encoded.extend(expression("lookup", &[string(1, map), number(2, FIRST), number(3, FIRST)]));
                let port = FIRST + address_bytes(family) / 4;
                expression(
                    "nat",
                    &[number(1, libc::NFT_NAT_DNAT), number(2, nfproto), number(3, FIRST), number(5, port)],
                )
            }
            Statement::StoreDestination(key, map, timeout) => {
                let value = load_fields(&mut encoded, family, key, FIRST);
                load_fields(&mut encoded, family, &[Field::Destination, Field::Port], value);
                let timeout = attribute(6, &(timeout.as_millis() as u64).to_be_bytes());
                let operation = number(3, libc::NFT_DYNSET_OP_UPDATE);
                expression("dynset", &[string(1, map), operation, number(4, FIRST), number(5, value), timeout])
            }
            Statement::Drop => verdict(libc::NF_DROP),
        };
        encoded.extend(last);
    }
    encoded
}

/// Loads `fields` into consecutive registers, and returns the next free one.
fn load_fields(encoded: &mut Vec<u8>, family: Family, fields: &[Field], mut register: i32) -> i32 {
    let address = address_bytes(family);
    let (source_offset, original_destination) =
        if family == Family::V4 { (12, libc::NFT_CT_DST_IP) } else { (8, libc::NFT_CT_DST_IP6) };
    for field in fields {
        let to = || number(1, register);
        let payload = |base, offset, length| {
            expression("payload", &[to(), number(2, base), number(3, offset), number(4, length)])
        };
        let original = |key| expression("ct", &[to(), number(2, key), attribute(3, &[0])]);
        let (next, bytes) = match *field {
            Field::Source => (payload(libc::NFT_PAYLOAD_NETWORK_HEADER, source_offset, address), address),
            Field::Destination => {
                (payload(libc::NFT_PAYLOAD_NETWORK_HEADER, source_offset + address, address), address)
            }
            Field::Protocol => (expression("meta", &[to(), number(2, libc::NFT_META_L4PROTO)]), 4),
            Field::Port => (payload(libc::NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2), 4),
            Field::OriginalDestination => (original(original_destination), address),
            Field::OriginalPort => (original(libc::NFT_CT_PROTO_DST), 4),
            Field::Random { first, count } => {
                let [count, first] =
                    [(2, count), (4, first)].map(|(kind, value)| attribute(kind, &value.to_be_bytes()));
                (expression("numgen", &[to(), count, number(3, libc::NFT_NG_RANDOM), first]), 4)
            }
        };
        encoded.extend(next);
        register += bytes / 4;
    }
    register
}

fn address_bytes(family: Family) -> i32 {
    ValueType::Address(family).bytes() as i32
}

fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    let parts = [string(nfta::EXPRESSION_NAME, name), nested(nfta::EXPRESSION_DATA, &attributes.concat())];
    nested(nfta::LIST_ELEMENT, &parts.concat())
}
