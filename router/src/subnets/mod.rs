//! Subnet routes: the networks behind members.
//!
//! A node publishes what it advertises, for as long as it reaches it ([`reach`]). Every other node decides by its own settings which advertisements to use ([`plan`])
//! and through which advertiser ([`selection`]). Failures are detected by the tunnel's probes, so failover does not depend
//! on gossip or on the size of the mesh.

mod events;
pub(crate) mod fuzzing;
mod gateway;
mod networks;
mod plan;
mod reach;
mod report;
mod selection;
mod sites;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::fault::{Fault, texts};
use meshwork_api::model::SubnetRoutes;
use meshwork_tunnel::{PathState, PathStatus};
use meshwork_wire::PeerId;
use meshwork_wire::host::HostRecord;
use meshwork_wire::record::{Store, StoreId};
use serde::{Deserialize, Serialize};

use self::events::RouteEvents;
use self::gateway::{Gateway, Reaches};
pub(crate) use self::networks::HostNetworks;
use self::plan::{Advertiser, Exclusion, ExclusionKind, Names, Plan};
use self::report::Snapshot;
use self::selection::{Health, Selection};
pub(crate) use self::sites::RouteSites;
use self::sites::{Site, SiteNames};
use crate::config::{MAX_ROUTE_ENTRIES, SubnetSettings};
use crate::datapath::kernel::subnet_traffic::{Exits, MeshPorts, SubnetTraffic};
use crate::datapath::prefixes::subtract_all;
use crate::membership::{Mesh, OwnedStore, StoreWriter};
use crate::services::addresses::{RANGE4, RANGE6};
use crate::support::runtime_files;

/// How often the advertisers' sessions are checked. The tunnel itself needs 2.5 s to detect a failure.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a restarted daemon waits for its previous advertisers, so that it does not break the connections through them.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);

/// Enough for the most routes that the settings allow.
const MAX_FILE_BYTES: usize = 1 << 20;

/// The gossip store of advertisements, with one entry per origin. Older releases relay it unread.
pub(crate) struct Advertisements;

impl Store for Advertisements {
    const ID: StoreId = StoreId(23);
    const NAME: &'static str = "subnet routes";
    type Key = ();
    type Value = Advertisement;
}

impl OwnedStore for Advertisements {
    type Writer = Subnets;
}

/// The networks that a node forwards to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Advertisement {
    pub(crate) prefixes: Vec<IpNet>,
    keeps_source: bool,
}

/// An advertiser's entries in both stores.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Published {
    advertisement: Advertisement,
    site: Site,
}

impl Published {
    fn of(mesh: &Mesh, node: PeerId) -> Option<Self> {
        let mut advertisement = mesh.gossip().get::<Advertisements>(node, &())?;
        advertisement.prefixes.truncate(MAX_ROUTE_ENTRIES);
        Some(Self { advertisement, site: Site::of(mesh, node) })
    }

    /// The advertised and the withdrawn prefixes.
    fn prefixes(&self) -> BTreeSet<&IpNet> {
        self.advertisement.prefixes.iter().chain(&self.site.prefixes).collect()
    }

    fn has_withdrawn(&self, route: IpNet) -> bool {
        !self.advertisement.prefixes.iter().any(|prefix| prefix.contains(&route))
    }
}

type Advertised = BTreeMap<PeerId, Published>;

pub(crate) struct Subnets {
    settings: SubnetSettings,
    ports: MeshPorts,
    networks: HostNetworks,
    /// The peers' advertisements. Empty unless this node accepts routes.
    advertisements: Advertised,
    sites: SiteNames,
    /// The state of this node's own networks, as last published.
    reaches: Option<Reaches>,
    /// A node without an overlay address, as at the end of a drain, has no routes to pods and so cannot forward.
    has_address: bool,
    exclusions: Vec<Exclusion>,
    plan: Plan,
    selection: Selection,
    /// The monitored advertisers that respond.
    up: BTreeSet<PeerId>,
    /// Peers' host addresses that [`Self::filter_hosts`] removed.
    refused_hosts: Vec<(PeerId, IpAddr)>,
    next_poll: Instant,
    /// The previous process's choices. They stand in for advertisements until gossip has synchronised.
    inherited: BTreeMap<IpNet, PeerId>,
    resuming_until: Option<Instant>,
    /// Passes the choices to the next process.
    file: PathBuf,
    events: RouteEvents,
}

impl Subnets {
    pub(crate) fn new(now: Instant, mesh: &Mesh, settings: SubnetSettings, ports: MeshPorts) -> Self {
        let gateway = Gateway::load(&settings.advertise_route, mesh.config().state_dir.join("subnets"));
        let file = runtime_files::beside(&mesh.config().socket, "routes");
        let inherited = (!settings.accept_route.is_empty()).then(|| runtime_files::read(&file, MAX_FILE_BYTES));
        let inherited: BTreeMap<IpNet, PeerId> = inherited.flatten().unwrap_or_default();
        Self {
            networks: HostNetworks::new(&settings.accept_route, gateway),
            advertisements: BTreeMap::new(),
            sites: SiteNames::default(),
            reaches: None,
            has_address: true,
            exclusions: Vec::new(),
            plan: Plan::default(),
            selection: Selection::resume(inherited.clone()),
            up: BTreeSet::new(),
            refused_hosts: Vec::new(),
            next_poll: now,
            resuming_until: (!inherited.is_empty()).then(|| now + RESUME_TIMEOUT),
            events: RouteEvents::default(),
            settings,
            ports,
            inherited,
            file,
        }
    }

    /// The caller refreshes them outside the event loop, and then asks [`Self::have_networks_changed`].
    pub(crate) fn networks(&self) -> HostNetworks {
        self.networks.clone()
    }

    pub(crate) fn have_networks_changed(&self, mesh: &Mesh) -> bool {
        self.settings.is_enabled()
            && (self.exclusions != self.current_exclusions(mesh) || self.reaches != Some(self.networks.reaches()))
    }

    /// Takes effect at the next [`Self::update`].
    pub(crate) fn set_has_address(&mut self, has_address: bool) {
        if std::mem::replace(&mut self.has_address, has_address) != has_address {
            self.reaches = None;
        }
    }

    /// Rereads a peer's advertisement. Returns whether [`Self::update`] is due.
    pub(crate) fn reload(&mut self, mesh: &Mesh, peer: PeerId) -> bool {
        if self.settings.accept_route.is_empty() || peer == mesh.me() {
            return false;
        }
        match Published::of(mesh, peer) {
            Some(new) => self.advertisements.insert(peer, new.clone()) != Some(new),
            None => self.advertisements.remove(&peer).is_some(),
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        (!self.selection.monitored().is_empty()).then_some(self.next_poll)
    }

    /// Returns whether [`Self::update`] is due.
    pub(crate) fn handle_timeout(
        &mut self,
        now: Instant,
        mesh: &Mesh,
        path: impl Fn(PeerId) -> Option<PathStatus>,
    ) -> bool {
        if self.poll_timeout().is_none_or(|at| now < at) {
            return false;
        }
        self.next_poll = now + POLL_INTERVAL;
        self.resuming_until.is_some_and(|until| now >= until)
            || !self.inherited.is_empty() && mesh.is_synced()
            || !self.responding(path).keys().eq(&self.up)
    }

    /// Publishes and recomputes the routes. `None` if this node neither advertises nor accepts any. The first call must precede
    /// all links, because an incarnation's first state replaces the previous one.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        path: impl Fn(PeerId) -> Option<PathStatus>,
    ) -> Option<SubnetTraffic> {
        if !self.settings.is_enabled() {
            return None;
        }
        let reaches = self.networks.reaches();
        if !reaches.is_empty() && self.reaches.as_ref() != Some(&reaches) {
            self.publish(now, mesh, &reaches);
        }
        let mesh: &Mesh = mesh;
        self.resuming_until.take_if(|until| now >= *until);
        if !self.inherited.is_empty() && mesh.is_synced() {
            self.inherited.clear();
        }
        self.exclusions = self.current_exclusions(mesh);
        self.plan = self.plan_for(mesh, &self.advertisements);
        let (before, up) = (self.selection.active().clone(), self.responding(path));
        self.up = up.keys().copied().collect();
        // The name of an advertiser that is gone stays for this pass, so that its routes look for a successor at its site.
        self.sites.0.retain(|peer, _| !self.advertisements.contains_key(peer) && before.values().any(|it| it == peer));
        self.sites.0.extend(self.advertisements.iter().filter_map(|(peer, it)| Some((*peer, it.site.name.clone()?))));
        let published = |peer| self.advertisements.get(&peer);
        let has_withdrawn = |route, peer| published(peer).is_some_and(|it| it.has_withdrawn(route));
        let is_impaired =
            |route, peer| published(peer).is_some_and(|it| it.site.impaired.iter().any(|net| net.contains(&route)));
        let health = |route: IpNet, peer| match (up.contains_key(&peer), mesh.is_alive(peer)) {
            _ if has_withdrawn(route, peer) => Health::Withdrawn,
            (true, _) if is_impaired(route, peer) => Health::Impaired,
            (true, _) => Health::Up,
            (false, true) => Health::Alive,
            (false, false) => Health::Unreachable,
        };
        self.selection.update(&self.plan.routes, &self.sites, health, self.resuming_until.is_none());
        let active = self.selection.active();
        self.events.update(mesh, active, &up, has_withdrawn);
        if *active != before
            && let Err(error) = runtime_files::replace(&self.file, active)
        {
            tracing::warn!(%error, path = %self.file.display(), "failed to save the active advertisers; a restart may change them");
        }
        let holes = plan::prefixes(&self.exclusions);
        let mesh_ranges = plan::prefixes(&mesh_ranges(mesh));
        let (advertised, exits) = (subtract_all(reachable(&reaches), &mesh_ranges), exits(&reaches, &mesh_ranges));
        self.reaches = Some(reaches);
        Some(SubnetTraffic {
            accepted: subtract_all(self.settings.accept_route.iter().map(|rule| rule.range), &holes),
            routes: plan::carve(active, &holes),
            configured: subtract_all(self.settings.advertise_route.iter().copied(), &mesh_ranges),
            advertised,
            exits,
            keeps_source: self.settings.route_keep_source,
            ports: self.ports.clone(),
        })
    }

    fn publish(&self, now: Instant, mesh: &mut StoreWriter<'_, Self>, reaches: &Reaches) {
        let impaired = reaches.iter().filter(|(_, reach)| reach.outage.is_some()).map(|(prefix, _)| *prefix);
        let site = Site {
            name: self.settings.site_name(&mesh.config().cluster),
            prefixes: reaches.keys().copied().collect(),
            impaired: impaired.collect(),
        };
        let own = Advertisement {
            prefixes: reachable(reaches).filter(|_| self.has_address).collect(),
            keeps_source: self.settings.route_keep_source,
        };
        if let Err(error) = mesh.put::<RouteSites>(now, &(), &site).and(mesh.put::<Advertisements>(now, &(), &own)) {
            tracing::error!(%error, "failed to publish this node's subnet routes");
        }
    }

    /// Removes the host addresses that would bypass `--accept-route`. Must follow [`Self::update`].
    pub(crate) fn filter_hosts(&mut self, mesh: &Mesh, hosts: &mut BTreeMap<PeerId, HostRecord>) {
        self.refused_hosts.clear();
        for (peer, host) in hosts.iter_mut().filter(|_| !self.settings.accept_route.is_empty()) {
            let claimant = advertiser(mesh, *peer);
            let is_refused = |address: &mut IpAddr| {
                !plan::permits_host(&self.settings.accept_route, &self.exclusions, &claimant, *address)
            };
            self.refused_hosts.extend(host.addresses.extract_if(.., is_refused).map(|address| (*peer, address)));
        }
    }

    /// The peers to which the tunnel must keep a session open.
    pub(crate) fn monitored(&self) -> &BTreeSet<PeerId> {
        self.selection.monitored()
    }

    /// Overlaps and routes without a working advertiser. `paths` lists the tunnel's active paths.
    pub(crate) fn faults(&self, mesh: &Mesh, paths: impl FnOnce() -> Vec<PathStatus>) -> Vec<Fault> {
        if !self.settings.is_enabled() {
            return Vec::new();
        }
        self.snapshot(mesh, &self.plan, &self.advertisements).faults(&paths())
    }

    pub(crate) fn warnings(&self, mesh: &Mesh) -> Vec<String> {
        self.snapshot(mesh, &self.plan, &self.advertisements).warnings()
    }

    /// `GET /v1/routes`. It reads gossip, because it also lists what a node that accepts nothing could accept.
    pub(crate) fn report(&self, mesh: &Mesh, paths: impl FnOnce() -> Vec<PathStatus>) -> SubnetRoutes {
        let advertisements = mesh.active().filter_map(|peer| Some((peer.id, Published::of(mesh, peer.id)?))).collect();
        let plan = self.plan_for(mesh, &advertisements);
        self.snapshot(mesh, &plan, &advertisements).routes(texts(&self.faults(mesh, paths)), self.events.failovers())
    }

    /// The report for metrics. `None` while the feature is off.
    pub(crate) fn metrics(&self, mesh: &Mesh, paths: impl FnOnce() -> Vec<PathStatus>) -> Option<SubnetRoutes> {
        self.settings.is_enabled().then(|| self.report(mesh, paths))
    }

    fn snapshot<'a>(&'a self, mesh: &'a Mesh, plan: &'a Plan, advertisements: &'a Advertised) -> Snapshot<'a> {
        let Self { settings, exclusions, selection, up, refused_hosts, sites, .. } = self;
        let reaches = self.reaches.as_ref();
        Snapshot { mesh, settings, exclusions, plan, advertisements, sites, reaches, selection, up, refused_hosts }
    }

    fn responding(&self, path: impl Fn(PeerId) -> Option<PathStatus>) -> BTreeMap<PeerId, PathStatus> {
        let paths = self.selection.monitored().iter().filter_map(|peer| path(*peer));
        paths.filter(|path| path.state == PathState::Established).map(|path| (path.peer, path)).collect()
    }

    fn plan_for(&self, mesh: &Mesh, advertisements: &Advertised) -> Plan {
        let is_known = |peer: &PeerId| mesh.record(*peer).is_some() && advertisements.contains_key(peer);
        let known = advertisements.iter().filter(|(peer, _)| is_known(peer));
        let current = known.flat_map(|(peer, published)| published.prefixes().into_iter().map(move |net| (net, peer)));
        let inherited = self.inherited.iter().filter(|(_, peer)| !is_known(peer));
        let all = inherited.chain(current).filter(|(_, peer)| mesh.is_active(**peer) && !mesh.trust().refuses(**peer));
        Plan::new(&self.settings.accept_route, &self.exclusions, all.map(|(net, peer)| (advertiser(mesh, *peer), *net)))
    }

    fn current_exclusions(&self, mesh: &Mesh) -> Vec<Exclusion> {
        let own = self.settings.advertise_route.iter().map(|prefix| (*prefix, ExclusionKind::Advertised));
        let networks = self.networks.latest().into_iter().map(|(prefix, name)| (prefix, ExclusionKind::Network(name)));
        mesh_ranges(mesh)
            .into_iter()
            .chain(own.chain(networks).map(|(prefix, kind)| Exclusion { prefix, kind }))
            .collect()
    }
}

fn reachable(reaches: &Reaches) -> impl Iterator<Item = IpNet> {
    reaches.iter().filter(|(_, reach)| !reach.is_withdrawn).map(|(prefix, _)| *prefix)
}

fn exits(reaches: &Reaches, mesh_ranges: &[IpNet]) -> Exits {
    let mut permitted = BTreeMap::<String, Vec<IpNet>>::new();
    for (interface, prefix) in reaches.values().flat_map(|reach| &reach.exits) {
        permitted.entry(interface.clone()).or_default().push(*prefix);
    }
    permitted.values_mut().for_each(|prefixes| *prefixes = IpNet::aggregate(prefixes));
    let guarded = reaches.values().flat_map(|reach| reach.guarded.iter().copied());
    Exits { guarded: subtract_all(guarded, mesh_ranges), permitted }
}

/// The pod and Service ranges.
fn mesh_ranges(mesh: &Mesh) -> Vec<Exclusion> {
    let pods = mesh
        .pod_ranges()
        .into_iter()
        .chain(mesh.other_ranges())
        .map(|prefix| Exclusion { prefix, kind: ExclusionKind::Pods });
    let services = mesh.config().service_ranges.iter().copied().chain([RANGE4.into(), RANGE6.into()]);
    pods.chain(services.map(|prefix| Exclusion { prefix, kind: ExclusionKind::Services })).collect()
}

fn advertiser(mesh: &Mesh, id: PeerId) -> Advertiser<'_> {
    let names = mesh.record(id).map(|record| {
        let is_trusted = mesh.trust().cluster_keys(id).is_empty() || !mesh.is_in_other_cluster(id);
        Names { nickname: is_trusted.then_some(record.nickname.as_str()), cluster: mesh.cluster_of(id) }
    });
    Advertiser { id, names }
}
