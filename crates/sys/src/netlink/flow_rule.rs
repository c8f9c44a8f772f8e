//! Policy routing rules that select packets by source, firewall mark or port (ip-rule(8)).

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{Family, Netlink};
use crate::Result;

/// What a rule does. Rules sort in a safe order of creation: a jump follows its target and precedes the lookup it skips.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum FlowAction {
    /// Nothing; the target of a jump.
    Nop,
    /// Continues at this priority.
    Goto(u32),
    /// Looks up this table, and continues if it has no route.
    Lookup(u32),
}

/// A policy routing rule for all destinations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct FlowRule {
    /// What happens to matching packets.
    pub action: FlowAction,
    /// Rules are evaluated in ascending priority.
    pub priority: u32,
    /// Source prefix, which also determines the family.
    pub source: IpNet,
    /// Match only packets that this host sends (`iif lo`).
    pub local_only: bool,
    /// Bits that must be clear in the firewall mark.
    pub without_mark: u32,
    /// IP protocol number.
    pub ip_protocol: Option<u8>,
    /// Source port.
    pub source_port: Option<u16>,
    /// Destination port.
    pub destination_port: Option<u16>,
    /// Routing protocol number of its creator.
    pub protocol: u8,
    /// Bits that must be set in the firewall mark.
    pub with_mark: u32,
}

impl FlowRule {
    /// `from SOURCE ACTION priority PRIORITY protocol PROTOCOL`
    pub fn new(source: IpNet, action: FlowAction, priority: u32, protocol: u8) -> Self {
        let (local_only, without_mark, ip_protocol, source_port, destination_port) = Default::default();
        Self {
            action,
            priority,
            source,
            local_only,
            without_mark,
            ip_protocol,
            source_port,
            destination_port,
            protocol,
            with_mark: 0,
        }
    }
}

impl Netlink {
    /// The rules of a routing protocol that have no destination selector.
    pub fn flow_rules(&mut self, protocol: u8) -> Result<Vec<FlowRule>> {
        Ok(self.rule_messages()?.iter().filter_map(read).filter(|rule| rule.protocol == protocol).collect())
    }

    /// Adds a rule. Succeeds if it exists.
    pub fn add_flow_rule(&mut self, rule: &FlowRule) -> Result<()> {
        let request = RouteNetlinkMessage::NewRule(write(rule));
        self.request(request, NLM_F_CREATE | NLM_F_EXCL, &format!("add routing rule {}", rule.priority))
            .or_else(|error| if error.is_exists() { Ok(()) } else { Err(error) })
    }

    /// Deletes a rule. Succeeds if it is absent.
    pub fn delete_flow_rule(&mut self, rule: &FlowRule) -> Result<()> {
        self.request(RouteNetlinkMessage::DelRule(write(rule)), 0, &format!("delete routing rule {}", rule.priority))
            .or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
    }
}

fn write(rule: &FlowRule) -> RuleMessage {
    let (action, argument) = match rule.action {
        FlowAction::Nop => (RuleAction::Nop, None),
        FlowAction::Goto(priority) => (RuleAction::Goto, Some(RuleAttribute::Goto(priority))),
        FlowAction::Lookup(table) => (RuleAction::ToTable, Some(RuleAttribute::Table(table))),
    };
    let range = |port| RulePortRange { start: port, end: port };
    let mask = rule.with_mark | rule.without_mark;
    let optional = [
        argument,
        (rule.source.prefix_len() > 0).then(|| RuleAttribute::Source(rule.source.addr())),
        rule.local_only.then(|| RuleAttribute::Iifname("lo".to_owned())),
        (rule.with_mark != 0).then_some(RuleAttribute::FwMark(rule.with_mark)),
        (mask != 0).then_some(RuleAttribute::FwMask(mask)),
        rule.ip_protocol.map(|number| RuleAttribute::IpProtocol(number.into())),
        rule.source_port.map(range).map(RuleAttribute::SourcePortRange),
        rule.destination_port.map(range).map(RuleAttribute::DestinationPortRange),
    ];
    let mut message = RuleMessage::default();
    message.header.family = Family::of(rule.source.addr()).address_family();
    message.header.src_len = rule.source.prefix_len();
    message.header.action = action;
    message.attributes = vec![RuleAttribute::Priority(rule.priority), RuleAttribute::Protocol(rule.protocol.into())];
    message.attributes.extend(optional.into_iter().flatten());
    message
}

pub(super) fn read(answer: &RouteNetlinkMessage) -> Option<FlowRule> {
    let RouteNetlinkMessage::NewRule(RuleMessage { header, attributes, .. }) = answer else { return None };
    let anywhere = match (header.family, header.dst_len) {
        (AddressFamily::Inet, 0) => Ipv4Net::default().into(),
        (AddressFamily::Inet6, 0) => Ipv6Net::default().into(),
        _ => return None,
    };
    let mut rule = FlowRule::new(anywhere, FlowAction::Nop, 0, 0);
    for attribute in attributes {
        match attribute {
            RuleAttribute::Table(table) if header.action == RuleAction::ToTable => {
                rule.action = FlowAction::Lookup(*table);
            }
            RuleAttribute::Goto(priority) => rule.action = FlowAction::Goto(*priority),
            RuleAttribute::Source(address) => rule.source = IpNet::new(*address, header.src_len).ok()?,
            RuleAttribute::Iifname(name) => rule.local_only = name == "lo",
            RuleAttribute::FwMark(mark) => rule.with_mark = *mark,
            RuleAttribute::FwMask(mask) => rule.without_mark = *mask,
            RuleAttribute::IpProtocol(number) => rule.ip_protocol = Some((*number).into()),
            RuleAttribute::SourcePortRange(ports) => rule.source_port = Some(ports.start),
            RuleAttribute::DestinationPortRange(ports) => rule.destination_port = Some(ports.start),
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::Protocol(protocol) => rule.protocol = (*protocol).into(),
            _ => {}
        }
    }
    rule.without_mark &= !rule.with_mark;
    Some(rule)
}
