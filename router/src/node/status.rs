//! The node's health, counters and events, collected from all components.

use std::collections::BTreeMap;
use std::time::Instant;

use meshwork_api::event::Event;
use meshwork_api::fault::{Fault, code, texts};
use meshwork_api::model::{self, API_VERSION, IpamState, IpamSummary, PeerState, StatusReport};
use meshwork_api::quota::Overflow;
use meshwork_api::vpc::VpcRoutes;
use meshwork_kubernetes::SidecarReport;
use meshwork_wire::record::Encryption;

use super::{EventClock, Node};
use crate::datapath::kernel::driver::KernelHealth;
use crate::datapath::kernel::probe::ProbeAddresses;
use crate::datapath::{self, ProbeTargets};
use crate::membership;
use crate::observe::events::Watcher;
use crate::observe::health::sort_causes_first;
use crate::observe::work::Work;
use crate::{dns, floating};

/// Status and events.
impl Node {
    /// The core of `GET /v1/status`.
    pub fn status(&self) -> model::Status {
        self.summary().status
    }

    /// `GET /v1/status`
    pub(super) fn status_report(&self) -> StatusReport {
        let mut report = self.summary();
        report.node_encryption = Some(self.node_addresses.encrypts());
        report.datapath_workers = Some(self.io.tunnel.workers());
        report.flow_cache = Some(self.io.kernel.flow_cache().summary());
        report.tcp_fallback = Some(self.fallback.report(&self.mesh));
        report.service_proxy.clone_from(&self.health.service_proxy);
        report.bgp = self.health.bgp.summary();
        report.native_routing = self.paths.native.summary();
        report.vpc_routes = VpcRoutes::read(&self.mesh.config().socket);
        report.trust = self.mesh.trust().registry().mode();
        report.overflows = self.overflows();
        report.warnings = self.warnings(&report.overflows);
        report.docker.clone_from(&self.health.docker);
        let all = self.mesh.trust().secrets();
        let secrets =
            all.iter().filter(|secret| !all.limit(secret.key_id()).is_some_and(membership::connected::is_scope));
        report.key_ids = secrets.map(|secret| data_encoding::HEXLOWER.encode(&secret.key_id())).collect();
        report.policy_controller = Some(self.io.policy.expects_controller());
        report
    }

    /// The report without optional features and warnings, which readiness probes do not need.
    fn summary(&self) -> StatusReport {
        let (config, kernel) = (self.mesh.config(), self.io.kernel.health());
        let ipam = self.ipam_summary();
        let ready = self.is_ready(&kernel, &ipam);
        let faults = self.faults(&kernel, &ipam);
        let peers = self.peers().peers;
        let reached = peers.iter().filter(|peer| peer.state == PeerState::Alive && peer.refused.is_empty());
        let mut report = StatusReport::from(model::Status {
            api: API_VERSION,
            healthy: ready && faults.is_empty(),
            ready,
            reasons: texts(&faults),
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
            overlay: self.addresses.own.addresses().to_vec(),
            exposed: self.host.is_exposed(),
            mtu: self.host.mtu(),
            drops: self.drops(),
            clear_blocked_packets: kernel.clear_blocked,
            wire: self.paths.self_test.report(),
        });
        let dead = peers.into_iter().filter(|peer| peer.state == PeerState::Dead);
        report.dead_peers = dead.map(|peer| model::PeerName { id: peer.id, nickname: peer.nickname }).collect();
        report.dead_peers.sort_by(|one, other| one.nickname.cmp(&other.nickname));
        report.faults = faults;
        report
    }

    /// Kernel objects are in place, the host forwards pod traffic and addresses can be leased. During an ownership conflict
    /// the node still leases its undisputed addresses.
    pub fn is_ready(&self, kernel: &KernelHealth, ipam: &IpamSummary) -> bool {
        let can_lease = matches!(ipam.state, IpamState::Ready | IpamState::Conflict);
        let is_outage = self.health.reports().any(|report| report.is_outage);
        kernel.usable
            && can_lease
            && !self.addresses.own.addresses().is_empty()
            && !is_outage
            && self.connections.are_fetched(Instant::now(), &self.mesh)
    }

    /// A Kubernetes watch has not worked since its process started. This fails only the readiness probe: pods can still start.
    pub(super) fn blocks_rollout(&self) -> bool {
        self.io.dns.iter().any(|dns| dns.blocks_rollout())
            || self.sidecar().health.blocks_rollout
            || self.health.reports().any(|report| report.blocks_rollout)
    }

    fn sidecar(&self) -> SidecarReport {
        SidecarReport::read(&self.mesh.config().socket).unwrap_or_default()
    }

    /// Problems that do not make the node unhealthy.
    fn warnings(&self, overflows: &[Overflow]) -> Vec<String> {
        let sidecar = self.sidecar().warnings.into_iter().map(|warning| format!("mesh-cluster: {warning}"));
        sidecar
            .chain(self.mesh.binding_warnings())
            .chain(crate::certificates::report::warnings(&self.mesh))
            .chain(self.add_on.as_ref().and_then(|add_on| add_on.warning(Instant::now())))
            .chain(self.io.kernel.transit_warning(Instant::now()))
            .chain(self.rpc.warning(&self.mesh))
            .chain(self.subnets.warnings(&self.mesh))
            .chain(self.health.reports().flat_map(|report| report.warnings.clone()))
            .chain(Overflow::warnings(overflows))
            .collect()
    }

    /// Objects beyond their namespace's share of a quota. They are not faults, or any tenant could make the node unhealthy.
    fn overflows(&self) -> Vec<Overflow> {
        let of_pods = [self.labels.overflows(), self.subscriptions.overflows()];
        let of_tasks = self.health.reports().flat_map(|report| report.overflows.clone()).collect();
        let of_services = [self.exports.overflows(), self.registry.overflows(), of_tasks];
        let of_dns = self.io.dns.as_deref().map(meshwork_dns::Dns::overflows).unwrap_or_default();
        [of_pods.concat(), of_dns, self.floating.overflows(Instant::now()), of_services.concat()].concat()
    }

    /// Why the node is unhealthy.
    pub(super) fn faults(&self, kernel: &KernelHealth, ipam: &IpamSummary) -> Vec<Fault> {
        let (mut faults, view) = (Vec::from_iter(self.peering.fault()), self.io.allocator.view());
        faults.extend(self.fallback.faults(faults.is_empty()));
        faults.extend(self.peering.capacity_fault(Instant::now()));
        faults.extend(self.addresses.faults(&self.mesh, &view, ipam));
        faults.extend(self.health.reports().flat_map(|report| report.faults.clone()));
        faults.extend(datapath::fault(kernel, !self.addresses.own.addresses().is_empty()));
        faults.extend(self.host.overlaps());
        faults.extend(self.io.dns.iter().flat_map(|dns| dns.faults()));
        faults.extend(sidecar_faults(self.sidecar()));
        let vpc_errors = VpcRoutes::reasons(&self.mesh.config().socket);
        faults.extend(vpc_errors.map(|error| Fault::from_error(code::VPC_ROUTES_FAILED, error)));
        faults.extend(membership::faults::all(Instant::now(), &self.mesh, self.host.addresses()));
        let unknown = self.mesh.config().meaningless.iter();
        faults.extend(unknown.map(|name| {
            Fault::new(code::UNKNOWN_VARIABLE, format!("unknown variable {name}"))
                .with_remedy("`meshd --help` lists the settings")
        }));
        faults.extend(self.host.faults().chain(self.rollback.fault()));
        faults.extend(self.labels.fault());
        faults.extend(crate::certificates::report::faults(&self.mesh));
        faults.extend(crate::connections::faults(&self.mesh));
        faults.extend(self.add_on.as_ref().and_then(|add_on| add_on.fault(Instant::now())));
        faults.extend(self.paths.faults(&self.mesh, self.peering.links(), self.io.tunnel.active_paths()));
        if self.io.kernel.has_unanswered_traffic(Instant::now()) {
            faults.extend(self.paths.monitor.unanswered_fault(&self.mesh));
        }
        faults.extend(self.node_addresses.fault(&self.mesh));
        faults.extend(self.pools.faults());
        faults.extend(self.subnets.faults(&self.mesh, || self.io.tunnel.active_paths()));
        faults.extend(
            self.floating.faults(floating::Context::new(&self.mesh, &self.addresses.owners, &view), &self.io.allocator),
        );
        sort_causes_first(&mut faults);
        faults
    }

    pub(super) fn probe_targets(&self) -> ProbeTargets {
        let (config, usable, own) =
            (self.mesh.config(), self.io.kernel.health().usable, self.addresses.own.addresses());
        let in_use = |probe: &ProbeAddresses| usable && own.iter().any(|own| own.is_ipv4() == probe.pod.is_ipv4());
        let isolation = self.peering.fault().or_else(|| membership::faults::isolation(Instant::now(), &self.mesh));
        ProbeTargets {
            addresses: ProbeAddresses::of(config.range4, config.range6).into_iter().filter(in_use).collect(),
            dns: self.io.dns.iter().flat_map(|dns| dns.listening()).collect(),
            isolated_port: isolation.map(|_| self.host.listen().port()),
            native: self.paths.native.flows(),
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

/// During a rollout, the sidecar may be of a release with other codes, or with none.
fn sidecar_faults(report: SidecarReport) -> impl Iterator<Item = Fault> {
    report.health.faults.into_iter().enumerate().map(move |(index, error)| {
        let known = report.codes.get(index).and_then(|name| code::ALL.iter().find(|code| code.name == name));
        Fault::from_error(*known.unwrap_or(&code::SIDECAR_FAULT), error).within("mesh-cluster")
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sidecar_of_another_release_keeps_its_faults() {
        for (codes, expected) in [
            ("", "sidecar_fault"),
            (r#","codes":["future"]"#, "sidecar_fault"),
            (r#","codes":["settings_outdated"]"#, "settings_outdated"),
        ] {
            let report = format!(r#"{{"faults":["old; restart"],"blocks_rollout":false{codes}}}"#);
            let fault = sidecar_faults(serde_json::from_str(&report).unwrap()).next().unwrap();
            assert_eq!([fault.code, fault.text], [expected, "mesh-cluster: old; restart"]);
        }
    }
}
