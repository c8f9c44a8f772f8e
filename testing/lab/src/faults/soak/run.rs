//! One run: it forms the mesh, executes the schedule under traffic, waits for recovery and asks the oracle.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, Scope};
use std::time::Duration;

use serde_json::Value;

use super::capture::MarkerCapture;
use super::history::{Attempt, Endpoint, Method, Recorder, Role, Time, Trace, lock};
use super::network::{LAN_SERVER, Network, OUTSIDE_SERVER, sh};
use super::node::Node;
use super::oracle::leaks::{self, Inventory};
use super::oracle::{self, Check, Outcome, Violation};
use super::plan::{Feature, HUBS, Plan};
use super::runtime::{POOL, Runtime};
use super::workload::{PORT, Workload};
use super::{Options, inventory};
use crate::error::{Error, Result};
use crate::{Progress, eventually, interrupt, native};

/// Seconds for a new mesh to work, with debug builds on a busy machine.
const FORM_TIMEOUT: Time = 90.0;

pub(super) struct Run<'a> {
    pub(super) plan: &'a Arc<Plan>,
    pub(super) recorder: &'a Arc<Recorder>,
    pub(super) network: &'a Network,
    pub(super) nodes: Vec<Node<'a>>,
    runtimes: Vec<Runtime<'a>>,
    /// The IDs of the machines that have been replaced.
    pub(super) departed: Mutex<Vec<String>>,
    /// One host of each locked mesh.
    pub(super) administrators: Mutex<Vec<u16>>,
    has_ended: AtomicBool,
    /// Held during a trace, whose temporary kernel objects must not enter an inventory.
    is_tracing: Mutex<bool>,
}

/// Runs a plan. After a failure, `directory` has the nodes' logs and reports.
pub(super) fn run(options: &Options, plan: Plan, directory: &Path) -> Result<Outcome> {
    let (plan, recorder) = (&Arc::new(plan), &Arc::new(Recorder::new()));
    let network = Network::create(&options.name, plan)?;
    recorder.log(format_args!("the hosts' clocks show {}", sh(&network.lan, "date -u +%T.%3N")?.trim()));
    let capture = MarkerCapture::start(&network.lab)?;
    let nodes = network.lab.hosts().iter().map(|host| Node::new(host, plan, recorder, options.earlier.as_deref()));
    let run = Run {
        plan,
        recorder,
        network: &network,
        nodes: nodes.collect::<Result<_>>()?,
        runtimes: plan.numbers().map(|number| Runtime::new(&network.lab, number, plan, recorder)).collect(),
        departed: Mutex::default(),
        administrators: Mutex::default(),
        has_ended: AtomicBool::new(false),
        is_tracing: Mutex::new(false),
    };
    let servers = run.start_servers()?;
    let mut remaining = Vec::new();
    thread::scope(|scope| {
        for (node, runtime) in run.nodes.iter().zip(&run.runtimes) {
            run.repeat(scope, 1.0, || node.supervise());
            run.repeat(scope, 1.0, || runtime.reconcile());
            run.repeat(scope, 1.5, || run.sample_status(node));
        }
        let (mut random, run) = (fastrand::Rng::with_seed(plan.seed), &run);
        run.repeat(scope, 3.0, move || run.trace(&mut random));
        run.spawn(scope, || {
            remaining = run.exercise(options.recovery.into())?;
            run.has_ended.store(true, Ordering::Relaxed);
            Ok(())
        });
    });
    interrupt::check()?;
    let captured = capture.finish()?;
    recorder.history().captured = captured;
    let outcome = oracle::judge(plan, &recorder.history(), remaining);
    let has_failed = !outcome.violations.is_empty();
    if has_failed {
        run.save_reports(directory)?;
    }
    drop((run, servers));
    if has_failed && options.keep {
        network.lab.leave_running();
    }
    Ok(outcome)
}

impl<'a> Run<'a> {
    pub(super) fn node(&self, number: u16) -> &Node<'a> {
        &self.nodes[usize::from(number) - 1]
    }

    pub(super) fn runtime(&self, number: u16) -> &Runtime<'a> {
        &self.runtimes[usize::from(number) - 1]
    }

    /// Fails with [`Error::Interrupted`] once the run has ended.
    pub(super) fn sleep(&self, seconds: Time) -> Result<()> {
        let end = self.recorder.now() + seconds;
        while !self.has_ended.load(Ordering::Relaxed) {
            interrupt::check()?;
            let Ok(rest) = Duration::try_from_secs_f64((end - self.recorder.now()).min(1.0)) else { return Ok(()) };
            thread::sleep(rest);
        }
        Err(Error::Interrupted)
    }

    /// An error or a panic of `work` ends the run and fails it.
    pub(super) fn spawn<'s>(&'s self, scope: &'s Scope<'s, '_>, work: impl FnOnce() -> Result<()> + Send + 's) {
        scope.spawn(move || {
            match std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)) {
                Ok(Ok(()) | Err(Error::Interrupted)) => return,
                Ok(Err(error)) => self.recorder.incident(error.to_string()),
                Err(_) => self.recorder.incident("a thread of the lab panicked".to_owned()),
            }
            self.has_ended.store(true, Ordering::Relaxed);
        });
    }

    fn repeat<'s>(&'s self, scope: &'s Scope<'s, '_>, pause: Time, mut work: impl FnMut() -> Result<()> + Send + 's) {
        self.spawn(scope, move || {
            loop {
                self.sleep(pause)?;
                work()?;
            }
        });
    }

    /// Polls until `check` finds nothing, and otherwise returns what it found last.
    fn settle(&self, seconds: Time, mut check: impl FnMut() -> Result<Vec<Violation>>) -> Result<Vec<Violation>> {
        let started = self.recorder.now();
        loop {
            let (found, waited) = (check()?, self.recorder.now() - started);
            if found.is_empty() || waited > seconds {
                return Ok(found);
            }
            self.sleep(0.5 + waited / 5.0)?;
        }
    }

    fn start_servers(&self) -> Result<Vec<Workload>> {
        let outside = (Role::Outside, self.network.lab.fabric().namespace(), OUTSIDE_SERVER);
        let lan = self.plan.has(Feature::SubnetRoutes).then_some((Role::Lan, &self.network.lan, LAN_SERVER));
        let servers = lan.into_iter().chain([outside]).map(|(role, place, addresses)| {
            let (addresses, life) = (addresses.to_vec(), 0.0..Time::INFINITY);
            let endpoint = Endpoint { name: role.label(), role, host: None, addresses, offers: Vec::new(), life };
            Workload::start(self.plan, self.recorder, place, endpoint)
        });
        servers.collect()
    }

    /// Returns the violations that remain `recovery` seconds after the schedule.
    fn exercise(&self, recovery: Time) -> Result<Vec<Violation>> {
        let unformed = self.form()?;
        if !unformed.is_empty() {
            return Ok(unformed);
        }
        let baseline = self.inventories()?;
        *lock(&self.is_tracing) = true;
        self.execute_schedule()?;
        self.sleep(0.0)?;
        self.recorder.log("all faults have ended");
        for number in self.plan.numbers() {
            self.runtime(number).want(|wanted| wanted.pods.insert(format!("last{number}"), Role::Web));
        }
        let unrecovered = self.await_service(recovery)?;
        *lock(&self.is_tracing) = false;
        if !unrecovered.is_empty() {
            return Ok(unrecovered);
        }
        self.recorder.log("the mesh has recovered");
        for runtime in &self.runtimes {
            runtime.want(|wanted| wanted.pods.retain(|name, _| !name.starts_with("last")));
            runtime.reconcile()?;
            runtime.inspect()?;
        }
        self.settle(recovery, || {
            let inventories = self.inventories()?;
            let locked = self.nodes.iter().filter(|_| self.plan.locked);
            let reports = locked.map(|node| Ok((node.number(), node.get("/v1/trust")?))).collect::<Result<Vec<_>>>()?;
            let (history, now) = (self.recorder.history(), self.recorder.now());
            let mut found = leaks::check(self.plan, &history, &baseline, &inventories, now);
            found.extend(oracle::trust::disagreements(self.plan, &history, &reports, now));
            Ok(found)
        })
    }

    fn form(&self) -> Result<Vec<Violation>> {
        self.admit(Role::Web)?;
        for node in &self.nodes {
            node.start_daemon()?;
            node.start_controller()?;
        }
        for node in &self.nodes {
            node.host.meshctl(&["status", "--wait"])?;
        }
        if let Some(second) = self.plan.numbers().find(|number| self.plan.is_separate(*number)) {
            let hosts = [1, second].map(|number| self.node(number).host);
            hosts[1].connect_mesh(hosts[0])?;
            let aliases = hosts.iter().map(|host| host.alias_of([10, 32, 0, 0].into())).collect::<Result<_>>()?;
            self.recorder.history().aliases = aliases;
        }
        if self.plan.has(Feature::Pools) {
            self.node(1).host.meshctl(&["pool", "create", POOL, "10.39.7.0/24", "--isolated"])?;
        }
        self.runtimes.iter().for_each(Runtime::power_on);
        let mut unformed = self.await_service(FORM_TIMEOUT)?;
        if unformed.is_empty() && self.plan.locked {
            let started = self.recorder.now();
            self.lock_meshes()?;
            let locking = started..self.recorder.now();
            self.recorder.history().locking = locking;
            unformed = self.await_service(FORM_TIMEOUT)?;
        }
        if unformed.is_empty() && self.plan.has(Feature::NativeRouting) {
            self.route_hubs_natively()?;
        }
        Ok(unformed)
    }

    /// Gives the fabric static routes to the hubs' first pods. They become stale if a hub is replaced.
    fn route_hubs_natively(&self) -> Result<()> {
        let hosts = HUBS.map(|hub| self.node(hub).host);
        let [first, second] =
            HUBS.map(|hub| self.runtime(hub).main().map(|(_, addresses)| addresses).unwrap_or_default());
        let pairs = first.into_iter().zip(second).filter(|(address, _)| self.plan.underlay.contains(*address));
        let directions = Vec::from_iter(pairs.flat_map(|(one, other)| [(0, one, other), (1, other, one)]));
        for &(index, from, _) in &directions {
            let gateway = hosts[index].underlay()[usize::from(from.is_ipv6())];
            self.network.add_route(native::block_of(hosts[1 - index], from)?.to_string(), gateway)?;
        }
        directions.into_iter().try_for_each(|(index, from, to)| {
            eventually(Duration::from_secs_f64(FORM_TIMEOUT), "a native path between the hubs", || {
                let interface = native::interface(hosts[index], from, to)?;
                Ok(if interface == "eth0" { Progress::Done(()) } else { Progress::Missing(interface) })
            })
        })
    }

    /// Waits until all pods run, all allowed flows work and all nodes are healthy.
    fn await_service(&self, seconds: Time) -> Result<Vec<Violation>> {
        let since = self.recorder.now();
        self.settle(seconds, || {
            let pending = |number| Some(format!("h{number}: {}", self.runtime(number).pending()?));
            let mut missing = Vec::from_iter(self.plan.numbers().filter_map(pending));
            missing.extend(oracle::health::out_of_service(self.plan, &self.recorder.history(), since));
            Ok(missing.into_iter().map(|what| Check::Recovery.at(self.recorder.now(), what)).collect())
        })
    }

    fn inventories(&self) -> Result<Vec<Inventory>> {
        self.nodes.iter().map(inventory::of).collect()
    }

    fn sample_status(&self, node: &Node<'_>) -> Result<()> {
        let (started, error) = (self.recorder.now(), node.fault());
        let mut history = self.recorder.history();
        let samples = history.statuses.entry(node.number()).or_default();
        let without_numbers = |error: Option<&String>| error.map(|error| error.replace(char::is_numeric, ""));
        if without_numbers(samples.last().and_then(|last| last.error.as_ref())) != without_numbers(error.as_ref()) {
            self.recorder.log(format_args!("status h{}: {}", node.number(), error.as_deref().unwrap_or("healthy")));
        }
        samples.push(Attempt { time: started..self.recorder.now(), error });
        interrupt::check()
    }

    /// Traces one flow. A flow that should work and does not is the most likely to be traced, as it is by users.
    fn trace(&self, random: &mut fastrand::Rng) -> Result<()> {
        let is_tracing = lock(&self.is_tracing);
        let (history, started) = (self.recorder.history(), self.recorder.now());
        let prefers_broken = history.traces.len() % 3 != 2;
        let candidates = history.flows.iter().enumerate().filter_map(|(id, (flow, attempts))| {
            let last = attempts.last().filter(|last| last.time.end > started - 2.5)?;
            let is_broken = last.error.is_some() && oracle::access::is_allowed(&history, flow, &last.time);
            let rank = (prefers_broken && is_broken, random.u32(..));
            matches!(flow.method, Method::Tcp | Method::Udp).then_some((rank, id, *flow))
        });
        let Some((_, id, flow)) = candidates.max().filter(|_| *is_tracing) else { return Ok(()) };
        let source = history.endpoints[flow.from].clone();
        drop(history);
        let Some(host) = source.host.map(|number| self.node(number).host) else { return Ok(()) };
        let udp = if flow.method == Method::Udp { " --udp" } else { "" };
        let command = format!("trace -o json lab/{} {}{udp}", source.name, SocketAddr::new(flow.address, PORT));
        // The host's namespace is replaced by a power cut, and `meshctl` needs only the socket.
        let output = self.network.lan.output(host.meshctl_line(&Vec::from_iter(command.split(' '))))?;
        // 1 is a finding, 2 a pod that has just gone, and 3 a stopped daemon.
        if !matches!(output.status.code(), Some(0..=3)) {
            return Err(Error::Unproven(format!("`meshctl {command}` ended with {}", output.status)));
        }
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if let Some(verdict @ ("reachable" | "unreachable")) = report["verdict"].as_str() {
            let findings = inventory::items(&report["steps"]).filter(|step| step["status"] != "ok");
            let (findings, time) = (findings.map(Value::to_string).collect(), started..self.recorder.now());
            self.recorder.history().traces.push(Trace {
                flow: id,
                time,
                is_reachable: verdict == "reachable",
                findings,
            });
        }
        Ok(())
    }

    fn save_reports(&self, directory: &Path) -> Result<()> {
        for node in &self.nodes {
            let (host, folder) = (node.host, directory.join(node.host.number().to_string()));
            let script = r#"mkdir -p "$1"; rm -f "$1/report.tar.gz"; cp "$0"/*log "$1""#;
            self.network.lan.exec([
                "sh",
                "-ec",
                script,
                &host.directory().to_string_lossy(),
                &folder.to_string_lossy(),
            ])?;
            if let Err(error) = host.meshctl(&["report", &folder.join("report.tar.gz").to_string_lossy()]) {
                self.recorder.log(error);
            }
        }
        Ok(())
    }
}
