//! Requests from the API and from background tasks, each passed to the component that owns the state. The public methods
//! keep their released names; [`super::NodeHandle`] is the interface for new code.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_api::event::{Event, EventKind, PodChange};
use meshwork_api::model::{self, API_VERSION, IpamState, IpamSummary, PeerName, PeerState};
use meshwork_api::policy::{LabelExchange, NodePods, SharedLabels};
use meshwork_api::service::Services;
use meshwork_api::vpc::VpcRoutes;
use meshwork_dns::MetricsSnapshot;
use meshwork_identity::Secrets;
use meshwork_ipam::Lease;
use meshwork_state::ExportedService;
use meshwork_tunnel::{PathStatus, Verdicts};
use meshwork_wire::PeerId;
use meshwork_wire::record::{Encryption, NameData, NameRecord, PodKey};
use meshwork_wire::service::{ServiceKey, ServiceRecord};
use tokio::sync::Notify;

use super::{
    ClusterError, EventClock, ExportError, FatalError, HOST, KnownHolders, NameError, Node, StaticRecordError,
    host_interface,
};
use crate::config::Target;
use crate::datapath::kernel::driver::{KernelError, KernelHealth};
use crate::datapath::kernel::probe::ProbeAddresses;
use crate::datapath::{self, ProbeTargets};
use crate::handover::{HandoverChannel, HandoverError, HandoverState};
use crate::membership::{self, clusters, names};
use crate::observe::events::Watcher;
use crate::observe::work::Work;
use crate::peering::control::QueueSink;
use crate::policy::{labels, mesh_pods};
use crate::services::addresses::{RANGE4, RANGE6};
use crate::{dns, floating, ipam, paths};

/// How long a successor may take to accept the sessions. No packets are forwarded meanwhile.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// Status and events.
impl Node {
    /// `GET /v1/status`
    pub fn status(&self) -> model::Status {
        let (config, kernel) = (self.mesh.config(), self.io.kernel.health());
        let ipam = self.ipam_summary();
        let ready = self.is_ready(&kernel, &ipam);
        let reasons = self.reasons(&kernel, &ipam);
        let peers = self.peers().peers;
        let reached = peers.iter().filter(|peer| peer.state == PeerState::Alive && peer.refused.is_empty());
        model::Status {
            api: API_VERSION,
            healthy: ready && reasons.is_empty(),
            ready,
            reasons,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_s: self.process.started.elapsed().as_secs_f64(),
            peer: self.peer_name(self.mesh.me()),
            cluster: config.cluster.clone(),
            encryption: match config.encryption {
                Encryption::Required => "required",
                Encryption::Trusted => "trusted",
                Encryption::Off => "off",
            }
            .to_owned(),
            discovery: config.discovery,
            listen: self.host.listen(),
            targets: self.peering.configured_targets(),
            peers: count(peers.iter().map(|peer| peer.state)),
            clusters: count(reached.map(|peer| peer.cluster.clone())),
            connections: count(self.connections().connections.iter().map(|connection| connection.state)),
            dns: self.io.dns.as_deref().map(dns::status).unwrap_or_default(),
            ipam,
            overlay: self.own.addresses().to_vec(),
            exposed: self.host.is_exposed(),
            mtu: self.host.mtu(),
            drops: self.drops(),
            clear_blocked_packets: kernel.clear_blocked,
            wire: self.self_test.report(),
        }
    }

    /// Kernel objects are in place, the host forwards pod traffic and addresses can be leased. During an ownership conflict
    /// the node still leases its undisputed addresses.
    pub fn is_ready(&self, kernel: &KernelHealth, ipam: &IpamSummary) -> bool {
        let can_lease = matches!(ipam.state, IpamState::Ready | IpamState::Conflict);
        kernel.usable && can_lease && !self.own.addresses().is_empty() && !self.health.is_outage()
    }

    /// A Kubernetes watch has not worked since its process started. This fails only the readiness probe: pods can still start.
    pub(super) fn blocks_rollout(&self) -> bool {
        self.io.dns.iter().any(|dns| dns.blocks_rollout()) || self.sidecar_health().blocks_rollout
    }

    fn sidecar_health(&self) -> meshwork_kubernetes::Health {
        meshwork_kubernetes::Health::of_sidecar(&self.mesh.config().socket)
    }

    /// Problems that do not make the node unhealthy.
    pub(super) fn warnings(&self) -> Vec<String> {
        let sidecar = meshwork_kubernetes::Health::warnings_of_sidecar(&self.mesh.config().socket);
        let sidecar = sidecar.iter().map(|warning| format!("mesh-cluster: {warning}"));
        sidecar.chain(self.health.service_proxy.warnings.iter().cloned()).collect()
    }

    /// Why the node is unhealthy. A missing link comes first, because it also causes missing addresses.
    pub(super) fn reasons(&self, kernel: &KernelHealth, ipam: &IpamSummary) -> Vec<String> {
        let mut reasons = Vec::from_iter(self.peering.fault());
        reasons.extend(self.fallback.faults(reasons.is_empty()));
        reasons.extend(self.peering.capacity_fault(Instant::now()));
        reasons.extend(self.own.faults(ipam));
        reasons.extend(self.health.faults().chain(self.self_test.fault()));
        reasons.extend(ipam::report::faults(&self.mesh, &self.io.allocator.view()));
        reasons.extend(datapath::fault(kernel, !self.own.addresses().is_empty()));
        reasons.extend(self.host.overlaps());
        reasons.extend(self.io.dns.iter().flat_map(|dns| dns.status().faults));
        reasons.extend(self.sidecar_health().faults.iter().map(|fault| format!("mesh-cluster: {fault}")));
        reasons.extend(VpcRoutes::reasons(&self.mesh.config().socket));
        reasons.extend(membership::faults::all(Instant::now(), &self.mesh, self.host.addresses()));
        let unknown = self.mesh.config().meaningless.iter();
        reasons.extend(unknown.map(|name| format!("unknown variable {name}; `meshd --help` lists the settings")));
        reasons.extend(self.host.faults().chain(self.rollback.fault()));
        reasons.extend(self.publisher.fault().into_iter().chain(self.labels.fault()));
        reasons.extend(self.path_monitor.faults(&self.mesh, self.peering.links(), self.io.tunnel.active_paths()));
        reasons.extend(self.node_addresses.fault(&self.mesh).into_iter().chain(self.native.fault()));
        reasons.extend(self.pools.faults());
        reasons.extend(self.subnets.faults(&self.mesh, || self.io.tunnel.active_paths()));
        let view = self.io.allocator.view();
        reasons.extend(ipam::small_blocks::fault(&self.mesh, &view));
        reasons
            .extend(self.floating.faults(floating::Context::new(&self.mesh, &self.owners, &view), &self.io.allocator));
        reasons
    }

    pub(super) fn probe_targets(&self) -> ProbeTargets {
        let (config, usable, own) = (self.mesh.config(), self.io.kernel.health().usable, self.own.addresses());
        let in_use = |probe: &ProbeAddresses| usable && own.iter().any(|own| own.is_ipv4() == probe.pod.is_ipv4());
        let isolation = self.peering.fault().or_else(|| membership::faults::isolation(Instant::now(), &self.mesh));
        ProbeTargets {
            addresses: ProbeAddresses::of(config.range4, config.range6).into_iter().filter(in_use).collect(),
            dns: self.io.dns.iter().flat_map(|dns| dns.listening()).collect(),
            isolated_port: isolation.map(|_| self.host.listen().port()),
            native: self.native.flows(),
        }
    }

    pub(super) fn work(&self) -> Work {
        let gossip = self.mesh.gossip();
        Work {
            gossip_frames: gossip.counters().frames_received,
            signature_checks: gossip.signature_checks(),
            lag: gossip.lag(),
            ..self.work
        }
    }

    /// Dropped packets and frames, by reason.
    pub fn drops(&self) -> BTreeMap<String, u64> {
        let KernelHealth { pod_wrong_source, clear_refused, hidden, .. } = self.io.kernel.health();
        let kernel = [("wrong_source", pod_wrong_source), ("clear_refused", clear_refused), ("hidden", hidden)];
        add_drops(self.userspace_drops(), kernel.into_iter().chain(self.io.kernel.perimeter_drops()))
    }

    fn userspace_drops(&self) -> BTreeMap<String, u64> {
        let gossip = self.mesh.gossip().counters();
        let queue_full = gossip.queue_full + self.io.control_queue.dropped();
        let control = [("forged", gossip.forged), ("malformed", gossip.malformed), ("queue_full", queue_full)];
        let all = self.io.tunnel.drops().into_iter().chain(control).chain(self.peering.drops());
        add_drops(self.process.inherited_drops.clone(), all)
    }

    /// The retained events, oldest first.
    #[must_use]
    pub fn events(&self) -> Vec<Event> {
        self.mesh.events().list()
    }

    /// Streams retained and new events. The clock timestamps notices to the reader.
    #[must_use]
    pub fn watch_events(&self) -> (EventClock, Watcher<Event>) {
        self.mesh.events().watch()
    }
}

/// Peers, clusters and paths.
impl Node {
    /// `GET /v1/peers`
    pub fn peers(&self) -> model::Peers {
        membership::report::peers(Instant::now(), &self.mesh, self.own_record(), self.process.started)
    }

    /// A node's id and nickname.
    pub fn peer_name(&self, id: PeerId) -> PeerName {
        self.mesh.peer_name(id)
    }

    /// Adds nicknames to the peer ids in a message.
    pub fn with_names(&self, text: &str) -> String {
        names::with_nicknames(&self.mesh, text)
    }

    /// Resolves the argument of `meshctl peer remove`.
    pub fn to_remove(&self, name: &str) -> Result<PeerName, NameError> {
        self.removal_target(name, false)
    }

    pub(super) fn removal_target(&self, name: &str, force: bool) -> Result<PeerName, NameError> {
        names::find_removal_target(&self.mesh, name, force).map(|id| self.peer_name(id))
    }

    /// `GET /v1/links`
    pub fn mesh_links(&self) -> model::MeshLinks {
        membership::report::links(&self.mesh)
    }

    /// `GET /v1/connections`
    pub fn connections(&self) -> model::Connections {
        let mut connections = self.peering.connections(Instant::now(), &self.mesh);
        connections.connections.extend(self.fallback.failed_connections(Instant::now(), &self.mesh));
        connections
    }

    /// Adds a dial target.
    pub fn connect(&mut self, target: Target) {
        self.peering.add_target(Instant::now(), &self.mesh, target);
    }

    /// Removes a dial target. Returns whether it existed.
    pub fn forget(&mut self, target: &Target) -> bool {
        self.peering.remove_target(&self.mesh, target)
    }

    /// `GET /v1/clusters`
    pub fn clusters(&self) -> model::Clusters {
        clusters::list(&self.mesh)
    }

    /// Revokes a cluster's secret on all nodes. Returns the peers whose blocks remain to be taken over.
    pub fn cut_off(&mut self, cluster: &str) -> Result<model::RevokedCluster, ClusterError> {
        let peers = clusters::check_revocable(&self.mesh, cluster)?;
        if !self.mesh.trust().is_revoked(cluster) {
            let record = self.mesh.trust().next_revocation(cluster, true);
            self.apply_revocation(Instant::now(), cluster, record, "`meshctl cluster remove` revoked its secret");
        }
        Ok(clusters::pending_removals(&self.mesh, cluster, peers))
    }

    /// Readmits a revoked cluster.
    pub fn admit_cluster(&mut self, cluster: &str) -> Result<(), ClusterError> {
        if !self.mesh.trust().is_revoked(cluster) {
            return Err(ClusterError::NotCut(cluster.to_owned()));
        }
        let record = self.mesh.trust().next_revocation(cluster, false);
        self.apply_revocation(Instant::now(), cluster, record, "`meshctl cluster admit` restored its secret");
        Ok(())
    }

    /// Replaces the secrets and closes the links whose secret is no longer accepted.
    pub fn set_secrets(&mut self, secrets: Secrets) {
        self.secrets_reloaded();
        self.apply_secrets(Instant::now(), secrets);
    }

    pub(super) fn secrets_reloaded(&self) {
        self.mesh.events().record(EventKind::SecretsReread, "secrets", "reloaded the secret files on SIGHUP");
    }

    /// Records that the secret files could not be reloaded.
    pub fn secrets_refused(&self, reason: &str) {
        self.mesh.events().record(EventKind::SecretsRefused, "secrets", reason);
    }

    /// `GET /v1/paths`
    pub fn paths(&self) -> model::Paths {
        self.describe_paths(self.io.tunnel.paths()).0
    }

    pub(super) fn paths_report(&self) -> model::PathsReport {
        let (paths, tcp) = self.describe_paths(self.io.tunnel.paths());
        let mut report = paths::report::with_idle_peers(&self.mesh, paths, self.io.tunnel.idle_peers());
        (report.tcp, report.native) = (tcp, self.native.report());
        report
    }

    pub(super) fn path(&self, peer: PeerId) -> Option<model::Path> {
        self.describe_paths(vec![self.io.tunnel.path(peer)?]).0.paths.pop()
    }

    pub(super) fn slack(&self, peer: PeerId) -> Duration {
        paths::delay::slack(&self.mesh, self.peering.links(), peer, self.io.tunnel.path(peer).as_ref())
    }

    /// Also returns the peers whose path starts with TCP.
    fn describe_paths(&self, tunnel: Vec<PathStatus>) -> (model::Paths, Vec<PeerId>) {
        let (kernel, relayed) = (self.io.kernel.health(), self.io.tunnel.relayed());
        let mut paths = paths::report::paths(&self.mesh, &self.vxlan, &kernel, tunnel, relayed, self.host.mtu());
        let tcp = self.fallback.resolve_paths(&mut paths.paths);
        self.native.describe(&self.vxlan, &mut paths.paths);
        (paths, tcp)
    }

    /// Forces encryption for a peer, or returns to what both sides allow.
    pub fn seal(&mut self, now: Instant, peer: &str, sealed: bool) -> Result<(), NameError> {
        let peer = names::find_peer(&self.mesh, peer)?;
        if sealed {
            self.io.tunnel.open(peer);
        }
        self.vxlan.force_encryption(now, &self.mesh, peer, sealed);
        self.apply_vxlan_outputs();
        Ok(())
    }

    /// Hands the datapath to a successor and ends the event loop. After an error, this process continues.
    pub fn give_way(&mut self, channel: &HandoverChannel) -> Result<(), HandoverError> {
        let state = HandoverState {
            incarnation: self.mesh.gossip().incarnation(),
            udp_segmentation: self.io.tunnel.tun().udp_segmentation(),
            drops: self.userspace_drops(),
            events: self.mesh.events().to_json(),
            links: self.peering.neighbour_addresses(),
        };
        let tunnel = &mut self.io.tunnel;
        tunnel.pause();
        let descriptors: Vec<_> = tunnel.tun().descriptors().chain([tunnel.socket().as_fd()]).collect();
        let result = channel.give(state, &tunnel.handover(), &descriptors, HANDOVER_TIMEOUT);
        self.process.handed_over = result.is_ok();
        // A failed successor has been told to exit, so the sessions are safe to use again.
        if result.is_err()
            && let Err(error) = tunnel.resume(Box::new(QueueSink(Arc::clone(&self.io.control_queue))))
        {
            self.process.fatal = Some(FatalError::Tunnel(error.to_string()));
        }
        result
    }
}

/// Addresses and pods.
impl Node {
    pub(super) fn ipam_summary(&self) -> IpamSummary {
        ipam::report::summary(&self.mesh, &self.io.allocator.view(), [RANGE4.into(), RANGE6.into()])
    }

    /// `GET /v1/ipam`
    pub fn ipam(&self) -> model::Ipam {
        ipam::report::details(&self.mesh, &self.io.allocator.view(), self.ipam_summary(), self.leases())
    }

    /// All pods and nodes with an address.
    pub fn known_holders(&self) -> KnownHolders {
        KnownHolders::collect(&self.mesh, &self.io.allocator.view().leases, &self.owners)
    }

    /// Names the holder of `address`, or else of another address in `block`.
    pub fn holder_of(&self, address: Ipv4Addr, block: Ipv4Net) -> Option<String> {
        ipam::holders::describe_holder(&self.mesh, &self.io.allocator.view().leases, address, block)
    }

    /// Records `meshctl drain`.
    pub fn drain(&mut self) {
        self.own.drain(&self.mesh);
    }

    /// Records `meshctl ipam trust`.
    pub fn trusted(&self) {
        self.mesh.own_event(EventKind::DiskTrusted, "`meshctl ipam trust`: leasing without confirmation from peers");
    }

    /// `GET /v1/pods`
    pub fn leases(&self) -> Vec<model::Lease> {
        let view = self.io.allocator.view();
        view.leases.values().filter(|lease| !lease.is_node()).map(|lease| self.lease_model(lease)).collect()
    }

    /// A lease in the API.
    pub fn lease_model(&self, lease: &Lease) -> model::Lease {
        let resolver = dns::resolver(self.io.dns.as_deref(), &lease.pod.namespace);
        self.pods.model(lease, &self.mesh, &self.io.allocator.view(), self.host.mtu(), resolver)
    }

    /// The lease of one sandbox and interface.
    pub fn find_lease(&self, sandbox: &str, interface: &str) -> Option<model::Lease> {
        let name = PodKey { sandbox: sandbox.to_owned(), interface: interface.to_owned() };
        self.io.allocator.view().leases.get(&name).map(|lease| self.lease_model(lease))
    }

    /// All leases, and a stream of later changes.
    pub fn watch_pods(&mut self) -> (Vec<model::Lease>, Watcher<PodChange>) {
        self.record_lease_events();
        (self.leases(), self.lease_events.watch())
    }

    /// Adds a pod's link and routes it. The kernel request is queued here, so that desired states arrive in order.
    pub fn confirm(&mut self, link: &str, lease: PodKey) -> impl Future<Output = Result<(), KernelError>> + use<> {
        self.pods.confirm(link.to_owned(), lease);
        self.subscriptions.link_created(link);
        self.update_pools(Instant::now());
        self.update_dns_clients();
        self.io.kernel.route_pod(link.to_owned(), self.overlay())
    }

    /// Records that the routing of a lease changed.
    pub fn routed(&mut self, lease: PodKey) {
        self.lease_events.lease_changed(lease);
        self.dirty.address_events = true;
    }

    /// Removes a pod's link from the desired state.
    pub fn unconfirm(&mut self, link: &str) {
        if let Some(lease) = self.pods.unconfirm(link) {
            self.subscriptions.links_changed();
            self.dirty.overlay = true;
            self.routed(lease);
        }
    }

    /// Detaches the links of a sandbox, or of one of its interfaces, and returns their names.
    pub fn retire(&mut self, sandbox: &str, interface: Option<&str>) -> Vec<String> {
        let view = self.io.allocator.view();
        let leases = view.leases.of_sandbox(sandbox).filter(|lease| !lease.is_node());
        let leases = leases.filter(|lease| interface.is_none_or(|interface| lease.name.interface == interface));
        let links: Vec<String> = leases.map(|lease| host_interface(&lease.name)).collect();
        links.iter().for_each(|link| self.detach(link));
        links
    }

    /// Detaches the link of a lease that is about to be reclaimed for `reason`, unless the lease has changed.
    pub fn retire_unchanged(&mut self, lease: &Lease, reason: String) {
        if self.io.allocator.view().leases.get(&lease.name) == Some(lease) {
            self.lease_events.set_release_reason(&lease.name, reason);
            self.detach(&host_interface(&lease.name));
        }
    }

    fn detach(&mut self, link: &str) {
        self.io.policy.forget(link);
        self.unconfirm(link);
    }

    /// Ends an attempt to reclaim a lease.
    pub fn retired(&mut self, name: &PodKey) {
        // The allocator's event may still be queued.
        self.lease_events.lease_changed(name.clone());
        self.record_lease_events();
        self.lease_events.clear_release_reason(name);
    }

    /// Exposes or hides the host. Returns its overlay addresses and a future that resolves when the kernel is updated.
    pub fn expose(&mut self, exposed: bool) -> (Vec<IpAddr>, impl Future<Output = Result<(), KernelError>> + use<>) {
        if self.host.set_exposed(&self.mesh, exposed) {
            self.subscriptions.links_changed();
            self.update_exports(Instant::now());
        }
        self.update_pools(Instant::now());
        (self.own.addresses().to_vec(), self.io.kernel.put(self.overlay()))
    }

    /// Whether the host refuses connections from the overlay.
    #[must_use]
    pub fn is_hidden(&self) -> bool {
        !self.host.is_exposed()
    }
}

/// DNS, services, multicast and policy.
impl Node {
    /// The DNS server's metrics.
    #[must_use]
    pub fn names_counted(&self) -> Option<MetricsSnapshot> {
        self.io.dns.as_ref().map(|dns| dns.counted())
    }

    /// Adds a static DNS record and returns all local records of the name. An error changes nothing.
    pub fn give_name(&mut self, name: &str, data: NameData, ttl_s: u32) -> Result<Vec<NameRecord>, StaticRecordError> {
        let view = self.io.allocator.view();
        let owner = dns::static_records::owner_of(&self.mesh, &view.leases, self.own.addresses(), &data)?;
        let record = NameRecord { data, ttl_s, owner };
        let records = self.static_records.add(Instant::now(), &mut self.mesh.writer(), name, record);
        records.inspect(|_| self.zone.node_changed(self.mesh.me()))
    }

    /// Removes static DNS records. Returns the remaining ones, or `None` if none matched.
    pub fn take_name(&mut self, name: &str, matches: impl Fn(&NameData) -> bool) -> Option<Vec<NameRecord>> {
        let records = self.static_records.remove(Instant::now(), &mut self.mesh.writer(), name, matches);
        records.inspect(|_| self.zone.node_changed(self.mesh.me()))
    }

    /// `GET /v1/services`
    pub fn shared_services(&self) -> Services {
        self.registry.report(&self.mesh)
    }

    /// Replaces the exports of a source. An endpoint without addresses is the host itself. An error changes nothing.
    pub fn offer(&mut self, source: &str, exports: Vec<ExportedService>) -> Result<(), ExportError> {
        let now = Instant::now();
        let result = self.exports.replace(now, &mut self.mesh.writer(), &self.io.allocator.view(), source, &exports);
        self.registry.exports_changed(now, &self.mesh, self.mesh.me());
        result
    }

    /// The exports of a source.
    #[must_use]
    pub fn offered_by(&self, source: &str) -> Vec<ExportedService> {
        self.exports.of(source)
    }

    /// Replaces or removes one of the operator's exports. Returns all of them, or `None` if there was none to remove.
    pub fn offer_by_hand(
        &mut self,
        key: ServiceKey,
        record: Option<ServiceRecord>,
    ) -> Result<Option<Vec<ExportedService>>, ExportError> {
        let Some(exports) = self.exports.with_host_export(key, record) else { return Ok(None) };
        self.offer(HOST, exports).map(|()| Some(self.exports.of(HOST)))
    }

    /// `GET /v1/multicast`
    pub fn multicast(&self) -> model::Multicast {
        let (view, tunnel) = (self.io.allocator.view(), &self.io.tunnel);
        self.subscriptions.report(&self.mesh, &view.leases, tunnel.group_senders(), tunnel.drops())
    }

    /// The host ends of pod links, by interface index.
    pub fn group_links(&self) -> BTreeMap<u32, String> {
        self.subscriptions.pod_links()
    }

    /// Notified when [`Self::group_links`] changes.
    pub fn other_group_links(&self) -> Arc<Notify> {
        Arc::clone(&self.io.multicast_links_changed)
    }

    /// Sets the policy verdicts for multicast; `None` if there is no policy controller.
    pub fn set_group_verdicts(&mut self, verdicts: Option<Arc<Verdicts>>) {
        self.subscriptions.set_verdicts(verdicts);
    }

    /// Takes the label keys that local policies need, and the labels of local pods.
    pub fn exchange_labels(&mut self, exchange: LabelExchange) {
        if self.labels.set_local(exchange) {
            // Labels that other clusters already publish may now be relevant.
            let others = self.mesh.records().keys().filter(|peer| self.mesh.is_in_other_cluster(**peer));
            others.for_each(|peer| self.notify_policy(*peer));
        }
    }

    /// `GET /v1/policy/labels`
    #[must_use]
    pub fn shared_labels(&self) -> SharedLabels {
        labels::report(&self.mesh)
    }

    /// The pods of one node.
    #[must_use]
    pub fn node_pods(&self, node: PeerId) -> NodePods {
        let view = self.io.allocator.view();
        let floating = |pod: &PodKey| self.floating.of_pod(node, pod);
        mesh_pods::of_node(&self.mesh, &self.labels, &self.owners, &view.leases, self.own.addresses(), floating, node)
    }

    /// The pods of every node, this one first.
    #[must_use]
    pub fn all_node_pods(&self) -> Vec<NodePods> {
        let others = self.mesh.records().keys().copied().filter(|node| *node != self.mesh.me());
        std::iter::once(self.mesh.me()).chain(others).map(|node| self.node_pods(node)).collect()
    }

    /// The pods of every node, and a stream of the nodes that change later.
    #[must_use]
    pub fn watch_node_pods(&self) -> (Vec<NodePods>, Watcher<PeerId>) {
        (self.all_node_pods(), self.io.changed_nodes.watch_new())
    }

    /// Whether the node has had time since its start to learn the other nodes' pods.
    #[must_use]
    pub fn has_heard_of_others(&self) -> bool {
        !self.peering.has_targets() || mesh_pods::is_complete(&self.mesh, self.process.started.elapsed())
    }
}

fn add_drops(
    mut drops: BTreeMap<String, u64>,
    more: impl IntoIterator<Item = (&'static str, u64)>,
) -> BTreeMap<String, u64> {
    for (reason, count) in more {
        *drops.entry(reason.to_owned()).or_default() += count;
    }
    drops
}

fn count<T: Ord>(states: impl Iterator<Item = T>) -> BTreeMap<T, usize> {
    let mut counts = BTreeMap::new();
    for state in states {
        *counts.entry(state).or_default() += 1;
    }
    counts
}
