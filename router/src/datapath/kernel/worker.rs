//! The kernel worker thread: applies the desired state, detects drift and reports repairs.
//!
//! Besides reacting to notifications, it resyncs every [`MIN_RESYNC_INTERVAL`], or less often if that is expensive.
//! Changes made through its own socket are ignored. Foreign nftables transactions on our tables, recognised by their
//! generation number, cause a reinstall.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_sys::netlink::{EVERY_INTERFACE, Netlink, Rule, firewall_counters};

use super::change_log::ChangeLog;
use super::desired::{Desired, Overlay, Routing};
use super::driver::{EventQueue, KernelError, KernelEvent, KernelHealth, Request};
use super::filters::Filters;
use super::flow_cache::FlowCache;
use super::policy_routing::PolicyRouting;
use super::reconcile::{Reconciled, RejectedRoute};
use super::services::{self, NatTable};
use super::{guard, host_prefix, reconcile, service_flows, unreachable};
use crate::services::addresses::RANGE4;
use crate::services::properties::Affinities;
use crate::support::throttle::Throttle;

/// Minimum interval between periodic resyncs, whose three dumps usually take under a millisecond.
const MIN_RESYNC_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a resync as a multiple of its duration: 0.01% of a core at any mesh size.
const RESYNC_PAUSE_FACTOR: u32 = 9_999;

/// The factor after our own changes, whose ignored notifications may hide a concurrent external change.
const OWN_CHANGE_PAUSE_FACTOR: u32 = 99;

/// Maximum interval between resyncs.
const MAX_RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum requests per batch, which bounds the latency of the first.
const MAX_BATCH: usize = 64;

/// Reconciliation attempts if links disappear concurrently. Each attempt lists the links again.
const ATTEMPTS: usize = 3;

/// Interval between reads of the firewall counters.
const COUNTERS_INTERVAL: Duration = Duration::from_secs(10);

/// Capacity of the event queue, which the node drains twice a second. Further events are dropped.
const MAX_EVENTS: usize = 64;

/// The changed objects and rejected routes of one pass.
#[derive(Default)]
struct Applied {
    changed: ChangeLog,
    refused: Vec<RejectedRoute>,
}

pub(super) struct Worker {
    netlink: Netlink,
    health: Arc<Mutex<KernelHealth>>,
    events: EventQueue,
    desired: Option<Desired>,
    filters: Filters,
    flow_cache: FlowCache,
    policy_routing: PolicyRouting,
    /// The installed NAT rules for Services, if known.
    nat_table: Option<NatTable>,
    /// Interfaces whose settings may have been changed.
    settings: BTreeSet<i32>,
    /// Indices of our interfaces at the last pass.
    devices: BTreeSet<i32>,
    /// Cache of our nexthops and routes. A large mesh has hundreds, of which few change at a time.
    present: Option<Routing>,
    /// DNS addresses assigned to `lo`.
    dns: BTreeSet<IpNet>,
    /// Our policy routing rules after the last pass.
    rules: BTreeSet<Rule>,
    last_resync: Instant,
    resync_duration: Duration,
    resync_interval: Duration,
    last_counter_read: Instant,
    /// The next desired state, deferred by the CPU throttle.
    deferred: Option<Desired>,
    throttle: Throttle,
}

impl Worker {
    pub(super) fn new(
        netlink: Netlink,
        held: &BTreeSet<IpAddr>,
        health: Arc<Mutex<KernelHealth>>,
        events: EventQueue,
        filters: Filters,
        flow_cache: FlowCache,
    ) -> Self {
        let (last_resync, last_counter_read) = (Instant::now(), Instant::now());
        let (desired, deferred, throttle) = (None, None, Throttle::new(last_resync));
        let (resync_interval, devices) = (MIN_RESYNC_INTERVAL, BTreeSet::new());
        Self {
            netlink,
            health,
            events,
            desired,
            filters,
            flow_cache,
            policy_routing: PolicyRouting::new(),
            nat_table: None,
            settings: BTreeSet::new(),
            devices,
            present: None,
            rules: BTreeSet::new(),
            dns: held.iter().map(|address| host_prefix(*address)).collect(),
            last_resync,
            resync_duration: Duration::ZERO,
            resync_interval,
            last_counter_read,
            deferred,
            throttle,
        }
    }

    pub(super) fn run(mut self, requests: &Receiver<Request>) {
        loop {
            let pause = self.resync_interval.saturating_sub(self.last_resync.elapsed());
            let pause = pause.min(self.counters_interval().saturating_sub(self.last_counter_read.elapsed()));
            let pause = match self.deferred {
                Some(_) => pause.min(self.throttle.ready_at().saturating_duration_since(Instant::now())),
                None => pause,
            };
            match requests.recv_timeout(pause) {
                Ok(first) => {
                    let all = std::iter::once(first).chain(requests.try_iter()).take(MAX_BATCH);
                    if self.handle_batch(all.collect()).is_break() {
                        return;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if Instant::now() >= self.throttle.ready_at()
                && let Some(deferred) = self.deferred.take()
            {
                let outcome = self.apply(deferred);
                self.record_outcome(outcome.as_ref());
            }
            if self.last_counter_read.elapsed() >= self.counters_interval() {
                self.last_counter_read = Instant::now();
                self.read_counters();
            }
            if self.last_resync.elapsed() >= self.resync_interval {
                self.resync();
            }
        }
    }

    /// Repairs external changes against the current desired state, before a new one is applied.
    fn handle_changes(&mut self, all: &[Request]) {
        let mut resync = false;
        for request in all {
            if let Request::ProtectPolicy(wanted) = request {
                resync |= self.filters.protect_policy(*wanted);
            }
            let Request::Changed(changes) = request else { continue };
            let touched = self.filters.observe(changes);
            if touched {
                self.nat_table = None;
            }
            self.settings.extend(&changes.settings);
            let ours = |index: &i32| *index == EVERY_INTERFACE || self.devices.contains(index);
            resync |= touched || changes.routing || !changes.settings.is_empty() || changes.neighbours.iter().any(ours);
        }
        if resync && self.desired.is_some() {
            self.resync();
        }
    }

    /// Applies the batch's latest desired state once and replies to all waiting requests.
    fn handle_batch(&mut self, requests: Vec<Request>) -> ControlFlow<()> {
        self.handle_changes(&requests);
        let (mut waiting, mut latest) = (Vec::new(), None);
        for request in requests {
            match request {
                Request::Submit(desired) => latest = Some(desired),
                Request::Install { desired, pod_link, reply } => {
                    latest = Some(desired);
                    waiting.push((pod_link, reply));
                }
                Request::Changed(_) | Request::ProtectPolicy(_) => {}
                Request::Stop => return ControlFlow::Break(()),
            }
        }
        let Some(latest) = latest else { return ControlFlow::Continue(()) };
        let is_urgent = || self.desired.as_ref().is_none_or(|before| latest.is_urgent_after(before));
        if waiting.is_empty() && Instant::now() < self.throttle.ready_at() && !is_urgent() {
            self.deferred = Some(latest);
            return ControlFlow::Continue(());
        }
        let mut outcome = self.apply(latest);
        self.record_outcome(outcome.as_ref());
        for (link, reply) in waiting {
            let answer = match outcome {
                Ok(ref mut applied) => self.answer(link.as_deref(), applied),
                // Errors cannot be cloned, so the next request gets its own attempt.
                Err(error) => {
                    outcome = self.apply_current();
                    Err(error.into())
                }
            };
            // The caller may have stopped waiting.
            let _ = reply.send(answer);
        }
        ControlFlow::Continue(())
    }

    /// The result for one request. A pod's link must exist and its routes must be installed.
    fn answer(&mut self, link: Option<&str>, applied: &mut Applied) -> Result<(), KernelError> {
        let Some(link) = link else { return Ok(()) };
        if self.netlink.link(link)?.is_none() {
            return Err(KernelError::NoLink(link.to_owned()));
        }
        let addresses = self.desired.as_ref().and_then(|it| it.overlay.pods.get(link)).cloned().unwrap_or_default();
        let its_own = |route: &RejectedRoute| addresses.contains(&route.destination.addr());
        match applied.refused.iter().position(its_own) {
            Some(place) => Err(applied.refused.swap_remove(place).error.into()),
            None => Ok(()),
        }
    }

    /// Applies a new desired state and charges the time to the CPU throttle.
    fn apply(&mut self, desired: Desired) -> meshwork_sys::Result<Applied> {
        let started = Instant::now();
        (self.desired, self.deferred) = (Some(desired), None);
        let outcome = self.apply_current();
        self.throttle.charge(started, Instant::now());
        outcome
    }

    fn apply_current(&mut self) -> meshwork_sys::Result<Applied> {
        let Some(Desired { overlay, features }) = self.desired.clone() else { return Ok(Applied::default()) };
        self.policy_routing.adopt(&mut self.netlink)?;
        // The guard comes first, so that no route ever exists without it.
        let guarded = self.filters.reconcile(&overlay, &features)?;
        let mut routed = Arc::clone(&overlay);
        for (peer, prefixes) in features.narrowed.iter() {
            Arc::make_mut(&mut routed).peers.insert(*peer, prefixes.clone());
        }
        let mut outcome = self.reconcile(&routed);
        for _ in 1..ATTEMPTS {
            match &outcome {
                Err(error) if error.is_not_found() => outcome = self.reconcile(&routed),
                _ => break,
            }
        }
        let mut reconciled = outcome?;
        self.policy_routing.reconcile(&mut self.netlink, &overlay, &features, &mut reconciled)?;
        // Before `health` can report that an unencrypted path is gone.
        self.flow_cache.update(&overlay, &features);
        self.settings.clear();
        self.devices.clone_from(&reconciled.devices);
        let mut health = self.health();
        health.in_clear = overlay.in_clear(reconciled.clear);
        health.left_in_clear = overlay.left_in_clear(reconciled.clear);
        (health.clear_links, health.clear_traffic) = (reconciled.clear, reconciled.clear_traffic);
        drop(health);
        let Reconciled { mut changed, mut refused, .. } = reconciled;
        if !changed.is_empty() {
            self.resync_interval =
                self.resync_interval.min(self.resync_duration * OWN_CHANGE_PAUSE_FACTOR).max(MIN_RESYNC_INTERVAL);
        }
        if guarded {
            changed.note("table", format_args!("inet {}", guard::TABLE_NAME));
        }
        let for_add_on = features.add_on.as_ref().map(|add_on| add_on.for_services(&overlay));
        match self.reconcile_services(for_add_on.as_ref().unwrap_or(&overlay), &features.service_affinities) {
            Ok(false) => {}
            Ok(true) => changed.note("table", format_args!("inet {}", services::TABLE_NAME)),
            // Pod-to-pod traffic does not depend on this table.
            Err(error) => refused.push(RejectedRoute { destination: RANGE4.into(), error }),
        }
        Ok(Applied { changed, refused })
    }

    fn reconcile(&mut self, overlay: &Overlay) -> meshwork_sys::Result<Reconciled> {
        reconcile::reconcile(
            &mut self.netlink,
            overlay,
            &self.settings,
            &mut self.present,
            &mut self.dns,
            &mut self.rules,
        )
    }

    /// Updates the NAT rules of Services. Returns whether they changed.
    fn reconcile_services(&mut self, overlay: &Overlay, affinities: &Arc<Affinities>) -> meshwork_sys::Result<bool> {
        let Some(frontends) = &overlay.services else { return Ok(false) };
        if self.nat_table.as_ref().is_some_and(|installed| installed.is_built_from(overlay, frontends, affinities)) {
            return Ok(false);
        }
        let wanted = NatTable::new(overlay, frontends, affinities);
        // After a failure the kernel's state is unknown, so the next attempt repeats all steps in full.
        let installed = self.nat_table.take();
        let has_changed = wanted.install(installed.as_ref(), &mut self.filters.table)?;
        let has_released = wanted.release_clients(installed.as_ref(), &mut self.filters.table)?;
        // Affinity may have led UDP flows back to a backend that had already been removed.
        let installed = installed.filter(|_| !has_released);
        // Also with unchanged rules: a backend that is no longer preferred can fail while it still has clients.
        service_flows::remove_stale(installed.as_ref().map(NatTable::frontends), frontends)?;
        self.nat_table = Some(wanted);
        Ok(has_changed)
    }

    /// Compares a fresh dump with the desired state and repairs any drift.
    fn resync(&mut self) {
        self.last_resync = Instant::now();
        self.present = None;
        let outcome = self.apply_current();
        self.record_outcome(outcome.as_ref());
        if let Ok(Applied { changed, .. }) = outcome
            && !changed.is_empty()
        {
            let objects = changed.into_names();
            tracing::warn!(?objects, "repaired kernel objects that another program changed");
            self.health().repairs += 1;
            self.emit(KernelEvent::Repaired(objects));
        }
        self.resync_duration = self.last_resync.elapsed();
        let pause = self.resync_duration * RESYNC_PAUSE_FACTOR;
        // Retry soon after an error.
        let longest = if self.health().error.is_none() { MAX_RESYNC_INTERVAL } else { MIN_RESYNC_INTERVAL };
        self.resync_interval = pause.clamp(MIN_RESYNC_INTERVAL, longest);
    }

    fn counters_interval(&self) -> Duration {
        let has_unreachable = self.desired.as_ref().is_some_and(|it| !it.features.unreachable.is_empty());
        if has_unreachable { unreachable::READ_INTERVAL } else { COUNTERS_INTERVAL }
    }

    /// Unreadable counters mean that the table was deleted, which triggers a reinstall.
    fn read_counters(&mut self) {
        let counters = firewall_counters(guard::TABLE_NAME).unwrap_or_default();
        self.filters.record_counters(&counters);
        self.desired
            .as_ref()
            .and_then(|it| it.features.native.as_ref())
            .inspect(|native| native.read_counters(&self.flow_cache));
        let names = [guard::CLEAR_BLOCKED, guard::WRONG_SOURCE, guard::CLEAR_REFUSED, guard::HIDDEN];
        match names.map(|name| counters.get(name).copied()) {
            [Some(blocked), Some(wrong), Some(refused), Some(hidden)] => {
                let mut health = self.health();
                health.clear_blocked = blocked;
                health.pod_wrong_source = wrong;
                health.clear_refused = refused;
                health.hidden = hidden;
            }
            _ => self.filters.invalidate(),
        }
    }

    fn health(&self) -> std::sync::MutexGuard<'_, KernelHealth> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn emit(&self, event: KernelEvent) {
        let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        if events.len() < MAX_EVENTS {
            events.push(event);
        }
    }

    fn record_outcome(&mut self, outcome: Result<&Applied, &meshwork_sys::Error>) {
        let error = match outcome {
            Ok(applied) => applied.refused.first().map(|route| route.error.to_string()),
            Err(error) => Some(error.to_string()),
        };
        if error.is_some() {
            self.resync_interval = self.resync_interval.min(MIN_RESYNC_INTERVAL);
        }
        let mut health = self.health();
        if let Some(error) = &error
            && health.error.as_ref() != Some(error)
        {
            tracing::error!(%error, "the kernel rejected a datapath change; retrying");
            self.emit(KernelEvent::Refused(error.clone()));
        }
        // Routes and NAT rules depend on the node's own addresses.
        let has_address =
            self.desired.as_ref().is_some_and(|it| it.overlay.own4.is_some() || it.overlay.own6.is_some());
        health.usable = outcome.is_ok() && has_address;
        health.in_place = error.is_none();
        health.error = error;
    }
}
