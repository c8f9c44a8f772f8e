//! Chooses the changes to one route table, one at a time and without I/O.
//!
//! EC2 has no conditional writes, so these rules keep nodes from undoing each other's changes:
//!
//! - A node creates a route only for its own prefix, and only if no other route inside the pod range overlaps it. The
//!   recipient of a block thus waits for the donor, and a removed node that still runs cannot take its routes back.
//! - It changes another member's route only if that member is removed or its interface is unavailable.
//! - It never changes a route that is not in the [`Ledger`].

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::ledger::{Ledger, RouteKey};
use crate::ownership::Ownership;
use crate::table::{Origin, Route, Table};

/// What a node wants in a table.
#[derive(Debug, Clone, Copy)]
pub struct Goal<'a> {
    /// The node's view of the mesh.
    pub ownership: &'a Ownership,
    /// The prefixes to route, the most important first.
    pub prefixes: &'a [IpNet],
    /// ID of the node's interface.
    pub interface: &'a str,
    /// The numbers of IPv4 and of IPv6 routes at which the table counts as full. EC2 has a quota for each.
    pub max_routes: [usize; 2],
    /// How long a removed member's blackhole is left to the new owner of its addresses.
    pub grace: Duration,
    /// When the table was read.
    pub now: Instant,
}

/// One request to EC2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change {
    /// The operation.
    pub action: Action,
    /// The route's destination.
    pub destination: IpNet,
}

/// An operation on a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Add a route to this node.
    Create,
    /// Point an existing route to this node.
    Replace,
    /// Remove a route.
    Delete,
}

impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self.action {
            Action::Create => "create",
            Action::Replace => "replace",
            Action::Delete => "delete",
        };
        write!(formatter, "{verb} {}", self.destination)
    }
}

/// EC2's answer to a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It took effect.
    Done,
    /// The table has reached its quota.
    Full,
    /// It was rejected for another reason.
    Rejected,
}

/// The state of one of this node's prefixes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrefixState<'a> {
    /// It is routed to this node.
    Installed,
    /// It is routed to this node, but this more specific route diverts a part of it.
    Shadowed(&'a Route),
    /// It has no route, because this one overlaps it.
    Blocked(&'a Route),
    /// It has no route, because the table is full.
    OverQuota,
    /// It has no route, because EC2 rejected the change.
    Rejected,
}

/// A copy of a table that follows the changes made to it.
#[derive(Debug)]
pub struct Plan<'a> {
    goal: Goal<'a>,
    table: Table,
    /// By [`family`].
    limits: [usize; 2],
    rejected: BTreeSet<IpNet>,
}

impl<'a> Plan<'a> {
    /// Starts from a table that the ledger has observed.
    #[must_use]
    pub fn new(goal: Goal<'a>, table: Table) -> Self {
        Self { goal, table, limits: goal.max_routes, rejected: BTreeSet::new() }
    }

    /// Makes no change to this destination.
    pub fn skip(&mut self, destination: IpNet) {
        self.rejected.insert(destination);
    }

    /// [`Goal::max_routes`], lowered to any quota that EC2 has reported.
    #[must_use]
    pub const fn limits(&self) -> [usize; 2] {
        self.limits
    }

    /// The next change. New routes come first, so that addresses that stay on this node are never without one.
    #[must_use]
    pub fn next_change(&self, ledger: &Ledger) -> Option<Change> {
        let is_open = |destination: &IpNet| !self.rejected.contains(destination);
        let addition =
            self.goal.prefixes.iter().copied().filter(is_open).find_map(|prefix| self.addition(ledger, prefix));
        addition.or_else(|| {
            let mut routes = self.table.routes.iter().filter(|route| is_open(&route.destination));
            let route = routes.find(|route| self.is_obsolete(ledger, route))?;
            Some(Change { action: Action::Delete, destination: route.destination })
        })
    }

    /// Records the route that a change is about to create.
    pub fn prepare(&self, ledger: &mut Ledger, change: Change) {
        if change.action != Action::Delete {
            ledger.insert(RouteKey::of(&self.table, &self.own_route(change.destination)), self.goal.ownership.me);
        }
    }

    /// Takes account of EC2's answer.
    pub fn complete(&mut self, ledger: &mut Ledger, change: Change, outcome: Outcome) {
        let destination = change.destination;
        match outcome {
            Outcome::Full if change.action == Action::Create => {
                self.limits[family(destination)] = self.used(destination);
                ledger.remove(&RouteKey::of(&self.table, &self.own_route(destination)));
            }
            Outcome::Full | Outcome::Rejected => self.skip(destination),
            Outcome::Done => {
                let is_changed = |route: &Route| route.destination == destination && route.origin == Origin::Static;
                if let Some(index) = self.table.routes.iter().position(is_changed) {
                    let old = self.table.routes.remove(index);
                    ledger.remove(&RouteKey::of(&self.table, &old));
                }
                if change.action != Action::Delete {
                    self.table.routes.push(self.own_route(destination));
                }
            }
        }
    }

    /// The state of a prefix once no change is left.
    #[must_use]
    pub fn state(&self, ledger: &Ledger, prefix: IpNet) -> PrefixState<'_> {
        let mut conflicts = self.conflicts(ledger, prefix);
        if self.is_installed(prefix) {
            let inner = conflicts.find(|route| route.destination.prefix_len() > prefix.prefix_len());
            return inner.map_or(PrefixState::Installed, PrefixState::Shadowed);
        }
        match conflicts.next() {
            Some(route) => PrefixState::Blocked(route),
            None if self.room(prefix) > 0 || self.rejected.contains(&prefix) => PrefixState::Rejected,
            None => PrefixState::OverQuota,
        }
    }

    fn addition(&self, ledger: &Ledger, prefix: IpNet) -> Option<Change> {
        if self.is_installed(prefix) || self.conflicts(ledger, prefix).next().is_some() {
            return None;
        }
        if self.table.routes.iter().any(|route| route.destination == prefix && self.is_reclaimable(ledger, route)) {
            return Some(Change { action: Action::Replace, destination: prefix });
        }
        (self.room(prefix) > 0).then_some(Change { action: Action::Create, destination: prefix })
    }

    fn is_obsolete(&self, ledger: &Ledger, route: &Route) -> bool {
        if ledger.owner(&self.table, route).is_none() {
            return false;
        }
        if route.target != self.goal.interface {
            let abandoned = ledger.abandoned_for(&RouteKey::of(&self.table, route), self.goal.now);
            return self.is_reclaimable(ledger, route) || abandoned.is_some_and(|time| time >= self.goal.grace);
        }
        match self.goal.prefixes.iter().find(|prefix| prefix.contains(&route.destination)) {
            None => true,
            Some(prefix) if *prefix == route.destination => false,
            // A route for a part of the prefix stays until the whole has one, or needs just this route's slot.
            Some(&prefix) => {
                let needs_slot = self.used(prefix) == self.limits[family(prefix)]
                    && self.state(ledger, prefix) == PrefixState::OverQuota;
                self.is_installed(prefix) || needs_slot
            }
        }
    }

    /// Whether a route leads to an earlier interface of this node, or takes this node's addresses to a member that is
    /// removed or whose interface is unavailable.
    fn is_reclaimable(&self, ledger: &Ledger, route: &Route) -> bool {
        let Goal { ownership, prefixes, interface, .. } = self.goal;
        let is_needed = || prefixes.iter().any(|prefix| overlap(*prefix, route.destination));
        let is_gone = |peer| route.is_blackhole || !ownership.nodes.contains_key(&peer);
        route.target != interface
            && ledger
                .owner(&self.table, route)
                .is_some_and(|peer| peer == ownership.me || (is_gone(peer) && is_needed()))
    }

    /// The routes to other targets that a route for `prefix` would compete with. One for the whole pod range or more,
    /// such as the default route, is meant to be overridden.
    fn conflicts<'s>(&'s self, ledger: &Ledger, prefix: IpNet) -> impl Iterator<Item = &'s Route> {
        let ranges = &self.goal.ownership.ranges;
        self.table.routes.iter().filter(move |route| {
            overlap(prefix, route.destination)
                && route.target != self.goal.interface
                && (route.origin == Origin::Local || !ranges.iter().any(|range| route.destination.contains(range)))
                && !self.is_reclaimable(ledger, route)
        })
    }

    fn is_installed(&self, prefix: IpNet) -> bool {
        self.table.routes.iter().any(|route| route.destination == prefix && route.target == self.goal.interface)
    }

    fn used(&self, like: IpNet) -> usize {
        let counts = |route: &&Route| route.origin != Origin::Propagated && family(route.destination) == family(like);
        self.table.routes.iter().filter(counts).count()
    }

    fn room(&self, like: IpNet) -> usize {
        self.limits[family(like)].saturating_sub(self.used(like))
    }

    fn own_route(&self, destination: IpNet) -> Route {
        Route { destination, target: self.goal.interface.to_owned(), origin: Origin::Static, is_blackhole: false }
    }
}

fn family(prefix: IpNet) -> usize {
    usize::from(prefix.addr().is_ipv6())
}

fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}
