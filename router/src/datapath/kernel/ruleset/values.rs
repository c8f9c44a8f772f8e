//! The values from which rules are built, and their nft syntax.

use std::fmt::{self, Display, Formatter};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::datapath::kernel::{POD_LINK_PREFIX, TUN_NAME};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hook {
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
}

impl Hook {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "prerouting" => Some(Self::Prerouting),
            "input" => Some(Self::Input),
            "forward" => Some(Self::Forward),
            "output" => Some(Self::Output),
            "postrouting" => Some(Self::Postrouting),
            _ => None,
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Chain<'a> {
    pub(crate) name: &'a str,
    /// The type, hook and priority of a base chain.
    base: Option<(&'a str, Hook, i32)>,
}

impl<'a> Chain<'a> {
    pub(crate) const fn regular(name: &'a str) -> Self {
        Self { name, base: None }
    }

    pub(crate) const fn filter(name: &'a str, hook: Hook, priority: i32) -> Self {
        Self { name, base: Some(("filter", hook, priority)) }
    }

    pub(crate) const fn nat(name: &'a str, hook: Hook, priority: i32) -> Self {
        Self { name, base: Some(("nat", hook, priority)) }
    }

    pub(crate) const fn route(name: &'a str, priority: i32) -> Self {
        Self { name, base: Some(("route", Hook::Output, priority)) }
    }

    pub(crate) fn hook(self) -> Option<String> {
        self.base.map(|(kind, hook, priority)| format!("type {kind} hook {hook:?} priority {priority};").to_lowercase())
    }
}

/// An address family, displayed as its nft keyword.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ip {
    V4,
    V6,
}

/// Each family with the suffix of its named sets.
pub(crate) const FAMILIES: [(Ip, u8); 2] = [(Ip::V4, 4), (Ip::V6, 6)];

impl Ip {
    pub(crate) fn of(address: impl Into<IpNet>) -> Self {
        if address.into().addr().is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// The addresses or prefixes of this family.
    pub(crate) fn select<'a, T: Copy + Into<IpNet> + 'a>(self, all: impl IntoIterator<Item = &'a T>) -> Vec<T> {
        all.into_iter().copied().filter(|address| Self::of(*address) == self).collect()
    }
}

impl Display for Ip {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::V4 { "ip" } else { "ip6" })
    }
}

/// An anonymous set, or `None` without elements, which nft rejects.
pub(crate) fn literal(elements: impl IntoIterator<Item: Display>) -> Option<String> {
    let elements = Vec::from_iter(elements.into_iter().map(|element| element.to_string()));
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}

/// An operand of `iifname` and `oifname`.
pub(crate) enum Interface<'a> {
    Named(&'a str),
    Prefixed(&'a str),
}

pub(crate) const TUN: Interface<'_> = Interface::Named(TUN_NAME);
pub(crate) const PODS: Interface<'_> = Interface::Prefixed(POD_LINK_PREFIX);

impl Display for Interface<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named(name) => write!(f, "\"{name}\""),
            Self::Prefixed(prefix) => write!(f, "\"{prefix}*\""),
        }
    }
}

/// One bit of the packet mark or of the connection mark. It is displayed as the masked mark, for comparison with 0.
#[derive(Clone, Copy)]
pub(crate) struct Mark {
    owner: &'static str,
    pub(crate) bit: u32,
}

impl Mark {
    pub(crate) const fn packet(bit: u32) -> Self {
        Self { owner: "meta", bit }
    }

    pub(crate) const fn connection(bit: u32) -> Self {
        Self { owner: "ct", bit }
    }
}

impl Display for Mark {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} mark & {:#x}", self.owner, self.bit)
    }
}

/// What a rule does with a matching packet.
#[derive(Clone, Copy)]
pub(crate) enum Action<'a> {
    Accept,
    Return,
    /// Drops the packet without counting it.
    Discard,
    /// Drops the packet and increments the named counter.
    Deny(&'a str),
    /// Like `Deny`, with a comment by which `meshctl trace` recognises the rule.
    DenyAs(&'a str, &'a str),
    Jump(Chain<'a>),
    Goto(Chain<'a>),
    SetMark(Mark),
    Masquerade,
    Snat(IpAddr),
    /// Maps the source to itself, which pre-empts any later source NAT.
    IdentitySnat(Ip),
    /// Any other statement, in nft syntax.
    Statement(&'a str),
}

impl Display for Action<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Accept => f.write_str("accept"),
            Self::Return => f.write_str("return"),
            Self::Discard => f.write_str("drop"),
            Self::Deny(counter) => write!(f, "counter name {counter} drop"),
            Self::DenyAs(counter, comment) => write!(f, "{} comment \"{comment}\"", Self::Deny(counter)),
            Self::Jump(chain) => write!(f, "jump {}", chain.name),
            Self::Goto(chain) => write!(f, "goto {}", chain.name),
            Self::SetMark(Mark { owner, bit }) => write!(f, "{owner} mark set {owner} mark | {bit:#x}"),
            Self::Masquerade => f.write_str("masquerade fully-random"),
            Self::Snat(source) => write!(f, "snat {} to {source}", Ip::of(source)),
            Self::IdentitySnat(ip) => write!(f, "snat {ip} to {ip} saddr"),
            Self::Statement(text) => f.write_str(text),
        }
    }
}
