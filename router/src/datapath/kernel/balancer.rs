//! Load balancing by DNAT, for the tables of exported services and of the service proxy. No I/O.
//!
//! A table has fixed chains and sets ([`Script`]) and changing contents ([`Item`]). One map holds all backends. A frontend
//! with N of them uses the N indexes from N << 16, and each N in use has one rule that looks up a random index in that
//! range, which only frontends with N backends can match. Shares are therefore equal, and neither a connection nor an
//! update depends on the number of frontends. A verdict map would save the lookups that miss, but the kernel revalidates
//! all of its elements whenever one is added.

use std::collections::BTreeSet;
use std::fmt::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use meshwork_sys::netlink::{Batch, Element, Family, Field, Statement, Tuple, ValueType};

use super::ruleset::Chain;
use crate::services::Frontend;

/// IP protocol numbers.
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;

/// Each family with its nft keyword and the suffix of its chains and sets.
pub(crate) const FAMILIES: [(Family, &str, u8); 2] = [(Family::V4, "ip", 4), (Family::V6, "ip6", 6)];

/// The chain that rejects a connection.
pub(crate) const REFUSE: &str = "refuse";

/// The sets of backends that may be their own clients. A pod would drop a packet that arrives with its own source address.
pub(crate) const HAIRPIN: &str = "itself";

/// The sets of [`Item::ClusterIp`], [`Item::AffinityTimeout`] and [`Item::HealthPort`].
pub(crate) const CLUSTER_IPS: &str = "cluster_ips";
pub(crate) const AFFINITY_TIMEOUTS: &str = "affinity_timeouts";
pub(crate) const HEALTH_PORTS: &str = "health_ports";

/// The sets of [`Item::SourceRange`], and the chains of [`Rule::FilterSources`].
pub(crate) const SOURCE_RANGES: &str = "source_ranges";

const FRONTEND: [Field; 3] = [Field::Destination, Field::Protocol, Field::Port];
const ORIGINAL_FRONTEND: [Field; 3] = [Field::OriginalDestination, Field::Protocol, Field::OriginalPort];

/// The name of a family's chain or set.
pub(crate) fn named(base: &str, family: Family) -> String {
    format!("{base}{}", if family == Family::V4 { 4 } else { 6 })
}

/// A choice of backends. Each has its own chains and maps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    Cluster,
    /// For external clients of a Service with `externalTrafficPolicy: Local`.
    Local,
}

impl Scope {
    /// The chain that translates a connection, and returns if there is no backend.
    pub(crate) fn chain(self, family: Family) -> String {
        self.named("to", family)
    }

    /// The chain that stores a translated connection's backend in the [`Self::affinity_map`].
    pub(crate) fn affinity_chain(self, family: Family) -> String {
        self.named("remember", family)
    }

    /// Backends by frontend and client.
    pub(crate) fn affinity_map(self, family: Family) -> String {
        self.named("affinity", family)
    }

    fn backend_map(self, family: Family) -> String {
        self.named("backends", family)
    }

    fn named(self, base: &str, family: Family) -> String {
        named(&format!("{base}{}", if self == Self::Local { "_local" } else { "" }), family)
    }
}

/// A set of frontends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    All,
    WithoutEndpoints,
    /// External clients get the backends of [`Scope::Local`].
    ExternalLocal,
    /// Only the sources in [`SOURCE_RANGES`] may connect.
    Restricted,
}

impl Class {
    pub(crate) const EACH: [Self; 4] = [Self::All, Self::WithoutEndpoints, Self::ExternalLocal, Self::Restricted];

    pub(crate) fn set(self, family: Family) -> String {
        let base = match self {
            Self::All => "frontends",
            Self::WithoutEndpoints => "without_endpoints",
            Self::ExternalLocal => "external_local",
            Self::Restricted => "restricted",
        };
        named(base, family)
    }
}

/// A rule that all frontends of its kind share. A chain has its rules in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rule {
    FilterSources,
    /// Sends a known client to its previous backend.
    Recall(Scope),
    /// Chooses among this many backends.
    Pick(Scope, u16),
    /// Stores a client's backend for this many seconds.
    Remember(Scope, u32),
}

impl Rule {
    fn chain(self, family: Family) -> String {
        match self {
            Self::FilterSources => named(SOURCE_RANGES, family),
            Self::Recall(scope) | Self::Pick(scope, _) => scope.chain(family),
            Self::Remember(scope, _) => scope.affinity_chain(family),
        }
    }

    fn add_to(self, batch: &mut Batch, family: Family) {
        let mut add = |statements: &[Statement<'_>]| batch.add_rule(&self.chain(family), family, statements);
        let with = |[address, protocol, port]: [Field; 3], last| [address, protocol, port, last];
        match self {
            Self::FilterSources => add(&[
                Statement::In(&FRONTEND, &Class::Restricted.set(family)),
                Statement::NotIn(&with(FRONTEND, Field::Source), &named(SOURCE_RANGES, family)),
                Statement::Drop,
            ]),
            Self::Recall(scope) => add(&[Statement::Dnat(&with(FRONTEND, Field::Source), &scope.affinity_map(family))]),
            Self::Pick(scope, count) => {
                let index = Field::Random { first: first_index(count), count: count.into() };
                add(&[Statement::Dnat(&with(FRONTEND, index), &scope.backend_map(family))]);
            }
            Self::Remember(scope, seconds) => {
                // nft cannot list a constant in a key, so this is a random number with one possible value.
                let constant = Field::Random { first: seconds, count: 1 };
                let (key, timeout) = (with(ORIGINAL_FRONTEND, Field::Source), Duration::from_secs(seconds.into()));
                add(&[
                    Statement::In(&with(ORIGINAL_FRONTEND, constant), &named(AFFINITY_TIMEOUTS, family)),
                    Statement::StoreDestination(&key, &scope.affinity_map(family), timeout),
                ]);
            }
        }
    }
}

/// A rule or an element. Rules sort first, and elements by their set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Item {
    Rule(Family, Rule),
    /// With its index.
    Backend(Scope, Frontend, u32, SocketAddr),
    Hairpin(IpAddr),
    Frontend(Class, Frontend),
    ClusterIp(IpAddr),
    SourceRange(Frontend, IpNet),
    /// In seconds.
    AffinityTimeout(Frontend, u32),
    HealthPort(u16),
}

impl Item {
    pub(crate) fn add_to(&self, batch: &mut Batch) {
        if let Self::Rule(family, rule) = *self {
            rule.add_to(batch, family);
        } else if let Some((set, element)) = self.element() {
            batch.add(&set, &element);
        }
    }

    fn element(&self) -> Option<(String, Element)> {
        let family = |frontend: Frontend| Family::of(frontend.address);
        let alone = |address| Tuple::default().address(address);
        Some(match *self {
            Self::Rule(..) => return None,
            Self::Backend(scope, frontend, index, backend) => {
                (scope.backend_map(family(frontend)), Element::Entry(key(frontend).number(index), value(backend)))
            }
            Self::Hairpin(address) => {
                (named(HAIRPIN, Family::of(address)), Element::Key(alone(address).address(address)))
            }
            Self::Frontend(class, frontend) => (class.set(family(frontend)), Element::Key(key(frontend))),
            Self::ClusterIp(address) => (named(CLUSTER_IPS, Family::of(address)), Element::Key(alone(address))),
            Self::SourceRange(frontend, range) => {
                let [first, last] = [range.network(), range.broadcast()].map(|end| key(frontend).address(end));
                (named(SOURCE_RANGES, family(frontend)), Element::Range(first, last))
            }
            Self::AffinityTimeout(frontend, seconds) => {
                (named(AFFINITY_TIMEOUTS, family(frontend)), Element::Key(key(frontend).number(seconds)))
            }
            Self::HealthPort(port) => {
                (HEALTH_PORTS.to_owned(), Element::Key(Tuple::default().protocol(TCP).port(port)))
            }
        })
    }

    fn chain(&self) -> Option<String> {
        if let Self::Rule(family, rule) = *self { Some(rule.chain(family)) } else { None }
    }
}

/// A frontend at the start of a key.
pub(crate) fn key(frontend: Frontend) -> Tuple {
    Tuple::default().address(frontend.address).protocol(frontend.protocol).port(frontend.port)
}

/// A backend as the value of a map.
pub(crate) fn value(backend: SocketAddr) -> Tuple {
    Tuple::default().address(backend.ip()).port(backend.port())
}

fn first_index(count: u16) -> u32 {
    u32::from(count) << 16
}

/// The items that balance a frontend over the first 65,535 of `backends`.
pub(crate) fn items(scope: Scope, frontend: Frontend, backends: &[SocketAddr]) -> impl Iterator<Item = Item> {
    let count = u16::try_from(backends.len()).unwrap_or(u16::MAX);
    let entries = (0..count)
        .zip(backends)
        .map(move |(index, backend)| Item::Backend(scope, frontend, first_index(count) + u32::from(index), *backend));
    entries.chain((count > 0).then_some(Item::Rule(Family::of(frontend.address), Rule::Pick(scope, count))))
}

/// Creates the maps, and removes the rules and elements that a [`Script::new`] of these scopes has room for.
pub(crate) fn reset(batch: &mut Batch, scopes: &[Scope]) {
    for (family, ..) in FAMILIES {
        batch.flush_set(&named(HAIRPIN, family));
        for scope in scopes {
            declare_map(batch, &scope.backend_map(family), family, ValueType::Number, None);
            batch.flush_set(&scope.backend_map(family));
            batch.flush_chain(&scope.chain(family));
        }
    }
}

/// Creates a map from a frontend and one more value to a backend.
pub(crate) fn declare_map(batch: &mut Batch, name: &str, family: Family, last: ValueType, dynamic_size: Option<i32>) {
    let address = ValueType::Address(family);
    let key = [address, ValueType::Protocol, ValueType::Port, last];
    batch.declare_map(name, &key, &[address, ValueType::Port], dynamic_size);
}

/// Applies a difference. `all` are the resulting items in order, of which only the rules are read.
pub(crate) fn update<'a>(batch: &mut Batch, removed: &[Item], added: &[Item], all: impl IntoIterator<Item = &'a Item>) {
    for (set, element) in removed.iter().filter_map(Item::element) {
        batch.delete(&set, &element);
    }
    for (set, element) in added.iter().filter_map(Item::element) {
        batch.add(&set, &element);
    }
    let chains: BTreeSet<String> = removed.iter().chain(added).filter_map(Item::chain).collect();
    chains.iter().for_each(|chain| batch.flush_chain(chain));
    for (item, chain) in all.into_iter().map_while(|item| Some((item, item.chain()?))) {
        if chains.contains(&chain) {
            item.add_to(batch);
        }
    }
}

/// An nft script for the fixed parts of a table. Applying it again replaces its rules and keeps all [`Item`]s.
pub(crate) struct Script {
    table: &'static str,
    text: String,
}

impl Script {
    /// Declares what every table has: [`REFUSE`], [`HAIRPIN`] and the chains of `scopes`.
    pub(crate) fn new(table: &'static str, scopes: &[Scope]) -> Self {
        let mut script = Self { table, text: format!("add table inet {table}\n") };
        script.chain(REFUSE);
        script.rule(REFUSE, format_args!("meta l4proto tcp reject with tcp reset"));
        script.rule(REFUSE, format_args!("reject"));
        for (family, _, number) in FAMILIES {
            script.set(&named(HAIRPIN, family), format_args!("type ipv{number}_addr . ipv{number}_addr;"));
            scopes.iter().for_each(|scope| script.item_chain(&scope.chain(family)));
        }
        script
    }

    /// Declares a chain for the rules of this script.
    pub(crate) fn chain(&mut self, name: &str) {
        self.item_chain(name);
        self.command("flush chain", name, format_args!(""));
    }

    /// Like [`Self::chain`], with a type, a hook and a priority.
    pub(crate) fn base_chain(&mut self, chain: Chain<'_>) {
        let hook = chain.hook().unwrap_or_default();
        self.command("add chain", chain.name, format_args!("{{ {hook} policy accept; }}"));
        self.command("flush chain", chain.name, format_args!(""));
    }

    /// Declares a chain for [`Item::Rule`]s.
    pub(crate) fn item_chain(&mut self, name: &str) {
        self.command("add chain", name, format_args!(""));
    }

    pub(crate) fn set(&mut self, name: &str, definition: fmt::Arguments<'_>) {
        self.command("add set", name, format_args!("{{ {definition} }}"));
    }

    pub(crate) fn rule(&mut self, chain: &str, rule: fmt::Arguments<'_>) {
        self.command("add rule", chain, rule);
    }

    pub(crate) fn finish(self) -> String {
        self.text
    }

    fn command(&mut self, command: &str, name: &str, rest: fmt::Arguments<'_>) {
        writeln!(self.text, "{command} inet {} {name} {rest}", self.table).expect("writing to a string cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_count_fills_its_own_range_of_indexes() {
        let frontend = Frontend { address: [10, 96, 0, 1].into(), protocol: TCP, port: 80 };
        let backends = Vec::from_iter((0..70_000_u32).map(|number| SocketAddr::from((number.to_be_bytes(), 80))));
        for (given, count) in [(1, 1), (17, 17), (70_000, u16::MAX)] {
            let mut items = Vec::from_iter(items(Scope::Cluster, frontend, &backends[..given]));
            assert_eq!(items.pop(), Some(Item::Rule(Family::V4, Rule::Pick(Scope::Cluster, count))));
            let indexes = items.iter().map(|item| if let Item::Backend(_, _, index, _) = item { *index } else { 0 });
            assert!(indexes.eq(first_index(count)..first_index(count) + u32::from(count)));
        }
        assert_eq!(items(Scope::Cluster, frontend, &[]).count(), 0);
    }
}
