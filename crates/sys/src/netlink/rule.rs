//! Policy routing rules (ip-rule(8)).

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{Family, Netlink};
use crate::Result;

/// A policy routing rule. Selectors other than the destination are not represented.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Rule {
    /// Rules are evaluated in ascending priority, and in order of creation within one priority.
    pub priority: u32,
    /// Destinations that the rule can match: all of its family if it has no `to` selector or is inverted.
    pub destination: IpNet,
    /// The table that it looks up; `None` if it rejects the packet or jumps to another rule.
    pub table: Option<u32>,
    /// Routing protocol number of its creator.
    pub protocol: u8,
}

impl Rule {
    /// `to DESTINATION lookup TABLE priority PRIORITY protocol PROTOCOL`
    pub fn lookup(destination: IpNet, table: u32, priority: u32, protocol: u8) -> Self {
        Self { priority, destination, table: Some(table), protocol }
    }
}

impl Netlink {
    /// The IPv4 and IPv6 rules, each family in evaluation order. Empty on a kernel without policy routing.
    pub fn rules(&mut self) -> Result<Vec<Rule>> {
        Ok(self.rule_messages()?.iter().filter_map(read).collect())
    }

    pub(super) fn rule_messages(&mut self) -> Result<Vec<RouteNetlinkMessage>> {
        match self.list(RouteNetlinkMessage::GetRule(RuleMessage::default()), "list routing rules") {
            Err(error) if error.errno() == Some(libc::EOPNOTSUPP) => Ok(Vec::new()),
            answers => answers,
        }
    }

    /// Adds a [lookup rule](Rule::lookup). Succeeds if it exists.
    pub fn add_rule(&mut self, rule: &Rule) -> Result<()> {
        let operation = format!("add the routing rule for {}", rule.destination);
        match self.request(RouteNetlinkMessage::NewRule(write(rule)), NLM_F_CREATE | NLM_F_EXCL, &operation) {
            Err(error) if error.is_exists() => Ok(()),
            outcome => outcome,
        }
    }

    /// Deletes a [lookup rule](Rule::lookup). Succeeds if it is absent.
    pub fn delete_rule(&mut self, rule: &Rule) -> Result<()> {
        let operation = format!("delete the routing rule for {}", rule.destination);
        match self.request(RouteNetlinkMessage::DelRule(write(rule)), 0, &operation) {
            Err(error) if error.is_not_found() => Ok(()),
            outcome => outcome,
        }
    }
}

fn write(rule: &Rule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = Family::of(rule.destination.addr()).address_family();
    message.header.dst_len = rule.destination.prefix_len();
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Destination(rule.destination.addr()),
        RuleAttribute::Priority(rule.priority),
        RuleAttribute::Protocol(rule.protocol.into()),
    ];
    message.attributes.extend(rule.table.map(RuleAttribute::Table));
    message
}

pub(super) fn read(answer: &RouteNetlinkMessage) -> Option<Rule> {
    let RouteNetlinkMessage::NewRule(message) = answer else { return None };
    let header = &message.header;
    let everywhere = match header.family {
        AddressFamily::Inet => Ipv4Net::default().into(),
        AddressFamily::Inet6 => Ipv6Net::default().into(),
        _ => return None,
    };
    let mut rule = Rule::lookup(everywhere, header.table.into(), 0, 0);
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Destination(address) if !header.flags.contains(RuleFlags::Invert) => {
                rule.destination = IpNet::new(*address, header.dst_len).ok()?;
            }
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::Protocol(protocol) => rule.protocol = (*protocol).into(),
            RuleAttribute::Table(table) => rule.table = Some(*table),
            _ => {}
        }
    }
    Some(Rule { table: rule.table.filter(|_| header.action == RuleAction::ToTable), ..rule })
}
