//! Collects the prefixes, starts the sessions that select this node, and reports to the event loop.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::fault::{Fault, code, texts};
use meshwork_api::model::{API_VERSION, Bgp, BgpPrefix, BgpPrefixKind, BgpSession, BgpState};
use meshwork_api::quota::Overflow;
use meshwork_bgp::{Restart, Routes};
use meshwork_kubernetes::Monitor;
use tokio::sync::watch;
use tokio::time::sleep;

use super::connection::Timers;
use super::interfaces::Interfaces;
use super::peer::{self, Inputs};
use super::services::{Catalog, Feed};
use super::withdrawal;
use crate::config::{BgpConfig, BgpPeer, Config};
use crate::ipam::owners::OwnPrefixes;
use crate::node::{NodeGone, NodeHandle};
use crate::observe::health::TaskReport;
use crate::service_proxy::{Readiness, ServiceProxy};

/// Bounds the delay of a route change, and batches the changes of a rollout.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const ADDRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A starting node may wait 10 s for its peers before it trusts its prefixes.
const START_GRACE: Duration = Duration::from_secs(20);

struct Speaker<'a> {
    bgp: &'a BgpConfig,
    config: &'a Config,
    node: &'a NodeHandle,
    proxy: Option<ServiceProxy>,
    /// Of the proxy. kube-proxy is assumed to be serving.
    readiness: Readiness,
    restart: Restart,
    routes: watch::Sender<Option<Arc<Routes>>>,
    interfaces: watch::Sender<Interfaces>,
    /// A peer stays once it has selected this node, so that a lost address shows as a failed session.
    peers: Vec<BgpPeer>,
    sessions: Vec<watch::Receiver<BgpSession>>,
    own: Option<OwnPrefixes>,
    prefixes: Vec<BgpPrefix>,
    overflows: Vec<Overflow>,
    /// Whether Service addresses are waiting for the proxy.
    is_withholding: bool,
    /// Whether the routers have been left with the previous process's routes for as long as a restart may take.
    is_overdue: bool,
    address_error: Option<Fault>,
}

/// Runs until the event loop ends.
pub(super) async fn run(
    bgp: BgpConfig,
    config: &Config,
    node: &NodeHandle,
    proxy: Option<ServiceProxy>,
    restart: Restart,
    feed: &Feed,
) -> Result<(), NodeGone> {
    let catalog = RefCell::new(Catalog::new(bgp.access.clone(), config.nickname.clone()));
    let speaker = Speaker {
        bgp: &bgp,
        config,
        node,
        proxy,
        readiness: Readiness::Starting,
        restart,
        routes: watch::Sender::default(),
        interfaces: watch::Sender::default(),
        peers: Vec::new(),
        sessions: Vec::new(),
        own: None,
        prefixes: Vec::new(),
        overflows: Vec::new(),
        is_withholding: false,
        is_overdue: false,
        address_error: None,
    };
    tokio::select! {
        outcome = speaker.run(&catalog, &feed.monitor) => outcome,
        () = feed.run(&catalog) => Ok(()),
    }
}

impl Speaker<'_> {
    async fn run(mut self, catalog: &RefCell<Catalog>, monitor: &Monitor) -> Result<(), NodeGone> {
        let (started, mut next_reading, mut reported) = (Instant::now(), Instant::now(), None);
        self.select_peers();
        withdrawal::record(&self.config.socket, &self.peers);
        loop {
            if Instant::now() >= next_reading {
                next_reading = Instant::now() + ADDRESS_INTERVAL;
                if self.select_peers() {
                    withdrawal::record(&self.config.socket, &self.peers);
                }
            }
            let own = if self.own.is_some() || self.node.knows_own_prefixes().await? {
                Some(self.node.own_prefixes().await?)
            } else {
                None
            };
            let is_overdue = started.elapsed().as_secs() >= self.bgp.restart_time_s.map_or(0, u64::from);
            let readiness = self.proxy.as_ref().map_or(Readiness::Serving, ServiceProxy::readiness);
            let has_changed = catalog.borrow_mut().take_changed()
                || own != self.own
                || is_overdue != self.is_overdue
                || readiness != self.readiness;
            if has_changed {
                (self.own, self.is_overdue, self.readiness) = (own, is_overdue, readiness);
                self.update_routes(&catalog.borrow());
            }
            let sessions = Vec::from_iter(self.sessions.iter().map(|session| session.borrow().clone()));
            let problems = self.problems(&sessions, monitor, started.elapsed());
            let state = (sessions, problems);
            if has_changed || reported.as_ref() != Some(&state) {
                let report = Arc::new(self.report(state.clone()));
                let warnings = Vec::from_iter(catalog.borrow().warning());
                let health =
                    TaskReport { warnings, overflows: self.overflows.clone(), ..TaskReport::of(state.1.clone()) };
                self.node.report_bgp(report, health).await?;
                reported = Some(state);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the host's addresses. Returns whether a session was added.
    fn select_peers(&mut self) -> bool {
        let read = Interfaces::read();
        self.address_error =
            read.as_ref().err().map(|error| Fault::from_error(code::BGP_SESSION_DOWN, error).within("BGP"));
        let Ok(interfaces) = read else { return false };
        let selected = interfaces.select(&self.bgp.peers, &self.config.nickname);
        self.interfaces.send_replace(interfaces);
        let (timers, before) =
            (Timers { hold_time_s: self.bgp.hold_time_s, restart_time_s: self.bgp.restart_time_s }, self.peers.len());
        for peer in selected {
            if self.peers.iter().all(|known| known.address != peer.address) {
                let inputs = Inputs {
                    routes: self.routes.subscribe(),
                    interfaces: self.interfaces.subscribe(),
                    node: self.node.clone(),
                };
                self.sessions.push(peer::spawn(peer.clone(), timers, self.restart, inputs));
                self.peers.push(peer.clone());
            }
        }
        self.peers.len() > before
    }

    fn update_routes(&mut self, catalog: &Catalog) {
        let Some(own) = &self.own else { return };
        let mut kinds = BTreeMap::<IpNet, BgpPrefixKind>::new();
        // A drained node is about to go away, and other nodes serve the same addresses.
        let (mut addresses, overflows) = if own.is_draining { Default::default() } else { catalog.addresses() };
        // Outdated rules are no reason: all nodes get the same Services, so all of them might withdraw.
        self.is_withholding =
            matches!(self.readiness, Readiness::Starting | Readiness::Failing) && !addresses.is_empty();
        if self.is_withholding {
            addresses.clear();
        }
        self.overflows = overflows;
        for (address, kind) in addresses {
            kinds.entry(address.into()).or_insert(kind);
        }
        if self.bgp.access.has_pods {
            kinds.extend(own.prefixes.iter().map(|prefix| (*prefix, BgpPrefixKind::Pods)));
        }
        kinds.retain(|prefix, kind| self.bgp.access.has_clients(*kind, prefix));
        let are_services_settled = match self.readiness {
            // The router keeps the previous process's routes, which kube-proxy may still be serving.
            Readiness::Starting => false,
            Readiness::Serving | Readiness::Outdated => catalog.is_complete(),
            Readiness::Failing => true,
        };
        let is_complete = self.bgp.kubernetes.is_none() || are_services_settled || self.is_overdue;
        self.routes
            .send_replace(Some(Arc::new(Routes { prefixes: BTreeSet::from_iter(kinds.keys().copied()), is_complete })));
        self.prefixes = kinds.into_iter().map(|(prefix, kind)| BgpPrefix::new(prefix, kind)).collect();
        self.prefixes.sort_by_key(|prefix| prefix.kind);
    }

    fn problems(&self, sessions: &[BgpSession], monitor: &Monitor, uptime: Duration) -> Vec<Fault> {
        let down = sessions.iter().filter_map(|session| {
            let cause = match session.state {
                BgpState::Retrying => session.last_error.as_deref()?,
                BgpState::Waiting if uptime >= START_GRACE => {
                    "this node has no addresses or firewall rules yet; resolve its other problems first"
                }
                _ => return None,
            };
            let error = format!("the BGP session with {} is down: {cause}", session.peer);
            Some(Fault::from_error(code::BGP_SESSION_DOWN, error))
        });
        let all_established = !sessions.is_empty() && sessions.iter().all(|it| it.state == BgpState::Established);
        let unsent = [("ipv4", true), ("ipv6", false)].into_iter().filter(|(family, is_v4)| {
            all_established
                && sessions.iter().all(|session| session.families.iter().all(|name| name != family))
                && self.prefixes.iter().any(|announced| announced.prefix.addr().is_ipv4() == *is_v4)
        });
        let unsent = unsent.map(|(family, _)| {
            Fault::new(code::BGP_ROUTES_WITHHELD, format!("no BGP session carries {family} routes")).with_remedy(
                "enable that family on the router and give the uplink such an address, or remove its sources from \
                 --bgp-allow-unencrypted",
            )
        });
        let withheld = (self.is_withholding && !sessions.is_empty()).then(|| {
            let cause = "BGP announces no Service addresses, because the service proxy has not installed its rules";
            Fault::new(code::BGP_ROUTES_WITHHELD, cause).with_remedy("resolve the proxy's problems in `meshctl status`")
        });
        let watches = monitor.health().faults.into_iter();
        let watches = watches.map(|error| Fault::from_error(code::KUBERNETES_SYNC_FAILED, error).within("BGP"));
        down.chain(unsent).chain(withheld).chain(watches).chain(self.address_error.clone()).collect()
    }

    fn report(&self, (sessions, problems): (Vec<BgpSession>, Vec<Fault>)) -> Bgp {
        let mut report = Bgp::default();
        (report.api, report.enabled) = (API_VERSION, true);
        if !sessions.is_empty() {
            report.prefixes.clone_from(&self.prefixes);
        }
        report.allowed_sources.clone_from(&self.bgp.access.service_sources);
        (report.sessions, report.problems) = (sessions, texts(&problems));
        report
    }
}
