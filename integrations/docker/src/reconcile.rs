//! Completes what Docker's calls could not, and repairs what happened while a daemon was down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use meshwork_api::model::{Lease, Pools, Status, StatusReport};

use crate::driver::Driver;
use crate::engine::{Info, NetworkDetails};
use crate::error::{Error, FailureLog, NOT_READY, Result};
use crate::report::Reporter;
use crate::state::{Endpoint, Network, State};
use crate::{addresses, endpoints, link, names, networks, pools, replace};

/// Time between passes while there are networks.
const INTERVAL: Duration = Duration::from_secs(5);

/// Time to the next pass after a new or temporary failure. Containers that dockerd restored may be waiting for it.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long Docker must not list an object before it is forgotten. It exceeds the time that creating one can take.
const MISSING_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the removal of a pool is retried while containers use it. Hosts learn of each other's releases by gossip, so two
/// that remove a network together are both refused at first.
const POOL_REMOVAL_TIMEOUT: Duration = Duration::from_secs(600);

/// Time between checks of Docker's version, which an upgrade changes under existing networks.
const VERSION_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) fn run(driver: &Driver, woken: &Receiver<()>) {
    let mut reconciler = Reconciler::new(driver);
    let mut log = FailureLog::default();
    loop {
        let failures = reconciler.pass();
        let is_idle = driver.store.read(|state| *state == State::default());
        let interval = match is_idle {
            true if failures.is_empty() => Duration::MAX,
            false if reconciler.retries_soon || reconciler.reporter.has_new_problems() => RETRY_INTERVAL,
            _ => INTERVAL,
        };
        log.report(failures);
        let _ = woken.recv_timeout(interval);
    }
}

struct Reconciler<'a> {
    driver: &'a Driver,
    /// Since when Docker has not listed each object, as of the previous pass and of this one.
    missing_before: BTreeMap<String, Instant>,
    missing: BTreeMap<String, Instant>,
    /// The networks whose pool has been created and whose stopped containers have been checked.
    settled: BTreeSet<String>,
    /// When the removal of each pool was first refused.
    refused_removals: BTreeMap<String, Instant>,
    retries_soon: bool,
    docker: Option<(Instant, Info)>,
    failures: Vec<String>,
    /// The failures that make the node unhealthy.
    problems: Vec<String>,
    reporter: Reporter,
}

impl<'a> Reconciler<'a> {
    fn new(driver: &'a Driver) -> Self {
        let (missing_before, missing, settled, refused_removals, retries_soon, failures) = Default::default();
        let (problems, reporter) = (Vec::new(), Reporter::new(driver));
        Self {
            driver,
            missing_before,
            missing,
            settled,
            refused_removals,
            retries_soon,
            docker: None,
            failures,
            problems,
            reporter,
        }
    }

    /// Returns the failures.
    fn pass(&mut self) -> Vec<String> {
        self.missing_before = std::mem::take(&mut self.missing);
        self.retries_soon = false;
        if self.driver.has_recent_failed_start() {
            self.settled.clear();
        }
        let state = self.driver.store.snapshot();
        self.settled.retain(|id| state.networks.values().any(|network| network.id == *id));
        self.refused_removals.retain(|name, _| state.pool_removals.contains(name));
        let is_unused = state.networks.is_empty() && state.replacements.is_empty();
        let node = self.driver.mesh.get::<StatusReport>("/v1/status").ok();
        self.serve_containers(node.as_ref(), &state);
        let polls_docker = !is_unused && !self.driver.engine.is_stopped();
        if polls_docker {
            self.check_version();
        }
        for id in state.replacements.keys().filter(|_| polls_docker) {
            let replaced = self.replacement(id);
            self.note("replace network", id, replaced);
        }
        let leases = addresses::release_leaked(self.driver);
        let leases = self.note("list", "leases", leases);
        // meshd counts the pods of the whole mesh for this list, so all networks share one.
        let pools = (polls_docker && leases.is_some()).then(|| self.driver.mesh.pools().map_err(Error::from));
        let pools = pools.and_then(|pools| self.note("list", "pools", pools));
        for (gateway, network) in state.networks.iter().filter(|_| polls_docker) {
            let reconciled = self.network(*gateway, network, &state, leases.as_deref().zip(pools.as_ref()));
            // dockerd has just created the network, so it was not stopped on purpose.
            if let (Err(error @ Error::Runtime { .. }), true) = (&reconciled, network.namespace.is_empty()) {
                self.problems.push(format!("no container can start on the network {:.12}: {error}", network.id));
            }
            self.note("update network", network.label(), reconciled);
        }
        for name in state.pool_removals.iter().filter(|_| leases.is_some()) {
            let removed = self.remove_pool(name, &state);
            self.note("remove pool", name, removed);
        }
        let (state, problems) = (self.driver.store.read(State::clone), std::mem::take(&mut self.problems));
        let reported = self.reporter.update(&self.driver.mesh, &state, node.as_ref(), problems);
        self.failures.extend(reported.err().map(|error| error.to_string()));
        std::mem::take(&mut self.failures)
    }

    fn check_version(&mut self) {
        if self.docker.as_ref().is_none_or(|(at, _)| at.elapsed() >= VERSION_INTERVAL) {
            self.docker = self.driver.engine.info().ok().map(|info| (Instant::now(), info));
        }
        let defect = self.docker.as_ref().and_then(|(_, info)| info.check_version().err());
        self.problems.extend(defect.map(|error| error.to_string()));
    }

    /// Maintains DNS and published ports. They must not wait for dockerd.
    fn serve_containers(&mut self, node: Option<&StatusReport>, state: &State) {
        let Driver { resolvers, ports, store, .. } = self.driver;
        if let Some(node) = node {
            resolvers.configure(&node.status);
        }
        for netns in resolvers.namespaces() {
            let name = state.endpoints_in(&netns).find_map(|endpoint| endpoint.own_names().next());
            self.note("serve DNS in", name.unwrap_or(&netns), resolvers.update(&netns));
        }
        if !state.networks.is_empty() {
            self.note("publish", "ports", ports.reconcile(store));
        }
    }

    fn remove_pool(&mut self, name: &str, state: &State) -> Result<()> {
        let mesh = &self.driver.mesh;
        // A network that was created again with other settings still needs the old pool removed.
        let is_reused =
            state.networks.values().any(|network| network.pool_name() == name && pools::ensure(mesh, network).is_ok());
        if !is_reused && !pools::remove_if_unused(mesh, name)? {
            let since = self.refused_removals.entry(name.to_owned()).or_insert_with(Instant::now);
            if since.elapsed() < POOL_REMOVAL_TIMEOUT {
                return Ok(());
            }
            tracing::info!(pool = name, "kept the pool of a removed network, because containers still use it");
        }
        self.driver.store.update(|state| state.pool_removals.remove(name)).map(drop)
    }

    fn replacement(&mut self, id: &str) -> Result<()> {
        if !replace::replace(self.driver, id)? && self.is_gone(id) {
            self.driver.store.update(|state| state.replacements.remove(id))?;
        }
        Ok(())
    }

    /// `mesh` is `None` while `meshd` is down.
    fn network(
        &mut self,
        gateway: Ipv4Addr,
        stored: &Network,
        state: &State,
        mesh: Option<(&[Lease], &Pools)>,
    ) -> Result<()> {
        let details = if stored.id.is_empty() { None } else { self.driver.engine.network(&stored.id)? };
        let Some(details) = details else {
            // A network that was just created is listed in a moment, and its name is needed before dockerd restarts.
            self.retries_soon |= stored.namespace.is_empty();
            let is_gone = self.is_gone(&format!("{gateway} {}", stored.id));
            return if is_gone { networks::forget(self.driver, gateway) } else { Ok(()) };
        };
        // Earlier releases did not store the name.
        if stored.name != details.name {
            let name = |network: &mut Network| network.name.clone_from(&details.name);
            self.driver
                .store
                .update(|state| state.networks.get_mut(&gateway).filter(|it| it.id == stored.id).map(name))?;
        }
        let network = networks::resolve(self.driver, gateway)?;
        let Some((leases, all_pools)) = mesh else { return Ok(()) };
        for (key, endpoint) in state.endpoints.iter().filter(|(_, endpoint)| endpoint.gateway == gateway) {
            let lease = leases.iter().find(|lease| lease.sandbox == *key && lease.interface == addresses::INTERFACE);
            let reconciled = self.endpoint(key, endpoint, &network, &details, lease);
            self.note("update container", endpoint.own_names().next().unwrap_or(&endpoint.id), reconciled);
        }
        if !self.settled.contains(&network.id) {
            match all_pools.active(&network.pool_name()) {
                Some(pool) => pools::check_settings(&network, pool)?,
                None => drop(pools::ensure(&self.driver.mesh, &network)?),
            }
            if self.start_failed_containers(&details.name)? {
                self.settled.insert(network.id);
            }
        } else if let Some(pool) = all_pools.active(&network.pool_name()) {
            // Another host may have replaced the pool.
            pools::check_settings(&network, pool)?;
            if pool.used >= pool.size {
                let remedy = "remove containers, or create the network again with a larger --subnet";
                self.reporter
                    .warn(format!("no further container can start on {}: its pool is full; {remedy}", details.name));
            }
        }
        Ok(())
    }

    fn endpoint(
        &mut self,
        key: &str,
        endpoint: &Endpoint,
        network: &Network,
        details: &NetworkDetails,
        lease: Option<&Lease>,
    ) -> Result<()> {
        let Some(name) = details.container_name(&endpoint.id) else {
            return if self.is_gone(key) { addresses::forget(self.driver, key, endpoint) } else { Ok(()) };
        };
        let Some(joined) = &endpoint.joined else { return Ok(()) };
        // A lease that meshd recovered from its peers has lost its network.
        let wanted = Some(addresses::lease_network(network, joined.bypasses_policy));
        match lease.filter(|lease| lease.routed && lease.pod.name == name && lease.network.as_deref() == wanted) {
            Some(lease) if endpoint.names.contains(name) && endpoint.hostname.is_some() => {
                names::retry(self.driver, key, endpoint, lease)
            }
            Some(lease) => names::publish(self.driver, key, network, lease),
            // The container is stopping, or the host has rebooted.
            None if !link::exists(key, endpoint)? => Ok(()),
            None => {
                // A lost lease takes its records with it. A renamed container's old name is still to be removed.
                self.driver.store.update_endpoint(key, |endpoint| {
                    endpoint.names.remove(name);
                })?;
                let container = endpoints::identify(self.driver, endpoint, network)?;
                endpoints::admit(self.driver, key, joined, &container)?;
                tracing::info!(container = name, network = details.name, "connected a container");
                self.driver.wake();
                Ok(())
            }
        }
    }

    /// Starts the containers that dockerd could not restore before `meshd` was ready: it does not retry them. Returns false if
    /// the node is still not ready.
    fn start_failed_containers(&self, network: &str) -> Result<bool> {
        if !self.driver.mesh.get::<Status>("/v1/status")?.ready {
            return Ok(false);
        }
        let mut result = Ok(true);
        for stopped in self.driver.engine.stopped_containers(network)? {
            self.driver.heartbeat.note_progress();
            let Some(details) = self.driver.engine.container(&stopped.id)? else { continue };
            let restarts = !matches!(details.host_config.restart_policy.name.as_str(), "" | "no");
            if restarts && details.state.error.contains(NOT_READY) {
                tracing::info!(container = stopped.id, "starting a container that was waiting for meshd");
                if let Err(error) = self.driver.engine.start(&stopped.id) {
                    result = Err(error);
                }
            }
        }
        result
    }

    /// Records that Docker does not list an object, and returns whether that has lasted.
    fn is_gone(&mut self, object: &str) -> bool {
        let since = self.missing_before.get(object).copied().unwrap_or_else(Instant::now);
        self.missing.insert(object.to_owned(), since);
        since.elapsed() >= MISSING_TIMEOUT
    }

    fn note<T>(&mut self, operation: &str, id: &str, result: Result<T>) -> Option<T> {
        self.driver.heartbeat.note_progress();
        let record = |error: Error| {
            let failure = format!("failed to {operation} {id}: {error}");
            // meshd reports its own faults, and dockerd may have been stopped on purpose.
            if matches!(error.classify(), Error::NotReady(_) | Error::Runtime { .. }) {
                self.retries_soon = true;
            } else {
                self.problems.push(failure.clone());
            }
            self.failures.push(failure);
        };
        result.map_err(record).ok()
    }
}
