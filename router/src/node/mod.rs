//! The event loop. One task owns all components, so none needs a lock.
//!
//! Components keep their state private and never change each other. They read the [`Mesh`], are told which peer or lease
//! changed, and return outputs. This module only connects them to each other and to the tunnel, kernel and allocator
//! threads:
//!
//! - this file: construction, and the order in which changes take effect ([`Node::settle`])
//! - [`event_loop`]: waiting for events, and shutdown
//! - [`batching`]: how long changes are collected in a large mesh
//! - [`dispatch`]: which components each event concerns
//! - [`requests`]: what the API and background tasks can ask, through a [`NodeHandle`]

mod batching;
mod dispatch;
mod event_loop;
mod group_commit;
mod handle;
mod io;
mod parts;
mod requests;
mod retry_limiter;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_api::policy::PolicyWait;
use meshwork_gossip::Gossip;
use meshwork_sys::netlink::Netlink;
use meshwork_wire::record::{Encryption, PeerRecord, Ranges};
use tokio::sync::mpsc;

use self::batching::Batch;
pub use self::event_loop::run;
pub(crate) use self::event_loop::run_with;
use self::group_commit::GroupCommit;
pub use self::handle::{NodeGone, NodeHandle, Requests, multicast_config, relay_finder};
use self::io::{Inputs, Io};
pub use self::parts::{Ended, FatalError, Parts};
use self::retry_limiter::RetryLimiter;
pub use crate::compat::node::*;
use crate::config::{ExemptPort, HostSettings, TcpConfig};
use crate::datapath::host::Host;
use crate::datapath::host_reader::HostReader;
use crate::datapath::kernel::desired::Overlay;
use crate::datapath::kernel::subnet_traffic::MeshPorts;
use crate::datapath::kernel::underlay::Underlay;
use crate::datapath::kernel::vxlan::inherited;
use crate::datapath::node_addresses::NodeAddresses;
pub use crate::datapath::pods::host_interface;
use crate::datapath::pods::{LocalPods, existing_links};
pub use crate::dns::static_records::StaticRecordError;
use crate::dns::static_records::StaticRecords;
use crate::dns::zone::MeshZone;
use crate::fallback::Fallback;
use crate::floating::Floating;
use crate::ipam::ephemeral::EphemeralNodes;
use crate::ipam::feed::AllocatorFeed;
pub use crate::ipam::holders::{Holder, KnownHolders, describe_lease};
use crate::ipam::own_address::OwnAddress;
pub use crate::ipam::own_address::lease_own_address;
use crate::ipam::owners::{Owners, prefixes_of};
use crate::ipam::publisher::Publisher;
use crate::ipam::quarantine::Quarantine;
use crate::ipam::report::RingEvents;
use crate::ipam::small_blocks::SmallBlocks;
pub use crate::membership::clusters::ClusterError;
pub use crate::membership::names::NameError;
use crate::membership::roster::Roster;
use crate::membership::{Mesh, Trust};
use crate::multicast::Subscriptions;
use crate::observe::Schedule;
use crate::observe::events::Feed;
use crate::observe::health::Health;
use crate::observe::leases::{LeaseEvents, MAX_POD_CHANGES};
pub use crate::observe::log::EventClock;
use crate::observe::log::EventLog;
use crate::observe::work::Work;
use crate::paths::endpoints::Endpoints;
use crate::paths::monitor::PathMonitor;
use crate::paths::native::NativeRouting;
use crate::paths::probe_socket::{MAX_QUEUED_FRAMES, ProbeSocket};
use crate::paths::self_test::SelfTest;
use crate::paths::tunnel_peers::TunnelPeers;
use crate::paths::vxlan_peers::{VxlanPeers, local_terms};
use crate::peering::duplicates::RollbackDetector;
use crate::peering::manager::Peering;
use crate::policy::labels::Labels;
use crate::pools::Pools;
use crate::rpc::Rpc;
use crate::services::exports::Exports;
pub use crate::services::exports::{ExportError, HOST};
use crate::services::registry::Registry;
use crate::store::Update;
use crate::subnets::Subnets;
use crate::throttle::Throttle;
use crate::{datapath, dns, ipam};

/// Bounds how late a failure of the tunnel is noticed.
const MAX_SLEEP: Duration = Duration::from_secs(2);

/// The state of the event loop.
pub struct Node {
    io: Io,
    process: Process,
    dirty: Dirty,
    /// Limits the CPU share of [`Self::reconcile`].
    throttle: Throttle,
    allocator_batch: Batch,
    datapath_batch: Batch,
    work: Work,

    mesh: Mesh,
    roster: Roster,
    peering: Peering,
    fallback: Fallback,
    rollback: RollbackDetector,
    rpc: Rpc,

    allocator_feed: AllocatorFeed,
    small_blocks: SmallBlocks,
    ephemeral: EphemeralNodes,
    publisher: Publisher,
    retries: RetryLimiter,
    group_commit: GroupCommit,
    owners: Owners,
    own: OwnAddress,
    quarantine: Quarantine,
    pools: Pools,

    host: Host,
    node_addresses: NodeAddresses,
    subnets: Subnets,
    floating: Floating,
    pods: LocalPods,
    endpoints: Endpoints,
    tunnel_peers: TunnelPeers,
    vxlan: VxlanPeers,
    native: NativeRouting,

    zone: MeshZone,
    static_records: StaticRecords,
    exports: Exports,
    registry: Registry,
    subscriptions: Subscriptions,
    labels: Labels,

    schedule: Schedule,
    health: Health,
    lease_events: LeaseEvents,
    ring_events: RingEvents,
    path_monitor: PathMonitor,
    self_test: SelfTest,
}

struct Process {
    started: Instant,
    noise_key: [u8; 32],
    prefers_aes: bool,
    /// The drop counters of the processes that this one took over from.
    inherited_drops: BTreeMap<String, u64>,
    fatal: Option<FatalError>,
    handed_over: bool,
}

/// The outputs that are out of date.
struct Dirty {
    /// This node's gossip record.
    record: bool,
    /// The tunnel's peers and the VXLAN candidates.
    paths: bool,
    /// The desired kernel state.
    overlay: bool,
    /// Events about leases and the ring.
    address_events: bool,
}

impl Node {
    fn new(parts: Parts, settings: &HostSettings, tcp: TcpConfig, now: Instant) -> (Self, Inputs) {
        let Parts { config, identity, run, allocator, mut netlink, estate: predecessor, .. } = parts;
        let (view, store) = (allocator.view(), allocator.store().clone());
        let restored = store.restored();
        let events = EventLog::new(now, &predecessor.events);
        events.record_start(&config.nickname, run.incarnation, predecessor.incarnation);
        let gossip = Gossip::new(Arc::clone(&identity), run.incarnation, now);
        let trust = Trust::new(parts.secrets, restored.revocations.clone());
        let mut mesh = Mesh::new(Arc::clone(&config), gossip, trust, events.clone());
        mesh.remember(restored.peers.clone());

        let pods = LocalPods::new(&view.leases, &existing_links(&mut netlink));
        let vxlan_paths = inherited(&mut netlink)
            .inspect_err(|error| tracing::warn!(%error, "failed to read the VXLAN paths; validating them again"));
        let ((frame_sender, frames), (self_test_sender, self_tests)) =
            (mpsc::channel(MAX_QUEUED_FRAMES), mpsc::channel(1));
        let probes =
            (config.encryption != Encryption::Required).then(|| ProbeSocket::open(now, frame_sender)).transpose();
        let probes = probes.inspect_err(|error| tracing::error!(%error, "cannot open the probe socket; VXLAN is off"));
        let ports = MeshPorts { listen: parts.listen.port(), spread: parts.tunnel.source_ports() };
        let subnets = Subnets::new(now, &mesh, settings.subnets.clone(), ports);
        let (read_underlay, networks) = (Underlay::reader(&config), subnets.networks());
        if let Err(error) = networks.refresh(&mut netlink) {
            tracing::warn!(%error, "failed to read the host's networks; accepted routes may cover them until the next read");
        }
        let (host_reader, readings) = HostReader::new(now, move || {
            let mut netlink = Netlink::connect()?;
            networks.refresh(&mut netlink)?;
            read_underlay(&mut netlink)
        });

        let mut exempt_ports = settings.node_encryption.exempt_ports([parts.listen.port(), config.vxlan_port]);
        exempt_ports
            .iter_mut()
            .for_each(|ports| ports.extend(tcp.listen.map(|address| ExemptPort::tcp(address.port()))));

        let mut node = Self {
            process: Process {
                started: now,
                noise_key: identity.noise_public(),
                prefers_aes: parts.prefers_aes,
                inherited_drops: predecessor.drops,
                fatal: None,
                handed_over: false,
            },
            dirty: Dirty { record: true, paths: true, overlay: true, address_events: true },
            throttle: Throttle::new(now),
            allocator_batch: Batch::default(),
            datapath_batch: Batch::default(),
            work: Work::default(),
            rpc: Rpc::new(now, &mut mesh.writer(), Arc::clone(&identity)),
            fallback: Fallback::new(
                tcp,
                Arc::clone(&identity),
                &mesh,
                (&parts.tunnel, &parts.control_queue),
                parts.control.exchange_events(),
            ),
            peering: Peering::new(now, &mesh, parts.control, identity, run),
            roster: Roster::new(now, restored.peers.clone()),
            rollback: RollbackDetector::default(),
            allocator_feed: AllocatorFeed::default(),
            small_blocks: SmallBlocks::new(now, &mut mesh.writer()),
            ephemeral: EphemeralNodes::new(
                now,
                &mut mesh.writer(),
                settings.ephemeral.timeout(),
                restored.ephemeral_nodes.clone(),
            ),
            publisher: Publisher::default(),
            retries: RetryLimiter::default(),
            group_commit: GroupCommit::default(),
            owners: Owners::default(),
            own: OwnAddress::new(&view),
            quarantine: Quarantine::default(),
            pools: Pools::new(now, &mut mesh.writer(), restored.pools.as_deref(), allocator.local_pools()),
            host: Host::new(parts.underlay, parts.listen, parts.mtu, restored.exposed),
            node_addresses: NodeAddresses::new(&config, exempt_ports),
            endpoints: Endpoints::new(now, &config),
            tunnel_peers: TunnelPeers::default(),
            vxlan: VxlanPeers::new(now, &mesh, vxlan_paths.unwrap_or_default()),
            native: NativeRouting::start(now, &mesh, settings.native.native_routing, &mut netlink),
            zone: MeshZone::new(now, mesh.me()),
            static_records: StaticRecords::new(now, &mut mesh.writer(), restored.dns_records.clone()),
            exports: Exports::new(restored.exports.clone()),
            registry: Registry::new(now),
            subscriptions: Subscriptions::new(config.multicast, parts.policy.wait() == PolicyWait::Closed),
            labels: Labels::new(now),
            schedule: Schedule::new(now),
            health: Health::default(),
            lease_events: LeaseEvents::new(events, &view.leases, |lease| pods.is_confirmed(&host_interface(lease))),
            ring_events: RingEvents::new(&view),
            path_monitor: PathMonitor::default(),
            self_test: SelfTest::new(now),
            floating: Floating::new(now, &mesh),
            subnets,
            pods,
            mesh,
            io: Io {
                tunnel: parts.tunnel,
                kernel: parts.kernel,
                allocator,
                store: store.clone(),
                netlink,
                dns: parts.dns,
                policy: parts.policy,
                control_queue: parts.control_queue,
                probes: probes.unwrap_or_default(),
                host_reader,
                self_tests: self_test_sender,
                changed_nodes: Feed::new(MAX_POD_CHANGES),
                multicast_links_changed: Arc::default(),
                keyring_peers_changed: Default::default(),
            },
        };
        node.owners.update(&view);
        node.peer_changed(node.mesh.me());
        node.endpoints_changed();
        node.update_exports(now);
        node.peering.start(now, &node.mesh, &restored.targets, predecessor.links);
        (node, Inputs { frames, readings, self_tests })
    }

    fn poll_timeout(&self, now: Instant) -> Instant {
        let throttled = |batch: &Batch| batch.poll_timeout().map(|at| at.max(self.throttle.ready_at()));
        let timers = [
            self.mesh.poll_timeout(),
            self.tunnel_peers.poll_timeout(),
            self.subnets.poll_timeout(),
            self.floating.poll_timeout(),
            self.group_commit.poll_timeout(now),
            Some(self.peering.poll_timeout(now)),
            self.fallback.poll_timeout(),
            self.roster.poll_timeout(),
            self.rollback.poll_timeout(),
            self.vxlan.poll_timeout(now),
            self.native.poll_timeout(),
            throttled(&self.allocator_batch),
            throttled(&self.datapath_batch),
            self.io.host_reader.timeout(),
            self.subscriptions.poll_timeout(),
            self.labels.poll_timeout(now),
            Some(self.schedule.poll_timeout()),
            self.io.dns.is_some().then(|| self.zone.poll_timeout(now)),
            self.registry.poll_timeout(now),
        ];
        timers.into_iter().flatten().fold(now + MAX_SLEEP, Instant::min).max(now)
    }

    /// Lets all changes take effect: gossip's events, then the state derived from them, then the frames to send.
    fn settle(&mut self, now: Instant) {
        if let Some(failure) = self.io.tunnel.failure() {
            self.process.fatal = Some(FatalError::Tunnel(failure.to_owned()));
        }
        for peer in self.ephemeral.review(now, &self.mesh, &self.io.allocator.view()) {
            self.mesh.gossip_mut().forget(peer);
        }
        while let Some(event) = self.mesh.gossip_mut().poll_event() {
            self.handle_gossip_event(now, event);
        }
        self.peering.review(now, &mut self.mesh.link_driver());
        if self.fallback.update(now, &self.mesh, &mut self.peering, &self.io.tunnel) {
            self.io.kernel.set_tcp_listener(self.fallback.listening());
            (self.dirty.record, self.dirty.overlay) = (true, true);
        }
        self.apply_peering_outputs();
        self.update_floating(now);
        self.reconcile(now);
        self.deliver_group(now);
        self.roster.save(now, |update| self.io.store.enqueue(update));
        self.update_dns(now);
        self.update_labels(now);
        self.update_services(now);
        self.update_multicast(now);
        self.peering.transmit(now, &mut self.mesh.link_driver());
        self.record_events(now);
        self.schedule_batches(now);
    }

    /// Sets the deadlines of outdated outputs. Only other nodes' changes wait for a batch.
    fn schedule_batches(&mut self, now: Instant) {
        let batched = now + batching::window(self.mesh.records().len(), self.mesh.gossip().backoff());
        if self.allocator_feed.is_pending() {
            let needs_address = self.own.addresses().is_empty();
            let deadline = self.allocator_feed.deadline(now, if needs_address { now } else { batched });
            self.allocator_batch.schedule(deadline.max(now + batching::urgent_window(self.mesh.gossip().backoff())));
        }
        if self.dirty.record || self.dirty.overlay {
            self.datapath_batch.schedule(now);
        } else if self.dirty.paths {
            self.datapath_batch.schedule(batched);
        }
    }

    /// Updates this node's record, the allocator, the tunnel and the kernel, in that order, as far as they are due.
    fn reconcile(&mut self, now: Instant) {
        if now < self.throttle.ready_at() {
            return;
        }
        let (start, passes) = (Instant::now(), self.work.reconciliations);
        self.schedule_batches(now);
        if std::mem::take(&mut self.dirty.record) {
            self.mesh.publish_record(now, &self.own_record());
            self.node_addresses.publish(now, &mut self.mesh.writer(), self.host.addresses());
            self.fallback.publish(now, &mut self.mesh.writer(), self.host.addresses());
        }
        if self.allocator_batch.take_due(now) {
            self.update_allocator(now);
        }
        if self.datapath_batch.take_due(now) {
            self.update_datapath(now);
        }
        if self.work.reconciliations > passes {
            self.throttle.charge(start, Instant::now());
        }
    }

    fn update_allocator(&mut self, now: Instant) {
        self.work.reconciliations += 1;
        if self.allocator_feed.has_member_changes() {
            self.update_removed(now);
            self.peering.discover(now, &self.mesh);
        }
        self.ephemeral.flush(|nodes| self.io.allocator.set_ephemeral_nodes(nodes));
        self.small_blocks.flush(|peers| self.io.allocator.set_small_block_peers(peers));
        self.allocator_feed.flush(
            now,
            &self.mesh,
            |target| self.peering.peer_at(target),
            |input| self.io.allocator.input(input),
            |incarnation, state| self.io.allocator.catch_up(incarnation, state),
        );
    }

    fn update_datapath(&mut self, now: Instant) {
        self.work.reconciliations += 1;
        if std::mem::take(&mut self.dirty.paths) {
            let (view, links) = (self.io.allocator.view(), self.peering.links());
            let mut local = Vec::from_iter(self.local_prefixes(&view));
            if let Some(traffic) = self.subnets.update(now, &mut self.mesh.writer(), |peer| self.io.tunnel.path(peer)) {
                local.extend(&traffic.advertised);
                self.tunnel_peers.set_subnets(&traffic.routes, self.subnets.monitored());
                self.io.kernel.set_subnet_traffic(traffic);
            }
            if let Some(mut traffic) = self.node_addresses.desired(&self.mesh) {
                self.subnets.filter_hosts(&self.mesh, &mut traffic.peers);
                local.extend(traffic.own.iter().copied().map(ipnet::IpNet::from));
                self.tunnel_peers.set_hosts(&traffic.peers);
                self.io.kernel.set_node_traffic(traffic);
            }
            self.io.tunnel.set_local(local);
            let (changed, removed) = self.tunnel_peers.take_changes(now, &self.mesh, &view, links);
            if !changed.is_empty() || !removed.is_empty() {
                self.work.peer_updates += (changed.len() + removed.len()) as u64;
                self.io.tunnel.update_peers(changed, &removed);
            }
            self.vxlan.configure(now, &self.mesh, &view, links, self.host.addresses(), self.host.mtu());
            self.apply_vxlan_outputs();
            self.configure_native(now, &view);
            self.dirty.overlay = true;
        }
        if std::mem::take(&mut self.dirty.overlay) {
            self.update_pools(now);
            self.update_dns_clients();
            self.native.flush(&self.vxlan, |traffic| self.io.kernel.set_native_traffic(traffic));
            self.io.kernel.apply(self.overlay());
            self.subscriptions.links_changed();
        }
    }

    /// Must precede every desired state that has a new pod.
    fn update_pools(&mut self, now: Instant) {
        self.pools.update(now, &mut self.mesh.writer());
        self.pools.flush(|table, catalog| self.io.allocator.set_pools(table, Some(catalog)).is_some());
        self.pools.set_local(now, &mut self.mesh.writer(), self.io.allocator.local_pools());
        if let Some(isolation) = self.pools.poll_isolation(now, &self.mesh, &self.io.allocator.view()) {
            self.io.kernel.set_isolation(isolation);
        }
    }

    fn update_dns(&mut self, now: Instant) {
        let Some(server) = &self.io.dns else { return };
        let (start, is_due) = (Instant::now(), self.zone.is_due(now));
        if is_due {
            let leases = &self.io.allocator.view().leases;
            for (name, records) in self.static_records.prune(now, &mut self.mesh.writer(), leases) {
                self.zone.node_changed(self.mesh.me());
                self.io.store.save_in_background("the deletion of a DNS record", Update::DnsRecords(name, records));
            }
            let updates = self.zone.take_updates(&self.mesh, self.own.addresses(), leases, self.static_records.all());
            server.book().change(|zones| updates.into_iter().for_each(|(node, records)| zones.mesh.put(node, records)));
        }
        if (self.zone.poll_reach(now) || is_due)
            && let Some(reach) = self.zone.update_reach(&self.mesh, &self.io.tunnel.active_paths())
        {
            server.book().change(|zones| zones.mesh.set_reach(reach));
        }
        if self.zone.poll_complete(now, &self.mesh) {
            server.book().change(|zones| zones.mesh.is_complete = true);
        }
        if is_due {
            self.zone.charge(start, Instant::now());
        }
    }

    fn update_labels(&mut self, now: Instant) {
        if self.labels.poll_timeout(now).is_some_and(|at| at <= now) {
            let (start, view) = (Instant::now(), self.io.allocator.view());
            if self.labels.update(now, &mut self.mesh.writer(), &view.leases, self.io.policy.is_registered()) {
                self.notify_policy(self.mesh.me());
            }
            self.labels.charge(start, Instant::now());
        }
    }

    fn update_services(&mut self, now: Instant) {
        if self.registry.poll(now, &self.mesh, |peer| self.io.tunnel.path(peer)) {
            let start = Instant::now();
            let changes = self.registry.rebuild(&self.mesh, &self.io.allocator.view());
            if let Some(server) = self.io.dns.as_ref().filter(|_| changes.dns) {
                server.book().change(|zones| zones.services.replace(self.registry.dns_records()));
            }
            self.dirty.overlay |= changes.frontends;
            self.registry.charge(start, Instant::now());
        }
    }

    fn update_multicast(&mut self, now: Instant) {
        let (view, host) = (self.io.allocator.view(), self.host.is_exposed().then(|| self.own.addresses()));
        let index_of = |name: &str| Some(self.io.netlink.link(name).ok()??.index);
        let links_changed = self.subscriptions.update_links(now, &self.pods, &view, host, index_of);
        if links_changed {
            self.io.multicast_links_changed.notify_one();
        }
        if let Some(isolation) = self.pools.poll_multicast(links_changed, || self.subscriptions.pod_links()) {
            self.io.tunnel.set_multicast_isolation(isolation);
        }
        if let Some(table) = self.subscriptions.poll_table(now, &mut self.mesh.writer()) {
            self.io.tunnel.set_groups(table);
        }
        for (link, query) in self.subscriptions.take_queries() {
            if let Err(error) = self.io.tunnel.say_to_link(link, &query) {
                tracing::debug!(%error, link, "failed to send a multicast membership query");
            }
        }
    }

    fn update_exports(&mut self, now: Instant) {
        let host: &[IpAddr] = if self.host.is_exposed() { self.own.addresses() } else { &[] };
        for (source, exports) in self.exports.update(now, &mut self.mesh.writer(), &self.io.allocator.view(), host) {
            self.io.store.save_in_background("the withdrawal of a service endpoint", Update::Exports(source, exports));
        }
        self.registry.exports_changed(now, &self.mesh, self.mesh.me());
    }

    fn record_events(&mut self, now: Instant) {
        if std::mem::take(&mut self.dirty.address_events) {
            self.record_lease_events();
            self.ring_events.update(&self.mesh, &self.io.allocator.view(), &self.ipam_summary());
        }
        if self.schedule.poll_path_changes(now) {
            for mut change in self.io.tunnel.turns() {
                let Some(endpoint) = self.fallback.real_address(change.endpoint) else { continue };
                change.endpoint = endpoint;
                if change.via.is_empty() {
                    self.peering.direct_path_found(now, change.peer);
                }
                self.path_monitor.path_changed(&self.mesh, change);
            }
        }
        if now >= self.schedule.poll_timeout() {
            let (start, events) = (Instant::now(), self.mesh.events());
            self.io.kernel.take_news().into_iter().for_each(|news| datapath::record_news(events, news));
            let paths = self.paths().paths;
            self.dirty.paths |= self.tunnel_peers.paths_sampled(now, &paths);
            self.dirty.overlay |= self.path_monitor.update(&self.mesh, paths, self.host.mtu());
            let (kernel, ipam) = (self.io.kernel.health(), self.ipam_summary());
            let (ready, reasons) = (self.is_ready(&kernel, &ipam), self.reasons(&kernel, &ipam));
            self.health.record_status(events, &self.mesh.config().nickname, ready, &reasons);
            self.schedule.sampled(now, start.elapsed(), ready);
        }
    }

    fn record_lease_events(&mut self) {
        let view = self.io.allocator.view();
        self.lease_events.flush(&view.leases, |lease| {
            let resolver = dns::resolver(self.io.dns.as_deref(), &lease.pod.namespace);
            self.pods.model(lease, &self.mesh, &view, self.host.mtu(), resolver)
        });
    }

    fn own_record(&self) -> PeerRecord {
        let config = self.mesh.config();
        PeerRecord {
            nickname: config.nickname.clone(),
            cluster: config.cluster.clone(),
            software: env!("CARGO_PKG_VERSION").to_owned(),
            noise_key: self.process.noise_key,
            prefers_aes: self.process.prefers_aes,
            encryption: config.encryption,
            endpoints: self.endpoints.advertised(self.host.endpoints()),
            overlay: self.own.addresses().to_vec(),
            clear: local_terms(config, self.host.addresses()),
            ranges: Ranges { v4: config.range4, v6: config.range6 },
            node_uid: config.node_uid.clone(),
        }
    }

    /// Collects the desired kernel state from the components.
    fn overlay(&self) -> Arc<Overlay> {
        let (mesh, config, view) = (&self.mesh, self.mesh.config(), self.io.allocator.view());
        let dns = self.io.dns.as_ref().map(|dns| dns.addresses()).unwrap_or_default();
        // A saved holder that gossip does not know yet stays out, so that its inherited routes are kept.
        let holders = self.floating.holders();
        let peers = mesh.active().map(|peer| (peer.id, holders.apply(peer.id, prefixes_of(config, &view, peer.id))));
        Arc::new(Overlay {
            range4: config.range4,
            range6: config.range6,
            abroad: config.other_ranges.iter().copied().collect(),
            own4: ipam::first_v4(self.own.addresses()),
            own6: ipam::first_v6(self.own.addresses()),
            local: self.local_prefixes(&view),
            peers: peers.collect(),
            pods: self.pods.linked(&view),
            unlinked: self.pods.special(&view, |lease| lease.origin.address_only),
            unmasqueraded: self.pods.special(&view, |lease| lease.origin.unmasqueraded),
            exposed: self.host.is_exposed(),
            mtu: self.host.mtu(),
            narrow: self.path_monitor.reduced_mtus(mesh, &self.vxlan, self.host.mtu()),
            clear: self.vxlan.desired(mesh, &view, self.host.addresses()),
            services: self.registry.frontends(),
            dns_only: dns::dedicated_addresses(config, &dns),
            dns_by_tun: config.dns_host,
            dns,
        })
    }
}
