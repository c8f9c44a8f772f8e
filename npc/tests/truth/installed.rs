//! Checks in a real kernel that incremental updates produce the same rules as a full install. Needs root.

use std::collections::BTreeSet;

use meshwork_npc::ruleset::Ruleset;
use meshwork_npc::script::{TABLE, difference, whole};
use meshwork_sys::netns::{self, NetNs};
use meshwork_sys::nft;

use super::Judged;
use super::specification::cases::{cases, world};

/// Every Nth case is installed.
const STEP: usize = 9;

/// A namespace of its own, removed when this is dropped.
pub(crate) struct Host(pub(crate) &'static str);

impl Host {
    pub(crate) fn new(name: &'static str) -> Self {
        netns::remove(name).unwrap();
        netns::create(name).unwrap();
        Self(name)
    }

    pub(crate) fn apply(&self, script: &str) {
        let applied = NetNs::open(netns::path(self.0)).unwrap().run(|| nft::apply(script)).unwrap();
        assert!(applied.is_ok(), "{}\n{script}", applied.unwrap_err());
    }

    fn listing(&self) -> BTreeSet<String> {
        let listed = NetNs::open(netns::path(self.0)).unwrap().run(|| nft::list_table("inet", TABLE)).unwrap();
        in_any_order(&listed.unwrap().unwrap())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = netns::remove(self.0);
    }
}

/// Normalizes a listing, because the kernel lists blocks and elements in arbitrary order.
fn in_any_order(listing: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for block in listing.split("\n\t}").filter(|block| !block.trim().is_empty()) {
        let (rules, elements) = block.split_once("elements = {").unwrap_or((block, ""));
        let rules = rules.split_whitespace().collect::<Vec<_>>().join(" ");
        let elements = elements.split('}').next().unwrap_or_default().split(',').map(str::trim);
        found.extend(elements.filter(|element| !element.is_empty()).map(|element| format!("{rules}: {element}")));
        found.insert(rules);
    }
    found
}

#[test]
fn incremental_updates_match_a_full_rebuild() {
    let (changed, anew) = (Host::new("mwt-npc-changed"), Host::new("mwt-npc-anew"));
    let mut installed = Ruleset::default();
    changed.apply(&whole(&installed));
    let mut count = 0;
    for case in cases().into_iter().step_by(STEP) {
        let ruleset = Judged::new(&[world(), case.policies].concat()).ruleset;
        let script = difference(&installed, &ruleset);
        changed.apply(&script);
        anew.apply(&whole(&ruleset));
        assert_eq!(changed.listing(), anew.listing(), "{}\n{script}", case.name);
        assert_eq!(difference(&ruleset, &ruleset), "");
        installed = ruleset;
        count += 1;
    }
    println!("figure: {count} rulesets one after the other, each as from scratch");
}
