//! Converts an `iptables-save` listing to the firewall model.

use super::table::{Chain, Condition, Rule, Table, Verdict};
use super::transit::{Field, Hook};
use crate::datapath::kernel::iptables_save::{SavedRule, SavedTable};

/// The tables in which iptables allows `DROP`.
pub(super) const TABLES: [&str; 4] = ["filter", "mangle", "raw", "security"];

/// The table that translates addresses. It cannot drop, so in its model a drop stands for destination NAT.
pub(super) const NAT: &str = "nat";

/// Match extensions that test nothing apart from their options.
const PLAIN_EXTENSIONS: [&str; 7] = ["conntrack", "icmp", "icmp6", "multiport", "state", "tcp", "udp"];

pub(super) fn parse(listing: &str, table: &mut Table) {
    let saved = SavedTable::parse(listing);
    for (&name, &policy) in saved.policies() {
        let hook = Hook::parse(name).filter(|_| policy != "-");
        let rules = saved.rules(name).iter().filter_map(|text| rule(text, &saved)).collect();
        table.chains.insert(name.to_owned(), Chain { hook, drops_by_default: policy == "DROP", rules });
    }
}

/// The verdict of a built-in target or extension; `None` for those that continue, such as `LOG`.
pub(super) fn target(name: &str) -> Option<Verdict> {
    match name {
        "ACCEPT" => Some(Verdict::Accept),
        "DROP" | "REJECT" => Some(Verdict::Drop),
        "RETURN" => Some(Verdict::Return),
        "QUEUE" | "NFQUEUE" => Some(Verdict::Unknown),
        _ => None,
    }
}

/// `None` for a rule without a verdict.
fn rule(text: &str, table: &SavedTable<'_>) -> Option<Rule> {
    let saved = SavedRule::parse(text)?;
    let verdict = match saved.target {
        chain if saved.is_goto => Verdict::Goto(chain),
        chain if table.policies().contains_key(chain.as_str()) => Verdict::Jump(chain),
        name if ["DNAT", "REDIRECT", "NETMAP"].contains(&name.as_str()) => Verdict::Drop,
        name => target(&name)?,
    };
    let (mut words, mut conditions) = (saved.matches.iter().map(String::as_str).peekable(), Vec::new());
    while words.peek().is_some() {
        let negated = words.next_if_eq(&"!").is_some();
        match words.next()? {
            "-m" if words.next_if(|name| PLAIN_EXTENSIONS.contains(name)).is_some() => {}
            option => conditions.push(match field(option) {
                Some(field) => {
                    Condition::Match { field, negated, values: words.next()?.split(',').map(str::to_owned).collect() }
                }
                None => Condition::Unknown,
            }),
        }
    }
    Some(Rule { conditions, cases: vec![(Vec::new(), verdict)], text: text.to_owned() })
}

fn field(option: &str) -> Option<Field> {
    Some(match option {
        "-i" => Field::Input,
        "-o" => Field::Output,
        "-p" => Field::Protocol,
        "-s" => Field::Source,
        "-d" => Field::Destination,
        "--sport" | "--sports" => Field::SourcePort,
        "--dport" | "--dports" => Field::DestinationPort,
        "--state" | "--ctstate" => Field::State,
        "--icmp-type" | "--icmpv6-type" => Field::IcmpType,
        _ => return None,
    })
}
