//! Policy routing rules that keep overlay destinations in the main table.
//!
//! VPN clients put a default route into a table that is consulted before `main`. For each overlay range that such a rule
//! can divert, `to RANGE lookup main` is kept directly ahead of it. No fixed priority would do, because a rule added
//! without one, as by wg-quick, goes ahead of all existing rules. Other hosts get no rule: the first custom rule
//! disables the kernel's single-lookup fast path.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use meshwork_sys::Result;
use meshwork_sys::netlink::{LOCAL_TABLE, MAIN_TABLE, Netlink, Rule};

use super::ROUTE_PROTOCOL;
use super::change_log::ChangeLog;
use crate::datapath::prefixes::intersects;

/// Priority of the kernel's own `lookup main` rule.
const MAIN_PRIORITY: u32 = 32_766;

/// Adds the rules that `ranges` need, then deletes our other rules.
///
/// `installed` holds the previous result, and only deviations from it are recorded in `changed`: adapting to a VPN that
/// starts or stops is not a repair.
pub(super) fn reconcile(
    netlink: &mut Netlink,
    ranges: impl Iterator<Item = IpNet>,
    installed: &mut BTreeSet<Rule>,
    changed: &mut ChangeLog,
) -> Result<()> {
    let (ours, mut foreign): (Vec<_>, Vec<_>) = netlink.rules()?.into_iter().partition(is_ours);
    foreign.retain(|rule| {
        rule.protocol != ROUTE_PROTOCOL && rule.priority < MAIN_PRIORITY && rule.table != Some(MAIN_TABLE)
    });
    let numbers = foreign.iter().filter_map(|rule| rule.table).filter(|table| *table != LOCAL_TABLE);
    let mut tables = BTreeMap::new();
    for table in numbers.collect::<BTreeSet<_>>() {
        tables.insert(table, netlink.table_routes(table)?.iter().map(|route| route.destination).collect());
    }
    let wanted: BTreeSet<_> = ranges.filter_map(|range| rule_for(range, &foreign, &tables)).collect();
    for rule in wanted.iter().filter(|rule| !ours.contains(rule)) {
        netlink.add_rule(rule)?;
        if installed.contains(rule) {
            changed.note("routing rule for", rule.destination);
        } else {
            tracing::info!(range = %rule.destination, rule.priority, "added a routing rule for the overlay");
        }
    }
    for rule in ours.iter().filter(|rule| !wanted.contains(rule)) {
        netlink.delete_rule(rule)?;
        if !installed.contains(rule) {
            changed.note("obsolete routing rule for", rule.destination);
        }
    }
    *installed = wanted;
    Ok(())
}

/// Deletes our rules and returns their descriptions.
pub(super) fn purge(netlink: &mut Netlink) -> Result<Vec<String>> {
    let ours = netlink.rules()?.into_iter().filter(is_ours);
    ours.map(|rule| netlink.delete_rule(&rule).map(|()| format!("routing rule for {}", rule.destination))).collect()
}

fn is_ours(rule: &Rule) -> bool {
    rule.protocol == ROUTE_PROTOCOL && rule.table == Some(MAIN_TABLE)
}

/// The rule that `range` needs, given the foreign rules ahead of `main` and the destinations in their tables.
///
/// It never precedes `lookup local`, which some software moves: the node's own addresses are inside the range.
fn rule_for(range: IpNet, foreign: &[Rule], tables: &BTreeMap<u32, Vec<IpNet>>) -> Option<Rule> {
    let matching = || foreign.iter().filter(|rule| intersects(range, rule.destination));
    let local = matching().find(|rule| rule.table == Some(LOCAL_TABLE))?;
    let diverts = |table| tables.get(&table).into_iter().flatten().any(|destination| intersects(range, *destination));
    let first = matching().find(|rule| rule.priority > local.priority && rule.table.is_none_or(diverts))?;
    Some(Rule::lookup(range, MAIN_TABLE, first.priority - 1, ROUTE_PROTOCOL))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &str = "0.0.0.0/0";

    /// Table 52 has a default route, table 7 only an unrelated one.
    fn priority(rules: &[(u32, &str, u32)]) -> Option<u32> {
        let net = |text: &str| text.parse().unwrap();
        let rules: Vec<_> =
            rules.iter().map(|&(priority, to, table)| Rule::lookup(net(to), table, priority, 0)).collect();
        let tables = BTreeMap::from([(52, vec![net(ALL)]), (7, vec![net("100.64.0.0/10")])]);
        rule_for(net("10.32.0.0/12"), &rules, &tables).map(|rule| rule.priority)
    }

    #[test]
    fn only_rules_that_can_divert_the_range_are_preceded() {
        let rules = [(0, ALL, LOCAL_TABLE), (5, ALL, 7), (6, "192.0.2.0/24", 52), (7, "::/0", 52), (90, ALL, 52)];
        assert_eq!(priority(&rules[..4]), None);
        assert_eq!(priority(&rules), Some(89));
    }

    #[test]
    fn the_local_table_stays_ahead() {
        assert_eq!(priority(&[(9, ALL, 52), (100, ALL, LOCAL_TABLE), (101, ALL, 52)]), Some(100));
        assert_eq!(priority(&[(0, ALL, LOCAL_TABLE), (0, ALL, 52)]), None);
    }
}
