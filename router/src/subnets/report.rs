//! Subnet routes in the API and in status reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_api::fault::{Fault, code};
use meshwork_api::model::{API_VERSION, AdvertiserState, RouteAdvertiser, RouteState, SubnetRoute, SubnetRoutes};
use meshwork_tunnel::{PathState, PathStatus};
use meshwork_wire::PeerId;

use super::gateway::Reaches;
use super::plan::{self, Exclusion, ExclusionKind, Plan, Rejection};
use super::reach::Reach;
use super::selection::Selection;
use super::sites::SiteNames;
use super::{Advertised, advertiser};
use crate::config::SubnetSettings;
use crate::datapath::prefixes::{intersects, subtract};
use crate::membership::Mesh;

/// Maximum reasons of each kind in `status`.
const MAX_FAULTS: usize = 4;

/// The state that is reported.
pub(super) struct Snapshot<'a> {
    pub(super) mesh: &'a Mesh,
    pub(super) settings: &'a SubnetSettings,
    pub(super) exclusions: &'a [Exclusion],
    pub(super) plan: &'a Plan,
    pub(super) advertisements: &'a Advertised,
    pub(super) sites: &'a SiteNames,
    pub(super) reaches: Option<&'a Reaches>,
    pub(super) selection: &'a Selection,
    pub(super) up: &'a BTreeSet<PeerId>,
    pub(super) refused_hosts: &'a [(PeerId, IpAddr)],
}

impl Snapshot<'_> {
    pub(super) fn routes(&self, problems: Vec<String>, failovers: u64) -> SubnetRoutes {
        let mut routes = BTreeMap::<IpNet, Vec<RouteAdvertiser>>::new();
        let mut add = |prefix: IpNet, peer: PeerId, (state, reason): (AdvertiserState, String)| {
            let keeps_source = match state {
                AdvertiserState::Local => self.settings.route_keep_source,
                _ => self.advertisements.get(&peer).is_some_and(|it| it.advertisement.keeps_source),
            };
            let (cluster, peer) = (self.mesh.cluster_of(peer).to_owned(), self.mesh.peer_name(peer));
            routes.entry(prefix).or_default().push(RouteAdvertiser { peer, cluster, state, keeps_source, reason });
        };
        for prefix in BTreeSet::from_iter(&self.settings.advertise_route) {
            let outage = self.reach(*prefix).and_then(|reach| reach.outage.as_ref());
            let reason = outage.map(|(part, cause)| format!("{part} is unreachable: {cause}"));
            add(*prefix, self.mesh.me(), (AdvertiserState::Local, reason.unwrap_or_default()));
        }
        for (prefix, peers) in &self.plan.routes {
            peers.iter().for_each(|peer| add(*prefix, *peer, self.state_of(*prefix, *peer)));
        }
        for ((prefix, peer), rejection) in &self.plan.rejected {
            let is_own = self.settings.advertise_route.contains(prefix);
            let reason = if is_own { "this node advertises the route too".to_owned() } else { rejection.to_string() };
            add(*prefix, *peer, (AdvertiserState::Unused, reason));
        }
        let route = |(prefix, advertisers): (IpNet, Vec<RouteAdvertiser>)| {
            let active = self.selection.active().get(&prefix);
            let state = match active {
                Some(peer) if self.up.contains(peer) && !self.has_withdrawn(prefix, *peer) => RouteState::Up,
                Some(_) => RouteState::Down,
                None if self.reach(prefix).is_some_and(|reach| reach.is_withdrawn) => RouteState::Down,
                None if self.settings.advertise_route.contains(&prefix) => RouteState::Advertised,
                None => RouteState::Unused,
            };
            SubnetRoute { prefix, state, active: active.map(|peer| self.mesh.peer_name(*peer)), advertisers }
        };
        let accepted = self.settings.accept_route.iter().map(ToString::to_string).collect();
        SubnetRoutes {
            api: API_VERSION,
            accepted,
            routes: routes.into_iter().map(route).collect(),
            problems,
            failovers,
        }
    }

    fn reach(&self, prefix: IpNet) -> Option<&Reach> {
        self.reaches?.get(&prefix)
    }

    fn has_withdrawn(&self, route: IpNet, peer: PeerId) -> bool {
        self.advertisements.get(&peer).is_some_and(|published| published.has_withdrawn(route))
    }

    fn state_of(&self, prefix: IpNet, peer: PeerId) -> (AdvertiserState, String) {
        let is_monitored = self.selection.monitored().contains(&peer);
        let responds = if is_monitored { self.up.contains(&peer) } else { self.mesh.is_alive(peer) };
        let active = self.selection.active().get(&prefix);
        if !responds {
            (AdvertiserState::Unreachable, "it does not respond; see `meshctl peer paths`".to_owned())
        } else if self.has_withdrawn(prefix, peer) {
            (AdvertiserState::Unreachable, "it has withdrawn the route; see `meshctl status` there".to_owned())
        } else if active.is_some_and(|active| self.sites.differ(*active, peer)) {
            (AdvertiserState::Unused, "it is at another site than the active advertiser".to_owned())
        } else if active == Some(&peer) {
            (AdvertiserState::Active, String::new())
        } else {
            (AdvertiserState::Standby, String::new())
        }
    }

    pub(super) fn faults(&self, paths: &[PathStatus]) -> Vec<Fault> {
        let mut faults = Vec::from_iter(self.outages().take(MAX_FAULTS));
        faults.extend(self.missing().take(MAX_FAULTS));
        faults.extend(self.down().take(MAX_FAULTS));
        faults.extend(self.unpaired().take(MAX_FAULTS));
        faults.extend(self.own_overlaps().take(MAX_FAULTS));
        faults.extend(self.excluded().take(MAX_FAULTS));
        faults.extend(self.plan.nested().take(MAX_FAULTS).map(|(inner, outer)| {
            let cause = format!(
                "subnet route {inner} overlaps {outer}, which has other advertisers, so the longer prefix wins"
            );
            Fault::new(code::ROUTE_OVERLAP, cause).with_remedy(
                "advertise identical or disjoint prefixes, or name the advertisers with --accept-route CIDR@NODE",
            )
        }));
        faults.extend(self.endpoints(paths).take(MAX_FAULTS));
        faults.extend(self.refused_hosts.iter().take(MAX_FAULTS).map(|(peer, address)| {
            let cause = format!(
                "the host address {address} of {} is in a range that is accepted only from other nodes, so its \
                 packets from that address are dropped",
                self.mesh.label(*peer)
            );
            Fault::new(code::ROUTE_OVERLAP, cause)
                .with_remedy("narrow --accept-route, or accept the range from that node too")
        }));
        let too_many = self.plan.rejected.values().find(|rejection| matches!(rejection, Rejection::TooMany(_)));
        faults.extend(
            too_many.map(|rejection| {
                Fault::new(code::TOO_MANY_ROUTES, format!("some subnet routes are unused: {rejection}"))
            }),
        );
        faults
    }

    /// Accepted ranges in which nothing is advertised.
    fn missing(&self) -> impl Iterator<Item = Fault> {
        let mut advertised = self.plan.accepted();
        advertised.extend(&self.settings.advertise_route);
        let ranges = BTreeSet::from_iter(self.settings.accept_route.iter().map(|rule| rule.range));
        ranges.into_iter().filter(move |range| !advertised.iter().any(|net| intersects(*range, *net))).map(|range| {
            let cause = format!("the accepted range {range} is unreachable: no accepted member advertises it");
            Fault::new(code::ACCEPTED_ROUTE_DOWN, cause)
                .with_remedy("start one with --advertise-route, or remove the range from --accept-route")
        })
    }

    fn down(&self) -> impl Iterator<Item = Fault> {
        self.selection.active().iter().filter_map(|(prefix, peer)| {
            let (cause, remedy) = match self.up.contains(peer) {
                false => ("does not respond and no standby does", "restore it"),
                true if self.has_withdrawn(*prefix, *peer) => {
                    ("has lost its link to that network, and no standby has one", "see `meshctl status` there")
                }
                true => return None,
            };
            let name = self.mesh.label(*peer);
            Some(
                Fault::new(code::ACCEPTED_ROUTE_DOWN, format!("subnet route {prefix} is down: {name} {cause}"))
                    .with_remedy(format!("{remedy}, or advertise the route on another node")),
            )
        })
    }

    /// This node's own networks that it cannot reach.
    fn outages(&self) -> impl Iterator<Item = Fault> {
        self.reaches.into_iter().flatten().filter_map(|(prefix, reach)| {
            let (part, cause) = reach.outage.as_ref()?;
            let state = if reach.is_withdrawn { "is withdrawn" } else { "is partly down" };
            let cause = format!("the advertised route {prefix} {state}: {cause}, so packets to {part} are dropped");
            Some(Fault::new(code::ADVERTISED_ROUTE_DOWN, cause).with_remedy(format!(
                "restore the link or route, or if the network has moved, run `ip route add {part} via ROUTER` or \
                 change --advertise-route"
            )))
        })
    }

    /// This node's own networks that have only the default route.
    pub(super) fn warnings(&self) -> Vec<String> {
        let warning = |(prefix, reach): (&IpNet, &Reach)| {
            let uplink = reach.assumed_exit.as_ref()?;
            Some(format!(
                "the advertised route {prefix} has no route of its own, so its packets leave unencrypted by the default route \
                 on {uplink}; connect that network, or if it is behind that router, run `ip route add {prefix} via ROUTER`"
            ))
        };
        self.reaches.into_iter().flatten().filter_map(warning).take(MAX_FAULTS).collect()
    }

    /// Routes whose advertisers may lead to different networks.
    fn unpaired(&self) -> impl Iterator<Item = Fault> {
        self.plan.routes.iter().filter_map(|(route, peers)| {
            let pair @ [one, other] = self.sites.unpaired(peers)?;
            let [first, second] = pair.map(|peer| self.mesh.label(peer));
            let choose = format!("choose one with --accept-route {route}@NODE");
            if self.sites.differ(one, other) {
                let [here, there] = pair.map(|peer| self.sites.0.get(&peer).map_or("", String::as_str));
                let cause = format!(
                    "subnet route {route} is advertised by two sites, {here:?} ({first}) and {there:?} ({second}), \
                     and only one is reachable"
                );
                return Some(
                    Fault::new(code::ROUTE_AMBIGUOUS, cause)
                        .with_remedy(format!("{choose}, or renumber one of the networks")),
                );
            }
            let advertisers = peers.iter().map(|peer| advertiser(self.mesh, *peer));
            (!plan::names_pair(&self.settings.accept_route, *route, advertisers)).then(|| {
                let cause = format!(
                    "subnet route {route} is advertised by {first} and {second}, which are not declared a pair, so a \
                     failover may lead its addresses to other machines"
                );
                Fault::new(code::ROUTE_AMBIGUOUS, cause).with_remedy(format!(
                    "if both reach the same network, give them the same --route-site; otherwise {choose}"
                ))
            })
        })
    }

    /// This node's advertisements that overlap the mesh's ranges.
    fn own_overlaps(&self) -> impl Iterator<Item = Fault> {
        self.settings.advertise_route.iter().filter_map(|prefix| {
            let mut ranges =
                self.exclusions.iter().filter(|it| matches!(it.kind, ExclusionKind::Pods | ExclusionKind::Services));
            let range = ranges.find(|range| intersects(range.prefix, *prefix))?;
            let cause = format!("the advertised route {prefix} overlaps {range}, whose addresses are not forwarded");
            Some(Fault::new(code::ROUTE_OVERLAP, cause).with_remedy("narrow --advertise-route"))
        })
    }

    fn excluded(&self) -> impl Iterator<Item = Fault> {
        self.plan.accepted().into_iter().filter_map(|route| {
            let exclusion = plan::overlap(self.exclusions, route)?;
            let cause = format!("subnet route {route} overlaps {exclusion}, whose addresses do not use the route");
            Some(
                Fault::new(code::ROUTE_OVERLAP, cause)
                    .with_remedy("narrow --accept-route, or renumber one of the networks"),
            )
        })
    }

    /// Only endpoints in use count, because an advertiser normally also publishes its address inside the subnet.
    fn endpoints(&self, paths: &[PathStatus]) -> impl Iterator<Item = Fault> {
        let holes = plan::prefixes(self.exclusions);
        let direct = paths.iter().filter(|path| path.state == PathState::Established && path.via.is_empty());
        direct.filter_map(move |path| {
            let address = path.endpoint?.ip().to_canonical();
            let rule = self.settings.accept_route.iter().find(|rule| rule.range.contains(&address))?;
            subtract(address.into(), &holes).first()?;
            let cause = format!(
                "the accepted range {} contains {address}, the endpoint of {}; only the mesh's own packets still go \
                 there directly",
                rule.range,
                self.mesh.label(path.peer)
            );
            Some(Fault::new(code::ROUTE_OVERLAP, cause).with_remedy("narrow --accept-route"))
        })
    }
}
