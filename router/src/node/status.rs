//! The node's health, counters and events, collected from all components. The public methods keep their released names.

use std::collections::BTreeMap;
use std::time::Instant;

use meshwork_api::event::Event;
use meshwork_api::model::{self, API_VERSION, IpamState, IpamSummary, PeerState};
use meshwork_api::quota::Overflow;
use meshwork_api::vpc::VpcRoutes;
use meshwork_wire::record::Encryption;

use super::{EventClock, Node};
use crate::datapath::kernel::driver::KernelHealth;
use crate::datapath::kernel::probe::ProbeAddresses;
use crate::datapath::{self, ProbeTargets};
use crate::membership;
use crate::observe::events::Watcher;
use crate::observe::work::Work;
use crate::{dns, floating, ipam};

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
        sidecar
            .chain(self.mesh.binding_warnings())
            .chain(self.rpc.warning(&self.mesh))
            .chain(self.subnets.warnings(&self.mesh))
            .chain(Overflow::warnings(&self.overflows()))
            .collect()
    }

    /// Objects beyond their namespace's share of a quota. They are not faults, or any tenant could make the node unhealthy.
    pub(super) fn overflows(&self) -> Vec<Overflow> {
        let of_pods = [self.publisher.overflows(), self.labels.overflows(), self.subscriptions.overflows()];
        let of_services = [self.exports.overflows(), self.registry.overflows(), self.health.overflows()];
        let of_dns = self.io.dns.as_deref().map(meshwork_dns::Dns::overflows).unwrap_or_default();
        [of_pods.concat(), of_dns, self.floating.overflows(Instant::now()), of_services.concat()].concat()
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

    pub(super) fn userspace_drops(&self) -> BTreeMap<String, u64> {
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
