//! The event loop's part in connections to other meshes: dialling them, and reporting on them.
//!
//! `credentials` stores and replicates the connections, and `membership` admits and translates their nodes.

pub(crate) mod profile;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::fault::{Fault, code};
use meshwork_wire::PeerId;
use tokio::sync::{Notify, watch};

use crate::config::{Resolved, Target};
use crate::membership::connected::{Announcement, Announcements, SideId};
use crate::membership::{Mesh, Privilege};
use crate::peering::manager::Peering;

const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// How long a new node waits for the connections of its mesh before it counts as ready.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Connections {
    /// Set when the node is first ready otherwise, and moved into the past once it has the connections.
    fetch_deadline: Cell<Option<Instant>>,
    /// The networks that settings name, which no other mesh may take.
    configured: Vec<IpNet>,
    external_ranges: Vec<IpNet>,
    /// The dial targets that this component has added.
    targets: BTreeSet<Target>,
    review_at: Instant,
    /// For the thread that looks for overlaps with the host's networks.
    ranges: watch::Sender<Vec<IpNet>>,
    announced: Arc<Notify>,
}

impl Connections {
    pub(crate) fn new(now: Instant, settings: &Resolved) -> Self {
        let accepted = settings.subnets.accept_route.iter().map(|rule| &rule.range);
        let configured = accepted.chain(&settings.subnets.advertise_route).chain(&settings.migration.migrate_from);
        Self {
            configured: configured.chain(&settings.allowed_sources).copied().collect(),
            external_ranges: settings.add_on.external_pod_range.clone(),
            targets: BTreeSet::new(),
            review_at: now,
            fetch_deadline: Cell::new(None),
            ranges: watch::Sender::default(),
            announced: Arc::default(),
        }
    }

    pub(crate) fn watch_ranges(&self) -> watch::Receiver<Vec<IpNet>> {
        self.ranges.subscribe()
    }

    /// Notified when a peer announces connections.
    pub(crate) fn watch_announcements(&self) -> Arc<Notify> {
        Arc::clone(&self.announced)
    }

    pub(crate) fn peer_changed(&self, mesh: &Mesh, peer: PeerId) {
        if mesh.gossip().get::<Announcements>(peer, &()).is_some_and(|it| !it.is_empty()) {
            self.announced.notify_one();
        }
    }

    /// Call it only if the node is otherwise ready. Pods that start earlier would not reach the other meshes.
    pub(crate) fn are_fetched(&self, now: Instant, mesh: &Mesh) -> bool {
        let is_known = |id: &SideId| mesh.connected().knows(*id);
        let is_complete =
            || all_announcements(mesh).iter().all(|(_, is_alive, it)| !is_alive || it.active.keys().all(is_known));
        let deadline = self.fetch_deadline.get().unwrap_or(now + FETCH_TIMEOUT);
        let is_done = now >= deadline || is_complete();
        self.fetch_deadline.set(Some(if is_done { deadline.min(now) } else { deadline }));
        is_done
    }

    pub(crate) fn changed(&mut self, now: Instant) {
        self.review_at = now;
    }

    /// Dials all addresses of a mesh while it is unreachable. After that it keeps only those that led there, because most of
    /// the others are private addresses that never will.
    pub(crate) fn review(&mut self, now: Instant, mesh: &Mesh, peering: &mut Peering) {
        if now < self.review_at
            || !mesh.connected().was_ever_used() && mesh.edge_ranges().is_empty() && self.ranges.borrow().is_empty()
        {
            return;
        }
        self.review_at = now + REVIEW_INTERVAL;
        self.ranges.send_replace(
            mesh.connected()
                .terms()
                .flat_map(|terms| terms.routed_ranges())
                .chain(mesh.edge_ranges().iter().copied())
                .collect(),
        );
        let mut wanted = BTreeSet::new();
        for (id, terms) in &mesh.connected().active {
            let is_unreachable = mesh.reachable_through(*id).next().is_none();
            wanted.extend(terms.remote.addresses.iter().flat_map(|text| Target::parse(text)).filter(|target| {
                let leads_there =
                    peering.peer_at(target).and_then(|peer| mesh.trust().connection_of(peer)) == Some(*id);
                (is_unreachable || leads_there) && !target.host.parse().is_ok_and(|address| mesh.is_overlay(address))
            }));
        }
        self.targets
            .extract_if(.., |target| !wanted.contains(target))
            .for_each(|target| peering.stop_dialling(&target));
        self.targets.extend(wanted.into_iter().filter(|target| peering.start_dialling(now, target)));
    }
}

/// What the live nodes of this mesh announce, and what the others did when they were last seen.
fn all_announcements(mesh: &Mesh) -> Vec<(PeerId, bool, Announcement)> {
    let of = |peer| Some((peer, mesh.is_alive(peer), mesh.gossip().get::<Announcements>(peer, &())?));
    mesh.ring_peers().filter_map(of).collect()
}

/// The announcements that this node follows.
pub(crate) fn announcements(mesh: &Mesh) -> Vec<(PeerId, bool, Announcement)> {
    let mut all = all_announcements(mesh);
    all.retain(|(peer, ..)| mesh.gossip().has_privilege(*peer, Privilege::Administrator));
    all
}

/// A node that joins a locked mesh can get its connections only from an administrator.
fn unconfirmed(mesh: &Mesh) -> Option<Fault> {
    let is_source = |peer| mesh.trust().registry().is_administrator(peer);
    if !mesh.trust().enforces()
        || is_source(mesh.me())
        || mesh.ring_peers().any(|peer| is_source(peer) && mesh.is_alive(peer))
    {
        return None;
    }
    let (peer, ..) =
        all_announcements(mesh).into_iter().find(|(.., it)| !it.active.keys().all(|id| mesh.connected().knows(*id)))?;
    let cause = format!(
        "{} has a connection to another mesh that no administrator has confirmed to this node",
        mesh.label(peer)
    );
    Some(
        Fault::new(code::CONNECTION_NOT_APPLIED, cause)
            .with_remedy("start an administrator node of this cluster, or add one with `meshctl trust admin add`"),
    )
}

pub(crate) fn faults(mesh: &Mesh) -> impl Iterator<Item = Fault> {
    let unreachable = mesh.connected().active.iter().filter(|(id, _)| mesh.reachable_through(*id).next().is_none());
    unreachable.map(|(_, terms)| {
        let name = &terms.remote.name;
        Fault::new(code::CLUSTER_UNREACHABLE, format!("no node of the connected cluster {name} is reachable")).with_remedy(format!(
            "check that one side reaches the other's UDP port; if that cluster is gone or has disconnected, run `meshctl cluster \
             disconnect {name}`"
        ))
    }).chain(unconfirmed(mesh))
}
