//! Reads listings in the format of libnftables-json(5).

use std::collections::BTreeMap;

use serde_json::Value;

use super::iptables;
use super::table::{Backend, Condition, Family, Rule, Table, Verdict, is_plain};
use super::transit::{Field, Hook};
use crate::datapath::kernel::guard::TABLE_NAME;

/// Stands for a value that is not understood, like the name of a set.
const UNKNOWN: &str = "@";

/// The tables of other software that have a filtering base chain, without their contents.
pub(super) fn foreign_tables(chains: &str) -> Vec<Table> {
    let listing: Value = serde_json::from_str(chains).unwrap_or_default();
    let mut tables = BTreeMap::new();
    for chain in objects(&listing, "chain").filter(|chain| chain["hook"].is_string() && chain["type"] != "nat") {
        let name = text(&chain["table"]);
        let family =
            [Family::Ip, Family::Ip6, Family::Inet].into_iter().find(|family| chain["family"] == family.name());
        let Some(family) = family.filter(|_| is_plain(name) && !name.starts_with(TABLE_NAME)) else { continue };
        let is_builtin = text(&chain["name"]) == text(&chain["hook"]).to_uppercase();
        *tables.entry((family, name)).or_insert(family != Family::Inet && iptables::TABLES.contains(&name)) &=
            is_builtin;
    }
    let backend = |is_iptables| if is_iptables { Backend::IptablesNft } else { Backend::Nftables };
    tables.into_iter().map(|((family, name), is_iptables)| Table::new(backend(is_iptables), family, name)).collect()
}

pub(super) fn parse(listing: &str, table: &mut Table) {
    let listing: Value = serde_json::from_str(listing).unwrap_or_default();
    for object in objects(&listing, "chain") {
        let chain = table.chains.entry(text(&object["name"]).to_owned()).or_default();
        chain.hook = Hook::parse(text(&object["hook"]));
        chain.drops_by_default = object["policy"] == "drop";
    }
    for object in objects(&listing, "rule") {
        if let Some(chain) = table.chains.get_mut(text(&object["chain"])) {
            chain.rules.push(rule(items(&object["expr"])));
        }
    }
}

fn rule(statements: &[Value]) -> Rule {
    let (mut conditions, mut cases) = (Vec::new(), Vec::new());
    for (kind, body) in statements.iter().filter_map(tagged) {
        match kind {
            "counter" | "log" | "mangle" | "notrack" => {}
            "xt" if body["name"] == "comment" => {}
            "match" => conditions.extend(comparison(&body["left"], text(&body["op"]), &body["right"])),
            "vmap" if body["data"].is_object() => {
                cases.extend(items(&body["data"]["set"]).iter().filter_map(|entry| {
                    let (kind, argument) = tagged(&entry[1])?;
                    Some((comparison(&body["key"], "==", &entry[0]), verdict(kind, argument)?))
                }));
            }
            _ => match verdict(kind, body) {
                Some(verdict) => cases.push((Vec::new(), verdict)),
                None => conditions.push(Condition::Unknown),
            },
        }
    }
    Rule { conditions, cases, text: String::new() }
}

fn verdict(kind: &str, body: &Value) -> Option<Verdict> {
    match kind {
        "jump" => Some(Verdict::Jump(text(&body["target"]).to_owned())),
        "goto" => Some(Verdict::Goto(text(&body["target"]).to_owned())),
        "vmap" => Some(Verdict::Unknown),
        "xt" => iptables::target(text(&body["name"])),
        _ => iptables::target(&kind.to_uppercase()),
    }
}

/// A header match such as `tcp dport 22` also implies its protocol.
fn comparison(left: &Value, operator: &str, right: &Value) -> Vec<Condition> {
    let explicit = match field(left).filter(|_| ["==", "!=", "in"].contains(&operator)) {
        Some(field) => {
            let elements = right.get("set").unwrap_or(right);
            let values =
                elements.as_array().map_or_else(|| vec![value(elements)], |all| all.iter().map(value).collect());
            Condition::Match { field, negated: operator == "!=", values }
        }
        None => Condition::Unknown,
    };
    let header = text(&left["payload"]["protocol"]);
    let field = match header {
        "ip" | "ip6" => Field::Family,
        "tcp" | "udp" | "icmp" | "icmpv6" | "sctp" | "dccp" | "udplite" => Field::Protocol,
        _ => return vec![explicit],
    };
    vec![explicit, Condition::Match { field, negated: false, values: vec![header.to_owned()] }]
}

fn field(expression: &Value) -> Option<Field> {
    let (kind, body) = tagged(expression)?;
    Some(match (kind, text(body.get("key").unwrap_or(&body["field"]))) {
        ("meta", "iif" | "iifname") => Field::Input,
        ("meta", "oif" | "oifname") => Field::Output,
        ("meta", "nfproto") => Field::Family,
        ("meta", "l4proto") | ("payload", "protocol" | "nexthdr") => Field::Protocol,
        ("payload", "saddr") => Field::Source,
        ("payload", "daddr") => Field::Destination,
        ("payload", "sport") => Field::SourcePort,
        ("payload", "dport") => Field::DestinationPort,
        ("payload", "type") if text(&body["protocol"]).starts_with("icmp") => Field::IcmpType,
        ("ct", "state") => Field::State,
        _ => return None,
    })
}

fn value(element: &Value) -> String {
    match (element, tagged(element)) {
        (Value::String(text), _) => text.clone(),
        (Value::Number(number), _) => number.to_string(),
        (_, Some(("prefix", prefix))) => format!("{}/{}", text(&prefix["addr"]), prefix["len"]),
        (_, Some(("range", range))) => format!("{}-{}", range[0], range[1]),
        _ => UNKNOWN.to_owned(),
    }
}

fn objects<'a>(listing: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    items(&listing["nftables"]).iter().filter_map(move |object| object.get(kind))
}

/// Statements and expressions are objects with a single key.
fn tagged(value: &Value) -> Option<(&str, &Value)> {
    value.as_object()?.iter().next().map(|(key, body)| (key.as_str(), body))
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
