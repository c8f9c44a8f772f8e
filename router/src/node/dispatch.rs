//! Routes each event to the components that it concerns, and applies their outputs.

use std::collections::BTreeSet;
use std::time::Instant;

use ipnet::IpNet;
use meshwork_api::event::EventKind;
use meshwork_credentials::status::SecretStatuses;
use meshwork_gossip::{Event, MemberState};
use meshwork_identity::Secrets;
use meshwork_ipam::{Effect, Input, MAX_MESSAGE, Message};
use meshwork_wire::cluster::{Affiliations, RevocationRecord, Revocations};
use meshwork_wire::host::Hosts;
use meshwork_wire::labels::{LabelRequests, PodLabels};
use meshwork_wire::record::{
    FreeSpace, Groups, Names, Peers, PodKey, Pods, Removals, Ring, Seeds, Store, StoreId, WitnessSets,
};
use meshwork_wire::service::Services;
use meshwork_wire::service_properties::ExportProperties;
use meshwork_wire::{PeerId, frame};

use super::{FatalError, Node, lease_own_address};
use crate::access::admits_message;
use crate::certificates::{TRUST_TOPIC, edge_ranges};
use crate::config::RingStart;
use crate::datapath::host_reader::Reading;
use crate::fallback::TcpListeners;
use crate::floating::FloatingEntries;
use crate::ipam::allocator::{AddressEvent, View};
use crate::ipam::ephemeral::Lifetimes;
use crate::ipam::owners::prefixes_of;
use crate::ipam::pods::Controllers;
use crate::ipam::small_blocks::SmallBlockSupport;
use crate::ipam::{RING_TOPIC, election, publisher};
use crate::membership::bindings::BoundRanges;
use crate::membership::certified::TrustStates;
use crate::membership::connected::Announcements;
use crate::membership::keyrings::{self, KeyringUpdate};
use crate::paths::native::{self, NativeRecords};
use crate::paths::probe_socket::Frame;
use crate::paths::vxlan_peers;
use crate::peering::duplicates::{Cause, IDENTITY_TOPIC};
use crate::peering::manager;
use crate::pools::{PoolDefinitions, PoolMembers};
use crate::rpc::RPC_TOPIC;
use crate::store::Update;
use crate::subnets::{Advertisements, RouteSites};

impl Node {
    pub(super) fn handle_gossip_event(&mut self, now: Instant, event: Event) {
        self.peering.handle_gossip_event(now, &mut self.mesh.link_driver(), &event);
        match event {
            Event::Changed { store, origin } => self.store_changed(now, store, origin),
            Event::Member { peer, state, reason, .. } => {
                tracing::info!(peer = self.mesh.label(peer), ?state, reason, "peer state changed");
                let kind = match state {
                    MemberState::Alive => EventKind::MemberAlive { peer },
                    MemberState::Suspect => EventKind::MemberSuspect { peer },
                    MemberState::Dead => EventKind::MemberDead { peer },
                };
                self.mesh.peer_event(peer, kind, &reason);
                self.addresses.retries.peer_state_changed(peer);
                self.presence_changed(now, peer);
                self.addresses.quarantine.check_peer(&self.mesh, &self.io.allocator.view(), peer);
            }
            Event::Restarted { peer, incarnation } => {
                tracing::info!(peer = self.mesh.label(peer), %incarnation, "peer restarted");
                let kind = EventKind::MemberRestarted { peer, incarnation: incarnation.0 };
                self.mesh.peer_event(peer, kind, &format!("its daemon restarted as incarnation {incarnation}"));
                self.peer_changed(peer);
            }
            Event::Message { from, topic: TRUST_TOPIC, payload } => {
                self.certificates.handle_message(now, &mut self.mesh, self.peering.links(), from, &payload);
                self.apply_certificates(now);
            }
            Event::Message { from, .. }
                if self.mesh.trust().refuses(from) || self.mesh.trust().is_revoked_identity(from) => {}
            Event::Message { from, topic: RING_TOPIC, payload } => match frame::decode(&payload, MAX_MESSAGE) {
                Ok(message) if !admits_message(&self.mesh, from, &message) => {}
                Ok(message) => {
                    self.addresses.retries.received(&message);
                    if let Some(message) =
                        self.addresses.group_commit.received(now, from, message, self.mesh.gossip().backoff())
                    {
                        self.deliver(now, from, message);
                    }
                }
                Err(error) => tracing::warn!(peer = self.mesh.label(from), %error, "ignored an invalid IPAM message"),
            },
            Event::Message { from, topic: IDENTITY_TOPIC, payload } => {
                self.peering.handle_message(now, &mut self.mesh.link_driver(), from, &payload);
            }
            Event::Message { from, topic: RPC_TOPIC, payload } => {
                self.rpc.handle_message(now, &mut self.mesh.writer(), from, &payload);
            }
            Event::Synced { peer } => {
                self.peering.close_if_refused(now, &mut self.mesh.link_driver(), peer);
                self.certificates.peer_synced(&self.mesh, peer);
            }
            // The data path may have failed too, and an idle path is rarely probed.
            Event::LinkDown { peer } => self.io.tunnel.ask(peer),
            Event::Outranked { incarnation } => {
                tracing::error!(%incarnation, "peers know a newer state of this node: it was rolled back or copied");
                self.rollback.set_superseded(Some(incarnation));
                self.addresses.feed.superseded();
            }
            Event::Recovered { incarnation } => self.addresses.feed.recovered(incarnation),
            Event::Message { .. } | Event::LinkSilent { .. } => {}
        }
    }

    pub(super) fn deliver_group(&mut self, now: Instant) {
        for (from, message, _) in self.addresses.group_commit.take_due(now) {
            if admits_message(&self.mesh, from, &message) {
                self.deliver(now, from, message);
            }
        }
    }

    fn deliver(&mut self, now: Instant, from: PeerId, message: Message) {
        self.addresses.feed.expedite(now);
        // If the queue is full, the sender retries.
        self.io.allocator.input(Input::Message { from, message });
    }

    fn store_changed(&mut self, now: Instant, store: StoreId, origin: PeerId) {
        // A peer without a record causes no change of that store, but must be refused too.
        if store != Peers::ID && self.mesh.record(origin).is_none() && self.mesh.reload_record(origin) {
            self.admission_changed(now, origin);
        }
        match store {
            Peers::ID | Affiliations::ID | Announcements::ID => {
                self.connections.peer_changed(&self.mesh, origin);
                if self.mesh.reload_record(origin) {
                    self.admission_changed(now, origin);
                }
                self.peering.close_if_refused(now, &mut self.mesh.link_driver(), origin);
                self.record_changed(now, origin);
                self.fallback.peer_changed(&self.mesh, origin);
            }
            TcpListeners::ID => self.fallback.peer_changed(&self.mesh, origin),
            Revocations::ID if !self.mesh.trust().is_revoked_identity(origin) => {
                for (cluster, record) in self.mesh.gossip().entries_of::<Revocations>(origin).collect::<Vec<_>>() {
                    if self.mesh.trust().accepts_revocation(&cluster, &record) {
                        self.apply_revocation(
                            now,
                            &cluster,
                            record,
                            &format!("learned from {}", self.mesh.label(origin)),
                        );
                    }
                }
            }
            TrustStates::ID => self.certificates.peer_changed(origin),
            SecretStatuses::ID => self.io.keyring_peers_changed.insert(origin),
            Ring::ID => self.ring_changed(origin),
            FreeSpace::ID | WitnessSets::ID | Seeds::ID | BoundRanges::ID => self.addresses.feed.member_changed(origin),
            SmallBlockSupport::ID => {
                self.addresses.small_blocks.peer_changed(&self.mesh, origin);
                self.addresses.feed.member_changed(origin);
            }
            Lifetimes::ID => self.record_changed(now, origin),
            Removals::ID => {
                self.mesh.removals_changed(origin);
                self.addresses.feed.expedite(now);
                self.addresses.feed.member_changed(origin);
            }
            Pods::ID => {
                if self.mesh.reload_external(origin) {
                    self.presence_changed(now, origin);
                }
                self.pods_changed(origin);
                self.dirty.paths |= !self.paths.claimed.doubtful(origin).is_empty();
                self.addresses.quarantine.check_peer(&self.mesh, &self.io.allocator.view(), origin);
            }
            Groups::ID => self.subscriptions.peer_changed(&self.mesh, origin),
            Hosts::ID => self.dirty.paths |= self.node_addresses.reload(&self.mesh, origin),
            NativeRecords::ID => self.dirty.paths |= self.paths.native.is_enabled(),
            Advertisements::ID | RouteSites::ID => self.dirty.paths |= self.subnets.reload(&self.mesh, origin),
            FloatingEntries::ID => self.floating.peer_changed(&self.mesh, origin),
            PoolDefinitions::ID | PoolMembers::ID => self.dirty.paths |= self.pools.peer_changed(&self.mesh, origin),
            Names::ID => self.zone.node_changed(origin),
            LabelRequests::ID => {
                self.labels.peer_changed(&self.mesh, origin);
                self.notify_policy(origin);
            }
            Controllers::ID => self.addresses.pods.review(now, &mut self.mesh.writer()),
            PodLabels::ID => self.notify_policy(origin),
            Services::ID | ExportProperties::ID => self.registry.exports_changed(now, &self.mesh, origin),
            _ => {}
        }
    }

    fn ring_changed(&mut self, peer: PeerId) {
        self.addresses.feed.ring_changed(peer);
        let withdrawals = self.paths.claimed.withdrawals();
        self.dirty.paths |= self.paths.ring_changed(&self.mesh, peer);
        self.pacing.is_urgent |= self.paths.claimed.withdrawals() != withdrawals;
    }

    /// A peer was admitted, refused or revoked, so other entries of it may count than before.
    fn admission_changed(&mut self, now: Instant, peer: PeerId) {
        // A refused peer loses its routes without waiting for a batch.
        self.dirty.overlay |= self.mesh.trust().excludes(peer);
        self.ring_changed(peer);
        self.addresses.small_blocks.peer_changed(&self.mesh, peer);
        self.node_addresses.reload(&self.mesh, peer);
        self.subnets.reload(&self.mesh, peer);
        self.presence_changed(now, peer);
    }

    /// Everything that a peer published starts or stops counting.
    fn presence_changed(&mut self, now: Instant, peer: PeerId) {
        self.mesh.reload_external(peer);
        self.connections.peer_changed(&self.mesh, peer);
        self.registry.exports_changed(now, &self.mesh, peer);
        self.subscriptions.peer_changed(&self.mesh, peer);
        self.record_changed(now, peer);
    }

    fn record_changed(&mut self, now: Instant, peer: PeerId) {
        self.roster.peer_changed(&self.mesh, peer);
        self.addresses.ephemeral.peer_changed(&self.mesh, peer);
        self.io.keyring_peers_changed.insert(peer);
        self.floating.peer_changed(&self.mesh, peer);
        self.dirty.overlay |= self.pools.peer_changed(&self.mesh, peer);
        self.addresses.pods.review(now, &mut self.mesh.writer());
        self.pods_changed(peer);
        self.labels.peer_changed(&self.mesh, peer);
        self.registry.node_changed(now, peer);
        self.peer_changed(peer);
    }

    /// Something changed that the tunnel or the allocator knows about a node.
    pub(super) fn peer_changed(&mut self, peer: PeerId) {
        self.paths.tunnel_peers.peer_changed(peer);
        self.addresses.feed.member_changed(peer);
        self.dirty.paths = true;
    }

    fn pods_changed(&mut self, node: PeerId) {
        self.notify_policy(node);
        self.zone.node_changed(node);
    }

    pub(super) fn notify_policy(&self, node: PeerId) {
        self.io.changed_nodes.push(|_| node);
    }

    pub(super) fn update_removed(&mut self, now: Instant) {
        let changed = self.mesh.update_removed();
        self.addresses.quarantine.watch_removed(&self.mesh, &self.io.allocator.view());
        if !changed.is_empty() {
            changed.into_iter().for_each(|peer| self.record_changed(now, peer));
            self.peering.schedule_review(now);
        }
    }

    pub(super) fn update_bindings(&mut self, now: Instant) {
        if let Some(observed) = self.mesh.observe_ranges() {
            self.io.store.save_in_background("the ranges of other clusters", Update::ClusterRanges(observed));
        }
        for peer in self.mesh.update_bindings(now) {
            self.admission_changed(now, peer);
        }
    }

    pub(super) fn apply_revocation(&mut self, now: Instant, cluster: &str, record: RevocationRecord, reason: &str) {
        self.io
            .store
            .save_in_background("a cluster revocation", Update::Revocation(cluster.to_owned(), record.clone()));
        self.mesh.set_revocation(cluster, record, reason);
        self.apply_secrets(now, self.mesh.trust().secrets().clone());
    }

    pub(super) fn update_certificates(&mut self, now: Instant) {
        self.apply_certificates(now);
        for peer in self.certificates.take_synced(&self.mesh) {
            self.mesh.neighbour_synced();
            self.dirty.paths |= self.node_addresses.awaits_sync();
            self.addresses.feed.peer_synced(peer);
        }
    }

    /// Must follow a change of the registry before any entry is read, because peers' standing is cached.
    pub(super) fn apply_certificates(&mut self, now: Instant) {
        let Some(changes) = self.certificates.update(now, &mut self.mesh, self.peering.links()) else { return };
        let (me, certified) = (self.mesh.me(), self.mesh.trust().certified());
        self.peering.set_certified(certified.clone());
        self.mesh.gossip_mut().reserve_for(certified);
        if changes.root {
            let registry = self.mesh.trust().registry();
            tracing::info!(root = registry.root_id().map(|id| id.to_string()), mode = ?registry.mode(), "following a root");
        }
        if changes.revocations {
            self.mesh.update_revoked();
            self.apply_secrets(now, self.mesh.trust().secrets().clone());
        }
        let has_new_ranges = self.mesh.set_edge_ranges(edge_ranges(&self.mesh));
        let concerns_all = changes.root || has_new_ranges || changes.subjects.contains(&me);
        self.dirty.overlay |= concerns_all;
        let peers = self.mesh.gossip().members().map(|member| member.id).chain(self.mesh.remembered().keys().copied());
        for peer in Vec::from_iter(peers.filter(|peer| concerns_all || changes.subjects.contains(peer))) {
            self.mesh.reload_record(peer);
            self.admission_changed(now, peer);
            for store in [Revocations::ID, TcpListeners::ID, TrustStates::ID] {
                self.store_changed(now, store, peer);
            }
        }
        self.notify_policy(me);
        self.io.keyring_peers_changed.insert(me);
        self.peering.schedule_review(now);
    }

    pub(super) fn apply_keyrings(&mut self, now: Instant, update: KeyringUpdate) {
        if update.connected != *self.mesh.connected() {
            self.io.tunnel.set_translations(update.connected.translations());
            self.mesh.set_connected(now, update.connected).into_iter().for_each(|peer| self.roster.forget(peer));
            self.connections.changed(now);
            // The new ranges must be guarded before any name leads into them.
            (self.dirty.overlay, self.pacing.is_urgent) = (true, true);
        }
        let revoked = self.mesh.set_enrollment(update.enrollment);
        self.apply_secrets(now, update.secrets);
        revoked.into_iter().for_each(|peer| self.admission_changed(now, peer));
        keyrings::publish(now, &mut self.mesh.writer(), update.statuses);
        // A node without peers must advance its rotation too.
        self.io.keyring_peers_changed.insert(self.mesh.me());
    }

    pub(super) fn apply_secrets(&mut self, now: Instant, secrets: Secrets) {
        for peer in self.mesh.set_secrets(now, secrets) {
            self.admission_changed(now, peer);
        }
        // Any peer may have moved between a mesh secret and a cluster secret.
        for peer in self.mesh.records().keys().copied().collect::<Vec<_>>() {
            self.record_changed(now, peer);
        }
        let secrets = self.mesh.trust().secrets();
        self.fallback.set_secrets(secrets);
        self.paths.vxlan.set_secrets(secrets);
        self.paths.native.set_secrets(secrets);
        self.io.tunnel.set_secrets(secrets.clone());
        self.peering.set_secrets(secrets, self.mesh.trust());
    }

    pub(super) fn apply_peering_outputs(&mut self) {
        while let Some(output) = self.peering.poll_output() {
            match output {
                manager::Output::LinkChanged(peer) => self.peer_changed(peer),
                manager::Output::OwnClusterRevoked(revoked) => self.mesh.set_own_cluster_revoked(revoked),
                manager::Output::CopySeen => self.rollback.copy_seen(),
                manager::Output::IdentityInUse(address) => {
                    self.process.fatal.get_or_insert(FatalError::IdentityInUse(address));
                }
            }
        }
    }

    pub(super) fn handle_address_event(&mut self, now: Instant, event: AddressEvent) {
        match event {
            AddressEvent::Begun => {}
            AddressEvent::Effect(effect) => self.apply_effect(now, effect),
            AddressEvent::ViewChanged { leases } => self.view_changed(now, leases),
            AddressEvent::CaughtUp(incarnation) => self.rollback.recovered(now, incarnation),
            AddressEvent::Above(incarnation) => {
                tracing::warn!(%incarnation, "continuing with a higher incarnation than the copy of this node");
                self.peering.set_incarnation(incarnation);
                self.io.tunnel.set_incarnation(incarnation);
                self.mesh.gossip_mut().advance(now, incarnation);
                self.rollback.set_superseded(None);
                (self.dirty.record, self.dirty.paths) = (true, true);
            }
            AddressEvent::Lost(error) => self.process.fatal = Some(error.into()),
        }
    }

    fn apply_effect(&mut self, now: Instant, effect: Effect) {
        if let Effect::Send { to, message } = &effect {
            let backoff = self.mesh.gossip().backoff();
            if !self.addresses.retries.admit(now, *to, message, backoff) {
                return;
            }
            self.addresses.group_commit.sent(now, self.mesh.me(), message, backoff);
        }
        match publisher::Publisher::apply(now, &mut self.mesh.writer(), effect) {
            // Gossip reports only the changes of other nodes.
            Some(publisher::Output::RemovalsChanged) => self.store_changed(now, Removals::ID, self.mesh.me()),
            Some(publisher::Output::Pod(key, pod)) => {
                self.addresses.pods.set(now, &mut self.mesh.writer(), key, pod);
                if self.mesh.reload_external(self.mesh.me()) {
                    self.zone.node_changed(self.mesh.me());
                    self.registry.node_changed(now, self.mesh.me());
                }
            }
            Some(publisher::Output::Elect(proposal)) => {
                let RingStart::Elect(program) = self.mesh.config().ring_start.clone() else { return };
                let allocator = self.io.allocator.clone();
                tokio::spawn(async move {
                    let result = election::ask(&program, proposal).await.map_err(|error| error.to_string());
                    // The allocator repeats the request if the result is lost.
                    allocator.input(Input::Elected(result));
                });
            }
            None => {}
        }
    }

    /// Leases change all the time, so only the affected components are updated.
    fn view_changed(&mut self, now: Instant, leases: Vec<PodKey>) {
        let view = self.io.allocator.view();
        if self.addresses.own.needs_new_lease(&view) {
            tracing::warn!("this node's overlay address now belongs to another node; leasing a new one");
            tokio::spawn(lease_own_address(self.io.allocator.clone()));
        }
        let (own_changed, owners) = (self.addresses.own.update(&self.mesh, &view), self.addresses.owners.update(&view));
        self.floating.view_changed();
        self.dirty.record |= own_changed;
        self.dirty.paths |= own_changed || !owners.is_empty();
        // The own address follows the first block, and one firewall update serves both.
        self.dirty.overlay |= owners.contains(&self.mesh.me()) && !self.addresses.own.addresses().is_empty();
        for node in owners {
            self.pods_changed(node);
            self.registry.node_changed(now, node);
        }
        if own_changed || !leases.is_empty() {
            self.update_exports(now);
        }
        self.dirty.overlay |= self.addresses.quarantine.update(&view);
        self.dirty.overlay |= self.pools.set_local(now, &mut self.mesh.writer(), self.io.allocator.local_pools());
        for (lease, (address, owner)) in self.addresses.quarantine.take_unreported(&view) {
            self.lease_events.quarantined(&self.lease_model(lease), address, &self.mesh.peer_name(owner));
        }
        if !leases.is_empty() {
            self.pods_changed(self.mesh.me());
            self.labels.pods_changed();
            if self.mesh.trust().enforces() && self.labels.set_testing(&view.leases) {
                self.mesh.records().keys().for_each(|node| self.notify_policy(*node));
            }
            self.update_add_on(now);
        }
        for name in leases {
            self.dirty.overlay |= self.pods.lease_changed(&name, &view.leases);
            self.lease_events.lease_changed(name);
        }
        self.dirty.address_events = true;
    }

    pub(super) fn update_floating(&mut self, now: Instant) {
        let index_of = |name: &str| Some(self.io.netlink.link(name).ok()??.index);
        self.floating.probe(now, &self.io.allocator, &self.pods, index_of);
        let changed = self.floating.update(now, &mut self.mesh.writer(), &self.io.allocator, &self.addresses.owners);
        if !changed.is_empty() {
            self.pods.set_floating(self.floating.local_holders(self.mesh.me()));
            self.paths.tunnel_peers.set_floating(self.floating.holders());
            changed.into_iter().for_each(|node| self.notify_policy(node));
            // A failover does not wait for a batch.
            (self.dirty.paths, self.dirty.overlay) = (true, true);
        }
    }

    /// The pod addresses that are delivered on this node.
    pub(super) fn local_prefixes(&self, view: &View) -> BTreeSet<IpNet> {
        self.floating.adjust_local(self.mesh.me(), prefixes_of(&self.mesh, view, self.mesh.me()))
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, wake: Instant) {
        // Other events may have kept gossip's timer waiting for several iterations.
        let due = self.mesh.gossip().poll_timeout().map_or(wake, |due| due.min(wake));
        self.mesh.gossip_mut().record_lag(now.saturating_duration_since(due));
        self.mesh.handle_timeout(now);
        self.dirty.paths |= self.paths.tunnel_peers.handle_timeout(now);
        self.dirty.paths |= self.pools.needs_retry();
        if self.subnets.handle_timeout(now, &self.mesh, |peer| self.io.tunnel.path(peer)) {
            // A failover does not wait for a batch.
            (self.dirty.paths, self.dirty.overlay) = (true, true);
        }
        self.peering.poll_activity(now, self.mesh.gossip_mut());
        self.mesh.gossip_mut().handle_timeout(now);

        if let Some(probes) = &mut self.io.probes
            && let Some(busy) = probes.poll_busy(now, || self.io.kernel.clear_sent_bytes())
        {
            self.paths.vxlan.set_busy(busy);
        }
        self.paths.vxlan.handle_timeout(now, &self.mesh, self.peering.links(), |peer| self.io.tunnel.path(peer));
        self.apply_vxlan_outputs();
        self.handle_native_timeout(now);

        self.peering.handle_timeout(now, &mut self.mesh.link_driver());
        match self.rollback.handle_timeout(now) {
            Some(Cause::RolledBack(newer)) => {
                self.process.fatal.get_or_insert(FatalError::RolledBack(newer));
            }
            Some(Cause::Copied(newer)) => {
                let is_queued = self.io.allocator.go_on_above(newer.max(self.mesh.gossip().incarnation()));
                if !is_queued {
                    self.rollback.retry_later(now, newer);
                }
            }
            None => {}
        }

        self.io.host_reader.handle_timeout(now);
        if self.paths.endpoints.is_due(now) {
            self.update_endpoints(now);
        }
        let view = self.io.allocator.view();
        let paths = (&self.paths.monitor, &self.paths.native);
        if let Some(test) = self.paths.self_test.poll(now, &self.mesh, &view, self.addresses.own.addresses(), paths) {
            let results = self.io.self_tests.clone();
            tokio::task::spawn_blocking(move || results.blocking_send(test()).is_ok());
        }
    }

    pub(super) fn handle_vxlan_frame(&mut self, now: Instant, (interface, payload): Frame) {
        if self.io.kernel.clear_links().contains(interface) {
            self.paths.vxlan.handle_frame(now, self.mesh.me(), &payload);
            self.apply_vxlan_outputs();
        }
    }

    pub(super) fn apply_vxlan_outputs(&mut self) {
        while let Some(output) = self.paths.vxlan.poll_output() {
            match output {
                vxlan_peers::Output::Changed => self.dirty.overlay = true,
                vxlan_peers::Output::CheckTunnel(peer) => {
                    self.io.tunnel.open(peer);
                    self.io.tunnel.ask(peer);
                }
                vxlan_peers::Output::Send(probe) => {
                    if let Some(socket) = &mut self.io.probes {
                        socket.send(self.io.kernel.clear_links(), &probe);
                    }
                }
            }
        }
    }

    pub(super) fn configure_native(&mut self, now: Instant, view: &View) {
        if self.paths.native.is_enabled() {
            let (holders, addresses, mtu) = (self.floating.holders(), self.host.addresses(), self.host.mtu());
            let inputs = native::Inputs { view, claimed: &self.paths.claimed, holders: &holders, addresses, mtu };
            self.paths.native.configure(now, &mut self.mesh.writer(), inputs, &mut self.io.netlink);
        }
    }

    fn handle_native_timeout(&mut self, now: Instant) {
        let (tunnel, links) = (&self.io.tunnel, self.peering.links());
        let heard = |peer| tunnel.path(peer).and_then(|path| path.heard).max(links.last_received(peer));
        let outcome = self.paths.native.handle_timeout(now, &self.mesh, &self.paths.vxlan, heard);
        for peer in outcome.suspects {
            tunnel.open(peer);
            tunnel.ask(peer);
        }
        self.dirty.overlay |= outcome.has_changed;
        self.dirty.paths |= outcome.needs_configuring;
    }

    pub(super) fn handle_host_reading(&mut self, reading: Reading) {
        self.dirty.paths |= self.paths.native.reread_underlay(self.mesh.config(), &mut self.io.netlink);
        self.dirty.paths |= self.subnets.have_networks_changed(&self.mesh);
        match self.io.host_reader.end(reading).map(|underlay| self.host.update(&self.mesh, underlay)) {
            Ok(true) => {
                self.dns_addresses_changed();
                self.endpoints_changed();
                self.peer_changed(self.mesh.me());
            }
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "failed to read the host's addresses"),
        }
    }

    pub(super) fn dns_addresses_changed(&mut self) {
        if let Some(dns) = &self.io.dns {
            let pods = self.add_on.iter().flat_map(|add_on| add_on.addresses());
            dns.allow(&Vec::from_iter(self.host.addresses().iter().copied().chain(pods)));
        }
        self.dirty.overlay = true;
    }

    /// Stops DNS forwarding for the pods of internal networks. Must precede the routing of a new pod.
    pub(super) fn update_dns_clients(&self) {
        let Some(dns) = &self.io.dns else { return };
        let (view, internal) = (self.io.allocator.view(), Some(meshwork_api::dns::INTERNAL_NETWORK));
        dns.set_local_only(self.pods.special(&view, |lease| lease.origin.network.as_deref() == internal));
        crate::dns::set_pods(dns, &view.leases);
    }

    /// Reads where peers see this node.
    pub(super) fn update_endpoints(&mut self, now: Instant) {
        let (tunnel, callers) = (&self.io.tunnel, self.peering.links().inbound());
        let dialled: Vec<_> = callers.filter_map(|peer| tunnel.probe_sample(peer)?.reflexive_address).collect();
        if self.paths.endpoints.update(now, &self.host.endpoints(), &tunnel.seen_at(), &dialled) {
            self.endpoints_changed();
        }
    }

    pub(super) fn endpoints_changed(&mut self) {
        self.peering.set_own_endpoints(self.paths.endpoints.certain(self.host.endpoints()));
        self.dirty.record = true;
    }
}
