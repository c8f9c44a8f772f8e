//! The nftables table `inet meshwork-services`, which load-balances the virtual addresses of exported services with the
//! [`super::balancer`].
//!
//! Pod traffic keeps its source address; host traffic gets the node's overlay address from the route. Traffic from outside
//! the overlay is not translated. Packets without a backend are rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use meshwork_sys::Result;
use meshwork_sys::netlink::{Batch, Element, Family, TableFamily, ValueType, has_set, visit_map};
use meshwork_sys::nft::OwnedTable;

pub(super) use super::balancer::UDP;
use super::balancer::{self, AFFINITY_TIMEOUTS, FAMILIES, HAIRPIN, Item, REFUSE, Rule, Scope, Script, named};
use super::desired::Overlay;
use super::layout::SERVICE_CHAINS;
use crate::services::Frontends;
use crate::services::addresses::{RANGE4, RANGE6};
use crate::services::properties::Affinities;

/// Name of the table.
pub const TABLE_NAME: &str = "meshwork-services";

/// Release 0.1.0 had this many maps per family, `to4_1` and so on.
const RELEASED_MAPS: u8 = 16;

/// Clients per affinity map. Further clients are balanced without affinity.
const MAX_AFFINITY_ENTRIES: i32 = 65_536;

/// An affinity entry that expires after it was listed fails its whole transaction, so transactions are small.
const ENTRIES_PER_BATCH: usize = 64;

/// Listings of the affinity maps per change. One is not enough, because entries expire, and a connection that is being set up can
/// put one back.
const MAX_SWEEPS: usize = 4;

/// The contents of the NAT table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NatTable {
    /// Chains, rules and set declarations, which change only with the node's addresses.
    skeleton: String,
    items: BTreeSet<Item>,
    frontends: Arc<Frontends>,
    affinities: Arc<Affinities>,
    /// `None` if there are no Services.
    inputs: Option<Inputs>,
}

/// The inputs from which a table was built.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Inputs {
    frontends: Arc<Frontends>,
    ranges: (Ipv4Net, Ipv6Net),
    own: (Option<Ipv4Addr>, Option<Ipv6Addr>),
    local: BTreeSet<IpNet>,
}

impl NatTable {
    /// Whether the inputs are unchanged. Frontends are compared by pointer, so false negatives are possible.
    pub(super) fn is_built_from(
        &self,
        overlay: &Overlay,
        frontends: &Arc<Frontends>,
        affinities: &Arc<Affinities>,
    ) -> bool {
        self.inputs.as_ref().is_some_and(|inputs| {
            Arc::ptr_eq(&inputs.frontends, frontends)
                && self.affinities == *affinities
                && inputs.ranges == (overlay.range4, overlay.range6)
                && inputs.own == (overlay.own4, overlay.own6)
                && inputs.local == overlay.local
        })
    }

    /// The table is empty if there are no Services.
    pub(super) fn new(overlay: &Overlay, frontends: &Arc<Frontends>, affinities: &Arc<Affinities>) -> Self {
        if !frontends.are_any() {
            return Self::default();
        }
        let mut items = BTreeSet::new();
        for (frontend, backends) in &frontends.answering {
            items.extend(balancer::items(Scope::Cluster, *frontend, backends));
            let local = backends.iter().filter(|to| overlay.local.iter().any(|prefix| prefix.contains(&to.ip())));
            items.extend(local.map(|to| Item::Hairpin(to.ip())));
        }
        for (frontend, affinity) in &affinities.by_frontend {
            let rules = [Rule::Recall(Scope::Cluster), Rule::Remember(Scope::Cluster, affinity.timeout_s)];
            items.extend(rules.map(|rule| Item::Rule(Family::of(frontend.address), rule)));
            items.insert(Item::AffinityTimeout(*frontend, affinity.timeout_s));
        }
        let inputs = Inputs {
            frontends: Arc::clone(frontends),
            ranges: (overlay.range4, overlay.range6),
            own: (overlay.own4, overlay.own6),
            local: overlay.local.clone(),
        };
        Self {
            skeleton: skeleton(overlay),
            items,
            frontends: Arc::clone(frontends),
            affinities: Arc::clone(affinities),
            inputs: Some(inputs),
        }
    }

    /// Brings the kernel from `installed`, or from an unknown state, to this table. Returns whether it wrote anything.
    pub(super) fn install(&self, installed: Option<&Self>, table: &mut OwnedTable) -> Result<bool> {
        if let Some(installed) = installed.filter(|installed| installed.skeleton == self.skeleton) {
            let batch = self.changes_since(installed);
            return if batch.is_empty() { Ok(false) } else { table.commit(batch).map(|()| true) };
        }
        if self.inputs.is_none() {
            // The idempotent `add` lets `delete` succeed if the table is missing.
            table.apply(&format!("add table inet {TABLE_NAME}\ndelete table inet {TABLE_NAME}\n"))?;
            return Ok(true);
        }
        table.apply(&self.skeleton)?;
        let mut batch = Batch::new(TABLE_NAME);
        balancer::reset(&mut batch, &[Scope::Cluster]);
        for (family, ..) in FAMILIES {
            // The map is not flushed, so that clients keep their backends through a restart.
            let (map, client) = (Scope::Cluster.affinity_map(family), ValueType::Address(family));
            balancer::declare_map(&mut batch, &map, family, client, Some(MAX_AFFINITY_ENTRIES));
            batch.flush_chain(&Scope::Cluster.affinity_chain(family));
            batch.flush_set(&named(AFFINITY_TIMEOUTS, family));
        }
        if has_set(TableFamily::Inet, TABLE_NAME, "to4_1")? {
            for (_, _, family) in FAMILIES {
                (1..=RELEASED_MAPS).for_each(|slot| batch.delete_set(&format!("to{family}_{slot}")));
            }
        }
        self.items.iter().for_each(|item| item.add_to(&mut batch));
        table.commit(batch).map(|()| true)
    }

    /// Ends the affinity of clients whose backend is gone, and returns whether there were any. It follows [`Self::install`].
    pub(super) fn release_clients(&self, installed: Option<&Self>, table: &mut OwnedTable) -> Result<bool> {
        let keeps_backends = |installed: &Self| {
            !installed.affinities.is_provisional
                && installed.affinities.by_frontend.iter().all(|(frontend, before)| {
                    self.affinities
                        .by_frontend
                        .get(frontend)
                        .is_some_and(|now| now.backends.is_superset(&before.backends))
                })
        };
        if self.inputs.is_none() || self.affinities.is_provisional || installed.is_some_and(keeps_backends) {
            return Ok(false);
        }
        let mut outcome = Ok(());
        for sweep in 0..MAX_SWEEPS {
            let batches = self.stale_affinity()?;
            if batches.is_empty() {
                return Ok(sweep > 0);
            }
            outcome = Ok(());
            for batch in batches {
                outcome = table.commit(batch).and(outcome);
            }
        }
        outcome.map(|()| true)
    }

    /// The transactions that delete the affinity entries whose backend is gone.
    fn stale_affinity(&self) -> Result<Vec<Batch>> {
        let valid = BTreeMap::from_iter(self.affinities.by_frontend.iter().map(|(frontend, affinity)| {
            (balancer::key(*frontend), BTreeSet::from_iter(affinity.backends.iter().copied().map(balancer::value)))
        }));
        let mut batches = Vec::new();
        for (family, ..) in FAMILIES {
            let (map, mut stale) = (Scope::Cluster.affinity_map(family), Vec::new());
            visit_map(TABLE_NAME, &map, |key, backend| {
                if !valid.get(&key.without_address(family)).is_some_and(|backends| backends.contains(&backend)) {
                    stale.push(Element::Key(key));
                }
            })?;
            for elements in stale.chunks(ENTRIES_PER_BATCH) {
                let mut batch = Batch::new(TABLE_NAME);
                elements.iter().for_each(|element| batch.delete(&map, element));
                batches.push(batch);
            }
        }
        Ok(batches)
    }

    fn changes_since(&self, installed: &Self) -> Batch {
        let mut batch = Batch::new(TABLE_NAME);
        let [removed, added] = [(installed, self), (self, installed)]
            .map(|(one, other)| Vec::from_iter(one.items.difference(&other.items).copied()));
        balancer::update(&mut batch, &removed, &added, &self.items);
        batch
    }

    /// The backends that the table was made from.
    pub(super) fn frontends(&self) -> &Frontends {
        &self.frontends
    }
}

/// The table without its elements.
fn skeleton(overlay: &Overlay) -> String {
    let mut script = Script::new(TABLE_NAME, &[Scope::Cluster]);
    SERVICE_CHAINS.into_iter().for_each(|chain| script.base_chain(chain));
    let addresses: [(IpNet, IpNet, Option<IpAddr>); 2] = [
        (overlay.range4.into(), RANGE4.into(), overlay.own4.map(Into::into)),
        (overlay.range6.into(), RANGE6.into(), overlay.own6.map(Into::into)),
    ];
    for ((family, ip, number), (pods, virtuals, own)) in FAMILIES.into_iter().zip(addresses) {
        let translate = Scope::Cluster.chain(family);
        script.rule("pods", format_args!("{ip} saddr {pods} {ip} daddr {virtuals} goto {translate}"));
        script.rule("host", format_args!("{ip} daddr {virtuals} goto {translate}"));
        for chain in ["forwarded", "sent"] {
            script.rule(chain, format_args!("{ip} daddr {virtuals} goto {REFUSE}"));
        }
        let (timeouts, remember) = (named(AFFINITY_TIMEOUTS, family), Scope::Cluster.affinity_chain(family));
        script.set(&timeouts, format_args!("type ipv{number}_addr . inet_proto . inet_service . mark;"));
        script.item_chain(&remember);
        for chain in ["delivered", "translated"] {
            script.rule(chain, format_args!("ct original {ip} daddr {virtuals} goto {remember}"));
        }
        if let Some(own) = own {
            let is_hairpin = format!("ct status dnat {ip} saddr . {ip} daddr @{HAIRPIN}{number}");
            script.rule(HAIRPIN, format_args!("{is_hairpin} snat {ip} to {own}"));
        }
    }
    script.finish()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::datapath::kernel::desired::tests::overlay;
    use crate::services::Frontend;

    fn frontends(answering: &[[u8; 2]]) -> Arc<Frontends> {
        let frontend = Frontend { address: [240, 64, 0, 1].into(), protocol: UDP, port: 53 };
        let to = |[third, last]: &[u8; 2]| SocketAddr::from(([10, 40, *third, *last], 5353));
        let answering = BTreeMap::from([(frontend, answering.iter().map(to).collect())]);
        Arc::new(Frontends { answering, ..Frontends::default() })
    }

    #[test]
    fn only_a_change_of_backends_needs_a_transaction() {
        let table = |answering: &[[u8; 2]]| NatTable::new(&overlay(), &frontends(answering), &Arc::default());
        let (one, two) = (table(&[[0, 2]]), table(&[[0, 2], [0, 3]]));
        assert!(one.changes_since(&one).is_empty() && !two.changes_since(&one).is_empty());
        assert_eq!(one.skeleton, two.skeleton);
    }

    #[test]
    fn the_table_is_rebuilt_only_if_an_input_changed() {
        let (overlay, answering) = (overlay(), frontends(&[[0, 2]]));
        let table = NatTable::new(&overlay, &answering, &Arc::default());
        assert!(table.is_built_from(&overlay, &answering, &Arc::default()));
        assert!(!table.is_built_from(&Overlay { own4: None, ..overlay.clone() }, &answering, &Arc::default()));
        assert!(!table.is_built_from(
            &Overlay { local: BTreeSet::new(), ..overlay.clone() },
            &answering,
            &Arc::default()
        ));
        let same = frontends(&[[0, 2]]);
        assert!(!table.is_built_from(&overlay, &same, &Arc::default()));
    }

    #[test]
    fn without_services_there_is_no_table() {
        assert_eq!(NatTable::new(&overlay(), &Arc::default(), &Arc::default()), NatTable::default());
        let refusing = Arc::new(Frontends { had_others: true, ..Frontends::default() });
        let refusing = NatTable::new(&overlay(), &refusing, &Arc::default());
        assert!(refusing.skeleton.contains("reject") && refusing.items.is_empty(), "stale addresses are rejected");
    }
}
