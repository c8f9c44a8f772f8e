//! Address selection under a request's constraints: a pool, a specific address, or a claim.
//!
//! A claimed address moves alone. While a member runs an older release, it moves with a block of the minimum size, and
//! only if that whole block is free at its owner.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;
use meshwork_wire::record::PodKey;

use crate::alloc::lease::{Claim, Lease, LeaseError, LeaseRequest};
use crate::ring::prefix::{prefix_at, span};
use crate::transfer::request::{Goal, Requester};
use crate::view::View;

/// The pools that an error message lists.
const MAX_NAMED_POOLS: usize = 16;

/// Rejects a request for a new lease that waiting cannot satisfy.
pub(super) fn check_new(view: &View<'_>, requester: &Requester, request: &LeaseRequest) -> Result<(), LeaseError> {
    let pool = requested_pool(view, request)?;
    let Some(address) = request.wished else { return Ok(()) };
    if view.config.is_reserved(address) {
        return Err(LeaseError::Reserved { address, range: view.config.range4 });
    }
    if let Some((pool, range)) = request.pool.clone().zip(pool).filter(|(_, range)| !range.contains(&address)) {
        return Err(LeaseError::OutsidePool { address, pool, range });
    }
    if let Some(PodKey { sandbox, interface }) = view.space.holder(address.into()).cloned() {
        return Err(LeaseError::AddressInUse { address, sandbox, interface });
    }
    match remote_owner(view, address) {
        Some(owner) if remote_claim(view, request).is_none() => Err(LeaseError::OwnedElsewhere { address, owner }),
        Some(owner) if requester.is_denied(Some(address.into()), owner) => {
            let length = if view.allows_small_blocks() { 32 } else { view.config.max_prefix_len() };
            let part = prefix_at(address.into(), length).trunc();
            Err(LeaseError::HeldElsewhere { address, owner, part })
        }
        _ => Ok(()),
    }
}

/// Rejects a repeated request that contradicts the existing lease.
pub(super) fn check_repeated(view: &View<'_>, request: &LeaseRequest, lease: &Lease) -> Result<(), LeaseError> {
    let (sandbox, Some(held)) = (request.sandbox.clone(), lease.ipv4()) else { return Ok(()) };
    if let Some(address) = request.wished.filter(|address| *address != held) {
        return Err(LeaseError::SandboxHoldsOther { address, sandbox, held });
    }
    match request.pool.clone().zip(requested_pool(view, request)?) {
        Some((pool, range)) if !range.contains(&held) => Err(LeaseError::SandboxHoldsOutside { pool, sandbox, held }),
        _ => Ok(()),
    }
}

pub(super) fn choose_ipv4(view: &View<'_>, request: &LeaseRequest) -> Option<Ipv4Addr> {
    let free = view.space.free4();
    if let Some(address) = request.wished {
        return (free.is_free(address.into()) || claims_orphan(view, request, address.into())).then_some(address);
    }
    let next = || view.space.next4(requested_pool(view, request).ok()?.map(span)).map(Ipv4Addr::from);
    retained(view, request, Lease::ipv4).or_else(next)
}

pub(super) fn choose_ipv6(view: &View<'_>, request: &LeaseRequest) -> Option<Ipv6Addr> {
    let claimed = match request.claim {
        Some(Claim::InUse { ipv6 }) => {
            ipv6.filter(|address| view.space.is_free6(*address) || claims_orphan(view, request, (*address).into()))
        }
        _ => None,
    };
    claimed.or_else(|| retained(view, request, Lease::ipv6)).or_else(|| view.space.next6())
}

/// The address that a request claims from a peer, and that peer. An address in a pool is always claimed, because pools span nodes.
pub(crate) fn remote_claim(view: &View<'_>, request: &LeaseRequest) -> Option<(Ipv4Addr, PeerId)> {
    let address =
        request.wished.filter(|address| request.claim.is_some() || view.space.pools().of(*address).is_some())?;
    Some((address, remote_owner(view, address)?))
}

/// The space to request from peers for a lease.
pub(crate) fn goal_of(view: &View<'_>, request: &LeaseRequest) -> Goal {
    remote_claim(view, request).map(|(address, _)| address.into()).or_else(|| requested_pool(view, request).ok()?)
}

fn remote_owner(view: &View<'_>, address: Ipv4Addr) -> Option<PeerId> {
    view.ring.merged().owner(address.into()).filter(|owner| *owner != view.me)
}

/// The address that the node's lease keeps when it loses the one in the other family.
fn retained<A: Into<IpAddr> + Copy>(view: &View<'_>, request: &LeaseRequest, of: fn(&Lease) -> Option<A>) -> Option<A> {
    of(view.snapshot.leases.get(&request.name())?).filter(|held| !view.space.is_lost(view.ring, (*held).into()))
}

/// Whether the requesting sandbox already uses this local address without a lease.
fn claims_orphan(view: &View<'_>, request: &LeaseRequest, address: IpAddr) -> bool {
    let is_orphan = !view.space.is_lost(view.ring, address) && view.space.is_orphaned(address);
    is_orphan && matches!(request.claim, Some(Claim::InUse { .. }))
}

fn requested_pool(view: &View<'_>, request: &LeaseRequest) -> Result<Option<Ipv4Net>, LeaseError> {
    let Some(pool) = &request.pool else { return Ok(None) };
    view.space.pools().get(pool).map(Some).ok_or_else(|| {
        let mut known: Vec<&str> = view.space.pools().iter().map(|(name, _)| name).collect();
        if known.len() > MAX_NAMED_POOLS {
            known.splice(MAX_NAMED_POOLS.., ["and more"]);
        }
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        LeaseError::UnknownPool { pool: pool.clone(), known }
    })
}
