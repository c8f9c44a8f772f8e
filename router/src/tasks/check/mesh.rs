//! Checks across the mesh that each address has one holder, on the node that owns it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use meshwork_api::check::{Finding, FindingKind};
use meshwork_wire::PeerId;

use crate::node::{Holder, KnownHolders};

/// Maximum addresses in one finding.
const MAX_NAMED: usize = 16;

/// Lists the conflicts between the nodes' claims.
pub(super) fn findings(known: &KnownHolders) -> Vec<Finding> {
    let (removed, living): (Vec<&Holder>, Vec<&Holder>) =
        known.holders.iter().partition(|holder| known.removed.contains(&holder.node));
    let mut findings = of_removed(known, &removed);
    findings.extend(held_twice(known, &living));
    findings.extend(elsewhere(known, &living));
    findings
}

fn of_removed(known: &KnownHolders, removed: &[&Holder]) -> Vec<Finding> {
    let mut by_node: BTreeMap<PeerId, BTreeSet<IpAddr>> = BTreeMap::new();
    for holder in removed {
        by_node.entry(holder.node).or_default().insert(holder.address);
    }
    let finding = |(node, addresses): (PeerId, BTreeSet<IpAddr>)| Finding {
        kind: FindingKind::NodeRemoved,
        who: format!("{} addresses", addresses.len()),
        node: known.name(node),
        addresses: addresses.into_iter().take(MAX_NAMED).collect(),
        reason: "the node was removed but may still be running, and other nodes now use its addresses".to_owned(),
        remedy: "restart meshd on it to get new addresses, or shut it down".to_owned(),
    };
    by_node.into_iter().map(finding).collect()
}

fn held_twice(known: &KnownHolders, living: &[&Holder]) -> Vec<Finding> {
    let mut by_address: BTreeMap<IpAddr, BTreeSet<&Holder>> = BTreeMap::new();
    for holder in living {
        by_address.entry(holder.address).or_default().insert(*holder);
    }
    let several = by_address.into_iter().filter(|(_, holders)| holders.len() > 1);
    let finding = |(address, holders): (IpAddr, BTreeSet<&Holder>)| {
        let named = |holder: &&Holder| format!("{} on {}", holder.who, known.name(holder.node).nickname);
        let all: Vec<String> = holders.iter().take(MAX_NAMED).map(named).collect();
        // The holder on a node that does not own the address loses.
        let owner = known.owner(address);
        let loser = holders.iter().find(|holder| owner.is_some_and(|owner| owner != holder.node));
        let loser = loser.or(holders.last()).copied();
        loser.map(|loser| Finding {
            kind: FindingKind::HeldTwice,
            who: loser.who.clone(),
            node: known.name(loser.node),
            addresses: vec![address],
            reason: format!("{address} is held by {}", all.join(" and by ")),
            remedy: format!("restart {} on {}", loser.who, known.name(loser.node).nickname),
        })
    };
    several.filter_map(finding).collect()
}

fn elsewhere(known: &KnownHolders, living: &[&Holder]) -> Vec<Finding> {
    let finding = |holder: &&Holder| {
        let owner = known.owner(holder.address).filter(|owner| *owner != holder.node)?;
        let owner = known.name(owner).nickname;
        Some(Finding {
            kind: FindingKind::BelongsElsewhere,
            who: holder.who.clone(),
            node: known.name(holder.node),
            addresses: vec![holder.address],
            reason: format!("{} now belongs to {owner} and is routed there", holder.address),
            remedy: format!("restart {} on {}", holder.who, known.name(holder.node).nickname),
        })
    };
    living.iter().filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    use meshwork_api::model::PeerName;

    use super::*;

    const IDS: [PeerId; 3] = [PeerId([1; 16]), PeerId([2; 16]), PeerId([3; 16])];

    fn known(holders: &[(usize, [u8; 4], &str)]) -> KnownHolders {
        let holder = |(node, address, who): &(usize, [u8; 4], &str)| Holder {
            address: IpAddr::from(*address),
            node: IDS[*node],
            who: (*who).to_owned(),
        };
        let name = |(number, id): (usize, &PeerId)| (*id, PeerName { id: *id, nickname: format!("h{}", number + 1) });
        let parts = [(IDS[0], "10.32.0.0/13"), (IDS[1], "10.40.0.0/13"), (IDS[0], "fd00::1:0/112")];
        KnownHolders::new(
            IDS[0],
            holders.iter().map(holder).collect(),
            parts.map(|(id, part)| (id, part.parse().expect("a part"))),
            [IDS[2]].into(),
            IDS.iter().enumerate().map(name).collect(),
        )
    }

    #[test]
    fn duplicate_and_misplaced_addresses_are_reported() {
        let well = [(0, [10, 32, 0, 1], "the node itself"), (0, [10, 32, 0, 2], "pod a"), (1, [10, 40, 0, 1], "pod b")];
        assert_eq!(findings(&known(&well)), []);
        let owner = |address: &str| known(&well).owner(address.parse().expect("an address"));
        assert_eq!(["fd00::1:5", "fd00::2:5", "10.48.0.1"].map(owner), [Some(IDS[0]), None, None]);
        let twice = known(&[(0, [10, 32, 0, 2], "pod a"), (0, [10, 32, 0, 2], "pod b")]);
        assert_eq!(findings(&twice).iter().map(|found| found.kind).collect::<Vec<_>>(), [FindingKind::HeldTwice]);

        let lost = known(&[(0, [10, 32, 0, 2], "pod a"), (1, [10, 32, 0, 2], "pod b"), (2, [10, 32, 0, 2], "pod c")]);
        let found: Vec<_> =
            findings(&lost).into_iter().map(|found| (found.kind, found.who, found.node.nickname)).collect();
        let expected = [
            (FindingKind::NodeRemoved, "1 addresses", "h3"),
            (FindingKind::HeldTwice, "pod b", "h2"),
            (FindingKind::BelongsElsewhere, "pod b", "h2"),
        ];
        assert_eq!(found, expected.map(|(kind, who, node)| (kind, who.to_owned(), node.to_owned())));
    }
}
