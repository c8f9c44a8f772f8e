//! Changing a node's ranges, which is allowed only while they are unused.
//!
//! A change deletes the entries that protect donated blocks against replayed transfers. An identity may therefore never
//! return to addresses of a former range.

use meshwork_wire::record::Ranges;

use crate::RingId;
use crate::alloc::lease::Lease;
use crate::config::RestoreError;
use crate::snapshot::{BlockState, Change, Snapshot};

/// The changes to commit before starting with these ranges. Empty if the ranges are unchanged.
///
/// # Errors
/// [`RestoreError::RangeInUse`] or [`RestoreError::RangeAgain`].
pub fn configure_ranges(ranges: Ranges, durable: &Snapshot) -> Result<Vec<Change>, RestoreError> {
    let Some(before) = durable.ranges.last().copied() else { return Ok(vec![Change::PutRanges(vec![ranges])]) };
    if before == ranges {
        return Ok(Vec::new());
    }
    if let Some(relied) = remaining_use(durable) {
        return Err(RestoreError::RangeInUse { before: list(before), range: list(ranges), relied });
    }
    let overlaps = |former: &Ranges| former.v4.contains(&ranges.v4) || ranges.v4.contains(&former.v4);
    if let Some(former) = durable.ranges.iter().find(|former| overlaps(former) && was_used(durable)) {
        return Err(RestoreError::RangeAgain { former: former.v4, range: ranges.v4 });
    }
    let former = durable.ranges.iter().copied().filter(|_| was_used(durable));
    let all = former.chain([ranges]).collect();
    let parts = durable.parts.keys().copied().map(Change::DropPart);
    let leases = durable.leases.keys().cloned().map(Change::DropLease);
    let freed = durable.freed.keys().map(|sequence| Change::DropFreed { sequence: *sequence });
    Ok(parts.chain(leases).chain(freed).chain([Change::PutRanges(all)]).collect())
}

/// Whether this identity ever held a block.
fn was_used(durable: &Snapshot) -> bool {
    let had_record = durable.deed.as_ref().is_some_and(|own| own.deed.ring != RingId::default());
    !durable.parts.is_empty() || had_record || durable.ranges.len() > 1
}

/// Describes what still uses the current ranges.
fn remaining_use(durable: &Snapshot) -> Option<String> {
    let pods = durable.leases.values().filter(|lease| !Lease::is_node(lease)).count();
    let owned = durable.parts.values().filter(|held| held.holding == BlockState::Owned).count();
    let deed = durable.deed.as_ref().map(|own| &own.deed);
    let open = deed.map_or(0, |deed| deed.given.len() + deed.taken.len());
    match (pods, owned, open) {
        (0, 0, 0) => None,
        (0, 0, open) => Some(format!("{open} block transfer(s) are unconfirmed")),
        (0, owned, _) => Some(format!("it owns {owned} block(s)")),
        (pods, ..) => Some(format!("{pods} pod(s) still have leases")),
    }
}

fn list(ranges: Ranges) -> String {
    format!("{} and {}", ranges.v4, ranges.v6)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use meshwork_identity::Identity;
    use meshwork_wire::record::RingBlock;
    use meshwork_wire::{Incarnation, PeerId, Version};

    use super::*;
    use crate::alloc::lease::{LeaseRequest, NODE_SANDBOX};
    use crate::config::{Config, Init};
    use crate::effect::Effect;
    use crate::input::Input;
    use crate::machine::Ipam;
    use crate::ownership::record::{Ballot, OwnershipRecord};
    use crate::snapshot::{HeldBlock, LocalRecord};

    fn ranges(v4: &str) -> Ranges {
        Ranges { v4: v4.parse().unwrap(), v6: "fd4d:6573:6877::/48".parse().unwrap() }
    }

    fn started(range: &str) -> Snapshot {
        let mut disk = Snapshot::default();
        disk.apply(&configure_ranges(ranges(range), &disk).unwrap());
        assert_eq!(configure_ranges(ranges(range), &disk), Ok(vec![]));
        disk
    }

    fn part(holding: BlockState) -> Change {
        let version = Version { incarnation: Incarnation(1), counter: 1 };
        let part = RingBlock { ring: [1; 16], epoch: 0, version, owner: PeerId([1; 16]), gift: None };
        Change::PutPart { prefix: "10.32.0.0/22".parse().unwrap(), held: HeldBlock { part, holding } }
    }

    fn lease(sandbox: &str) -> Change {
        Change::PutLease(LeaseRequest { sandbox: sandbox.to_owned(), ..LeaseRequest::default() }.lease(Vec::new()))
    }

    #[test]
    fn a_range_in_use_cannot_change_or_grow() {
        for (change, word) in [(part(BlockState::Owned), "owns 1 block"), (lease("pod"), "1 pod")] {
            let mut disk = started("10.32.0.0/13");
            disk.apply(&[change]);
            for other in ["10.32.0.0/12", "10.64.0.0/16", "10.32.0.0/16"] {
                let refused = configure_ranges(ranges(other), &disk).unwrap_err().to_string();
                assert!(refused.contains(word) && refused.contains("meshctl node drain"), "{refused}");
            }
        }
    }

    #[test]
    fn the_ring_of_a_former_range_does_not_block_a_new_one() {
        let identity = Arc::new(Identity::from_seed([1; 32]));
        let mut disk = started("10.32.0.0/13");
        let ballot = Ballot { round: 1, writer: identity.peer_id() };
        let (witnesses, owned, given, taken) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let deed = OwnershipRecord { ballot, write: 9, ring: [1; 16], witnesses, owned, given, taken };
        let own = LocalRecord { deed, anchors: Vec::new(), recorded: true, in_transit: Vec::new() };
        disk.apply(&[Change::PutDeed(Box::new(own))]);
        assert_eq!(disk.known_ring(), Some([1; 16]));
        disk.apply(&configure_ranges(ranges("10.64.0.0/16"), &disk).unwrap());

        let Ranges { v4: range4, v6: range6 } = ranges("10.64.0.0/16");
        let config = Config { identity, incarnation: Incarnation(2), range4, range6, init: Init::Seed, resumed: true };
        let start = Instant::now();
        let mut ipam = Ipam::restore(config, disk, start).unwrap();
        let request = LeaseRequest { sandbox: "pod".to_owned(), ..LeaseRequest::default() };
        let mut input = Input::Lease { token: 1, request, deadline: start + Duration::from_secs(60) };
        let granted = (0..20).any(|second| {
            let now = start + Duration::from_secs(second);
            let decision = ipam.decide(now, &mut |bytes| bytes.fill(2), std::mem::replace(&mut input, Input::Tick));
            ipam.apply(&decision.changes);
            decision.effects.iter().any(|effect| matches!(effect, Effect::Granted { .. }))
        });
        assert!(granted, "{:?}", ipam.status());
    }

    #[test]
    fn a_drained_node_may_change_range_but_not_change_back() {
        let mut unused = started("10.32.0.0/13");
        unused.apply(&[lease(NODE_SANDBOX)]);
        for range in ["10.32.0.0/12", "10.32.0.0/13"] {
            unused.apply(&configure_ranges(ranges(range), &unused).unwrap());
        }
        assert_eq!(unused.ranges, [ranges("10.32.0.0/13")], "it never held a block");

        let mut drained = started("10.32.0.0/13");
        let given = BlockState::Given { request: Version::default(), round: 0, acknowledged: true };
        drained.apply(&[part(given.clone()), lease(NODE_SANDBOX)]);
        let refused = configure_ranges(ranges("10.32.0.0/12"), &drained).unwrap_err().to_string();
        assert!(refused.contains("empty state directory"), "{refused}");
        drained.apply(&configure_ranges(ranges("10.64.0.0/16"), &drained).unwrap());
        assert_eq!((drained.parts.len(), drained.leases.len(), drained.ranges.len()), (0, 0, 2));
        drained.apply(&[part(given)]);
        assert!(matches!(configure_ranges(ranges("10.32.0.0/13"), &drained), Err(RestoreError::RangeAgain { .. })));
    }
}
