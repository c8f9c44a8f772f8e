//! Local allocation: granting and releasing leases, and queueing requests that cannot be served yet.

pub(crate) mod constraints;
pub(crate) mod free_list;
pub(crate) mod lease;
pub(crate) mod leases;
pub(crate) mod origin;
pub(crate) mod pools;
pub(crate) mod prefix6;
pub(crate) mod space;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Instant;

use meshwork_wire::record::PodKey;

use crate::alloc::constraints::{check_new, check_repeated, choose_ipv4, choose_ipv6, goal_of};
use crate::alloc::lease::{Lease, LeaseError, LeaseRequest};
use crate::effect::{Decision, Effect};
use crate::ring::blocks::mark_used;
use crate::snapshot::Change;
use crate::transfer::request::{Goal, Requester};
use crate::view::View;

/// Limit on queued requests: several times the pod count of the largest node.
const MAX_PENDING: usize = 4096;

/// A lease request that has not been answered.
#[derive(Debug)]
pub(crate) struct PendingLease {
    pub(crate) token: u64,
    pub(crate) request: LeaseRequest,
    pub(crate) deadline: Instant,
}

/// Which leases may be granted now. Requests for others wait.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeasePermit {
    pub(crate) existing: bool,
    pub(crate) new: bool,
}

/// The queue of lease requests, in order of arrival.
#[derive(Debug, Default)]
pub(crate) struct Allocator {
    pending: Vec<PendingLease>,
}

impl Allocator {
    /// Answers or queues a request. Returns it if the queue is full.
    pub(crate) fn request(
        &mut self,
        view: &View<'_>,
        permit: LeasePermit,
        requester: &Requester,
        pending: PendingLease,
        out: &mut Decision,
    ) -> Option<PendingLease> {
        if !try_reply(view, permit, requester, &self.claimed(), &pending, out) {
            if self.pending.len() >= MAX_PENDING {
                return Some(pending);
            }
            self.pending.push(pending);
        }
        None
    }

    /// Answers queued requests, up to the first that needs a commit.
    pub(crate) fn serve(&mut self, view: &View<'_>, permit: LeasePermit, requester: &Requester, out: &mut Decision) {
        if (view.confirmed || permit.new) && view.ring.exists() {
            let claimed = self.claimed();
            self.pending
                .retain(|pending| out.has_changes() || !try_reply(view, permit, requester, &claimed, pending, out));
        }
    }

    /// The addresses that queued requests ask for.
    fn claimed(&self) -> BTreeSet<Ipv4Addr> {
        self.pending.iter().filter_map(|pending| pending.request.wished).collect()
    }

    pub(crate) fn cancel(&mut self, token: u64) {
        self.pending.retain(|pending| pending.token != token);
    }

    /// Removes and returns the requests that have timed out.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<PendingLease> {
        self.pending.extract_if(.., |pending| pending.deadline <= now).collect()
    }

    /// Releases one or all interfaces of a sandbox and fails their queued requests.
    pub(crate) fn release(
        &mut self,
        view: &View<'_>,
        token: u64,
        sandbox: &str,
        interface: Option<&str>,
        out: &mut Decision,
    ) {
        let matches = |name: &PodKey| name.sandbox == sandbox && interface.is_none_or(|only| name.interface == only);
        for pending in self.pending.extract_if(.., |pending| matches(&pending.request.name())) {
            out.effects.push(Effect::Refused { token: pending.token, error: LeaseError::Released });
        }
        let of_sandbox = view.snapshot.leases.of_sandbox(sandbox);
        let leases: Vec<Lease> = of_sandbox.filter(|lease| matches(&lease.name)).cloned().collect();
        view.space.release(view.snapshot, view.ring, &leases, out);
        out.effects.push(Effect::Released { token, leases });
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The space that each queued request needs.
    pub(crate) fn goals(&self, view: &View<'_>) -> impl Iterator<Item = Goal> {
        self.pending.iter().map(|pending| goal_of(view, &pending.request))
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.pending.iter().map(|pending| pending.deadline).min()
    }
}

/// Releases a lease only if it still equals `lease`.
pub(crate) fn release_unchanged(view: &View<'_>, token: u64, lease: Lease, out: &mut Decision) {
    let leases = if view.snapshot.leases.get(&lease.name) == Some(&lease) { vec![lease] } else { Vec::new() };
    view.space.release(view.snapshot, view.ring, &leases, out);
    out.effects.push(Effect::Released { token, leases });
}

/// Returns whether the request was answered.
fn try_reply(
    view: &View<'_>,
    permit: LeasePermit,
    requester: &Requester,
    claimed: &BTreeSet<Ipv4Addr>,
    pending: &PendingLease,
    out: &mut Decision,
) -> bool {
    // An address that has just arrived for a queued claim must not go to an ordinary request.
    let takes_claimed = |lease: &Lease| {
        let is_claimed = |address: Ipv4Addr| claimed.contains(&address) && view.space.free4().is_free(address.into());
        pending.request.wished.is_none() && lease.ipv4().is_some_and(is_claimed)
    };
    match choose_lease(view, permit, requester, &pending.request) {
        Ok(None) => return false,
        Ok(Some(lease)) if takes_claimed(&lease) => return false,
        Ok(Some(lease)) => {
            store(view, &lease, out);
            out.effects.push(Effect::Granted { token: pending.token, lease });
        }
        Err(error) => out.effects.push(Effect::Refused { token: pending.token, error }),
    }
    true
}

/// The lease for a request, or `None` if it must wait.
fn choose_lease(
    view: &View<'_>,
    permit: LeasePermit,
    requester: &Requester,
    request: &LeaseRequest,
) -> Result<Option<Lease>, LeaseError> {
    match view.snapshot.leases.get(&request.name()) {
        Some(_) if !permit.existing => return Ok(None),
        // A repeated request keeps its addresses but may update the pod's metadata.
        Some(lease) if !view.space.is_quarantined(&lease.name) => {
            check_repeated(view, request, lease)?;
            return Ok(Some(request.lease(lease.pod.addresses.clone())));
        }
        // Unlike the node, a running pod cannot change its address.
        Some(lease) if !lease.is_node() => return Err(LeaseError::Quarantined { sandbox: request.sandbox.clone() }),
        _ => {}
    }
    if view.draining {
        return Err(LeaseError::Leaving);
    }
    check_new(view, requester, request)?;
    let Some(ipv4) = choose_ipv4(view, request).filter(|_| permit.new) else { return Ok(None) };
    let ipv6 = choose_ipv6(view, request).ok_or_else(|| LeaseError::RangeExhausted {
        range: view.space.own6().used().to_string(),
        reason: "every IPv6 address of this node is in use".to_owned(),
    })?;
    let mut addresses = vec![ipv4.into(), ipv6.into()];
    addresses.retain(|address| view.space.families().include(request, *address));
    Ok(Some(request.lease(addresses)))
}

/// Stores and publishes a lease unless it is unchanged.
fn store(view: &View<'_>, lease: &Lease, out: &mut Decision) {
    let before = view.snapshot.leases.get(&lease.name);
    if before == Some(lease) {
        return;
    }
    if let Some(mut before) = before.filter(|before| before.pod.addresses != lease.pod.addresses).cloned() {
        before.pod.addresses.retain(|address| !lease.pod.addresses.contains(address));
        view.space.release(view.snapshot, view.ring, &[before], out);
    }
    view.space.unqueue(&lease.pod.addresses, out);
    // On a rolled-back disk, a new version would supersede the blocks that were donated since.
    if view.confirmed {
        mark_used(view, out);
    }
    out.changes.push(Change::PutLease(lease.clone()));
    if !lease.is_node() {
        out.effects.push(Effect::PublishPod(lease.name.clone(), lease.pod.clone()));
    }
}
