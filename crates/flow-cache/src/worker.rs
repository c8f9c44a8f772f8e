//! The cache's thread. After any error it removes the cache, which leaves the routed path, and starts again later.

use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use aya::maps::{MapData, PerCpuArray, RingBuf};
use meshwork_sys::netlink::QdiscChanges;
use meshwork_sys::wake::Ready;

use crate::connections::{self, Connections};
use crate::layout::Key;
use crate::links::{Activity, Candidate, Links};
use crate::programs::Programs;
use crate::{Error, Result, Role, Shared, lock};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Together these bound the work that pods can cause.
const REPORTS_PER_BATCH: usize = 16;
const BATCH_PAUSE: Duration = Duration::from_millis(5);

pub(crate) fn run(shared: &Shared, role: fn(&str) -> Option<Role>) {
    while let Err(error) = serve(shared, Activity::new(role)) {
        let failure = format!("{error}; retrying every minute");
        if lock(&shared.statistics).failure.replace(failure.clone()) != Some(failure) {
            tracing::warn!(%error, "the flow cache failed; forwarding without it");
        }
        if !sleep(shared, RETRY_INTERVAL) {
            return;
        }
    }
}

/// Returns whether the thread should go on.
fn sleep(shared: &Shared, duration: Duration) -> bool {
    !matches!(shared.stop.watch([]).wait(Some(duration)), Ok(Ready::Rung))
}

/// Returns `Ok` when asked to stop.
fn serve(shared: &Shared, mut activity: Activity) -> Result<()> {
    let mut has_recovered = false;
    loop {
        let mesh = lock(&shared.mesh).clone();
        if !has_recovered && !mesh.ranges.is_empty() {
            connections::recover(&mesh)?;
            has_recovered = true;
        }
        let busy = activity.busy()?;
        // A retry does not wait for traffic, so that a past failure is not reported for ever.
        if has_recovered && (busy.iter().any(Candidate::is_pod) || lock(&shared.statistics).failure.is_some()) {
            return Loaded::new(shared)?.run(activity, busy);
        }
        if !sleep(shared, SAMPLE_INTERVAL) {
            return Ok(());
        }
    }
}

struct Loaded<'a> {
    shared: &'a Shared,
    links: Links,
    qdisc_changes: QdiscChanges,
    reports: RingBuf<MapData>,
    /// `struct totals`.
    totals: PerCpuArray<MapData, [u64; 3]>,
    published: [u64; 3],
}

impl<'a> Loaded<'a> {
    fn new(shared: &'a Shared) -> Result<Self> {
        let mut programs = Programs::load()?;
        let (reports, totals) = (programs.take_map("mw_reports")?, programs.take_map("mw_totals")?);
        let connections = Connections::new(&mut programs)?;
        let (links, qdisc_changes) = (Links::new(programs)?, QdiscChanges::subscribe()?);
        *lock(&shared.connections) = Some(connections);
        Ok(Self { shared, links, qdisc_changes, reports, totals, published: [0; 3] })
    }

    fn run(mut self, mut activity: Activity, mut busy: Vec<Candidate>) -> Result<()> {
        let mut swept_at = Instant::now();
        loop {
            let is_native = lock(&self.shared.mesh).is_native;
            let needs_uplinks = is_native || self.with(|all| Ok(all.has_external()))?;
            self.links.select(Instant::now(), busy, needs_uplinks);
            self.links.reconcile()?;
            if swept_at.elapsed() >= SWEEP_INTERVAL {
                // The lock is released in between, because route changes wait for it.
                self.with(|all| Ok(all.ids()))?.into_iter().try_for_each(|id| self.with(|all| all.sweep(id)))?;
                swept_at = Instant::now();
            }
            self.publish()?;
            if !self.handle_events(Instant::now() + SAMPLE_INTERVAL)? {
                return Ok(());
            }
            busy = activity.busy()?;
        }
    }

    /// Returns whether the thread should go on.
    fn handle_events(&mut self, until: Instant) -> Result<bool> {
        while let Some(remaining) = until.checked_duration_since(Instant::now()) {
            let ready =
                self.shared.stop.watch([self.reports.as_fd(), self.qdisc_changes.as_fd()]).wait(Some(remaining));
            match ready.map_err(|source| meshwork_sys::Error::refused("wait for busy connections", source))? {
                Ready::Rung => return Ok(false),
                Ready::TimedOut => continue,
                Ready::Readable => {}
            }
            if self.qdisc_changes.take() {
                self.links.reconcile()?;
            }
            let mesh = lock(&self.shared.mesh).clone();
            for _ in 0..REPORTS_PER_BATCH {
                let Some(key) = self.reports.next().and_then(|report| Key::try_from(&*report).ok()) else { break };
                self.with(|all| all.admit(&key, &mesh))?;
            }
            std::thread::sleep(BATCH_PAUSE);
        }
        Ok(true)
    }

    fn with<T: Default>(&self, action: impl FnOnce(&mut Connections) -> Result<T>) -> Result<T> {
        lock(&self.shared.connections).as_mut().map_or_else(|| Ok(T::default()), action)
    }

    fn publish(&mut self) -> Result<()> {
        let per_cpu = self.totals.get(&0, 0).map_err(|error| Error::ebpf("read the counters", &error))?;
        let [packets, sent, received] = std::array::from_fn(|field| {
            let total = per_cpu.iter().map(|totals| totals[field]).sum();
            u64::saturating_sub(total, std::mem::replace(&mut self.published[field], total))
        });
        let connections = self.with(|all| Ok(all.len()))?;
        let mut statistics = lock(&self.shared.statistics);
        (statistics.failure, statistics.interfaces, statistics.connections) = (None, self.links.len(), connections);
        statistics.packets += packets;
        statistics.native_sent_bytes += sent;
        statistics.native_received_bytes += received;
        Ok(())
    }
}

impl Drop for Loaded<'_> {
    fn drop(&mut self) {
        *lock(&self.shared.connections) = None;
        let mut statistics = lock(&self.shared.statistics);
        (statistics.interfaces, statistics.connections) = (0, 0);
    }
}
