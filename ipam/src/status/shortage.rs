//! Explains why a node with a ring obtains no more addresses.

use std::cmp::Reverse;

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;

use crate::alloc::lease::LeaseError;
use crate::message::Denial;
use crate::peers::list_peers;
use crate::ring::prefix::size;
use crate::snapshot::Snapshot;
use crate::transfer::request::{Goal, Replies};
use crate::view::View;

/// Limit on the owners in one message. `meshctl ipam` lists all.
const MAX_NAMED_OWNERS: usize = 3;

/// The error for a goal that peers did not satisfy.
pub(super) fn shortage_error(view: &View<'_>, goal: Goal, replies: &Replies) -> LeaseError {
    let prefix = goal.unwrap_or(view.config.range4);
    let range = match view.space.pools().iter().find(|(_, pool)| Some(*pool) == goal) {
        Some((name, _)) => format!("pool {name} ({prefix})"),
        None => prefix.to_string(),
    };
    if let Some(reason) = fragmented_reason(view.snapshot) {
        return LeaseError::NoSpace { range, reason };
    }
    let owners: Vec<PeerId> = view.ring.owned_within(prefix).into_keys().filter(|owner| *owner != view.me).collect();
    let reason = match owners[..] {
        _ if !replies.is_empty() => summarise(replies),
        [] => "no other node owns any of it".to_owned(),
        _ if owners.iter().any(|owner| view.peers.is_alive(*owner)) => {
            "its other owners have not replied yet".to_owned()
        }
        _ => "its other owners are unreachable".to_owned(),
    };
    let reason =
        stranded_reason(view, prefix).map_or_else(|| reason.clone(), |stranded| format!("{reason}; {stranded}"));
    let all_replied = owners.iter().all(|owner| replies.contains_key(owner));
    if all_replied && replies.values().all(|reply| *reply == Some(Denial::NoSpace)) {
        LeaseError::RangeExhausted { range, reason }
    } else {
        LeaseError::NoSpace { range, reason }
    }
}

/// Names the unreachable owners of a prefix, the largest first.
pub(super) fn stranded_reason(view: &View<'_>, prefix: Ipv4Net) -> Option<String> {
    let mut owners = Vec::from_iter(view.ring.owned_within(prefix));
    owners.retain(|(owner, _)| !view.peers.is_reachable(*owner));
    owners.sort_by_key(|(_, owned)| Reverse(*owned));
    let names = list_peers(owners.iter().take(MAX_NAMED_OWNERS).map(|(owner, _)| *owner))?;
    let more = match owners.len().saturating_sub(MAX_NAMED_OWNERS) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Some(format!(
        "{} of {} addresses are stranded on unreachable peers ({names}{more}); restore them, or reclaim the addresses \
         with `meshctl peer remove`",
        owners.iter().map(|(_, owned)| owned).sum::<u64>(),
        size(prefix),
    ))
}

/// Reports that the node has too many blocks to accept more.
pub(super) fn fragmented_reason(snapshot: &Snapshot) -> Option<String> {
    let blocks = snapshot.record().filter(|_| snapshot.spare_capacity() == 0)?.block_count();
    Some(oversized_reason(snapshot).unwrap_or_else(|| {
        format!(
            "its space is fragmented into {blocks} blocks, so it accepts no more; move its pods to other nodes, run \
             `meshctl node drain` and restart it"
        )
    }))
}

/// Reports that witnesses reject the record as too large. The node cannot commit transfers, so it must be removed.
pub(super) fn oversized_reason(snapshot: &Snapshot) -> Option<String> {
    let blocks = snapshot.record().filter(|record| !record.fits())?.block_count();
    Some(format!(
        "this node's {blocks} blocks exceed the size limit of an ownership record, so none can be transferred; move \
         its pods to other nodes, stop it, run `meshctl peer remove` on another node and start it again"
    ))
}

fn summarise(replies: &Replies) -> String {
    let count = |wanted| replies.values().filter(|reply| **reply == wanted).count();
    let (full, silent) = (count(Some(Denial::NoSpace)), count(None));
    let counts = [
        (full, "had no free block"),
        (silent, "did not reply"),
        (replies.len() - full - silent, "could not transfer yet"),
    ];
    let counts: Vec<String> =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")).collect();
    let stuck = replies.iter().find(|(_, reply)| **reply == Some(Denial::Unwitnessed));
    let stuck =
        stuck.map(|(peer, _)| format!(" ({} cannot reach its IPAM witnesses; run `meshctl ipam` there)", peer.short()));
    let plural = if replies.len() == 1 { "" } else { "s" };
    format!("of {} peer{plural} asked, {}{}", replies.len(), counts.join(", "), stuck.unwrap_or_default())
}
