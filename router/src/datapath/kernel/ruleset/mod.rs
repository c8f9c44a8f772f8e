//! Builds the script for the table `inet meshwork`. No I/O.
//!
//! Rules are ordered by their stage in [`super::layout`], and within a stage as they were added. Each stage belongs to one
//! feature, so the order in which features add their rules does not matter. Some stages list families, ranges or
//! interfaces in reverse, which only keeps the table identical to that of earlier releases.

#[cfg(test)]
mod tests;
mod values;

use std::collections::BTreeMap;
use std::fmt::Display;

pub(crate) use self::values::*;

/// Family and name of the table.
pub(super) const TABLE: &str = "inet meshwork";

/// A place for rules: a stage of a shared chain, or a whole chain that belongs to one feature.
pub(super) trait Stage: Copy {
    /// The chain's name, and the stage's rank in it.
    fn position(&self) -> (&str, u8);
}

impl Stage for Chain<'_> {
    fn position(&self) -> (&str, u8) {
        (self.name, 0)
    }
}

/// Declares shared chains, each as an enum of its stages.
macro_rules! stages {
    ($($(#[$doc:meta])* $name:ident = $chain:expr => { $($stage:ident),+ })+) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy)]
        pub(super) enum $name { $($stage),+ }

        impl $name {
            pub(super) const CHAIN: Chain<'static> = $chain;
        }

        impl super::ruleset::Stage for $name {
            fn position(&self) -> (&str, u8) {
                (Self::CHAIN.name, *self as u8)
            }
        }
    )+};
}
pub(super) use stages;

/// One transaction. Objects are declared with the idempotent `add`, so counters keep their values.
#[derive(Default)]
pub(super) struct Ruleset {
    objects: String,
    rules: BTreeMap<(String, u8), String>,
}

impl Ruleset {
    pub(super) fn add(&mut self, stage: impl Stage, matches: impl Display, action: Action<'_>) {
        let (chain, rank) = stage.position();
        *self.rules.entry((chain.to_owned(), rank)).or_default() +=
            &format!("add rule {TABLE} {chain} {matches} {action}\n");
    }

    /// Declares a chain and removes its previous rules.
    pub(super) fn chain(&mut self, chain: Chain<'_>) {
        self.command("add chain", chain.name, &chain.hook().map(|hook| format!("{{ {hook} }}")).unwrap_or_default());
        self.command("flush chain", chain.name, "");
    }

    /// Declares a chain if it is needed, and deletes it otherwise.
    pub(super) fn chain_if(&mut self, chain: Chain<'_>, is_needed: bool) {
        if is_needed { self.chain(chain) } else { self.delete("chain", chain.name, "") }
    }

    pub(super) fn counter(&mut self, name: &str) {
        self.command("add counter", name, "");
    }

    /// Declares a set, and removes its previous elements if `flush` is set.
    pub(super) fn set(&mut self, name: &str, definition: &str, flush: bool) {
        self.command("add set", name, &format!("{{ {definition} }}"));
        if flush {
            self.command("flush set", name, "");
        }
    }

    pub(super) fn elements(&mut self, set: &str, elements: impl IntoIterator<Item: Display>) {
        if let Some(elements) = literal(elements) {
            self.command("add element", set, &elements);
        }
    }

    /// The object is added first, so that its absence is no error.
    pub(super) fn delete(&mut self, kind: &str, name: &str, body: &str) {
        self.command(&format!("add {kind}"), name, body);
        self.command(&format!("delete {kind}"), name, "");
    }

    /// The commands for nft. The table must exist.
    pub(super) fn commands(mut self) -> String {
        self.objects.extend(self.rules.into_values());
        self.objects
    }

    /// Like [`Self::commands`], but creates the table.
    pub(super) fn script(self) -> String {
        format!("add table {TABLE}\n{}", self.commands())
    }

    fn command(&mut self, command: &str, name: &str, rest: &str) {
        self.objects.extend([format!("{command} {TABLE} {name} {rest}").trim_end(), "\n"]);
    }
}
