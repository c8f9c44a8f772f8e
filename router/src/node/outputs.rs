//! Derives the node's outputs from its components: its gossip record, the allocator's inputs, and the state of the tunnel, the
//! kernel and the DNS server. [`Node::settle`] gives the order.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use meshwork_wire::record::{PeerRecord, Ranges};

use super::Node;
use crate::datapath::kernel::desired::{Desired, Features, Overlay};
use crate::datapath::prefixes::subtract;
use crate::ipam::owners::prefixes_of;
use crate::paths::vxlan_peers::local_terms;
use crate::store::Update;
use crate::support::external_key::is_external;
use crate::{datapath, dns, ipam};

impl Node {
    /// Updates this node's record, the allocator, the tunnel and the kernel, in that order, as far as they are due.
    pub(super) fn reconcile(&mut self, now: Instant) {
        if std::mem::take(&mut self.pacing.is_urgent) && self.mesh.gossip().backoff().is_zero() {
            self.pacing.datapath.schedule(now);
        } else if now < self.pacing.throttle.ready_at() {
            return;
        }
        let (start, passes) = (Instant::now(), self.work.reconciliations);
        self.schedule_batches(now);
        if std::mem::take(&mut self.dirty.record) {
            self.mesh.publish_record(now, &self.own_record());
            self.node_addresses.publish(now, &mut self.mesh.writer(), self.host.addresses());
            self.fallback.publish(now, &mut self.mesh.writer(), self.host.addresses());
        }
        if self.pacing.allocator.take_due(now) {
            self.update_allocator(now);
        }
        if self.pacing.datapath.take_due(now) {
            self.update_datapath(now);
        }
        if self.work.reconciliations > passes {
            self.pacing.throttle.charge(start, Instant::now());
        }
    }

    fn update_allocator(&mut self, now: Instant) {
        self.work.reconciliations += 1;
        // The allocator must not hear of a peer that this refuses.
        self.update_bindings(now);
        if self.addresses.feed.has_member_changes() {
            self.update_removed(now);
            self.peering.discover(now, &self.mesh);
        }
        self.addresses.ephemeral.flush(|nodes| self.io.allocator.set_ephemeral_nodes(nodes));
        self.addresses.small_blocks.flush(|peers| self.io.allocator.set_small_block_peers(peers));
        self.addresses.feed.flush(
            now,
            &self.mesh,
            |target| self.peering.peer_at(target),
            |distrust| self.io.allocator.set_distrust(distrust),
            |input| self.io.allocator.input(input),
            |incarnation, state| self.io.allocator.catch_up(incarnation, state),
        );
    }

    fn update_datapath(&mut self, now: Instant) {
        self.work.reconciliations += 1;
        let mut features = self.io.kernel.features();
        if std::mem::take(&mut self.dirty.paths) {
            let (view, links) = (self.io.allocator.view(), self.peering.links());
            let mut local = Vec::from_iter(self.local_prefixes(&view));
            self.subnets.set_has_address(!self.addresses.own.addresses().is_empty());
            if let Some(traffic) = self.subnets.update(now, &mut self.mesh.writer(), |peer| self.io.tunnel.path(peer)) {
                local.extend(&traffic.advertised);
                self.paths.tunnel_peers.set_subnets(&traffic.routes, self.subnets.monitored());
                features.subnets = Some(Arc::new(traffic));
            }
            if let Some(mut traffic) = self.node_addresses.desired(&self.mesh) {
                self.subnets.filter_hosts(&self.mesh, &mut traffic.peers);
                local.extend(traffic.own.iter().copied().map(ipnet::IpNet::from));
                self.paths.tunnel_peers.set_hosts(&traffic.peers);
                features.nodes = Some(Arc::new(traffic));
            }
            local.extend(self.add_on.iter().flat_map(|add_on| add_on.addresses()).map(ipnet::IpNet::from));
            self.io.tunnel.set_local(local);
            let (changed, removed) = self.paths.tunnel_peers.take_changes(now, &self.mesh, &view, links);
            if !changed.is_empty() || !removed.is_empty() {
                self.work.peer_updates += (changed.len() + removed.len()) as u64;
                self.io.tunnel.update_peers(changed, &removed);
            }
            self.paths.vxlan.configure(now, &self.mesh, &view, links, self.host.addresses(), self.host.mtu());
            self.apply_vxlan_outputs();
            self.paths.review_claims(&self.mesh);
            self.configure_native(now, &view);
            self.dirty.overlay = true;
        }
        if std::mem::take(&mut self.dirty.overlay) {
            self.update_pools(now, &mut features);
            self.update_dns_clients();
            features.native = self.paths.native.flush(&self.paths.vxlan).map(Arc::new);
            features.unreachable = self.paths.monitor.unreachable();
            features.block_withdrawals = self.paths.claimed.withdrawals();
            features.tcp_listener = self.fallback.listening();
            self.io.kernel.submit(self.desired(features));
            self.subscriptions.links_changed();
        }
    }

    /// The desired state for a request that cannot wait for the next batch. The caller must pass it to the kernel.
    pub(super) fn desired_now(&mut self, now: Instant) -> Desired {
        let mut features = self.io.kernel.features();
        self.update_pools(now, &mut features);
        self.desired(features)
    }

    fn desired(&self, mut features: Features) -> Desired {
        features.service_affinities = self.registry.affinities();
        let (overlay, view, holders) = (self.overlay(), self.io.allocator.view(), self.floating.holders());
        let narrowed = overlay.clear.iter().flat_map(|clear| clear.peers.keys()).filter_map(|&peer| {
            let claimed = self.paths.claimed.restrict(peer, prefixes_of(&self.mesh, &view, peer));
            let certain = claimed.into_iter().flat_map(|prefix| subtract(prefix, self.paths.claimed.doubtful(peer)));
            let routed = holders.apply(peer, certain.collect());
            (routed != *overlay.peers.get(&peer)?).then_some((peer, routed))
        });
        features.add_on = self.add_on.as_ref().map(|add_on| Arc::new(add_on.traffic(&self.mesh)));
        features.narrowed = Arc::new(narrowed.collect());
        Desired { overlay, features }
    }

    /// Must precede every desired state that has a new pod.
    fn update_pools(&mut self, now: Instant, features: &mut Features) {
        self.pools.update(now, &mut self.mesh.writer());
        self.pools.flush(|table, catalog| self.io.allocator.set_pools(table, Some(catalog)).is_some());
        self.pools.set_local(now, &mut self.mesh.writer(), self.io.allocator.local_pools());
        if let Some(isolation) = self.pools.poll_isolation(now, &self.mesh, &self.io.allocator.view()) {
            features.isolation = Arc::new(isolation);
        }
    }

    pub(super) fn update_dns(&mut self, now: Instant) {
        let Some(server) = &self.io.dns else { return };
        let (start, is_due) = (Instant::now(), self.zone.is_due(now));
        if is_due {
            let leases = &self.io.allocator.view().leases;
            for (name, records) in self.static_records.prune(now, &mut self.mesh.writer(), leases) {
                self.zone.node_changed(self.mesh.me());
                self.io.store.save_in_background("the deletion of a DNS record", Update::DnsRecords(name, records));
            }
            let mut updates =
                self.zone.take_updates(&self.mesh, self.addresses.own.addresses(), leases, self.static_records.all());
            dns::zone::drop_colliding(&mut updates, |address| self.addresses.owners.owner(address));
            server.book().change(|zones| dns::zone::put_records(&mut zones.mesh, &self.mesh, updates));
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

    pub(super) fn update_labels(&mut self, now: Instant) {
        if self.labels.poll_timeout(now).is_some_and(|at| at <= now) {
            let (start, view) = (Instant::now(), self.io.allocator.view());
            if self.labels.update(now, &mut self.mesh.writer(), &view.leases, self.io.policy.is_registered()) {
                self.notify_policy(self.mesh.me());
            }
            self.addresses.pods.review(now, &mut self.mesh.writer());
            self.labels.charge(start, Instant::now());
        }
    }

    pub(super) fn update_services(&mut self, now: Instant) {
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

    pub(super) fn update_multicast(&mut self, now: Instant) {
        let (view, host) = (self.io.allocator.view(), self.host.is_exposed().then(|| self.addresses.own.addresses()));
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

    pub(super) fn update_exports(&mut self, now: Instant) {
        let host: &[IpAddr] = if self.host.is_exposed() { self.addresses.own.addresses() } else { &[] };
        for (source, exports) in self.exports.update(now, &mut self.mesh.writer(), &self.io.allocator.view(), host) {
            self.io.store.save_in_background("the withdrawal of a service endpoint", Update::Exports(source, exports));
        }
        self.registry.exports_changed(now, &self.mesh, self.mesh.me());
    }

    /// Follows the leases and the interfaces of another CNI's pods.
    pub(super) fn update_add_on(&mut self, now: Instant) {
        let Some(add_on) = &mut self.add_on else { return };
        if !add_on.update(now, &self.io.allocator.view(), self.host.addresses(), &mut self.io.netlink) {
            return;
        }
        if let Some((source, exports)) = add_on.last_offer()
            && self.set_exports(&source, exports, self.exports.offered_properties(&source)).is_ok()
        {
            self.io.store.save_in_background("the service exports", self.exports.to_save(&source));
        }
        self.dns_addresses_changed();
        self.dirty.paths = true;
    }

    pub(super) fn record_events(&mut self, now: Instant) {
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
                self.paths.monitor.path_changed(&self.mesh, change);
            }
        }
        if now >= self.schedule.poll_timeout() {
            let (start, events) = (Instant::now(), self.mesh.events());
            self.io.kernel.take_events().into_iter().for_each(|event| datapath::record_event(events, event));
            let paths = self.paths().paths;
            self.dirty.paths |= self.paths.tunnel_peers.paths_sampled(now, &paths);
            self.dirty.overlay |= self.paths.monitor.update(&self.mesh, paths, self.host.mtu());
            self.dirty.paths |= self.node_addresses.poll_joined(now);
            self.dirty.overlay |= self.paths.monitor.update_unreachable(now, &self.mesh);
            let (kernel, ipam) = (self.io.kernel.health(), self.ipam_summary());
            let (ready, faults) = (self.is_ready(&kernel, &ipam), self.faults(&kernel, &ipam));
            self.health.record_status(events, &self.mesh.config().nickname, ready, &faults);
            self.schedule.sampled(now, start.elapsed(), ready);
        }
    }

    pub(super) fn record_lease_events(&mut self) {
        let view = self.io.allocator.view();
        self.lease_events.flush(&view.leases, |lease| {
            let resolver = dns::resolver(self.io.dns.as_deref(), &lease.pod.namespace);
            self.pods.model(lease, &self.mesh, &view, self.host.mtu(), resolver)
        });
    }

    pub(super) fn own_record(&self) -> PeerRecord {
        let config = self.mesh.config();
        PeerRecord {
            nickname: config.nickname.clone(),
            cluster: config.cluster.clone(),
            software: env!("CARGO_PKG_VERSION").to_owned(),
            noise_key: self.process.noise_key,
            prefers_aes: self.process.prefers_aes,
            encryption: config.encryption,
            endpoints: self.paths.endpoints.advertised(self.host.endpoints()),
            overlay: self.addresses.own.addresses().to_vec(),
            clear: local_terms(config, self.host.addresses()),
            ranges: Ranges { v4: config.range4, v6: config.range6 },
            node_uid: config.node_uid.clone(),
        }
    }

    /// Collects the desired kernel state from the components.
    pub(super) fn overlay(&self) -> Arc<Overlay> {
        let (mesh, config, view) = (&self.mesh, self.mesh.config(), self.io.allocator.view());
        let dns = self.io.dns.as_ref().map(|dns| dns.addresses()).unwrap_or_default();
        // A saved holder that gossip does not know yet stays out, so that its inherited routes are kept.
        let holders = self.floating.holders();
        let peers = mesh.active().map(|peer| (peer.id, holders.apply(peer.id, prefixes_of(mesh, &view, peer.id))));
        Arc::new(Overlay {
            range4: config.range4,
            range6: config.range6,
            abroad: mesh.other_ranges().collect(),
            own4: ipam::first_v4(self.addresses.own.addresses()),
            own6: ipam::first_v6(self.addresses.own.addresses()),
            local: self.local_prefixes(&view),
            peers: peers.collect(),
            pods: self.pods.linked(&view),
            unlinked: self.pods.special(&view, |lease| lease.origin.address_only && !is_external(&lease.name)),
            unmasqueraded: self.pods.special(&view, |lease| lease.origin.unmasqueraded),
            exposed: self.host.is_exposed(),
            mtu: self.host.mtu(),
            narrow: self.paths.monitor.reduced_mtus(mesh, &self.paths.vxlan, self.host.mtu()),
            clear: self.paths.vxlan.desired(mesh, &view, self.host.addresses()),
            services: self.registry.frontends(),
            dns_only: dns::dedicated_addresses(config, &dns),
            dns_by_tun: config.dns_host,
            dns,
        })
    }
}
