//! The thread that writes the table: it commits the catalog's changes, and reloads the table if another program changes it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_sys::netlink::{Batch, Netlink, Scope, Watch};
use meshwork_sys::nft::{ForeignChange, OwnedTable};
use meshwork_sys::{Result, sysctl};
use tokio::sync::watch;

use super::affinity::Affinity;
use super::catalog::{Changes, HealthChecks};
use super::kube_proxy::IPVS_LINK;
use super::ledger::Ledger;
use super::{Shared, flows, has_script, lock};
use crate::datapath::kernel::balancer::{Item, UDP};
use crate::datapath::kernel::{PROXY_TABLE, is_ours};
use crate::support::listener::ListenerState;

/// The pause after a failed reload, and the longest wait for an event.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest pause between two sweeps of the affinity maps.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// The shortest time between two reloads after lost notifications. A reload can overflow mesh-npc's socket, and the reverse.
const PRECAUTION_INTERVAL: Duration = Duration::from_secs(300);

/// Before Linux 6.1, an out-of-window segment would otherwise skip NAT, and the receiver would reset the connection.
const BE_LIBERAL: &str = "net.netfilter.nf_conntrack_tcp_be_liberal";

pub(super) struct Worker {
    shared: Arc<Shared>,
    /// Not open from the start of a takeover, when the table passes to the successor.
    listener_state: watch::Receiver<ListenerState>,
    script: String,
    netlink: Netlink,
    watch: Watch,
    table: OwnedTable,
    ledger: Ledger,
    affinity: Affinity,
    /// What becomes due once the ledger's changes are in the kernel.
    flow_checks: flows::Checks,
    unpublished: Option<HealthChecks>,
    /// The health ports that are marked for the host firewall.
    health_ports: Vec<u16>,
    /// The table's fixed parts are missing. They are installed even before the first list, to keep connections to Services
    /// off the default route.
    needs_script: bool,
    /// Another program has changed the table, and no reload has succeeded since.
    is_damaged: bool,
    /// Lost notifications may have hidden a change by another program.
    is_suspect: bool,
    next_precaution: Instant,
    /// Deletions of affinity entries. One is committed per pass, so that updates need not wait for all.
    sweep: Vec<Batch>,
    next_reload: Instant,
    next_sweep: Instant,
}

impl Worker {
    pub(super) fn new(
        shared: Arc<Shared>,
        script: String,
        listener_state: watch::Receiver<ListenerState>,
    ) -> Result<Self> {
        let netlink = Netlink::connect()?;
        let mut worker = Self {
            shared,
            listener_state,
            script,
            watch: Watch::start(&[PROXY_TABLE], &netlink)?,
            netlink,
            table: OwnedTable::default(),
            ledger: Ledger::default(),
            affinity: Affinity::default(),
            flow_checks: flows::Checks::new(),
            // Replaces the health checks of the previous process.
            unpublished: Some(HealthChecks::new()),
            health_ports: Vec::new(),
            needs_script: !has_script()?,
            is_damaged: false,
            is_suspect: false,
            next_precaution: Instant::now(),
            sweep: Vec::new(),
            next_reload: Instant::now(),
            next_sweep: Instant::now(),
        };
        worker.select_node_port_addresses()?;
        Ok(worker)
    }

    /// Returns only if the kernel's notifications cannot be read.
    pub(super) fn run(mut self) -> meshwork_sys::Error {
        loop {
            self.shared.wake.silence();
            if let Err(error) = self.observe_kernel() {
                return error;
            }
            let owns_table = *self.listener_state.borrow() == ListenerState::Open;
            if owns_table {
                self.sync();
            }
            let limit = if owns_table && !self.sweep.is_empty() && !self.ledger.needs_reload() {
                Duration::ZERO
            } else if self.affinity.is_dirty() || self.ledger.needs_reload() {
                SWEEP_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            if let Err(error) = self.watch.wait(&self.shared.wake, limit) {
                return error;
            }
        }
    }

    fn observe_kernel(&mut self) -> Result<()> {
        let changes = self.watch.changes()?;
        if changes.firewall_lost {
            // A large transaction overflows every listener. The old socket may have lost a transaction's end.
            self.watch = Watch::start(&[PROXY_TABLE], &self.netlink)?;
        }
        let foreign = self.table.observe(&changes);
        self.is_suspect |= foreign == ForeignChange::Possible;
        if foreign == ForeignChange::Certain || (changes.firewall_lost && !self.needs_script && !has_script()?) {
            tracing::warn!("another program changed the table inet {PROXY_TABLE}; reloading it");
            self.ledger.invalidate();
            (self.needs_script, self.is_damaged) = (true, true);
            // Inherited rules cannot be restored before the first list.
            let mut status = lock(&self.shared.status);
            status.has_rules = status.summary.synced && status.has_rules;
        }
        if self.is_suspect && !self.ledger.needs_reload() && Instant::now() >= self.next_precaution {
            self.next_precaution = Instant::now() + PRECAUTION_INTERVAL;
            self.ledger.invalidate();
        }
        if (changes.routing || changes.firewall_lost)
            && let Err(error) = self.select_node_port_addresses()
        {
            tracing::warn!(%error, "failed to update the addresses of node ports; retrying at the next routing change");
        }
        Ok(())
    }

    fn select_node_port_addresses(&mut self) -> Result<()> {
        let ranges = &self.shared.config.node_port_ranges;
        if ranges.is_empty() {
            return Ok(());
        }
        let links = self.netlink.links()?.into_iter().filter(|link| is_ours(&link.name) || link.name == IPVS_LINK);
        let excluded = Vec::from_iter(links.map(|link| link.index));
        let usable = self.netlink.all_addresses()?.into_iter();
        let usable = usable.filter(|(index, address)| address.scope == Scope::Global && !excluded.contains(index));
        let is_selected = |address: &IpAddr| ranges.iter().any(|range| range.contains(address));
        let selected = usable.map(|(_, address)| address.net.addr()).filter(is_selected).collect();
        lock(&self.shared.catalog).select_node_port_addresses(selected);
        Ok(())
    }

    fn sync(&mut self) {
        let started = Instant::now();
        let changes = lock(&self.shared.catalog).take_changes();
        let Some(changes) = changes else {
            if self.needs_script
                && started >= self.next_reload
                && let Err(error) = self.apply_script()
            {
                tracing::warn!(%error, "failed to create the service proxy's table; retrying");
                self.next_reload = Instant::now() + RETRY_INTERVAL;
            }
            return;
        };
        self.absorb(changes);
        let is_reload = self.ledger.needs_reload();
        if is_reload && started < self.next_reload {
            return;
        }
        let batch = self.ledger.take_batch();
        if !batch.is_empty() {
            let outcome = if is_reload { self.reload(batch) } else { self.table.commit(batch) };
            self.record(&outcome, is_reload, started);
            if outcome.is_err() {
                self.ledger.invalidate();
                return;
            }
        }
        self.shared.flows.push(std::mem::take(&mut self.flow_checks));
        if let Some(checks) = self.unpublished.take() {
            self.shared.health_checks.send_replace(checks);
        }
        self.sweep_affinity();
    }

    fn absorb(&mut self, changes: Changes) {
        for change in &changes.frontends {
            let [old, new] = [&change.before, &change.after].map(|binding| binding.iter().flat_map(|it| it.items()));
            self.ledger.replace(old, new);
            self.affinity.observe(change);
            flows::observe(&mut self.flow_checks, change);
        }
        if changes.health_checks.is_some() {
            self.unpublished = changes.health_checks;
        }
        let status = lock(&self.shared.status);
        if status.bound_ports != self.health_ports {
            let old = std::mem::replace(&mut self.health_ports, status.bound_ports.clone());
            let new = self.health_ports.iter().copied();
            self.ledger.replace(old.into_iter().map(Item::HealthPort), new.map(Item::HealthPort));
        }
    }

    fn apply_script(&mut self) -> Result<()> {
        self.table.apply(&self.script)?;
        self.needs_script = false;
        if let Err(error) = sysctl::write(BE_LIBERAL, "1") {
            tracing::warn!(%error, "failed to set {BE_LIBERAL}; set it to 1 on kernels before 6.1");
        }
        Ok(())
    }

    /// The script leaves the previous items in force, and the batch replaces them atomically.
    fn reload(&mut self, batch: Batch) -> Result<()> {
        self.is_suspect = false;
        self.apply_script()?;
        self.table.commit(batch)?;
        self.affinity.distrust_all();
        let catalog = lock(&self.shared.catalog);
        let udp = catalog.bindings().filter(|binding| binding.frontend.protocol == UDP);
        self.flow_checks.extend(udp.map(|binding| (binding.frontend, Some(Arc::clone(&binding.backends)))));
        Ok(())
    }

    fn record(&mut self, outcome: &Result<()>, is_reload: bool, started: Instant) {
        let (duration, (services, frontends)) = (started.elapsed(), lock(&self.shared.catalog).counts());
        if is_reload {
            // Bounds the cost of a program that keeps changing the table.
            self.next_reload = Instant::now() + if outcome.is_ok() { duration } else { RETRY_INTERVAL };
        }
        let mut status = lock(&self.shared.status);
        status.summary.busy_s += duration.as_secs_f64();
        if let Err(error) = outcome {
            status.summary.failures += 1;
            status.has_rules &= !self.is_damaged;
            if status.failure.is_none() {
                tracing::warn!(%error, "failed to update the service proxy's table; reloading it");
            }
            status.failure = Some((status.failure.take().map_or(started, |(since, _)| since), error.to_string()));
            return;
        }
        (status.failure, status.has_rules, self.is_damaged) = (None, true, false);
        let summary = &mut status.summary;
        (summary.synced, summary.services, summary.frontends) = (true, services, frontends);
        summary.backends = self.ledger.backends();
        if is_reload {
            summary.reloads += 1;
            tracing::info!(services, frontends, ?duration, "installed the rules of all Services");
        } else {
            summary.updates += 1;
        }
    }

    /// The next listing finds what a failure leaves.
    fn sweep_affinity(&mut self) {
        let started = Instant::now();
        if self.sweep.is_empty() && self.affinity.is_dirty() && started >= self.next_sweep {
            match self.affinity.sweep() {
                Ok(batches) => self.sweep = batches,
                Err(error) => tracing::debug!(%error, "failed to list affinity entries"),
            }
            self.next_sweep = Instant::now() + SWEEP_INTERVAL.max(started.elapsed());
        }
        if let Some(batch) = self.sweep.pop()
            && let Err(error) = self.table.commit(batch)
        {
            tracing::debug!(%error, "failed to delete affinity entries");
        }
    }
}
