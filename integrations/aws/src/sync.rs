//! One synchronisation: reads the tables, finds the interfaces and executes a plan for each table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::ec2::{Ec2, Kind};
use crate::error::Error;
use crate::flags::Flags;
use crate::ownership::Ownership;
use crate::plan::{Action, Goal, Outcome, Plan, PrefixState};
use crate::report::Summary;
use crate::state::State;
use crate::table::{Interface, Origin, Route, Table};

/// Changes are unconditional, so a longer run of them stops to read the tables and the ownership again.
const MAX_READ_AGE: Duration = Duration::from_secs(10);

/// A table that was full is tried again after this many intervals, or as soon as it has fewer routes.
const QUOTA_INTERVALS: u32 = 5;

/// What EC2's answers mean for later synchronisations. Each entry has the time at which it expires.
#[derive(Debug, Default)]
pub(crate) struct Cooldowns {
    /// The quotas that tables have reached.
    quotas: BTreeMap<String, ([usize; 2], Instant)>,
    /// Routes that may have been deleted or replaced. An outdated read could hide that they are another node's by now.
    uncertain: BTreeMap<(String, IpNet), Instant>,
}

/// The inputs and the result of one synchronisation.
pub(crate) struct Pass<'a> {
    pub(crate) flags: &'a Flags,
    pub(crate) ownership: &'a Ownership,
    /// False if all of this node's routes are to be removed.
    pub(crate) wants_routes: bool,
    pub(crate) interval: Duration,
    pub(crate) cooldowns: &'a mut Cooldowns,
    pub(crate) ec2: &'a mut Ec2,
    pub(crate) state: &'a mut State,
    pub(crate) summary: &'a mut Summary,
}

impl Pass<'_> {
    /// An error of one table goes to the summary, and does not affect the others.
    pub(crate) async fn run(&mut self) -> Result<(), Error> {
        let tables = self.read_tables().await?;
        let now = Instant::now();
        self.cooldowns.quotas.retain(|_, (_, until)| now < *until);
        self.cooldowns.uncertain.retain(|_, until| now < *until);
        let (flags, ownership) = (self.flags, self.ownership);
        let configured: Vec<_> = tables.iter().filter(|table| flags.route_table.contains(&table.id)).collect();
        if tables.is_empty() || (configured.is_empty() && self.wants_routes) {
            return self.state.save();
        }
        let known = flags.interface.clone().or_else(|| self.state.interface.clone());
        let (interface, vpc, prefixes) = match known {
            // Removal must also work for an interface that no longer exists.
            Some(id) if !self.wants_routes => (id, None, Vec::new()),
            _ => {
                let own = self.own_interface(&configured).await?;
                let prefixes = if self.wants_routes { self.prefixes_for(&own, &configured) } else { Vec::new() };
                (own.id, Some(own.vpc), prefixes)
            }
        };
        let unidentified = tables.iter().flat_map(|table| self.state.ledger.unidentified(table, ownership));
        let unidentified = Vec::from_iter(unidentified.filter(|id| *id != interface).collect::<BTreeSet<_>>());
        let others = self.ec2.interfaces("network-interface-id", &unidentified).await?;
        (self.state.peer, self.state.interface) = (Some(ownership.me), Some(interface.clone()));
        self.summary.interface.clone_from(&interface);

        for table in tables {
            let id = table.id.clone();
            let is_configured = flags.route_table.contains(&id);
            if is_configured && self.wants_routes && vpc.as_ref() != Some(&table.vpc) {
                self.summary.fail(&Error::OtherVpc(id));
                continue;
            }
            self.state.ledger.observe(&table, ownership, &interface, &others, now);
            let own_limit = flags.max_routes.map_or(usize::MAX, usize::from);
            let goal = Goal {
                ownership,
                prefixes: if is_configured { &prefixes } else { &[] },
                interface: &interface,
                max_routes: self.cooldowns.quotas.get(&id).map_or([own_limit; 2], |(limits, _)| *limits),
                // A node that is being turned off leaves other members' routes to the rest.
                grace: if is_configured && self.wants_routes { self.interval } else { Duration::MAX },
                now,
            };
            if let Err(error) = self.execute(goal, table).await {
                self.summary.fail(&error);
            }
            if !is_configured && !self.state.own_routes().any(|key| key.table == id) {
                self.state.ledger.forget_table(&id);
            }
        }
        self.state.save()
    }

    /// Reads the configured tables, and those that were configured earlier and may still have this node's routes.
    async fn read_tables(&mut self) -> Result<Vec<Table>, Error> {
        let recorded = self.state.ledger.routes().map(|(key, _)| &key.table);
        let ids = Vec::from_iter(recorded.chain(&self.flags.route_table).cloned().collect::<BTreeSet<_>>());
        let mut tables = self.ec2.tables(&ids).await?;
        tables.retain(|table| ids.contains(&table.id));
        let is_missing = |id: &&String| !tables.iter().any(|table| table.id == **id);
        let missing: Vec<_> = ids.iter().filter(is_missing).collect();
        // If all are missing, the region or account may be wrong, and the routes may still exist.
        if !tables.is_empty() {
            missing.iter().for_each(|id| self.state.ledger.forget_table(id));
        }
        for id in missing {
            if self.flags.route_table.contains(id) || (tables.is_empty() && self.flags.route_table.is_empty()) {
                self.summary.fail(&Error::NoTable(id.clone()));
            }
        }
        Ok(tables)
    }

    /// The configured interface, or the one in the tables' VPC with an underlay address of this host.
    async fn own_interface(&mut self, tables: &[&Table]) -> Result<Interface, Error> {
        let is_local = |address: &IpAddr| UdpSocket::bind((*address, 0)).is_ok();
        if let Some(id) = &self.flags.interface {
            let found = self.ec2.interfaces("network-interface-id", std::slice::from_ref(id)).await?;
            return match found.into_iter().find(|found| found.id == *id) {
                Some(found) if found.addresses.iter().any(is_local) => Ok(found),
                Some(_) => Err(Error::OtherInterface(id.clone())),
                None => Err(Error::NoInterface(format!("the ID {id}"))),
            };
        }
        // A node also advertises the addresses of NAT devices, whose interfaces must not be chosen.
        let mut addresses = self.ownership.own_addresses().to_vec();
        addresses.retain(|address| self.flags.selects(address) && is_local(address));
        for (filter, is_ipv4) in [("addresses.private-ip-address", true), ("ipv6-addresses.ipv6-address", false)] {
            let values = addresses.iter().filter(|address| address.is_ipv4() == is_ipv4).map(IpAddr::to_string);
            let mut found = self.ec2.interfaces(filter, &values.collect::<Vec<_>>()).await?;
            found.retain(|found| tables.iter().any(|table| table.vpc == found.vpc));
            let position = |found: &Interface| (found.device_index.unwrap_or(u32::MAX), found.id.clone());
            if let Some(first) = found.into_iter().min_by_key(position) {
                return Ok(first);
            }
        }
        Err(Error::NoInterface(format!("one of this node's addresses {addresses:?}")))
    }

    /// The prefixes that the interface can receive. Reports what keeps it from receiving others.
    fn prefixes_for(&mut self, interface: &Interface, tables: &[&Table]) -> Vec<IpNet> {
        let Interface { id, subnet, .. } = interface;
        if tables.iter().flat_map(|table| &table.routes).any(|route| route.is_blackhole && route.target == *id) {
            self.summary.delays.push(format!("the routes to {id} are blackholes; attach it, or correct --interface"));
        }
        if !tables.iter().any(|table| table.is_main || table.subnets.contains(subnet)) {
            self.summary.notes.push(format!(
                "this node reaches other subnets only through the overlay; add the table of {subnet} to --route-table"
            ));
        }
        if interface.source_dest_check {
            self.summary.problems.push(format!(
                "the VPC drops pod packets because {id} has the source/destination check enabled; run `aws ec2 \
                 modify-network-interface-attribute --network-interface-id {id} --no-source-dest-check`"
            ));
        }
        let has_family =
            |prefix: &IpNet| interface.addresses.iter().any(|own| own.is_ipv4() == prefix.addr().is_ipv4());
        let (routable, others): (Vec<IpNet>, Vec<IpNet>) =
            self.ownership.own_prefixes().iter().copied().partition(has_family);
        if let Some(prefix) = others.first() {
            let family = if prefix.addr().is_ipv4() { "IPv4" } else { "IPv6" };
            self.summary.notes.push(format!("{family} stays on the overlay because {id} has no {family} address"));
        }
        routable
    }

    async fn execute(&mut self, goal: Goal<'_>, table: Table) -> Result<(), Error> {
        let id = table.id.clone();
        let mut plan = Plan::new(goal, table);
        for (_, destination) in self.cooldowns.uncertain.keys().filter(|(table, _)| *table == id) {
            plan.skip(*destination);
            self.summary.delays.push(format!(
                "EC2 did not confirm a change of {destination} in {id}; check that this node can reach the EC2 API"
            ));
        }
        let result = self.apply(&mut plan, goal, &id).await;
        if plan.limits() != goal.max_routes {
            self.cooldowns.quotas.insert(id.clone(), (plan.limits(), goal.now + self.interval * QUOTA_INTERVALS));
        }
        let mut over_quota = 0;
        for &prefix in goal.prefixes {
            let state = plan.state(&self.state.ledger, prefix);
            self.summary.count(state);
            match state {
                PrefixState::Blocked(route) | PrefixState::Shadowed(route) => {
                    self.summary.delays.push(conflict(&id, prefix, route));
                }
                PrefixState::OverQuota => over_quota += 1,
                PrefixState::Installed | PrefixState::Rejected => {}
            }
        }
        if over_quota > 0 {
            self.summary.notes.push(format!(
                "{id} is full, so {over_quota} of this node's prefixes stay on the overlay; raise --max-routes or the \
                 quota of routes per route table"
            ));
        }
        result
    }

    async fn apply(&mut self, plan: &mut Plan<'_>, goal: Goal<'_>, table: &str) -> Result<(), Error> {
        while let Some(change) = plan.next_change(&self.state.ledger) {
            let has_progressed = !self.summary.changes.is_empty();
            if !self.flags.dry_run
                && goal.now.elapsed() > MAX_READ_AGE
                && (has_progressed || change.action != Action::Create)
            {
                if !has_progressed {
                    self.summary
                        .delays
                        .push(format!("EC2 answers too slowly to {change} in {table}; raise --interval"));
                }
                self.summary.is_partial = has_progressed;
                break;
            }
            plan.prepare(&mut self.state.ledger, change);
            self.state.save()?;
            let result = if self.flags.dry_run { Ok(()) } else { self.ec2.change(table, change, goal.interface).await };
            let outcome = match result {
                Ok(()) => Outcome::Done,
                Err(error) => match error.kind {
                    Kind::RouteMissing if change.action == Action::Delete => Outcome::Done,
                    Kind::RouteLimit => Outcome::Full,
                    Kind::RouteExists | Kind::RouteMissing | Kind::Rejected => {
                        self.summary.delays.push(format!("cannot {change} in {table}: {error}"));
                        Outcome::Rejected
                    }
                    Kind::Unavailable if change.action != Action::Create => {
                        let route = (table.to_owned(), change.destination);
                        self.cooldowns.uncertain.insert(route, Instant::now() + self.interval);
                        return Err(error.into());
                    }
                    _ => return Err(error.into()),
                },
            };
            plan.complete(&mut self.state.ledger, change, outcome);
            if outcome == Outcome::Done {
                let target =
                    if change.action == Action::Delete { String::new() } else { format!(" via {}", goal.interface) };
                let line = format!("{table}: {change}{target}");
                if !self.flags.dry_run {
                    tracing::info!("{line}");
                }
                self.summary.changes.push(line);
            }
        }
        Ok(())
    }
}

fn conflict(table: &str, prefix: IpNet, route: &Route) -> String {
    let Route { destination, target, origin, .. } = route;
    let remedy = match origin {
        Origin::Local => "choose a pod range outside the VPC's addresses",
        Origin::Propagated => "stop advertising that route to the VPC",
        Origin::Static if target.starts_with("eni-") => {
            "if that is a member's interface, check its mesh-aws and its link to the mesh; otherwise delete the route"
        }
        Origin::Static => "delete that route, or choose another pod range",
    };
    format!("{prefix} conflicts with the route {destination} via {target} in {table}; {remedy}")
}
