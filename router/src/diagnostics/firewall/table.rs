//! A netfilter table, evaluated in three-valued (Kleene) logic because not every match is understood.

use std::collections::BTreeMap;
use std::fmt;

use super::transit::{Field, Hook, Transit};

/// The kernel's limit on nested jumps (`NFT_JUMP_STACK_SIZE`).
const MAX_DEPTH: usize = 16;

/// Ordered so that `min` is conjunction and `max` is disjunction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Truth {
    No,
    Maybe,
    Yes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Backend {
    Nftables,
    IptablesNft,
    IptablesLegacy,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    Ip,
    Ip6,
    Inet,
    Netdev,
}

impl Family {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Ip => "ip",
            Self::Ip6 => "ip6",
            Self::Inet => "inet",
            Self::Netdev => "netdev",
        }
    }
}

#[derive(Debug)]
pub(super) struct Table {
    backend: Backend,
    pub(super) family: Family,
    pub(super) name: String,
    pub(super) chains: BTreeMap<String, Chain>,
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    /// Set for base chains.
    pub(super) hook: Option<Hook>,
    pub(super) drops_by_default: bool,
    pub(super) rules: Vec<Rule>,
}

/// If all conditions hold, the first case whose own conditions hold applies. Only a verdict map has several cases.
#[derive(Debug)]
pub(super) struct Rule {
    pub(super) conditions: Vec<Condition>,
    pub(super) cases: Vec<(Vec<Condition>, Verdict)>,
    /// As iptables-save prints it; empty for nftables.
    pub(super) text: String,
}

#[derive(Debug)]
pub(super) enum Condition {
    /// The field has one of the values, or none of them if negated.
    Match {
        field: Field,
        negated: bool,
        values: Vec<String>,
    },
    Unknown,
}

#[derive(Debug)]
pub(super) enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
    /// A userspace queue or a named map decides.
    Unknown,
}

/// What a chain may do with a packet.
#[derive(Debug, Clone, Copy, Default)]
struct Outcomes {
    accepts: bool,
    drops: bool,
    returns: bool,
}

impl Outcomes {
    const ANY: Self = Self { accepts: true, drops: true, returns: true };
}

impl Table {
    pub(super) fn new(backend: Backend, family: Family, name: &str) -> Self {
        Self { backend, family, name: name.to_owned(), chains: BTreeMap::new() }
    }

    /// The iptables binary that manages this table, if any.
    pub(super) fn iptables(&self) -> Option<String> {
        let variant = match self.backend {
            Backend::Nftables => return None,
            Backend::IptablesNft => "nft",
            Backend::IptablesLegacy => "legacy",
        };
        Some(format!("{}tables-{variant}", self.family.name()))
    }

    /// Whether `name` is a base chain that sees the packet and drops it.
    pub(super) fn drops(&self, name: &str, transit: &Transit) -> Truth {
        let sees = |chain: &&Chain| {
            chain.hook == Some(transit.hook) && [Family::Inet, transit.family()].contains(&self.family)
        };
        let Some(chain) = self.chains.get(name).filter(sees) else { return Truth::No };
        let Outcomes { accepts, drops, returns } = self.evaluate(name, transit, 0, &mut BTreeMap::new());
        match (drops || returns && chain.drops_by_default, accepts || returns && !chain.drops_by_default) {
            (false, _) => Truth::No,
            (true, true) => Truth::Maybe,
            (true, false) => Truth::Yes,
        }
    }

    /// The chain and text of the rule below `name` that most likely drops the packet. `None` if only a policy can.
    pub(super) fn dropping_rule<'a>(&'a self, mut name: &'a str, transit: &Transit) -> Option<(&'a str, &'a str)> {
        let mut cache = BTreeMap::new();
        for _ in 0..=MAX_DEPTH {
            let mut suspect = None;
            for rule in &self.chains.get(name)?.rules {
                let (matches, Some((_, verdict))) = (all_hold(&rule.conditions, transit), rule.cases.first()) else {
                    continue;
                };
                let (drops, continues) = match verdict {
                    _ if matches == Truth::No => continue,
                    Verdict::Jump(target) | Verdict::Goto(target) => {
                        let outcomes = self.evaluate(target, transit, 0, &mut cache);
                        (outcomes.drops, outcomes.returns && matches!(verdict, Verdict::Jump(_)))
                    }
                    _ => (matches!(verdict, Verdict::Drop | Verdict::Unknown), false),
                };
                let is_final = matches == Truth::Yes && !continues;
                if drops && (is_final || suspect.is_none()) {
                    suspect = Some((rule, verdict));
                }
                if is_final {
                    break;
                }
            }
            match suspect? {
                (_, Verdict::Jump(target) | Verdict::Goto(target)) => name = target,
                (rule, _) => return Some((name, &rule.text)),
            }
        }
        None
    }

    fn evaluate<'a>(
        &'a self,
        name: &'a str,
        transit: &Transit,
        depth: usize,
        cache: &mut BTreeMap<&'a str, Outcomes>,
    ) -> Outcomes {
        if let Some(cached) = cache.get(name) {
            return *cached;
        }
        let Some(chain) = self.chains.get(name).filter(|_| depth <= MAX_DEPTH) else { return Outcomes::ANY };
        let cases = chain.rules.iter().flat_map(|rule| {
            let common = all_hold(&rule.conditions, transit);
            rule.cases.iter().map(move |(conditions, verdict)| (common.min(all_hold(conditions, transit)), verdict))
        });
        let (mut outcomes, mut reaches_end) = (Outcomes::default(), true);
        for (matches, verdict) in cases.filter(|(matches, _)| *matches != Truth::No) {
            let result = match verdict {
                Verdict::Accept => Outcomes { accepts: true, ..Outcomes::default() },
                Verdict::Drop => Outcomes { drops: true, ..Outcomes::default() },
                Verdict::Return => Outcomes { returns: true, ..Outcomes::default() },
                Verdict::Jump(target) | Verdict::Goto(target) => self.evaluate(target, transit, depth + 1, cache),
                Verdict::Unknown => Outcomes::ANY,
            };
            let continues = result.returns && matches!(verdict, Verdict::Jump(_));
            outcomes.accepts |= result.accepts;
            outcomes.drops |= result.drops;
            outcomes.returns |= result.returns && !continues;
            if matches == Truth::Yes && !continues {
                reaches_end = false;
                break;
            }
        }
        outcomes.returns |= reaches_end;
        cache.insert(name, outcomes);
        outcomes
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.iptables() {
            Some(tool) => write!(f, "{tool} table {}", self.name),
            None => write!(f, "nftables table {} {}", self.family.name(), self.name),
        }
    }
}

fn all_hold(conditions: &[Condition], transit: &Transit) -> Truth {
    let holds = |condition: &Condition| {
        let Condition::Match { field, negated, values } = condition else { return Truth::Maybe };
        let results = || values.iter().map(|value| transit.has(*field, value));
        match results().any(|result| result == Some(true)) {
            false if results().any(|result| result.is_none()) => Truth::Maybe,
            found if found == *negated => Truth::No,
            _ => Truth::Yes,
        }
    };
    conditions.iter().map(holds).min().unwrap_or(Truth::Yes)
}

/// Whether a table or chain name needs no quoting, either for nft or for a shell.
pub(super) fn is_plain(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name.chars().all(|character| character.is_ascii_alphanumeric() || "_-./".contains(character))
}
