//! Reconciles our routes in one table of policy routing. Each feature decides when a route may be deleted.

use std::collections::BTreeSet;

use meshwork_sys::Result;
use meshwork_sys::netlink::{Netlink, Route, RouteFilter};

use super::ROUTE_PROTOCOL;
use super::reconcile::{Reconciled, RejectedRoute};
use super::underlay::has_ipv6;

const OURS: RouteFilter = RouteFilter { protocol: Some(ROUTE_PROTOCOL) };

/// One pass over a table. Deleting ends the pass, so a route never goes before its replacement exists.
pub(super) struct RouteTable<'a> {
    netlink: &'a mut Netlink,
    number: u32,
    /// What the change log calls these routes.
    kind: &'a str,
    pass: &'a mut Reconciled,
    present: BTreeSet<Route>,
}

impl<'a> RouteTable<'a> {
    pub(super) fn read(netlink: &'a mut Netlink, number: u32, kind: &'a str, pass: &'a mut Reconciled) -> Result<Self> {
        Ok(Self { present: BTreeSet::from_iter(netlink.routes_in(number, OURS)?), netlink, number, kind, pass })
    }

    pub(super) fn install(&mut self, route: &Route) -> Result<()> {
        if !self.present.contains(route) {
            self.netlink.replace_route_in(self.number, route)?;
            self.pass.changed.note(self.kind, route.destination);
        }
        Ok(())
    }

    /// Installs the routes of the families that the host has, and returns them. Failures are recorded in the pass.
    pub(super) fn install_all(&mut self, mut wanted: BTreeSet<Route>) -> BTreeSet<Route> {
        let has_ipv6 = has_ipv6();
        wanted.retain(|route| has_ipv6 || route.destination.addr().is_ipv4());
        for route in &wanted {
            if let Err(error) = self.install(route) {
                self.pass.refused.push(RejectedRoute { destination: route.destination, error });
            }
        }
        wanted
    }

    pub(super) fn delete_if(self, is_stale: impl Fn(&Route) -> bool) -> Result<()> {
        for route in self.present.iter().filter(|route| is_stale(route)) {
            self.netlink.delete_route_in(self.number, route)?;
            self.pass.changed.note(self.kind, route.destination);
        }
        Ok(())
    }
}

/// Deletes all our routes in a table.
pub(super) fn purge(netlink: &mut Netlink, table: u32) -> Result<()> {
    netlink.routes_in(table, OURS)?.iter().try_for_each(|route| netlink.delete_route_in(table, route))
}
