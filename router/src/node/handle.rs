//! The typed interface through which other tasks and threads reach the event loop.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net};
use meshwork_api::connection::Profile;
use meshwork_api::docker::DockerStatus;
use meshwork_api::event::{Event, PodChange};
use meshwork_api::health::ProbeReport;
use meshwork_api::install::Step;
use meshwork_api::model;
use meshwork_api::policy::{LabelExchange, NodePods, SharedLabels};
use meshwork_api::service::Services;
use meshwork_api::service_proxy::ProxySummary;
use meshwork_api::trust::{SignedDocument, TokenLimits, TrustReport};
use meshwork_credentials::grant::JoinSettings;
use meshwork_credentials::ledger::TokenRecord;
use meshwork_credentials::token::TokenId;
use meshwork_credentials::trust::{Registry, TrustError};
use meshwork_dns::MetricsSnapshot;
use meshwork_ipam::Lease;
use meshwork_state::ExportedService;
use meshwork_sys::multicast::MulticastSocket;
use meshwork_tunnel::{MulticastConfig, MulticastSink, PolicyQuery, ProbeSample, SeekRelays, Verdicts};
use meshwork_wire::PeerId;
use meshwork_wire::labels::LabelRecord;
use meshwork_wire::record::{NameData, NameRecord, Names, PodKey};
use meshwork_wire::service::{ServiceKey, ServiceRecord};
use meshwork_wire::service_properties::{PropertyList, ServiceProperties};
use tokio::sync::{Notify, mpsc, oneshot};

use super::{ClusterError, EventClock, ExportError, KnownHolders, NameError, Node, StaticRecordError};
use crate::certificates::{Certificates, report};
use crate::config::{BYTES_PER_MBIT, Config, Multicast, Target};
use crate::datapath::ProbeTargets;
use crate::datapath::kernel::add_on::ExternalPod;
use crate::datapath::kernel::driver::KernelError;
use crate::datapath::kernel::flow_cache::FlowCache;
use crate::floating::{Context, Declaration, FloatingError};
use crate::handover::{HandoverChannel, HandoverError};
use crate::ipam::owners::{OwnPrefixes, prefixes_of};
use crate::ipam::pods::QuotaFull;
use crate::membership::certified::TrustStates;
use crate::membership::connected::Announcement;
use crate::membership::keyrings::{KeyringUpdate, PeerView};
use crate::membership::names::find_node;
use crate::membership::tokens::{self, ListedToken};
use crate::membership::{Mesh, Privilege};
use crate::observe::events::Watcher;
use crate::observe::health::TaskReport;
use crate::observe::work::Work;
use crate::paths;
use crate::paths::Permitted;
use crate::peering::control::inbound_probe::InboundProbes;
use crate::pools::PoolError;
use crate::rpc::{self, Call, Method, Outcome, Responder, RpcError};
use crate::store::{Update, WriteResult};

/// Enough for a burst of CNI calls and scrapes.
const MAX_QUEUED_REQUESTS: usize = 256;

type Request = Box<dyn FnOnce(&mut Node) + Send>;

/// Sends requests to the event loop.
#[derive(Clone)]
pub struct NodeHandle {
    requests: mpsc::Sender<Request>,
}

/// The event loop's end of the request queue.
pub struct Requests(pub(super) mpsc::Receiver<Request>);

/// The event loop has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the daemon is shutting down")]
pub struct NodeGone;

/// Each `fn name(arguments) -> T = call;` becomes `async fn name(&self, arguments) -> Result<T, NodeGone>`.
macro_rules! requests {
    ($node:ident; $(fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty = $call:expr;)*) => {$(
        pub(crate) async fn $name(&self, $($argument: $type),*) -> Result<$output, NodeGone> {
            self.ask(move |$node| $call).await
        }
    )*};
}

impl NodeHandle {
    /// Creates a handle and the queue for [`super::run`].
    #[must_use]
    pub fn new() -> (Self, Requests) {
        let (requests, queue) = mpsc::channel(MAX_QUEUED_REQUESTS);
        (Self { requests }, Requests(queue))
    }

    /// Runs a closure on the event loop. Code in this crate uses the typed methods instead.
    ///
    /// # Errors
    /// [`NodeGone`] if the daemon is shutting down.
    pub async fn ask<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Node) -> T + Send + 'static,
    ) -> Result<T, NodeGone> {
        let (reply, result) = oneshot::channel();
        self.requests.send(Box::new(move |node| drop(reply.send(request(node))))).await.map_err(|_| NodeGone)?;
        result.await.map_err(|_| NodeGone)
    }

    /// Does not wait, and drops the request if the queue is full. The caller must retry.
    fn try_send(&self, request: impl FnOnce(&mut Node) + Send + 'static) {
        let _ = self.requests.try_send(Box::new(request));
    }

    pub(crate) async fn ping(&self) -> Result<(), NodeGone> {
        self.ask(|_| ()).await
    }

    /// Routes a pod's link, or takes it out of the desired state again if the kernel refuses.
    pub(crate) async fn route_pod(&self, link: String, lease: PodKey) -> Result<Result<(), KernelError>, NodeGone> {
        let (name, key) = (link.clone(), lease.clone());
        let result = self.ask(move |node| node.confirm(&name, key)).await?.await;
        let is_routed = result.is_ok();
        self.ask(move |node| if is_routed { node.routed(lease) } else { node.unconfirm(&link) }).await?;
        Ok(result)
    }

    /// Returns the host's overlay addresses once the kernel is updated.
    pub(crate) async fn set_exposed(&self, exposed: bool) -> Result<Result<Vec<IpAddr>, KernelError>, NodeGone> {
        let (addresses, applied) = self.ask(move |node| node.expose(exposed)).await?;
        Ok(applied.await.map(|()| addresses))
    }

    /// Returns once the kernel isolates every lease that has been granted.
    pub(crate) async fn apply_isolation(&self) -> Result<Result<(), KernelError>, NodeGone> {
        let applied = self.ask(|node| {
            let desired = node.desired_now(Instant::now());
            node.io.kernel.install(desired, None)
        });
        Ok(applied.await?.await)
    }

    pub(crate) async fn registry<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Registry) -> T + Send + 'static,
    ) -> Result<T, NodeGone> {
        self.ask(move |node| read(node.mesh.trust().registry())).await
    }

    /// Changes the registry, and applies the result. It is saved later.
    pub(crate) async fn change_registry<T: Send + 'static>(
        &self,
        change: impl FnOnce(&Certificates, &mut Mesh) -> T + Send + 'static,
    ) -> Result<T, NodeGone> {
        self.ask(move |node| {
            let result = change(&node.certificates, &mut node.mesh);
            node.apply_certificates(Instant::now());
            result
        })
        .await
    }

    /// Calls a method on another node or on this one. The timeout is extended if the link to that node is slow.
    pub(crate) async fn call<M: Method>(
        &self,
        peer: PeerId,
        request: M::Request,
        timeout: Duration,
    ) -> Result<M::Response, RpcError> {
        let request = rpc::Request::new::<M>(&request)?;
        let started = self
            .ask(move |node| (node.rpc.call(Instant::now(), &mut node.mesh.writer(), peer, request), node.slack(peer)));
        let (call, slack) = started.await.map_err(|NodeGone| RpcError::ShuttingDown)?;
        call?.response::<M>(timeout + slack).await
    }

    requests! { node;
        fn slack(peer: PeerId) -> Duration = node.slack(peer);
        fn accept_calls() -> mpsc::Receiver<(Call, Responder)> = node.rpc.accept();
        fn respond(responder: Responder, outcome: Outcome) -> () =
            node.rpc.respond(Instant::now(), &mut node.mesh.writer(), responder, outcome);
        fn find_peer(name: String) -> Result<model::PeerName, NameError> =
            find_node(&node.mesh, &name).map(|id| node.mesh.peer_name(id));

        fn status() -> model::Status = node.status();
        fn status_report() -> model::StatusReport = node.status_report();
        fn readiness() -> (model::Status, bool) =
            (node.status(), node.blocks_rollout());
        fn metrics() -> (model::StatusReport, model::PathsReport, Option<MetricsSnapshot>, Work) =
            (node.status_report(), node.paths_report(), node.dns_metrics(), node.work());
        fn subnet_routes() -> model::SubnetRoutes = node.subnets.report(&node.mesh, || node.io.tunnel.active_paths());
        fn subnet_metrics() -> Option<model::SubnetRoutes> =
            node.subnets.metrics(&node.mesh, || node.io.tunnel.active_paths());
        fn flow_cache() -> FlowCache = node.io.kernel.flow_cache().clone();
        fn bgp() -> Arc<model::Bgp> = Arc::clone(&node.health.bgp);
        fn knows_own_prefixes() -> bool = node.io.kernel.health().usable && node.has_synced_pods();
        fn own_prefixes() -> OwnPrefixes = own_prefixes(node);
        fn is_in_pod_range(address: IpAddr) -> bool = node.mesh.is_overlay(address);
        fn floating_addresses() -> model::FloatingAddresses =
            node.floating.report(Context::new(&node.mesh, &node.addresses.owners, &node.io.allocator.view()));
        fn check_room(key: PodKey, size: usize) -> Result<(), QuotaFull> = node.addresses.pods.check_room(&key, size);
        fn check_not_floating(address: Ipv4Addr) -> Result<(), FloatingError> =
            node.floating.check_fixed(&node.mesh, address);
        fn begin_floating(new: Declaration) -> Result<(), FloatingError> =
            node.floating.begin(Instant::now(), Context::new(&node.mesh, &node.addresses.owners, &node.io.allocator.view()), new);
        fn floating_readiness(new: Declaration) -> Result<(), FloatingError> =
            node.floating.readiness(Context::new(&node.mesh, &node.addresses.owners, &node.io.allocator.view()), &new);
        fn commit_floating(new: Declaration) -> Result<(), FloatingError> =
            node.floating.commit(&node.io.allocator, new);
        fn abort_floating(pod: PodKey) -> () = node.floating.abort(&pod);
        fn health() -> ProbeReport = ProbeReport::new(node.health.probe_steps.clone());
        fn report_health(task: &'static str, report: TaskReport) -> () = node.health.update(task, report);
        fn report_probe(steps: Vec<Step>, report: TaskReport) -> () =
            { node.health.probe_steps = steps; node.health.update("probe", report) };
        fn report_bgp(state: Arc<model::Bgp>, report: TaskReport) -> () =
            { node.health.bgp = state; node.health.update("BGP", report) };
        fn report_proxy(summary: ProxySummary, report: TaskReport) -> () =
            { node.health.service_proxy = Some(summary); node.health.update("service proxy", report) };
        fn report_docker(status: Option<DockerStatus>, report: TaskReport) -> () =
            { node.health.docker = status; node.health.update("mesh-docker", report) };
        fn probe_targets() -> ProbeTargets = node.probe_targets();
        fn events() -> Vec<Event> = node.events();
        fn watch_events() -> (EventClock, Watcher<Event>) = node.watch_events();

        // A token that is created right after a join must have the public address that the join has revealed.
        fn peers() -> model::Peers = {
            node.update_endpoints(Instant::now());
            node.peers()
        };
        fn peers_report() -> model::PeersReport = {
            node.update_endpoints(Instant::now());
            node.addresses.ephemeral.report(node.peers())
        };
        fn nicknames(nodes: Vec<PeerId>) -> Vec<String> = nodes.iter().map(|id| node.mesh.nickname(*id)).collect();
        fn is_trusted(peer: PeerId) -> bool = node.mesh.is_trusted(peer);
        fn is_in_service_range(address: IpAddr) -> bool =
            node.mesh.config().service_ranges.iter().any(|range| range.contains(&address));
        fn with_nicknames(text: String) -> String = node.with_nicknames(&text);
        fn removal_target(name: String, force: bool) -> Result<model::PeerName, NameError> =
            node.removal_target(&name, force);
        fn mesh_links() -> model::MeshLinks = node.mesh_links();
        fn connections() -> model::Connections = node.connections();
        fn connect(target: Target) -> () = node.connect(target);
        fn forget(target: Target) -> bool = node.forget(&target);
        fn clusters() -> model::Clusters = node.clusters();
        fn revoke_cluster(name: String) -> Result<model::RevokedCluster, ClusterError> = node.revoke_cluster(&name);
        fn admit_cluster(name: String) -> Result<(), ClusterError> = node.admit_cluster(&name);
        fn secrets_reloaded() -> () = node.secrets_reloaded();
        fn secrets_refused(reason: String) -> () = node.secrets_refused(&reason);
        fn paths() -> model::PathsReport = node.paths_report();
        fn path(peer: PeerId) -> Option<model::Path> = node.path(peer);
        fn probe_tunnel(peer: PeerId) -> bool = node.io.tunnel.probe(peer);
        fn last_tunnel_probe(peer: PeerId) -> Option<ProbeSample> = node.io.tunnel.probe_sample(peer);
        fn probe_vxlan(peer: PeerId) -> bool =
            node.paths.native.probe_now(Instant::now(), peer) || node.paths.vxlan.probe_now(Instant::now(), peer);
        fn last_vxlan_probe(peer: PeerId) -> Option<(Instant, Duration)> = node.paths.native.last_probe(peer).or_else(|| node.paths.vxlan.last_probe(peer));
        fn native_report() -> Option<model::NativeRouting> = node.paths.native.report();
        fn direct_endpoint(peer: PeerId) -> Option<SocketAddr> =
            node.io.tunnel.path(peer).as_ref().and_then(paths::report::direct_endpoint);
        fn kernel_addresses() -> meshwork_sys::Result<Vec<IpAddr>> =
            node.io.netlink.all_addresses().map(|all| all.iter().map(|(_, address)| address.net.addr()).collect());
        fn relay_limit() -> u32 = node.mesh.config().relay_limit;
        fn inbound_probes() -> InboundProbes = node.io.control_queue.inbound_probes().clone();
        fn force_encryption(peer: String, on: bool) -> Result<(), NameError> = node.force_encryption(Instant::now(), &peer, on);
        fn hand_over(channel: Arc<HandoverChannel>) -> Result<(), HandoverError> = node.hand_over(&channel);

        fn keyring_peers() -> PeerView = PeerView::new(&node.mesh, node.peering.neighbour_addresses());
        fn watch_keyring_peers() -> Arc<Notify> = node.io.keyring_peers_changed.watch();
        fn changed_keyring_peers() -> PeerView = node.io.keyring_peers_changed.take(&node.mesh);
        fn apply_keyrings(update: KeyringUpdate) -> () = node.apply_keyrings(Instant::now(), update);
        fn revoked_by(peer: PeerId) -> () = node.mesh.set_revoked_by(peer);
        fn profile(host_networks: Vec<IpNet>) -> Profile = node.connections.profile(&node.mesh, host_networks);
        fn watch_announcements() -> Arc<Notify> = node.connections.watch_announcements();
        fn announcements() -> Vec<(PeerId, bool, Announcement)> = crate::connections::announcements(&node.mesh);
        fn revocation_target(name: String) -> Result<model::PeerName, NameError> = node.revocation_target(&name);
        fn external_pods() -> BTreeMap<IpAddr, ExternalPod> =
            node.add_on.as_ref().map(|add_on| add_on.pods().clone()).unwrap_or_default();
        fn has_fetched_connections() -> bool = node.connections.are_fetched(Instant::now(), &node.mesh);
        fn is_add_on() -> bool = node.add_on.is_some();
        fn report_external(labels: BTreeMap<PodKey, LabelRecord>, failure: Option<String>) -> () =
            node.report_external(labels, failure);
        fn trust_report() -> TrustReport = report::describe(&node.mesh);
        fn has_privilege(privilege: Privilege) -> bool = node.mesh.gossip().has_privilege(node.mesh.me(), privilege);
        fn may_remove(peer: PeerId) -> bool =
            node.mesh.trust().limits_of(node.mesh.me()).is_none() || node.mesh.gossip().may_remove(node.mesh.me(), peer);
        fn may_use_namespace(name: String) -> bool =
            node.mesh.trust().limits_of(node.mesh.me()).is_none_or(|claims| claims.has_namespace(&name));
        fn may_be_older(peer: PeerId) -> bool = node.mesh.gossip().get::<TrustStates>(peer, &()).is_none();
        fn token_salt() -> Vec<u8> = node.certificates.token_salt(&node.mesh);
        fn may_name(name: String, data: NameData) -> bool =
            node.mesh.gossip().may_publish::<Names>(&name, &vec![NameRecord { data, ttl_s: 0, owner: None }]);
        fn watch_registry() -> Arc<Notify> = node.certificates.watch();
        fn find_subject(name: String) -> Result<PeerId, TrustError> = report::planner(&node.mesh, node.mesh.me(), false).find(&name);
        fn check_token(limits: TokenLimits) -> Result<(), TrustError> =
            report::planner(&node.mesh, node.mesh.me(), false).check_token(&limits);
        fn request_certificate(issuer: PeerId) -> SignedDocument = node.certificates.request(issuer);
        fn used_networks(of_host: Vec<IpNet>) -> Vec<IpNet> = node.connections.used_networks(&node.mesh, of_host);

        fn tokens() -> Vec<ListedToken> = tokens::list(&node.mesh);
        fn publish_tokens(records: Vec<(TokenId, TokenRecord, bool)>) -> () =
            tokens::publish(Instant::now(), &mut node.mesh.writer(), &records);
        fn join_settings(cluster: Option<String>) -> Result<JoinSettings, String> =
            tokens::join_settings(&node.mesh, cluster);

        fn ipam() -> model::Ipam = node.ipam();
        fn pools() -> model::Pools = node.pools.report(&node.mesh, &node.io.allocator.view().leases);
        fn create_pool(request: model::PoolRequest) -> Result<(model::Pool, Option<WriteResult>), PoolError> = {
            let leases = &node.io.allocator.view().leases;
            node.pools.create(Instant::now(), &mut node.mesh.writer(), leases, &request).map(|pool| (pool, save_pools(node)))
        };
        fn remove_pool(request: model::PoolRemoval) -> Result<Option<WriteResult>, PoolError> = {
            let leases = &node.io.allocator.view().leases;
            node.pools.remove(Instant::now(), &mut node.mesh.writer(), leases, &request).map(|()| save_pools(node))
        };
        fn known_holders() -> KnownHolders = node.known_holders();
        fn holder_of(address: Ipv4Addr, block: Ipv4Net) -> Option<String> = node.holder_of(address, block);
        fn drain() -> () = node.drain();
        fn is_draining() -> bool = node.addresses.own.is_draining();
        fn cancel_drain() -> () = node.cancel_drain();
        fn disk_trusted() -> () = node.disk_trusted();
        fn leases() -> Vec<model::Lease> = node.leases();
        fn lease_model(lease: Lease) -> model::Lease = node.lease_model(&lease);
        fn find_lease(sandbox: String, interface: String) -> Option<model::Lease> =
            node.find_lease(&sandbox, &interface);
        fn watch_pods() -> (Vec<model::Lease>, Watcher<PodChange>) = node.watch_pods();
        fn detach(sandbox: String, interface: Option<String>) -> Vec<String> =
            node.detach_sandbox(&sandbox, interface.as_deref());
        fn unroute(links: Vec<String>) -> () = links.iter().for_each(|link| node.unconfirm(link));
        fn begin_reclaim(lease: Lease, reason: String) -> () = node.begin_reclaim(&lease, reason);
        fn end_reclaim(lease: PodKey) -> () = node.end_reclaim(&lease);

        fn add_dns_record(name: String, data: NameData, ttl_s: u32) -> Result<Vec<NameRecord>, StaticRecordError> =
            node.add_dns_record(&name, data, ttl_s);
        fn remove_dns_records(name: String, matches: impl Fn(&NameData) -> bool + Send + 'static)
            -> Option<Vec<NameRecord>> = node.remove_dns_records(&name, matches);
        fn shared_services() -> Services = node.shared_services();
        fn services_with_properties() -> (Services, PropertyList) = (node.shared_services(), node.registry.properties());
        fn set_exports(source: String, exports: Vec<ExportedService>, properties: PropertyList) -> Result<Update, ExportError> =
            node.set_exports(&source, exports, properties).map(|()| node.exports.to_save(&source));
        fn set_host_export(key: ServiceKey, record: Option<ServiceRecord>, properties: Option<ServiceProperties>)
            -> Result<Option<Update>, ExportError> =
            node.set_host_export(key, record, properties).map(|found| found.map(|_| node.exports.to_save(super::HOST)));
        fn own_id() -> PeerId = node.mesh.me();
        fn is_excluded(peer: PeerId) -> bool = node.mesh.trust().excludes(peer);
        fn unencrypted_paths(peer: PeerId) -> Permitted =
            Permitted { vxlan: node.paths.vxlan.is_allowed(peer), native: node.paths.native.is_allowed(&node.paths.vxlan, peer) };
        fn cluster_domain() -> Option<String> =
            Some(node.mesh.config().dns.as_ref()?.cluster.as_ref()?.domain.to_string());
        fn is_hidden() -> bool = node.is_hidden();

        fn multicast() -> model::Multicast = node.multicast();
        fn multicast_links() -> BTreeMap<u32, String> = node.multicast_links();
        fn watch_multicast_links() -> Arc<Notify> = node.watch_multicast_links();
        fn set_multicast_verdicts(verdicts: Option<Arc<Verdicts>>) -> () = node.set_multicast_verdicts(verdicts);

        fn exchange_labels(exchange: LabelExchange) -> () = node.exchange_labels(exchange);
        fn shared_labels() -> SharedLabels = node.shared_labels();
        fn node_pods(nodes: BTreeSet<PeerId>) -> Vec<NodePods> = nodes.iter().map(|id| node.node_pods(*id)).collect();
        fn all_node_pods() -> Vec<NodePods> = node.all_node_pods();
        fn watch_node_pods() -> (Vec<NodePods>, Watcher<PeerId>) = node.watch_node_pods();
        fn has_synced_pods() -> bool = node.has_synced_pods();
    }
}

fn own_prefixes(node: &Node) -> OwnPrefixes {
    let (me, view, is_draining) = (node.mesh.me(), node.io.allocator.view(), node.addresses.own.is_draining());
    let mut blocks = IpNet::aggregate(&Vec::from_iter(prefixes_of(&node.mesh, &view, me)));
    // The IPv6 prefix is never transferred.
    blocks.retain(|block| block.addr().is_ipv4() || !is_draining || !view.leases.values().all(Lease::is_node));
    OwnPrefixes { prefixes: node.floating.holders().apply(me, blocks.into_iter().collect()), is_draining }
}

/// Returns `None` if the allocator's queue is full.
fn save_pools(node: &mut Node) -> Option<WriteResult> {
    node.pools.save(|table, catalog| node.io.allocator.set_pools(table, Some(catalog)))
}

/// The callback with which the tunnel requests relay candidates. It may be created before the event loop runs.
#[must_use]
pub fn relay_finder(node: NodeHandle) -> SeekRelays {
    Arc::new(move |peer| {
        node.try_send(move |node| {
            let relays = node.mesh.gossip_mut().relays(Instant::now(), peer);
            node.io.tunnel.offer_relays(peer, relays);
        });
    })
}

/// Forwards membership reports and policy queries from the tunnel. Both are repeated if they are lost.
struct Sink {
    node: NodeHandle,
    queries: mpsc::Sender<PolicyQuery>,
}

impl MulticastSink for Sink {
    fn report(&self, link: u32, packet: &[u8]) {
        let packet = packet.to_vec();
        self.node.try_send(move |node| node.subscriptions.handle_report(Instant::now(), link, &packet));
    }

    fn ask(&self, query: PolicyQuery) {
        let _ = self.queries.try_send(query);
    }
}

/// The tunnel's multicast configuration; `None` if multicast is off.
///
/// # Errors
/// If the packet sockets cannot be opened. They need `CAP_NET_RAW`.
pub fn multicast_config(
    config: &Config,
    node: NodeHandle,
    queries: mpsc::Sender<PolicyQuery>,
) -> io::Result<Option<MulticastConfig>> {
    if config.multicast == Multicast::Off {
        return Ok(None);
    }
    let open = |v6| MulticastSocket::open(v6, config.multicast == Multicast::Broadcast);
    let sockets = Arc::new([open(false)?, open(true)?]);
    let limit = u64::from(config.multicast_limit) * BYTES_PER_MBIT;
    Ok(Some(MulticastConfig { sockets, sink: Arc::new(Sink { node, queries }), limit }))
}
