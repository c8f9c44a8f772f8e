//! Catches up after a disk rollback, such as a restored backup or machine snapshot.
//!
//! What the lost incarnations published is later than the disk, and is stored as this node's state. Blocks that they
//! transferred are published by the recipients.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::Ipv4Net;
use meshwork_wire::Version;
use meshwork_wire::record::{PodKey, PodRecord, RingBlock, WitnessSetRecord};
use tracing::warn;

use crate::alloc::lease::Lease;
use crate::effect::{Decision, Effect};
use crate::ownership::record::{Ballot, OwnershipRecord};
use crate::ring::blocks::drop_covered;
use crate::snapshot::{BlockState, Change, LocalRecord, order_of};
use crate::view::View;

pub(super) fn restore_blocks(view: &View<'_>, blocks: Vec<(Ipv4Net, RingBlock)>, out: &mut Decision) {
    let ring = view.snapshot.held_ring().or_else(|| blocks.first().map(|(_, part)| part.ring));
    for (prefix, part) in blocks {
        let order = order_of(&part);
        if view.ring.remote().fits(prefix) && Some(part.ring) == ring && !view.ring.held().reaches(prefix, order) {
            // Request numbers are not published. The recipient reports the outcome, and gets no other block before.
            let open = BlockState::Given { request: Version::default(), round: 0, acknowledged: false };
            drop_covered(view, prefix, order, out);
            out.put_block(prefix, part, if order.peer == view.me { BlockState::Owned } else { open });
        }
    }
}

/// Stores the lost incarnations' round and witnesses, so that the next recovery queries them.
pub(super) fn restore_record(view: &View<'_>, published: WitnessSetRecord, out: &mut Decision) {
    let ballot = Ballot { round: published.round, writer: view.me };
    if view.snapshot.record().is_none_or(|record| record.ballot < ballot) && published != WitnessSetRecord::default() {
        let ring = view.ring.id().unwrap_or_default();
        let record = OwnershipRecord { ring, witnesses: published.witnesses, ..OwnershipRecord::empty(ballot) };
        out.changes.push(Change::PutDeed(Box::new(LocalRecord::committed(record))));
    }
}

/// Restores published pods as leases. `granted` has the leases that this incarnation created.
pub(super) fn restore_leases(
    view: &View<'_>,
    granted: &BTreeSet<PodKey>,
    pods: Vec<(PodKey, PodRecord)>,
    out: &mut Decision,
) {
    let is_leasable = |address: IpAddr| match address {
        IpAddr::V4(address) => !view.config.is_reserved(address),
        IpAddr::V6(_) => view.space.own6().contain(address),
    };
    let mut seen = BTreeSet::new();
    for (name, pod) in pods {
        if pod.addresses.iter().all(|address| is_leasable(*address) && !seen.contains(address)) {
            seen.extend(pod.addresses.iter().copied());
            restore_lease(view, granted, name, pod, out);
        }
    }
}

fn restore_lease(view: &View<'_>, granted: &BTreeSet<PodKey>, name: PodKey, pod: PodRecord, out: &mut Decision) {
    let stored = view.snapshot.leases.get(&name);
    let holders = pod.addresses.iter().filter_map(|address| view.space.holder(*address));
    let conflicts: BTreeSet<&PodKey> = holders.filter(|other| **other != name).collect();
    // This incarnation leased only addresses that were on no interface, so the lost incarnation's pod has exited.
    let wins =
        |other: &&PodKey| granted.contains(*other) || view.snapshot.leases.get(other).is_some_and(Lease::is_node);
    let is_current = granted.contains(&name) || stored.is_some_and(|lease| lease.pod.addresses == pod.addresses);
    if is_current || conflicts.iter().any(wins) {
        return;
    }
    for other in conflicts {
        warn!(sandbox = other.sandbox, "dropping a lease whose address was reassigned; restart the pod");
        out.changes.push(Change::DropLease(other.clone()));
        out.effects.push(Effect::WithdrawPod(other.clone()));
    }
    view.space.unqueue(&pod.addresses, out);
    // The namespace and origin are not published.
    let (netns, origin) = stored.map(|lease| (lease.netns.clone(), lease.origin.clone())).unwrap_or_default();
    out.changes.push(Change::PutLease(Lease { name, netns, pod, origin }));
}
