//! A packet at one netfilter hook, compared with values as nft and iptables-save print them.

use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_api::health::PROBE_LINK;

use super::table::Family;
pub(crate) use crate::datapath::kernel::ruleset::Hook;
use crate::datapath::kernel::{POD_LINK_PREFIX, TUN_NAME};
use crate::diagnostics::packet::{Packet, Phase, Protocol};

/// The common prefix of the tunnel and VXLAN devices.
pub(super) const TUNNEL_PREFIX: &str = "meshwork";

/// Where a packet comes from or goes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interface {
    /// A local socket.
    Host,
    Pod,
    Tunnel,
    /// Any interface towards peers.
    Uplink,
    /// One interface, by its NUL-padded name.
    Named([u8; 16]),
}

impl Interface {
    pub(crate) fn named(name: &str) -> Option<Self> {
        let mut padded = [0; 16];
        padded.get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        Some(Self::Named(padded))
    }

    fn matches(self, pattern: &str) -> Option<bool> {
        let name = match &self {
            Self::Named(padded) => str::from_utf8(padded).ok()?.trim_end_matches('\0'),
            Self::Host => "",
            Self::Pod => PROBE_LINK,
            Self::Tunnel => TUN_NAME,
            Self::Uplink => {
                let is_internal =
                    pattern == "lo" || pattern.starts_with(POD_LINK_PREFIX) || pattern.starts_with(TUNNEL_PREFIX);
                return is_internal.then_some(false);
            }
        };
        Some(pattern.strip_suffix(['*', '+']).map_or(name == pattern, |prefix| name.starts_with(prefix)))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    Input,
    Output,
    Family,
    Protocol,
    Source,
    Destination,
    SourcePort,
    DestinationPort,
    State,
    IcmpType,
}

/// An unspecified address in `packet` stands for an unknown one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Transit {
    pub(crate) hook: Hook,
    pub(crate) from: Interface,
    pub(crate) to: Interface,
    pub(crate) packet: Packet,
}

impl Transit {
    pub(super) const fn family(&self) -> Family {
        if self.packet.source.is_ipv4() { Family::Ip } else { Family::Ip6 }
    }

    /// Whether the field has this value; `None` if that is unknown, as for a named set.
    pub(super) fn has(&self, field: Field, value: &str) -> Option<bool> {
        let Packet { protocol, phase, source, destination } = self.packet;
        let one_of = |names: &[&str]| Some(names.iter().any(|name| name.eq_ignore_ascii_case(value)));
        match field {
            _ if value.starts_with('@') => None,
            Field::Input => self.from.matches(value),
            Field::Output => self.to.matches(value),
            Field::Family if source.is_ipv4() => one_of(&["ip", "ipv4", "2"]),
            Field::Family => one_of(&["ip6", "ipv6", "10"]),
            Field::Protocol => match protocol {
                Protocol::Tcp => one_of(&["tcp", "6"]),
                Protocol::Udp => one_of(&["udp", "17"]),
                Protocol::Icmp if source.is_ipv4() => one_of(&["icmp", "1"]),
                Protocol::Icmp => one_of(&["icmpv6", "ipv6-icmp", "58"]),
            },
            Field::Source => has_address(value, source.ip()),
            Field::Destination => has_address(value, destination.ip()),
            Field::SourcePort => has_port(value, source.port()),
            Field::DestinationPort => has_port(value, destination.port()),
            Field::State => match (self.from, self.to, phase) {
                // DNS traffic is exempt from connection tracking.
                (Interface::Pod, Interface::Host, _) | (Interface::Host, Interface::Pod, _) => one_of(&["untracked"]),
                (.., Phase::Request) => one_of(&["new"]),
                _ => one_of(&["established"]),
            },
            Field::IcmpType if phase == Phase::Request => one_of(&["any", "echo-request", "8", "128"]),
            Field::IcmpType => one_of(&["any", "echo-reply", "0", "129"]),
        }
    }
}

fn has_address(value: &str, address: IpAddr) -> Option<bool> {
    let network = value.parse::<IpNet>().ok().or_else(|| value.parse::<IpAddr>().ok().map(IpNet::from))?;
    (!address.is_unspecified()).then(|| network.contains(&address))
}

fn has_port(value: &str, port: u16) -> Option<bool> {
    let (first, last) = value.split_once([':', '-']).unwrap_or((value, value));
    Some((first.parse::<u16>().ok()?..=last.parse().ok()?).contains(&port))
}
