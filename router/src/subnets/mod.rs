//! Subnet routes: the networks behind members.
//!
//! A node publishes what it advertises. Every other node decides by its own settings which advertisements to use ([`plan`])
//! and through which advertiser ([`selection`]). Failures are detected by the tunnel's probes, so failover does not depend
//! on gossip or on the size of the mesh.

mod events;
pub(crate) mod fuzzing;
mod networks;
mod plan;
mod report;
mod selection;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::model::SubnetRoutes;
use meshwork_tunnel::{PathState, PathStatus};
use meshwork_wire::PeerId;
use meshwork_wire::host::HostRecord;
use meshwork_wire::record::{Store, StoreId};
use serde::{Deserialize, Serialize};

use self::events::RouteEvents;
pub(crate) use self::networks::HostNetworks;
use self::plan::{Advertiser, Exclusion, ExclusionKind, Names, Plan};
use self::report::Snapshot;
use self::selection::{Health, Selection};
use crate::config::{Config, MAX_ROUTE_ENTRIES, SubnetSettings};
use crate::datapath::kernel::subnet_traffic::{MeshPorts, SubnetTraffic};
use crate::datapath::prefixes::subtract_all;
use crate::membership::{Mesh, OwnedStore, StoreWriter};
use crate::runtime_files;
use crate::services::addresses::{RANGE4, RANGE6};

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
    prefixes: Vec<IpNet>,
    keeps_source: bool,
}

impl Advertisement {
    fn of(mesh: &Mesh, node: PeerId) -> Option<Self> {
        let mut advertisement = mesh.gossip().get::<Advertisements>(node, &())?;
        advertisement.prefixes.truncate(MAX_ROUTE_ENTRIES);
        Some(advertisement)
    }
}

pub(crate) struct Subnets {
    settings: SubnetSettings,
    ports: MeshPorts,
    networks: HostNetworks,
    /// The peers' advertisements. Empty unless this node accepts routes.
    advertisements: BTreeMap<PeerId, Advertisement>,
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
    /// Publishes the advertisement at once, because an incarnation's first state replaces the previous one.
    pub(crate) fn new(
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        settings: SubnetSettings,
        ports: MeshPorts,
    ) -> Self {
        let own =
            Advertisement { prefixes: settings.advertise_route.clone(), keeps_source: settings.route_keep_source };
        if !own.prefixes.is_empty()
            && let Err(error) = mesh.put::<Advertisements>(now, &(), &own)
        {
            tracing::error!(%error, "failed to publish this node's subnet routes");
        }
        let file = runtime_files::beside(&mesh.config().socket, "routes");
        let inherited = (!settings.accept_route.is_empty()).then(|| runtime_files::read(&file, MAX_FILE_BYTES));
        let inherited: BTreeMap<IpNet, PeerId> = inherited.flatten().unwrap_or_default();
        Self {
            networks: HostNetworks::new(&settings.accept_route),
            advertisements: BTreeMap::new(),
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

    pub(crate) fn have_networks_changed(&self, config: &Config) -> bool {
        self.settings.is_enabled() && self.exclusions != self.current_exclusions(config)
    }

    /// Rereads a peer's advertisement. Returns whether [`Self::update`] is due.
    pub(crate) fn reload(&mut self, mesh: &Mesh, peer: PeerId) -> bool {
        if self.settings.accept_route.is_empty() || peer == mesh.me() {
            return false;
        }
        match Advertisement::of(mesh, peer) {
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

    /// Recomputes the routes. `None` if this node neither advertises nor accepts any.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        mesh: &Mesh,
        path: impl Fn(PeerId) -> Option<PathStatus>,
    ) -> Option<SubnetTraffic> {
        if !self.settings.is_enabled() {
            return None;
        }
        self.resuming_until.take_if(|until| now >= *until);
        if !self.inherited.is_empty() && mesh.is_synced() {
            self.inherited.clear();
        }
        self.exclusions = self.current_exclusions(mesh.config());
        self.plan = self.plan_for(mesh, &self.advertisements);
        let (before, up) = (self.selection.active().clone(), self.responding(path));
        self.up = up.keys().copied().collect();
        let health = |peer| match (up.contains_key(&peer), mesh.is_alive(peer)) {
            (true, _) => Health::Up,
            (false, true) => Health::Alive,
            (false, false) => Health::Unreachable,
        };
        self.selection.update(&self.plan.routes, health, self.resuming_until.is_none());
        let active = self.selection.active();
        self.events.update(mesh, active, &up);
        if *active != before
            && let Err(error) = runtime_files::replace(&self.file, active)
        {
            tracing::warn!(%error, path = %self.file.display(), "failed to save the active advertisers; a restart may change them");
        }
        let holes = plan::prefixes(&self.exclusions);
        let mesh_ranges = plan::prefixes(&mesh_ranges(mesh.config()));
        Some(SubnetTraffic {
            accepted: subtract_all(self.settings.accept_route.iter().map(|rule| rule.range), &holes),
            routes: plan::carve(active, &holes),
            advertised: subtract_all(self.settings.advertise_route.iter().copied(), &mesh_ranges),
            keeps_source: self.settings.route_keep_source,
            ports: self.ports.clone(),
        })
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
    pub(crate) fn faults(&self, mesh: &Mesh, paths: impl FnOnce() -> Vec<PathStatus>) -> Vec<String> {
        if self.settings.is_enabled() { self.snapshot(mesh, &self.plan).faults(&paths()) } else { Vec::new() }
    }

    /// `GET /v1/routes`. It reads gossip, because it also lists what a node that accepts nothing could accept.
    pub(crate) fn report(&self, mesh: &Mesh, paths: impl FnOnce() -> Vec<PathStatus>) -> SubnetRoutes {
        let advertisements =
            mesh.active().filter_map(|peer| Some((peer.id, Advertisement::of(mesh, peer.id)?))).collect();
        let plan = self.plan_for(mesh, &advertisements);
        self.snapshot(mesh, &plan).routes(&advertisements, self.faults(mesh, paths), self.events.failovers())
    }

    /// The report for metrics. `None` while the feature is off.
    pub(crate) fn metrics(&self, mesh: &Mesh, paths: impl FnOnce() -> Vec<PathStatus>) -> Option<SubnetRoutes> {
        self.settings.is_enabled().then(|| self.report(mesh, paths))
    }

    fn snapshot<'a>(&'a self, mesh: &'a Mesh, plan: &'a Plan) -> Snapshot<'a> {
        let Self { settings, exclusions, selection, up, refused_hosts, .. } = self;
        Snapshot { mesh, settings, exclusions, plan, selection, up, refused_hosts }
    }

    fn responding(&self, path: impl Fn(PeerId) -> Option<PathStatus>) -> BTreeMap<PeerId, PathStatus> {
        let paths = self.selection.monitored().iter().filter_map(|peer| path(*peer));
        paths.filter(|path| path.state == PathState::Established).map(|path| (path.peer, path)).collect()
    }

    fn plan_for(&self, mesh: &Mesh, advertisements: &BTreeMap<PeerId, Advertisement>) -> Plan {
        let is_known = |peer: &PeerId| mesh.record(*peer).is_some() && advertisements.contains_key(peer);
        let known = advertisements.iter().filter(|(peer, _)| is_known(peer));
        let current = known.flat_map(|(peer, advertisement)| advertisement.prefixes.iter().map(move |net| (net, peer)));
        let inherited = self.inherited.iter().filter(|(_, peer)| !is_known(peer));
        let all = inherited.chain(current).filter(|(_, peer)| mesh.is_active(**peer) && !mesh.trust().refuses(**peer));
        Plan::new(&self.settings.accept_route, &self.exclusions, all.map(|(net, peer)| (advertiser(mesh, *peer), *net)))
    }

    fn current_exclusions(&self, config: &Config) -> Vec<Exclusion> {
        let own = self.settings.advertise_route.iter().map(|prefix| (*prefix, ExclusionKind::Advertised));
        let networks = self.networks.latest().into_iter().map(|(prefix, name)| (prefix, ExclusionKind::Network(name)));
        mesh_ranges(config)
            .into_iter()
            .chain(own.chain(networks).map(|(prefix, kind)| Exclusion { prefix, kind }))
            .collect()
    }
}

/// The pod and Service ranges.
fn mesh_ranges(config: &Config) -> Vec<Exclusion> {
    let pods = config.overlay_ranges().into_iter().map(|prefix| Exclusion { prefix, kind: ExclusionKind::Pods });
    let services = config.service_ranges.iter().copied().chain([RANGE4.into(), RANGE6.into()]);
    pods.chain(services.map(|prefix| Exclusion { prefix, kind: ExclusionKind::Services })).collect()
}

fn advertiser(mesh: &Mesh, id: PeerId) -> Advertiser<'_> {
    let names = mesh.record(id).map(|record| {
        let is_trusted = mesh.trust().cluster_keys(id).is_empty() || !mesh.is_in_other_cluster(id);
        Names { nickname: is_trusted.then_some(record.nickname.as_str()), cluster: mesh.cluster_of(id) }
    });
    Advertiser { id, names }
}
