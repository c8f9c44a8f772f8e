//! The thread that runs the probe and publishes its findings to the node.

use std::collections::BTreeSet;
use std::iter::Cycle;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use meshwork_api::fault::{Fault, code};
use meshwork_api::health::PROBE_COUNTER;
use meshwork_sys::netlink::{firewall_counters, firewall_generation};
use tokio::runtime::Handle;

use super::egress::Egress;
use super::report::Findings;
use super::round::{CLIENT_PORTS, Check, Round, Stage};
use crate::datapath::kernel::probe::{ProbeAddresses, ProbeLink, ProbeLinkError, has_ipv6};
use crate::datapath::kernel::{POLICY_TABLE, TUN_NAME};
use crate::diagnostics::firewall::Firewall;
use crate::node::{NodeGone, NodeHandle};
use crate::observe::health::TaskReport;

/// The pause between rounds. With the attempts and [`DIAGNOSIS_TIMEOUT`], a fault is reported within 8 s.
const INTERVAL: Duration = Duration::from_secs(2);

/// Attempts are counted instead of seconds, so a stall of the whole process costs one attempt however long it lasts.
const ATTEMPTS: u32 = 10;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the report of a new fault waits for the host's firewall to be listed.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);

/// The firewall is listed at most this often.
const LISTING_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the thread, which runs until the node stops. Must be called within the runtime.
pub(crate) fn start(node: NodeHandle, addresses: [ProbeAddresses; 2]) -> io::Result<()> {
    // The link exists by the time the node is ready. After a failure, the first round retries and reports the error.
    let pod: Vec<_> = addresses.into_iter().filter(is_enabled).map(|addresses| addresses.pod).collect();
    let link = ProbeLink::create().and_then(|link| link.configure(&pod).map(|()| (link, pod))).ok();
    let mut ports = CLIENT_PORTS.cycle();
    // Avoids the conntrack entries of the previous process.
    ports.nth(crate::support::random::number() as usize % CLIENT_PORTS.len());
    let mut prober = Prober {
        node,
        runtime: Handle::current(),
        pod: SimulatedPod { link, ports },
        policy_table: None,
        failed: BTreeSet::new(),
        firewall: Firewall::default(),
        listed: None,
        egress: Egress::new(),
        egress_fault: None,
        generation: None,
        passed: None,
    };
    meshwork_supervisor::spawn_thread("health", move || {
        while let Ok(pause) = prober.probe() {
            thread::sleep(pause);
        }
    })
}

fn is_enabled(addresses: &ProbeAddresses) -> bool {
    addresses.pod.is_ipv4() || has_ipv6(TUN_NAME)
}

struct Prober {
    node: NodeHandle,
    runtime: Handle,
    pod: SimulatedPod,
    /// An nftables generation, and whether the policy table passed the probe in it.
    policy_table: Option<(u32, bool)>,
    /// The failures of the previous round.
    failed: BTreeSet<Check>,
    firewall: Firewall,
    listed: Option<Instant>,
    egress: Egress,
    egress_fault: Option<Fault>,
    /// The nftables generation at the latest plan.
    generation: Option<u32>,
    /// The checks of the previous round, if the node was told that it found no fault.
    passed: Option<BTreeSet<Check>>,
}

impl Prober {
    /// Runs one round and returns the pause before the next.
    fn probe(&mut self) -> Result<Duration, NodeGone> {
        let (mut checks, mut isolated_port) = self.plan()?;
        let (mut round, mut link_error, mut queue) = (Round::new(checks.clone()), None, None);
        for attempt in 0..ATTEMPTS {
            if round.pending().is_empty() {
                break;
            }
            if attempt == 1 {
                queue = TunnelQueue::read();
            }
            // Other software may have changed the link's MAC address or flushed its neighbours.
            link_error = self.pod.attempt(&mut round, &checks, attempt % 4 == 1).err();
            if link_error.is_some() {
                thread::sleep(ATTEMPT_TIMEOUT);
                // Stops here if the link went to a successor.
                self.plan()?;
            }
        }
        if !round.pending().is_empty() {
            // What was switched off during the round has not failed.
            let (current, port) = self.plan()?;
            checks.retain(|check| current.contains(check));
            isolated_port = port;
        }
        let passed_before = self.passed.take();
        if let Some(error) = link_error.filter(|_| !checks.is_empty()) {
            self.publish(Findings::link_failed(&error))?;
            return Ok(INTERVAL);
        }
        let mut failed = round.pending() & &checks;
        if queue.is_some_and(|before| TunnelQueue::read().is_some_and(|now| now.was_congested_since(before))) {
            failed.retain(|check| check.stage != Stage::Tunnel || self.failed.contains(check));
        }
        let is_stale = self.listed.is_none_or(|listed| listed.elapsed() >= LISTING_INTERVAL);
        if is_stale && (!failed.is_empty() || isolated_port.is_some()) {
            let undiagnosed = || Findings::new(&checks, &failed, None, &Firewall::default());
            self.list_firewall((failed != self.failed).then(undiagnosed))?;
        }
        self.passed = (failed.is_empty() && isolated_port.is_none()).then(|| checks.clone());
        if self.passed.is_none() || self.passed != passed_before {
            self.publish(Findings::new(&checks, &failed, isolated_port, &self.firewall))?;
        }
        // A failed step already names the chain.
        let egress_fault =
            if failed.is_empty() && !checks.is_empty() { self.egress.check(self.generation) } else { None };
        if egress_fault != self.egress_fault {
            self.egress_fault.clone_from(&egress_fault);
            self.runtime.block_on(self.node.report_health("egress", TaskReport::of(egress_fault)))?;
        }
        self.failed = failed;
        Ok(if checks.is_empty() { ATTEMPT_TIMEOUT } else { INTERVAL })
    }

    /// The checks that should pass now, and the UDP port if the node is isolated.
    fn plan(&mut self) -> Result<(BTreeSet<Check>, Option<u16>), NodeGone> {
        let mut targets = self.runtime.block_on(self.node.probe_targets())?;
        targets.addresses.retain(is_enabled);
        self.egress.set_native_flows(std::mem::take(&mut targets.native));
        let mut checks = Check::all(&targets);
        if !self.policy_passes_probe() {
            checks.retain(|check| check.stage == Stage::Dns);
        }
        Ok((checks, targets.isolated_port))
    }

    /// During an upgrade, the table of an earlier `mesh-npc` would drop and log the probe as an unknown pod.
    fn policy_passes_probe(&mut self) -> bool {
        self.generation = firewall_generation().ok();
        if self.policy_table.map(|(cached, _)| cached) != self.generation {
            self.policy_table = self.generation.zip(match firewall_counters(POLICY_TABLE) {
                Ok(counters) => Some(counters.contains_key(PROBE_COUNTER)),
                Err(error) => error.is_not_found().then_some(true),
            });
        }
        self.policy_table.is_none_or(|(_, passes)| passes)
    }

    /// Lists the firewall, and publishes `interim` if that takes long.
    fn list_firewall(&mut self, interim: Option<Findings>) -> Result<(), NodeGone> {
        let (sender, listing) = mpsc::channel();
        if let Err(error) = thread::Builder::new().spawn(move || sender.send(Firewall::read())) {
            tracing::warn!(%error, "cannot start a thread to list the firewall");
        }
        self.firewall = match listing.recv_timeout(DIAGNOSIS_TIMEOUT) {
            Ok(firewall) => firewall,
            Err(_) => {
                interim.map_or(Ok(()), |findings| self.publish(findings))?;
                listing.recv().unwrap_or_default()
            }
        };
        self.listed = Some(Instant::now());
        Ok(())
    }

    fn publish(&self, Findings { steps, is_outage, blocked_port }: Findings) -> Result<(), NodeGone> {
        let failed = steps.iter().filter(|step| !step.good);
        let faults = failed.map(|step| Fault::from_error(code::PROBE_FAILED, &step.found)).chain(blocked_port);
        let report = TaskReport { is_outage, ..TaskReport::of(faults) };
        self.runtime.block_on(self.node.report_probe(steps, report))
    }
}

struct SimulatedPod {
    /// The link and the addresses it is configured for.
    link: Option<(ProbeLink, Vec<IpAddr>)>,
    ports: Cycle<Range<u16>>,
}

impl SimulatedPod {
    /// Sends the pending requests and handles what arrives. An error discards the link; the next attempt recreates it.
    fn attempt(&mut self, round: &mut Round, checks: &BTreeSet<Check>, repair: bool) -> Result<(), ProbeLinkError> {
        let addresses = Vec::from_iter(checks.iter().map(|check| check.client).collect::<BTreeSet<_>>());
        let (mut link, configured) = match self.link.take() {
            Some(link) => link,
            None => (ProbeLink::create()?, Vec::new()),
        };
        if repair || configured != addresses {
            link.configure(&addresses)?;
        }
        for request in round.requests(&mut self.ports) {
            link.send(&request)?;
        }
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        while !round.pending().is_empty()
            && let Some(remaining) = deadline.checked_duration_since(Instant::now())
        {
            if let Some(response) = link.receive(remaining)?.and_then(|packet| round.receive(packet)) {
                link.send(&response)?;
            }
        }
        self.link = Some((link, addresses));
        Ok(())
    }
}

/// Transmit counters of the tunnel device: packets that the daemon read, and packets that found the queue full.
#[derive(Debug, Clone, Copy)]
struct TunnelQueue {
    read: u64,
    dropped: u64,
}

impl TunnelQueue {
    fn read() -> Option<Self> {
        let devices = fs::read_to_string("/proc/net/dev").ok()?;
        let line = devices.lines().find_map(|line| line.trim_start().strip_prefix(TUN_NAME)?.strip_prefix(':'))?;
        let column = |index| line.split_whitespace().nth(index)?.parse().ok();
        Some(Self { read: column(9)?, dropped: column(11)? })
    }

    /// A tunnel that is working at capacity loses probes without being broken.
    const fn was_congested_since(self, before: Self) -> bool {
        self.dropped > before.dropped && self.read > before.read
    }
}
