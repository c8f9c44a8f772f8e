//! The event loop. One task owns all components, so none needs a lock.
//!
//! Components keep their state private and never change each other. They read the [`Mesh`], are told which peer or lease
//! changed, and return outputs. This module only connects them to each other and to the tunnel, kernel and allocator
//! threads:
//!
//! - this file: construction, and the order in which changes take effect ([`Node::settle`])
//! - [`event_loop`]: waiting for events, and shutdown
//! - [`addresses`]: the components around the allocator
//! - [`batching`]: how long changes are collected in a large mesh
//! - [`dispatch`]: which components each event concerns
//! - [`outputs`]: the state that is derived from the components
//! - [`status`]: health, counters and events
//! - [`requests`]: what the API and background tasks can ask, through a [`NodeHandle`]

mod addresses;
mod batching;
mod compat;
mod dispatch;
pub(crate) mod event_loop;
mod group_commit;
mod handle;
mod io;
mod outputs;
mod parts;
mod requests;
mod retry_limiter;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_api::policy::PolicyWait;
use meshwork_credentials::trust;
use meshwork_gossip::Gossip;
use meshwork_sys::netlink::Netlink;
use meshwork_wire::record::Encryption;
use tokio::sync::mpsc;

use self::addresses::Addresses;
use self::batching::Pacing;
pub use self::handle::{NodeGone, NodeHandle, Requests, multicast_config, relay_finder};
use self::io::{Inputs, Io};
pub use self::parts::{Ended, FatalError, Parts};
use crate::add_on::AddOn;
use crate::certificates::{Certificates, edge_ranges};
pub use crate::compat::node::*;
use crate::config::{ExemptPort, Resolved};
use crate::connections::Connections;
use crate::datapath::host::Host;
use crate::datapath::host_reader::HostReader;
use crate::datapath::kernel::subnet_traffic::MeshPorts;
use crate::datapath::kernel::underlay::Underlay;
use crate::datapath::node_addresses::NodeAddresses;
pub use crate::datapath::pods::host_interface;
use crate::datapath::pods::{LocalPods, existing_links};
pub use crate::dns::static_records::StaticRecordError;
use crate::dns::static_records::StaticRecords;
use crate::dns::zone::MeshZone;
use crate::fallback::Fallback;
use crate::floating::Floating;
pub use crate::ipam::holders::{Holder, KnownHolders, describe_lease};
pub use crate::ipam::own_address::lease_own_address;
use crate::ipam::report::RingEvents;
pub use crate::membership::clusters::ClusterError;
use crate::membership::connected::Connected;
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
use crate::paths::Paths;
use crate::paths::probe_socket::{MAX_QUEUED_FRAMES, ProbeSocket};
use crate::peering::duplicates::RollbackDetector;
use crate::peering::manager::Peering;
use crate::policy::labels::Labels;
use crate::pools::Pools;
use crate::rpc::Rpc;
use crate::services::exports::Exports;
pub use crate::services::exports::{ExportError, HOST};
use crate::services::registry::Registry;
use crate::subnets::Subnets;

/// Bounds how late a failure of the tunnel is noticed.
const MAX_SLEEP: Duration = Duration::from_secs(2);

/// The state of the event loop.
pub struct Node {
    io: Io,
    process: Process,
    dirty: Dirty,
    pacing: Pacing,
    work: Work,

    mesh: Mesh,
    roster: Roster,
    peering: Peering,
    connections: Connections,
    certificates: Certificates,
    fallback: Fallback,
    rollback: RollbackDetector,
    rpc: Rpc,

    addresses: Addresses,
    pools: Pools,

    host: Host,
    node_addresses: NodeAddresses,
    subnets: Subnets,
    floating: Floating,
    pods: LocalPods,
    add_on: Option<AddOn>,
    paths: Paths,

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
    fn new(
        parts: Parts,
        settings: &Resolved,
        (connected, registry): (Connected, trust::Registry),
        now: Instant,
    ) -> (Self, Inputs) {
        let Parts { config, identity, run, allocator, mut netlink, estate: predecessor, .. } = parts;
        let (view, store) = (allocator.view(), allocator.store().clone());
        let restored = store.restored();
        let events = EventLog::new(now, &predecessor.events);
        events.record_start(&config.nickname, run.incarnation, predecessor.incarnation);
        let gossip = Gossip::new(Arc::clone(&identity), run.incarnation, now);
        let trust = Trust::new(parts.secrets, restored.revocations.clone());
        let mut mesh = Mesh::new(now, Arc::clone(&config), gossip, trust, events.clone());
        mesh.confine_clusters(settings.cluster_ranges.clone(), restored.cluster_ranges.clone());
        mesh.remember(restored.peers.clone());
        mesh.set_connected(now, connected);
        *mesh.registry_mut() = registry;
        mesh.set_edge_ranges(edge_ranges(&mesh));
        mesh.set_add_on(settings.add_on.add_on);
        let connections = Connections::new(now, settings);
        let connected_ranges = connections.watch_ranges();

        let pods = LocalPods::new(&view.leases, &existing_links(&mut netlink));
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
            let connected = connected_ranges.borrow().clone();
            read_underlay(&mut netlink, &connected)
        });

        let mut exempt_ports = settings.node_encryption.exempt_ports([parts.listen.port(), config.vxlan_port]);
        exempt_ports
            .iter_mut()
            .for_each(|ports| ports.extend(settings.tcp.listen.map(|address| ExemptPort::tcp(address.port()))));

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
            pacing: Pacing::new(now),
            work: Work::default(),
            certificates: Certificates::new(now, &mut mesh, Arc::clone(&identity)),
            rpc: Rpc::new(now, &mut mesh.writer(), Arc::clone(&identity), crate::access::callers_of),
            fallback: Fallback::new(
                settings.tcp.clone(),
                Arc::clone(&identity),
                &mesh,
                (&parts.tunnel, &parts.control_queue),
                parts.control.exchange_events(),
            ),
            peering: Peering::new(now, &mesh, parts.control, identity, run),
            roster: Roster::new(now, restored.peers.clone()),
            rollback: RollbackDetector::default(),
            addresses: Addresses::new(now, &mut mesh, settings, &allocator, &view),
            pools: Pools::new(now, &mut mesh.writer(), restored.pools.as_deref(), allocator.local_pools()),
            host: Host::new(parts.underlay, parts.listen, parts.mtu, restored.exposed),
            node_addresses: NodeAddresses::new(&config, exempt_ports),
            paths: Paths::start(now, &mesh, settings.native_routing, &mut netlink),
            zone: MeshZone::new(now, mesh.me()),
            static_records: StaticRecords::new(now, &mut mesh.writer(), restored.dns_records.clone()),
            exports: Exports::new(restored.exports.clone()).with_properties(restored.export_properties.clone()),
            registry: Registry::new(now),
            subscriptions: Subscriptions::new(config.multicast, parts.policy.wait() == PolicyWait::Closed),
            labels: Labels::new(now),
            schedule: Schedule::new(now),
            health: Health::default(),
            lease_events: LeaseEvents::new(events, &view.leases, |lease| pods.is_confirmed(&host_interface(lease))),
            ring_events: RingEvents::new(&view),
            floating: Floating::new(now, &mesh),
            add_on: settings.add_on.add_on.then(|| AddOn::new(now, &config.socket)),
            connections,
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
        node.update_certificates(now);
        node.peer_changed(node.mesh.me());
        node.endpoints_changed();
        node.update_exports(now);
        node.update_add_on(now);
        node.peering.start(now, &node.mesh, &restored.targets, predecessor.links);
        (node, Inputs { frames, readings, self_tests })
    }

    fn poll_timeout(&self, now: Instant) -> Instant {
        let timers = [
            self.mesh.poll_timeout(),
            self.paths.poll_timeout(now),
            self.subnets.poll_timeout(),
            self.floating.poll_timeout(),
            self.addresses.group_commit.poll_timeout(now),
            Some(self.peering.poll_timeout(now)),
            self.fallback.poll_timeout(),
            self.certificates.poll_timeout(now),
            self.roster.poll_timeout(),
            self.rollback.poll_timeout(),
            self.pacing.poll_timeout(),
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
        for peer in self.addresses.ephemeral.review(now, &self.mesh, &self.io.allocator.view()) {
            self.mesh.gossip_mut().forget(peer);
        }
        while let Some(event) = self.mesh.gossip_mut().poll_event() {
            self.handle_gossip_event(now, event);
        }
        self.update_certificates(now);
        self.connections.review(now, &self.mesh, &mut self.peering);
        self.peering.review(now, &mut self.mesh.link_driver());
        if self.fallback.update(now, &self.mesh, &mut self.peering, &self.io.tunnel) {
            (self.dirty.record, self.dirty.overlay) = (true, true);
        }
        self.apply_peering_outputs();
        self.update_floating(now);
        self.reconcile(now);
        self.deliver_group(now);
        self.node_addresses.save(now);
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
        if self.addresses.feed.is_pending() {
            let needs_address = self.addresses.own.addresses().is_empty();
            let deadline = self.addresses.feed.deadline(now, if needs_address { now } else { batched });
            self.pacing.allocator.schedule(deadline.max(now + batching::urgent_window(self.mesh.gossip().backoff())));
        }
        if self.dirty.record || self.dirty.overlay {
            self.pacing.datapath.schedule(now);
        } else if self.dirty.paths {
            self.pacing.datapath.schedule(batched);
        }
    }
}
