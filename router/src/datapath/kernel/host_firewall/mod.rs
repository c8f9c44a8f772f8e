//! Accept rules for our interfaces in the host's own firewall.
//!
//! Netfilter delivers a packet only if every base chain accepts it, so an accept in our table cannot override a drop
//! in another. A separate thread reconciles these rules, because iptables can block on its lock while pods are waiting
//! for routes. Failures are logged and retried; the datapath probe decides whether they affect health.

mod firewalld;
mod iptables;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use meshwork_sys::netlink::{Netlink, Watch};
use meshwork_sys::wake::{Ready, Wake};

use self::iptables::Iptables;
use self::rules::Accept;
use super::desired::{Features, Overlay};
use super::legacy_tables::LegacyTables;

/// A reload is a burst of transactions; one pass follows all that arrive within this time.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// iptables-legacy sends no notifications and is polled. The interval grows with the time that a pass takes, to keep
/// large rule sets near 1% of a core.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
const POLL_COST_FACTOR: u32 = 100;

#[derive(Debug, thiserror::Error)]
enum FirewallError {
    #[error("cannot run {program}: {source}")]
    Spawn { program: String, source: io::Error },
    #[error("{program} failed: {stderr}")]
    Failed { program: String, stderr: String },
    #[error(transparent)]
    Kernel(#[from] meshwork_sys::Error),
}

fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, FirewallError> {
    let output = meshwork_sys::nft::run_tool(program, arguments, input)
        .map_err(|source| FirewallError::Spawn { program: program.to_owned(), source })?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).lines().take(3).collect::<Vec<_>>().join(" ");
        return Err(FirewallError::Failed { program: program.to_owned(), stderr });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Firewall {
    Iptables(Iptables),
    Firewalld,
}

impl Firewall {
    const ALL: [Self; 5] = [
        Self::Iptables(Iptables { legacy: false, ipv6: false }),
        Self::Iptables(Iptables { legacy: false, ipv6: true }),
        Self::Iptables(Iptables { legacy: true, ipv6: false }),
        Self::Iptables(Iptables { legacy: true, ipv6: true }),
        Self::Firewalld,
    ];

    fn name(self) -> String {
        match self {
            Self::Iptables(iptables) => iptables.name(),
            Self::Firewalld => "firewalld".to_owned(),
        }
    }

    fn is_polled(&self) -> bool {
        matches!(self, Self::Iptables(Iptables { legacy: true, .. }))
    }

    /// Makes `rules` our only rules in this firewall, if the host has it. Returns whether anything changed.
    fn reconcile(self, rules: &[Accept]) -> Result<bool, FirewallError> {
        let result = match self {
            Self::Iptables(iptables) => iptables.reconcile(rules),
            Self::Firewalld => firewalld::reconcile(rules),
        };
        match result {
            // Without the program, no rules were added that would need removing.
            Err(FirewallError::Spawn { source, .. }) if rules.is_empty() && source.kind() == ErrorKind::NotFound => {
                Ok(false)
            }
            result => result,
        }
    }
}

/// Removes our rules from every host firewall, and describes what was removed.
pub(super) fn purge() -> meshwork_sys::Result<Vec<String>> {
    let mut removed = Vec::new();
    // Every firewall is tried before the first failure is reported.
    for (name, result) in Firewall::ALL.map(|firewall| (firewall.name(), firewall.reconcile(&[]))) {
        let failed = |error| meshwork_sys::Error::refused(format!("remove our {name} rules"), io::Error::other(error));
        if result.map_err(failed)? {
            removed.push(format!("rules in {name}"));
        }
    }
    Ok(removed)
}

/// Fuzzing entry point: the commands that follow from an `iptables-save` or `nft list` output.
#[doc(hidden)]
#[must_use]
pub fn plan_host_firewall(listing: &str) -> Vec<String> {
    let mut commands = iptables::plan(listing, &rules::fixed(), false);
    commands.extend(firewalld::plan(listing, &rules::fixed()).lines().map(str::to_owned));
    commands
}

/// Handle of the reconciling thread. Dropping it stops the thread and leaves the rules in place.
pub(super) struct HostFirewall {
    enabled: bool,
    sent: Option<Vec<Accept>>,
    wake: Arc<Wake>,
    thread: Option<(Sender<Vec<Accept>>, JoinHandle<()>)>,
}

impl HostFirewall {
    /// If not `enabled`, the thread only removes the rules of an earlier run.
    pub(super) fn start(enabled: bool, netlink: &Netlink) -> meshwork_sys::Result<Self> {
        let refused = |source| meshwork_sys::Error::refused("start the host firewall thread", source);
        let (sender, updates) = mpsc::channel();
        let wake = Arc::new(Wake::new().map_err(refused)?);
        let watch = Watch::start(&[iptables::TABLE, firewalld::TABLE], netlink)?;
        let reconciler = Reconciler { watch, wake: Arc::clone(&wake), updates, errors: BTreeMap::new() };
        let thread = thread::Builder::new().name("host-firewall".into()).spawn(|| reconciler.run()).map_err(refused)?;
        Ok(Self { enabled, sent: None, wake, thread: Some((sender, thread)) })
    }

    pub(super) fn update(&mut self, overlay: &Overlay, features: &Features, has_service_proxy: bool) {
        let is_native = features.native.as_ref().is_some_and(|it| it.log_group.is_some());
        let native = if is_native { rules::native_routing(overlay) } else { Vec::new() };
        let add_on = features.add_on.iter().flat_map(|_| rules::dns(overlay, rules::Interfaces::Any));
        let optional = features.tcp_listener.map(Accept::tcp_listener).into_iter().chain(native).chain(add_on);
        let optional = optional.chain(rules::service_proxy().into_iter().filter(|_| has_service_proxy));
        let all = || rules::required(overlay).into_iter().chain(optional).collect();
        let rules = if self.enabled { all() } else { Vec::new() };
        if let Some((sender, _)) = self.thread.as_ref().filter(|_| self.sent.as_ref() != Some(&rules)) {
            // The receiver is gone once a disabled thread has cleaned up.
            let _ = sender.send(rules.clone());
            self.wake.ring();
            self.sent = Some(rules);
        }
    }
}

impl Drop for HostFirewall {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.thread.take() {
            drop(sender);
            self.wake.ring();
            // A panic has already ended the daemon.
            let _ = thread.join();
        }
    }
}

struct Reconciler {
    watch: Watch,
    wake: Arc<Wake>,
    updates: Receiver<Vec<Accept>>,
    /// The last error of each firewall that is being retried.
    errors: BTreeMap<Firewall, String>,
}

impl Reconciler {
    fn run(mut self) {
        let Ok(mut rules) = self.updates.recv() else { return };
        let mut due = BTreeSet::from(Firewall::ALL);
        let mut next_poll = Instant::now();
        let mut legacy = [false, true].map(|ipv6| (Iptables { legacy: true, ipv6 }, LegacyTables::new(ipv6)));
        loop {
            self.wake.silence();
            loop {
                match self.updates.try_recv() {
                    Ok(latest) => (rules, due) = (latest, Firewall::ALL.into()),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }
            let started = Instant::now();
            if started >= next_poll {
                let in_use = legacy.iter_mut().filter_map(|(iptables, tables)| tables.any().then_some(*iptables));
                due.extend(in_use.map(Firewall::Iptables).chain(self.errors.keys().copied()));
            }
            std::mem::take(&mut due).into_iter().for_each(|firewall| self.reconcile(firewall, &rules));
            if rules.is_empty() && self.errors.is_empty() {
                return;
            }
            if started >= next_poll {
                let interval = (started.elapsed() * POLL_COST_FACTOR).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
                next_poll = Instant::now() + interval;
            }
            if self.nftables_changed_before(next_poll) {
                due.extend(Firewall::ALL.into_iter().filter(|firewall| !firewall.is_polled()));
            }
        }
    }

    /// Waits for a notification, an update or the deadline. A failing watch degrades to polling.
    fn nftables_changed_before(&mut self, deadline: Instant) -> bool {
        let waited = self.watch.wait(&self.wake, deadline.saturating_duration_since(Instant::now()));
        if matches!(waited, Ok(Ready::TimedOut)) {
            return false;
        }
        match waited.and_then(|_| self.watch.changes()) {
            Ok(changes) if changes.firewall.is_empty() && !changes.firewall_lost => return false,
            Ok(_) => thread::sleep(DEBOUNCE),
            Err(_) => thread::sleep(MIN_POLL_INTERVAL),
        }
        // The coming pass covers what changed meanwhile.
        let _ = self.watch.changes();
        true
    }

    fn reconcile(&mut self, firewall: Firewall, rules: &[Accept]) {
        let previous = self.errors.remove(&firewall);
        match firewall.reconcile(rules).map_err(|error| error.to_string()) {
            Ok(false) => {}
            Ok(true) => tracing::info!(firewall = firewall.name(), "updated our rules in the host firewall"),
            Err(error) => {
                if previous.as_ref() != Some(&error) {
                    tracing::warn!(
                        firewall = firewall.name(),
                        error,
                        "failed to update the host firewall, retrying; if pods have no network, allow the interfaces \
                         mw+ and meshwork+ in it and set --host-firewall off"
                    );
                }
                self.errors.insert(firewall, error);
            }
        }
    }
}
