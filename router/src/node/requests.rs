//! Requests from the API and from background tasks, each passed to the component that owns the state. The public methods
//! are released; [`super::NodeHandle`] is the interface for new code.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_api::event::{EventKind, PodChange};
use meshwork_api::model::{self, IpamSummary, PeerName};
use meshwork_api::policy::{LabelExchange, NodePods, SharedLabels};
use meshwork_api::service::Services;
use meshwork_dns::MetricsSnapshot;
use meshwork_ipam::Lease;
use meshwork_state::ExportedService;
use meshwork_tunnel::{PathStatus, Verdicts};
use meshwork_wire::PeerId;
use meshwork_wire::labels::LabelRecord;
use meshwork_wire::record::{NameData, NameRecord, PodKey};
use meshwork_wire::service::{ServiceKey, ServiceRecord};
use meshwork_wire::service_properties::{PropertyList, ServiceProperties};
use tokio::sync::Notify;

use super::{
    ClusterError, ExportError, FatalError, HOST, KnownHolders, NameError, Node, StaticRecordError, host_interface,
};
use crate::config::Target;
use crate::datapath::kernel::driver::KernelError;
use crate::handover::{HandoverChannel, HandoverError, HandoverState};
use crate::membership::{self, clusters, names};
use crate::observe::events::Watcher;
use crate::peering::control::QueueSink;
use crate::policy::{labels, mesh_pods};
use crate::services::addresses::{RANGE4, RANGE6};
use crate::support::external_key;
use crate::{dns, ipam, paths};

/// How long a successor may take to accept the sessions. No packets are forwarded meanwhile.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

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
    pub(super) fn with_nicknames(&self, text: &str) -> String {
        names::with_nicknames(&self.mesh, text)
    }

    pub(super) fn removal_target(&self, name: &str, force: bool) -> Result<PeerName, NameError> {
        let peer = names::find_removal_target(&self.mesh, name, force)?;
        names::unless_namesake(&self.mesh, name, peer).map(|id| self.peer_name(id))
    }

    pub(super) fn revocation_target(&self, name: &str) -> Result<PeerName, NameError> {
        names::unless_namesake(&self.mesh, name, names::find_node(&self.mesh, name)?).map(|id| self.peer_name(id))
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
    pub(super) fn revoke_cluster(&mut self, cluster: &str) -> Result<model::RevokedCluster, ClusterError> {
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
        (report.tcp, report.native) = (tcp, self.paths.native.report());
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
        let mut paths = paths::report::paths(&self.mesh, &self.paths.vxlan, &kernel, tunnel, relayed, self.host.mtu());
        let tcp = self.fallback.resolve_paths(&mut paths.paths);
        self.paths.native.describe(&self.paths.vxlan, &mut paths.paths);
        (paths, tcp)
    }

    /// Forces encryption for a peer, or returns to what both sides allow.
    pub(super) fn force_encryption(&mut self, now: Instant, peer: &str, sealed: bool) -> Result<(), NameError> {
        let peer = names::find_peer(&self.mesh, peer)?;
        if sealed {
            self.io.tunnel.open(peer);
        }
        self.paths.vxlan.force_encryption(now, &self.mesh, peer, sealed);
        self.apply_vxlan_outputs();
        Ok(())
    }

    /// Hands the datapath to a successor and ends the event loop. After an error, this process continues.
    pub(super) fn hand_over(&mut self, channel: &HandoverChannel) -> Result<(), HandoverError> {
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
        KnownHolders::collect(&self.mesh, &self.io.allocator.view().leases, &self.addresses.owners)
    }

    /// Names the holder of `address`, or else of another address in `block`.
    pub fn holder_of(&self, address: Ipv4Addr, block: Ipv4Net) -> Option<String> {
        ipam::holders::describe_holder(&self.mesh, &self.io.allocator.view().leases, address, block)
    }

    /// Records `meshctl node drain`.
    pub fn drain(&mut self) {
        self.addresses.own.drain(&self.mesh);
    }

    /// Records `meshctl node drain --cancel`, and leases the overlay address again.
    pub(crate) fn cancel_drain(&mut self) {
        if self.addresses.own.cancel_drain() {
            tracing::info!("the drain was cancelled; leasing addresses again");
            tokio::spawn(super::lease_own_address(self.io.allocator.clone()));
        }
    }

    /// Records `meshctl ipam trust`.
    pub(super) fn disk_trusted(&self) {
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
        let desired = self.desired_now(Instant::now());
        self.update_dns_clients();
        self.io.kernel.install(desired, Some(link.to_owned()))
    }

    /// Takes the labels of another CNI's pods, and the first failure to lease their addresses.
    pub(super) fn report_external(&mut self, labels: BTreeMap<PodKey, LabelRecord>, failure: Option<String>) {
        self.labels.set_external(labels);
        self.add_on.iter_mut().for_each(|add_on| add_on.reported(Instant::now(), failure.clone()));
        self.update_add_on(Instant::now());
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
    pub(super) fn detach_sandbox(&mut self, sandbox: &str, interface: Option<&str>) -> Vec<String> {
        let view = self.io.allocator.view();
        let leases = view.leases.of_sandbox(sandbox).filter(|lease| !lease.is_node());
        let leases = leases.filter(|lease| interface.is_none_or(|interface| lease.name.interface == interface));
        let links: Vec<String> = leases.map(|lease| host_interface(&lease.name)).collect();
        links.iter().for_each(|link| self.detach(link));
        links
    }

    /// Detaches the link of a lease that is about to be reclaimed for `reason`, unless the lease has changed.
    pub(super) fn begin_reclaim(&mut self, lease: &Lease, reason: String) {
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
    pub(super) fn end_reclaim(&mut self, name: &PodKey) {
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
        let desired = self.desired_now(Instant::now());
        (self.addresses.own.addresses().to_vec(), self.io.kernel.install(desired, None))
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
    pub(super) fn dns_metrics(&self) -> Option<MetricsSnapshot> {
        self.io.dns.as_ref().map(|dns| dns.counted())
    }

    /// Adds a static DNS record and returns all local records of the name. An error changes nothing.
    pub(super) fn add_dns_record(
        &mut self,
        name: &str,
        data: NameData,
        ttl_s: u32,
    ) -> Result<Vec<NameRecord>, StaticRecordError> {
        let view = self.io.allocator.view();
        let owner = dns::static_records::owner_of(&self.mesh, &view.leases, self.addresses.own.addresses(), &data)?;
        let record = NameRecord { data, ttl_s, owner };
        let records = self.static_records.add(Instant::now(), &mut self.mesh.writer(), name, record);
        records.inspect(|_| self.zone.node_changed(self.mesh.me()))
    }

    /// Removes static DNS records. Returns the remaining ones, or `None` if none matched.
    pub(super) fn remove_dns_records(
        &mut self,
        name: &str,
        matches: impl Fn(&NameData) -> bool,
    ) -> Option<Vec<NameRecord>> {
        let records = self.static_records.remove(Instant::now(), &mut self.mesh.writer(), name, matches);
        records.inspect(|_| self.zone.node_changed(self.mesh.me()))
    }

    /// `GET /v1/services`
    pub fn shared_services(&self) -> Services {
        self.registry.report(&self.mesh)
    }

    /// Replaces the exports of a source. An endpoint without addresses is the host itself. An error changes nothing.
    pub(super) fn set_exports(
        &mut self,
        source: &str,
        mut exports: Vec<ExportedService>,
        properties: PropertyList,
    ) -> Result<(), ExportError> {
        let now = Instant::now();
        if let Some(add_on) = &mut self.add_on {
            add_on.translate_exports(source, &mut exports);
        }
        let result =
            self.exports.replace(now, &mut self.mesh.writer(), &self.io.allocator.view(), source, &exports, properties);
        self.registry.exports_changed(now, &self.mesh, self.mesh.me());
        result
    }

    /// The exports of a source.
    pub(super) fn exports_of(&self, source: &str) -> Vec<ExportedService> {
        self.exports.of(source)
    }

    /// Replaces or removes one of the operator's exports. Returns all of them, or `None` if there was none to remove.
    pub(super) fn set_host_export(
        &mut self,
        key: ServiceKey,
        record: Option<ServiceRecord>,
        properties: Option<ServiceProperties>,
    ) -> Result<Option<Vec<ExportedService>>, ExportError> {
        let properties = self.exports.with_host_properties(&key, properties);
        let Some(exports) = self.exports.with_host_export(key, record) else { return Ok(None) };
        self.set_exports(HOST, exports, properties).map(|()| Some(self.exports.of(HOST)))
    }

    /// `GET /v1/multicast`
    pub fn multicast(&self) -> model::Multicast {
        let (view, tunnel) = (self.io.allocator.view(), &self.io.tunnel);
        self.subscriptions.report(&self.mesh, &view.leases, tunnel.group_senders(), tunnel.drops())
    }

    /// The host ends of pod links, by interface index.
    pub(super) fn multicast_links(&self) -> BTreeMap<u32, String> {
        self.subscriptions.pod_links()
    }

    /// Notified when [`Self::multicast_links`] changes.
    pub(super) fn watch_multicast_links(&self) -> Arc<Notify> {
        Arc::clone(&self.io.multicast_links_changed)
    }

    /// Sets the policy verdicts for multicast; `None` if there is no policy controller.
    pub(super) fn set_multicast_verdicts(&mut self, verdicts: Option<Arc<Verdicts>>) {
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
        let floating = |pod: &PodKey| {
            // Connection tracking shows local add-on pods with their own addresses.
            let external = external_key::addresses(pod).filter(|_| node == self.mesh.me());
            self.floating.of_pod(node, pod).into_iter().chain(external).collect()
        };
        mesh_pods::of_node(
            &self.mesh,
            &self.labels,
            &self.addresses.owners,
            &view.leases,
            self.addresses.own.addresses(),
            floating,
            node,
        )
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
    pub(super) fn has_synced_pods(&self) -> bool {
        !self.peering.has_targets() || mesh_pods::is_complete(&self.mesh, self.process.started.elapsed())
    }
}
