//! The record of which routes belong to the mesh.
//!
//! EC2 routes have no tags. A route is the mesh's if this node created it, or once saw that its destination was exactly
//! a member's prefix and its target that member's interface. So is another member's route for a part of its prefix while
//! the whole has none, which that member keeps from before its prefix grew. A route stops being the mesh's when its target
//! changes. The record outlives the member and its interface, so that their routes can be told from an operator's.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use crate::ownership::{Node, Ownership};
use crate::table::{Interface, Origin, Route, Table};

/// How long a missing route is remembered, because EC2's reads can lag behind its writes.
const CONSISTENCY_WINDOW: Duration = Duration::from_secs(300);

/// Identifies a route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RouteKey {
    /// ID of the route table.
    pub table: String,
    /// The destination.
    pub destination: IpNet,
    /// ID of the target.
    pub interface: String,
}

impl RouteKey {
    /// The key of a route in `table`.
    #[must_use]
    pub fn of(table: &Table, route: &Route) -> Self {
        Self { table: table.id.clone(), destination: route.destination, interface: route.target.clone() }
    }
}

#[derive(Debug, Clone)]
struct Entry {
    peer: PeerId,
    /// Since when EC2 has not listed the route.
    missing_since: Option<Instant>,
    /// Since when it has been a blackhole of a removed member.
    abandoned_since: Option<Instant>,
}

/// The mesh's routes and their members.
#[derive(Debug, Clone, Default)]
pub struct Ledger(BTreeMap<RouteKey, Entry>);

impl Ledger {
    /// Records a route. This must be durable before the route is created.
    pub fn insert(&mut self, key: RouteKey, peer: PeerId) {
        self.0.insert(key, Entry { peer, missing_since: None, abandoned_since: None });
    }

    /// Forgets a deleted or replaced route, so that an outdated read cannot lead to a second change.
    pub fn remove(&mut self, key: &RouteKey) {
        self.0.remove(key);
    }

    /// All routes and their members.
    pub fn routes(&self) -> impl Iterator<Item = (&RouteKey, PeerId)> {
        self.0.iter().map(|(key, entry)| (key, entry.peer))
    }

    /// The member that a route belongs to, or `None` for a foreign route.
    #[must_use]
    pub fn owner(&self, table: &Table, route: &Route) -> Option<PeerId> {
        self.0.get(&RouteKey::of(table, route)).filter(|_| route.origin == Origin::Static).map(|entry| entry.peer)
    }

    /// For how long a route has been a blackhole of a removed member.
    #[must_use]
    pub fn abandoned_for(&self, key: &RouteKey, now: Instant) -> Option<Duration> {
        self.0.get(key)?.abandoned_since.map(|since| now.saturating_duration_since(since))
    }

    /// The interfaces whose addresses [`Self::observe`] needs.
    #[must_use]
    pub fn unidentified(&self, table: &Table, ownership: &Ownership) -> BTreeSet<String> {
        self.candidates(table, ownership).map(|(route, ..)| route.target.clone()).collect()
    }

    /// Records the members' routes in a table that was just read, and forgets those that have disappeared.
    pub fn observe(&mut self, table: &Table, ownership: &Ownership, own: &str, others: &[Interface], now: Instant) {
        let is_on = |target: &str, peer: PeerId, node: &Node| {
            if peer == ownership.me {
                return target == own;
            }
            let addresses = others.iter().filter(|other| other.id == target).flat_map(|other| &other.addresses);
            target != own && addresses.into_iter().any(|address| node.addresses.contains(address))
        };
        let recognised =
            self.candidates(table, ownership).filter(|(route, peer, node)| is_on(&route.target, *peer, node));
        let recognised: Vec<_> = recognised.map(|(route, peer, _)| (RouteKey::of(table, route), peer)).collect();
        recognised.into_iter().for_each(|(key, peer)| self.insert(key, peer));

        let listed: BTreeMap<_, _> = table.routes.iter().map(|route| (RouteKey::of(table, route), route)).collect();
        self.0.retain(|key, entry| {
            if key.table != table.id {
                return true;
            }
            let route = listed.get(key);
            let is_abandoned =
                route.is_some_and(|route| route.is_blackhole) && !ownership.nodes.contains_key(&entry.peer);
            entry.abandoned_since = is_abandoned.then(|| entry.abandoned_since.unwrap_or(now));
            entry.missing_since = route.is_none().then(|| entry.missing_since.unwrap_or(now));
            entry.missing_since.is_none_or(|since| now.saturating_duration_since(since) < CONSISTENCY_WINDOW)
        });
    }

    /// Forgets all routes of a table.
    pub fn forget_table(&mut self, id: &str) {
        self.0.retain(|key, _| key.table != id);
    }

    /// The routes to an interface that may be a member's by their destination, but are not recorded as its own.
    fn candidates<'a>(
        &self,
        table: &'a Table,
        ownership: &'a Ownership,
    ) -> impl Iterator<Item = (&'a Route, PeerId, &'a Node)> {
        let nodes = ownership.nodes.iter();
        let owners: BTreeMap<_, _> =
            nodes.flat_map(|(peer, node)| node.prefixes.iter().map(move |prefix| (*prefix, (*peer, node)))).collect();
        let routes =
            table.routes.iter().filter(|route| route.origin == Origin::Static && route.target.starts_with("eni-"));
        routes.filter_map(move |route| {
            let mut enclosing = std::iter::successors(Some(route.destination), IpNet::supernet);
            let (prefix, (peer, node)) = enclosing.find_map(|prefix| Some((prefix, *owners.get(&prefix)?)))?;
            let is_whole = |other: &Route| other.destination == prefix && other.target == route.target;
            // A route for one address is what an operator would add.
            let is_single = route.destination.prefix_len() == route.destination.max_prefix_len();
            if prefix != route.destination && (is_single || peer == ownership.me || table.routes.iter().any(is_whole)) {
                return None;
            }
            (self.owner(table, route) != Some(peer)).then_some((route, peer, node))
        })
    }
}
