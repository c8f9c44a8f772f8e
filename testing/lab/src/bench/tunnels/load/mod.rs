//! `meshlab bench-load`: the encrypted datapath under the conditions of busy servers.

mod report;
mod scaling;
mod workloads;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use crate::bench::tunnels::baselines::Baselines;
use crate::bench::tunnels::datapath::Datapath;
use crate::bench::tunnels::measure::{Endpoints, SAMPLE, WARM_UP};
use crate::bench::tunnels::results::{Metric, Round, Samples, Shown, rotated};
use crate::bench::tunnels::{companion, plain_lab, tcp};
use crate::error::Result;
use crate::host::pod::Pod;
use crate::lab::Lab;
use crate::net::topology::{HostNumber, LabName};
use crate::{interrupt, say};

/// Meshwork and the fastest baselines: in userspace throughput, in userspace latency, and without encryption.
const COMPARED: [Datapath; 4] = [Datapath::Meshwork, Datapath::Tailscale, Datapath::Boringtun, Datapath::Vxlan];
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
    #[arg(long, default_value_t = 11, value_parser = value_parser!(u16).range(1..=99))]
    rounds: u16,
    /// Duration of each sample (default: a second or less).
    #[arg(long, value_parser = value_parser!(u32).range(1..=600))]
    seconds: Option<u32>,
    /// Name of the lab.
    #[arg(long, value_name = "LAB", default_value = "load")]
    name: String,
}

impl Options {
    fn sample(&self) -> Duration {
        self.seconds.map_or(SAMPLE, |seconds| Duration::from_secs(seconds.into()))
    }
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
    let plain = plain_lab(&companion(&options.name, "base")?)?;
    let baselines = Baselines::set_up(&plain, &options.cache, &COMPARED)?;
    for (hosts, scenarios) in [(2, pairs), (1 + RECEIVERS, fan_out)] {
        if !scenarios.is_empty() {
            run_lab(options, &baselines, hosts, &scenarios, &mut rounds)?;
        }
    }
    let text = report::render(&rounds, options.sample());
    say!("\n{text}");
    options.results.iter().try_for_each(|path| super::write(path, &text))?;
    drop(baselines);
    plain.down()
}

fn run_lab(
    options: &Options,
    baselines: &Baselines<'_>,
    hosts: u16,
    scenarios: &[Scenario],
    rounds: &mut [Round],
) -> Result<()> {
    let mut builder = Lab::build(&options.name)?.hosts(hosts);
    for host in (1..=2).filter_map(HostNumber::new) {
        // Keeps the mesh on the IPv4 underlay, like the baselines.
        let listen = format!("{}:{}", host.address4(), super::PORT);
        builder = builder.flags(host.get(), &["--listen", &listen]);
    }
    let lab = builder.up()?;
    let pods = lab.hosts().iter().map(|host| host.pod("mesh")).collect::<Result<_>>()?;
    let testbed = Testbed { lab: &lab, pods, baselines, sample: options.sample() };
    testbed.warm_up(scenarios)?;
    // Scaling replaces the daemons, so it must follow all rounds of the other scenarios.
    for &scenario in scenarios {
        for (turn, round) in rounds.iter_mut().enumerate() {
            for datapath in rotated(testbed.datapaths(scenario), turn) {
                let samples = testbed.measure(scenario, datapath, turn)?;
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
    baselines: &'a Baselines<'a>,
    sample: Duration,
}

impl Testbed<'_> {
    fn datapaths(&self, scenario: Scenario) -> impl Iterator<Item = Datapath> {
        let datapaths: &[Datapath] = match scenario {
            Scenario::Idle => &COMPARED,
            Scenario::Stream | Scenario::Segmented | Scenario::Loaded => {
                &[Datapath::Meshwork, Datapath::Tailscale, Datapath::Vxlan]
            }
            Scenario::FlowLimit => &[Datapath::Meshwork, Datapath::Tailscale],
            Scenario::FanOut | Scenario::Scaling => &[Datapath::Meshwork],
        };
        datapaths.iter().copied().filter(|datapath| self.baselines.has(*datapath))
    }

    fn warm_up(&self, scenarios: &[Scenario]) -> Result<()> {
        let datapaths: BTreeSet<_> = scenarios.iter().flat_map(|scenario| self.datapaths(*scenario)).collect();
        datapaths.into_iter().try_for_each(|datapath| self.endpoints(datapath)?.warm_up())?;
        if scenarios.contains(&Scenario::FanOut) {
            self.fan_out(WARM_UP)?;
        }
        Ok(())
    }

    fn measure(&self, scenario: Scenario, datapath: Datapath, round: usize) -> Result<Samples> {
        let (ends, sample) = (self.endpoints(datapath)?, self.sample);
        let lab = if datapath.is_ours() { self.lab } else { self.baselines.lab() };
        match scenario {
            Scenario::Idle => workloads::idle(&ends, sample),
            Scenario::Stream => ends.tcp(1, sample, Metric::Tcp),
            Scenario::Segmented => {
                set_segmented(lab, true)?;
                let samples = ends.tcp(1, sample, Metric::Segmented);
                set_segmented(lab, false).and(samples)
            }
            Scenario::Loaded => workloads::loaded(&ends, sample, &lab.name().directory().join("iperf3.log")),
            Scenario::FlowLimit => {
                limit_flows(lab)?;
                let samples = ends.tcp(workloads::STREAMS, sample.max(2 * SAMPLE), Metric::FlowLimited);
                tc(lab, "qdisc delete dev h2 root").and(samples)
            }
            Scenario::FanOut => self.fan_out(sample.max(2 * SAMPLE)),
            Scenario::Scaling => scaling::measure(lab, &ends, round),
        }
    }

    /// Connects the first host to the second.
    fn endpoints(&self, datapath: Datapath) -> Result<Endpoints> {
        if datapath.is_ours() {
            Endpoints::between(&self.pods[0], &self.pods[1])
        } else {
            Ok(self.baselines.endpoints(datapath, false))
        }
    }

    fn fan_out(&self, duration: Duration) -> Result<Samples> {
        let pairs = self.pods.iter().skip(1).map(|pod| Endpoints::between(&self.pods[0], pod));
        let total = tcp::transfer(&pairs.collect::<Result<Vec<_>>>()?, 1, duration)?;
        Ok(vec![(Metric::FanOut, total.gigabits_per_second)])
    }
}

fn set_segmented(lab: &Lab, is_segmented: bool) -> Result<()> {
    let mut hosts = lab.hosts().iter().take(2);
    hosts.try_for_each(|host| lab.fabric().set_segmented(host.number(), host.namespace(), is_segmented))
}

/// Shapes each UDP port of the first host separately on the link to the second.
fn limit_flows(lab: &Lab) -> Result<()> {
    tc(lab, "qdisc add dev h2 root handle 1: htb")?;
    let sockets = lab.host(1).exec(["ss", "-Hlun"])?;
    let ports = sockets.split_whitespace().filter_map(|word| word.rsplit_once(':')?.1.parse().ok());
    for (class, port) in (1..).zip(ports.collect::<BTreeSet<u16>>()) {
        tc(lab, &format!("class add dev h2 parent 1: classid 1:{class} htb rate {FLOW_LIMIT_MBIT}mbit quantum 65536"))?;
        tc(lab, &format!("qdisc add dev h2 parent 1:{class} bfifo limit 1mb"))?;
        for (protocol, selector) in [("ip", "ip"), ("ipv6", "ip6")] {
            let filter = format!("protocol {protocol} u32 match {selector} sport {port} 0xffff");
            tc(lab, &format!("filter add dev h2 parent 1: {filter} flowid 1:{class}"))?;
        }
    }
    Ok(())
}

fn tc(lab: &Lab, arguments: &str) -> Result<()> {
    lab.fabric().namespace().exec(format!("tc {arguments}").split(' ')).map(drop)
}
