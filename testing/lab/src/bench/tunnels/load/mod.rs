//! `meshlab bench-load`: the encrypted datapath under the conditions of busy servers.

mod report;
mod scaling;
mod workloads;

use std::path::PathBuf;
use std::thread;

use clap::{Args, ValueEnum, value_parser};

use crate::bench::tunnels::baselines::{Baselines, HOST_FLAGS};
use crate::bench::tunnels::datapath::Datapath;
use crate::bench::tunnels::measure::Endpoints;
use crate::bench::tunnels::results::{Metric, Round, Samples, Shown};
use crate::error::Result;
use crate::host::pod::Pod;
use crate::lab::Lab;
use crate::net::topology::{HostNumber, LabName};
use crate::traffic::ping::Ping;
use crate::{interrupt, say};

/// Meshwork and the fastest baselines: in userspace throughput, in userspace latency, and without encryption.
const COMPARED: [Datapath; 4] = [Datapath::Meshwork, Datapath::WireguardGo, Datapath::Boringtun, Datapath::Vxlan];
const RECEIVERS: u16 = 8;
/// The underlay's limit per 5-tuple: low enough that the CPU is not the bottleneck.
const FLOW_LIMIT_MBIT: u32 = 200;

/// Benchmark options.
#[derive(Debug, Args)]
pub struct Options {
    /// Write a Markdown report to this file.
    #[arg(long)]
    results: Option<PathBuf>,
    /// Directory in which the baseline tunnels are installed.
    #[arg(long, default_value = ".cache")]
    cache: PathBuf,
    /// Comma-separated scenarios to run (default: all).
    #[arg(long, value_enum, value_delimiter = ',', value_name = "SCENARIOS")]
    only: Vec<Scenario>,
    /// Number of rounds; the median is reported.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..=99))]
    rounds: u16,
    /// Duration of each sample.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=600))]
    seconds: u32,
    /// Name of the lab.
    #[arg(long, value_name = "LAB", default_value = "load")]
    name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Ping and TCP request/response on an idle machine.
    Idle,
    /// One TCP stream, as a reference.
    Stream,
    /// One TCP stream over an underlay that segments GSO batches.
    Segmented,
    /// Ping beside 16 TCP streams.
    Loaded,
    /// 16 TCP streams over an underlay that limits each 5-tuple.
    FlowLimit,
    /// One node sending to eight.
    FanOut,
    /// One worker against two.
    Scaling,
}

/// Runs the benchmark, then prints and saves the report.
///
/// # Errors
/// If the lab or a measurement fails, or the report cannot be written.
pub fn run(options: &Options) -> Result<()> {
    interrupt::end_lab_on_signal(&LabName::new(&options.name)?)?;
    let is_wanted = |scenario: &&Scenario| options.only.is_empty() || options.only.contains(scenario);
    let wanted = Scenario::value_variants().iter().filter(is_wanted);
    // Fan-out gets its own lab: further hosts would use CPU time, and offer relays around a paused daemon.
    let (fan_out, pairs): (Vec<_>, Vec<_>) = wanted.partition(|scenario| **scenario == Scenario::FanOut);
    let mut rounds = vec![Round::default(); options.rounds.into()];
    for (hosts, scenarios) in [(2, pairs), (1 + RECEIVERS, fan_out)] {
        if !scenarios.is_empty() {
            run_lab(options, hosts, &scenarios, &mut rounds)?;
        }
    }
    let text = report::render(&rounds, options.seconds);
    say!("\n{text}");
    options.results.iter().try_for_each(|path| super::write(path, &text))
}

fn run_lab(options: &Options, hosts: u16, scenarios: &[Scenario], rounds: &mut [Round]) -> Result<()> {
    let mut builder = Lab::build(&options.name)?.hosts(hosts);
    for host in (1..=2).filter_map(HostNumber::new) {
        // With more addresses, the mesh would escape a lossy underlay through a baseline's tunnel.
        let listen = format!("{}:{}", host.address4(), super::PORT);
        builder = builder.flags(host.get(), &[HOST_FLAGS, &["--listen", &listen]].concat());
    }
    let lab = builder.up()?;
    let pods = lab.hosts().iter().map(|host| host.pod("mesh")).collect::<Result<_>>()?;
    let baselines = Baselines::set_up(&lab, &options.cache, &COMPARED)?;
    let testbed = Testbed { lab: &lab, pods, baselines, seconds: options.seconds };
    // Scaling replaces the daemons, so it must follow all rounds of the other scenarios.
    for &scenario in scenarios {
        for round in &mut *rounds {
            for datapath in testbed.datapaths(scenario) {
                let samples = testbed.measure(scenario, datapath)?;
                say!("  {:10} {:22} {}", format!("{scenario:?}"), datapath.shown(), Shown(&samples));
                round.note(datapath, samples);
            }
        }
    }
    drop(testbed);
    lab.down()
}

struct Testbed<'a> {
    lab: &'a Lab,
    /// One per host.
    pods: Vec<Pod>,
    baselines: Baselines<'a>,
    seconds: u32,
}

impl Testbed<'_> {
    fn datapaths(&self, scenario: Scenario) -> impl Iterator<Item = Datapath> {
        let datapaths: &[Datapath] = match scenario {
            Scenario::Idle => &COMPARED,
            Scenario::Stream | Scenario::Segmented | Scenario::Loaded => {
                &[Datapath::Meshwork, Datapath::WireguardGo, Datapath::Vxlan]
            }
            Scenario::FlowLimit => &[Datapath::Meshwork, Datapath::WireguardGo],
            Scenario::FanOut | Scenario::Scaling => &[Datapath::Meshwork],
        };
        datapaths.iter().copied().filter(|datapath| self.baselines.has(*datapath))
    }

    fn measure(&self, scenario: Scenario, datapath: Datapath) -> Result<Samples> {
        let (ends, seconds) = (self.endpoints(datapath, &self.pods[1])?, self.seconds);
        match scenario {
            Scenario::Idle => workloads::idle(&ends, seconds),
            Scenario::Stream => ends.tcp(1, seconds, Metric::Tcp),
            Scenario::Segmented => {
                self.set_segmented(true)?;
                let samples = ends.tcp(1, seconds, Metric::Segmented);
                self.set_segmented(false).and(samples)
            }
            Scenario::Loaded => workloads::loaded(&ends, seconds),
            Scenario::FlowLimit => {
                self.limit_flows()?;
                let rate = workloads::saturate(&ends, workloads::STREAMS, seconds);
                self.tc("qdisc delete dev h2 root")?;
                Ok(vec![(Metric::FlowLimited, rate?)])
            }
            Scenario::FanOut => self.fan_out(),
            Scenario::Scaling => scaling::measure(self.lab, &ends),
        }
    }

    /// Connects the first host to `receiver`, or to the second host over a baseline.
    fn endpoints<'a>(&'a self, datapath: Datapath, receiver: &'a Pod) -> Result<Endpoints<'a>> {
        let ([from, to], address) = match datapath {
            Datapath::Meshwork => ([self.pods[0].namespace(), receiver.namespace()], receiver.ipv4()?),
            _ => (self.baselines.pods(), self.baselines.address(datapath, false)),
        };
        Ping::to(address).count(2).run(from)?;
        Ok(Endpoints { from, to, address, log: self.lab.name().directory().join(format!("iperf3-{address}.log")) })
    }

    fn set_segmented(&self, is_segmented: bool) -> Result<()> {
        let mut hosts = self.lab.hosts().iter().take(2);
        hosts.try_for_each(|host| self.lab.fabric().set_segmented(host.number(), host.namespace(), is_segmented))
    }

    /// Shapes each UDP port of the first host separately on the link to the second.
    fn limit_flows(&self) -> Result<()> {
        self.tc("qdisc add dev h2 root handle 1: htb")?;
        let sockets = self.lab.host(1).exec(["ss", "-Hlun"])?;
        let ports = sockets.split_whitespace().filter_map(|word| word.rsplit_once(':')?.1.parse().ok());
        for (class, port) in (1..).zip(ports.collect::<std::collections::BTreeSet<u16>>()) {
            self.tc(&format!(
                "class add dev h2 parent 1: classid 1:{class} htb rate {FLOW_LIMIT_MBIT}mbit quantum 65536"
            ))?;
            self.tc(&format!("qdisc add dev h2 parent 1:{class} bfifo limit 1mb"))?;
            for (protocol, selector) in [("ip", "ip"), ("ipv6", "ip6")] {
                let filter = format!("protocol {protocol} u32 match {selector} sport {port} 0xffff");
                self.tc(&format!("filter add dev h2 parent 1: {filter} flowid 1:{class}"))?;
            }
        }
        Ok(())
    }

    fn tc(&self, arguments: &str) -> Result<()> {
        self.lab.fabric().namespace().exec(format!("tc {arguments}").split(' ')).map(drop)
    }

    fn fan_out(&self) -> Result<Samples> {
        let receivers = self.pods.iter().skip(1).map(|pod| self.endpoints(Datapath::Meshwork, pod));
        let (receivers, seconds) = (receivers.collect::<Result<Vec<_>>>()?, self.seconds);
        let total = thread::scope(|scope| {
            let streams: Vec<_> =
                receivers.iter().map(|ends| scope.spawn(move || workloads::saturate(ends, 1, seconds))).collect();
            streams.into_iter().map(workloads::join).sum::<Result<f64>>()
        })?;
        Ok(vec![(Metric::FanOut, total)])
    }
}
