//! The `meshlab` command line.

mod cluster;
mod commands;
mod daemon;
mod list;
mod rootless;

#[allow(dead_code, clippy::unwrap_used, reason = "shared with the tests")]
#[path = "../../tests/fixtures/groups.rs"]
mod groups;
#[allow(dead_code, clippy::unwrap_used, reason = "shared with the tests")]
#[path = "../../tests/fixtures/cluster/mod.rs"]
mod kubernetes;
#[allow(dead_code, clippy::unwrap_used, reason = "shared with the tests")]
#[path = "../../tests/fixtures/server.rs"]
mod server;
#[allow(dead_code, clippy::unwrap_used, reason = "shared with the tests")]
#[path = "../../tests/fixtures/tools.rs"]
mod tools;

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Parser, Subcommand, ValueEnum};
use meshwork_lab::bench::{self, churn, leases, multicast, policies, scale};
use meshwork_lab::faults::{self, kills, soak};
use meshwork_lab::topology::LabName;
use meshwork_lab::{Lab, Nat, Rate, cleanup, complain, demo, emulator, interrupt, say};

use crate::commands::{done, exit_code};

/// Conventional exit status after SIGINT.
const INTERRUPTED: u8 = 130;
/// Conventional exit status after SIGPIPE.
const BROKEN_PIPE: u8 = 141;

/// Default install directory for baselines, relative to the working directory.
const CACHE: &str = ".cache";

const EXAMPLES: &str = "Examples:
  meshlab up --hosts 3
  meshlab pod h1 web
  meshlab exec h1/web -- ip address
  meshlab link h2 --delay 20 --loss 1
  meshlab down";

/// Run a Meshwork mesh on one machine, using network namespaces as hosts.
#[derive(Parser)]
#[command(version, after_long_help = EXAMPLES)]
struct Arguments {
    /// Run in a user namespace (the default for non-root users).
    #[arg(long, global = true)]
    rootless: bool,
    #[command(subcommand)]
    subcommand: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a lab and leave its mesh running.
    Up {
        /// Number of hosts, named h1 to hN.
        #[arg(long)]
        hosts: u16,
        /// Put a host behind a port-restricted NAT (repeatable).
        #[arg(long, value_name = "HOST")]
        nat: Vec<String>,
        /// Put a host behind a symmetric NAT (repeatable).
        #[arg(long, value_name = "HOST")]
        symmetric_nat: Vec<String>,
        /// Put a host in a cloud of its own, behind 1:1 NAT (repeatable).
        #[arg(long, value_name = "HOST")]
        cloud: Vec<String>,
        #[command(flatten)]
        lab: LabArg,
    },
    /// Run a Kubernetes cluster.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Remove a lab, including leftovers from an interrupted run.
    Down(LabArg),
    /// Run a command on a host or in a pod.
    Exec {
        /// HOST or HOST/POD, such as h1 or h1/web.
        host: String,
        #[command(flatten)]
        lab: LabArg,
        /// Command and arguments.
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
    /// Create a pod and print its addresses.
    Pod {
        /// Host to create the pod on, such as h1.
        host: String,
        /// Pod name (default: the first unused of p1, p2, …).
        name: Option<String>,
        #[command(flatten)]
        lab: LabArg,
    },
    /// Stop a host's daemon, keeping its state and pods.
    Stop {
        /// Host whose daemon to stop, such as h2.
        host: String,
        #[command(flatten)]
        lab: LabArg,
    },
    /// Start a host's daemon again, with the current MESHD_… variables.
    Start {
        /// Host whose daemon to start, such as h2.
        host: String,
        #[command(flatten)]
        lab: LabArg,
    },
    /// Drop all traffic between two hosts.
    Cut {
        /// First host.
        one: String,
        /// Second host.
        other: String,
        /// Drop only traffic from the first host to the second.
        #[arg(long)]
        one_way: bool,
        #[command(flatten)]
        lab: LabArg,
    },
    /// Drop all traffic between groups of hosts.
    Partition {
        /// Comma-separated groups, such as `h1,h2 h3,h4`; unlisted hosts are unaffected.
        #[arg(required = true, num_args = 2..)]
        groups: Vec<String>,
        #[command(flatten)]
        lab: LabArg,
    },
    /// Show or change the delay, loss, rate limit or MTU of a host's link.
    Link {
        /// Host whose link to show or change; changes apply in both directions.
        host: String,
        #[command(flatten)]
        change: Change,
        #[command(flatten)]
        lab: LabArg,
    },
    /// Remove all cuts and partitions, keeping link conditions.
    Heal(LabArg),
    /// List labs with their hosts and pods.
    Ls,
    /// Join two clouds and a dial-out site by token, and check encryption, recovery and names.
    ///
    /// Set KEEP=1 to leave the lab running afterwards.
    Demo,
    /// Benchmark CNI ADD and DEL latency under pod churn.
    Churn {
        /// Pods per second.
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=1000))]
        rate: u32,
        /// Duration in seconds.
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=86_400))]
        seconds: u32,
    },
    /// Benchmark address leasing against a bare fsync.
    Leases {
        /// Comma-separated numbers of existing leases to measure with.
        #[arg(long, value_delimiter = ',', default_values_t = [500, 10_000], value_parser = clap::value_parser!(u32).range(1..=50_000))]
        held: Vec<u32>,
        /// Samples per lease count.
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
        rounds: u32,
        /// Directory on the disk to measure.
        #[arg(long, value_name = "DIRECTORY", default_value = "/var/tmp")]
        disk: PathBuf,
    },
    /// Benchmark the multicast packet rate against VXLAN and userspace replication.
    Multicast {
        /// Number of rounds; the median is reported.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=99))]
        rounds: u8,
    },
    /// Benchmark network policy update time and traffic overhead.
    Policies {
        /// Comma-separated cluster sizes in pods, with one policy per ten pods.
        #[arg(long, value_delimiter = ',', default_values_t = [100, 1000, 10_000], value_parser = clap::value_parser!(u32).range(10..=100_000))]
        pods: Vec<u32>,
        /// Number of traffic measurements; the median is reported.
        #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=99))]
        rounds: u32,
    },
    /// Inject random faults into a new mesh and check that it recovers.
    ///
    /// Set KEEP=1 to leave the lab running after a failure.
    Faults {
        /// Random seed of the fault schedule (default: MESHWORK_SEED, or 1).
        #[arg(long)]
        seed: Option<u64>,
        /// Duration in seconds.
        #[arg(long, default_value_t = 30)]
        seconds: u64,
        /// Number of hosts.
        #[arg(long, default_value_t = 4)]
        hosts: u16,
        /// Name of the lab.
        #[arg(long, value_name = "LAB", default_value = "faults")]
        name: String,
    },
    /// Check encryption, policy, addresses, status and trace under random meshes, features and faults.
    Soak(soak::Options),
    /// Kill a daemon repeatedly during pod churn and check for lost or leaked state.
    ///
    /// Set KEEP=1 to leave the lab running after a failure.
    Kills {
        /// Number of kills.
        #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
        times: u32,
        /// Random seed for kill times and pod operations (default: MESHWORK_SEED, or 1).
        #[arg(long)]
        seed: Option<u64>,
        /// Name of the lab.
        #[arg(long, value_name = "LAB", default_value = "kills")]
        name: String,
    },
    /// Benchmark convergence, idle cost, joins and mass restart with many daemons.
    ///
    /// Set KEEP=1 to leave the lab running if the mesh does not converge.
    Scale {
        /// Number of hosts.
        #[arg(long, default_value_t = 100)]
        hosts: u16,
        /// Name of the lab.
        #[arg(long, value_name = "LAB", default_value = "scale")]
        name: String,
        #[command(flatten)]
        options: scale::Options,
    },
    /// Benchmark a new node's first lease in a large mesh with few spare addresses.
    Join {
        /// Number of existing hosts.
        #[arg(long, default_value_t = 100)]
        hosts: u16,
        /// Number of hosts that join.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=50))]
        joining: u16,
    },
    /// Keep the rootless namespaces alive (internal).
    #[command(hide = true, name = rootless::KEEP)]
    KeepNamespaces,
    /// Relay connections to a cluster's API server (internal).
    #[command(hide = true, name = cluster::RELAY)]
    Relay { server: std::net::SocketAddr },
    /// Emulate a link between two TAP devices (internal).
    #[command(hide = true)]
    Wire { near: String, far: String, conditions: PathBuf },
    /// Benchmark throughput and latency against other tunnels.
    Bench {
        /// Write a Markdown report to this file and an SVG plot next to it.
        #[arg(long)]
        results: Option<PathBuf>,
        /// Directory in which the baseline tunnels are installed.
        #[arg(long, default_value = CACHE)]
        cache: PathBuf,
        /// Comma-separated workloads to run (default: all).
        #[arg(long, value_enum, value_delimiter = ',', value_name = "PARTS")]
        only: Vec<bench::Workload>,
        /// Number of rounds; the median is reported.
        #[arg(long, default_value_t = 11, value_parser = clap::value_parser!(u16).range(1..=99))]
        rounds: u16,
        /// Name of the lab.
        #[arg(long, value_name = "LAB", default_value = "bench")]
        name: String,
        /// Compare the TCP fallback with a UDP relay instead.
        #[arg(long, conflicts_with_all = ["results", "only"])]
        tcp_fallback: bool,
        /// Compare native routing with plain routing on hosts without Meshwork instead.
        #[arg(long, conflicts_with_all = ["results", "only", "tcp_fallback"])]
        native: bool,
    },
    /// Benchmark latency under load, per-flow limits, fan-out and scaling with workers.
    BenchLoad(bench::load::Options),
    /// Benchmark each path between pods against its usual alternative, with and without the flow cache.
    BenchPaths(bench::paths::Options),
    /// Benchmark throughput with and without flow collection.
    BenchFlows(bench::flows::Options),
    /// Install the baseline tunnels for `bench` as the current user.
    #[command(alias = "rivals")]
    Baselines {
        /// Directory to install into.
        #[arg(long, default_value = CACHE)]
        cache: PathBuf,
    },
}

#[derive(Args)]
pub(crate) struct LabArg {
    /// Name of the lab.
    #[arg(long = "name", value_name = "LAB", default_value = "lab")]
    lab: String,
}

/// Changes to a link. Omitted conditions are kept.
#[derive(Args)]
pub(crate) struct Change {
    /// Reset all conditions before applying the other options.
    #[arg(long)]
    clean: bool,
    /// One-way delay in milliseconds.
    #[arg(long, value_name = "MS")]
    delay: Option<u64>,
    /// Percentage of packets to drop.
    #[arg(long, value_name = "PERCENT")]
    loss: Option<f64>,
    /// Percentage of packets to reorder.
    #[arg(long, value_name = "PERCENT")]
    reorder: Option<f64>,
    /// Percentage of packets to duplicate.
    #[arg(long, value_name = "PERCENT")]
    duplicate: Option<f64>,
    /// Rate limit, such as 100mbit.
    #[arg(long)]
    rate: Option<Rate>,
    /// Link MTU; larger packets cause an ICMP error.
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u32>,
    /// Silently drop packets larger than this.
    #[arg(long, value_name = "BYTES")]
    black_hole: Option<u32>,
    /// Random seed for reordering and duplication.
    #[arg(long)]
    seed: Option<u64>,
}

fn main() -> ExitCode {
    let Arguments { rootless, subcommand } = Arguments::parse();
    match dispatch(rootless, subcommand) {
        Ok(code) => code,
        Err(_) if say::is_closed() => ExitCode::from(BROKEN_PIPE),
        Err(error) => {
            complain!("meshlab: {error:#}");
            if interrupt::check().is_err() { ExitCode::from(INTERRUPTED) } else { ExitCode::FAILURE }
        }
    }
}

fn dispatch(rootless: bool, subcommand: Command) -> Result<ExitCode> {
    match subcommand {
        Command::KeepNamespaces => match rootless::keep()? {},
        Command::Wire { near, far, conditions } => done(emulator::carry(&near, &far, &conditions)),
        Command::Baselines { cache } => {
            bench::obtain(&cache);
            Ok(ExitCode::SUCCESS)
        }
        Command::Relay { server } => cluster::relay(server),
        Command::Cluster(_) if rootless::is_wanted(rootless)? => {
            anyhow::bail!("cannot start kubelets in a user namespace; run it as root")
        }
        _ if rootless::is_wanted(rootless)? => match rootless::enter()? {},
        subcommand => {
            let outcome = run(subcommand);
            // A failed command may also have removed the last lab.
            rootless::leave()?;
            outcome
        }
    }
}

fn run(subcommand: Command) -> Result<ExitCode> {
    match subcommand {
        Command::Up { hosts, nat, symmetric_nat, cloud, lab } => {
            commands::up(hosts, &lab.lab, &[(&nat, Nat::PortRestricted), (&symmetric_nat, Nat::Symmetric)], &cloud)
        }
        Command::Cluster(command) => cluster::up(command),
        Command::Down(lab) => done(cleanup::clear(&LabName::new(&lab.lab)?)),
        Command::Exec { host, lab, command } => commands::exec(&lab.lab, &host, &command),
        Command::Pod { host, name, lab } => commands::pod(&lab.lab, &host, name),
        Command::Stop { host, lab } => daemon::stop(&lab.lab, &host).map(|()| ExitCode::SUCCESS),
        Command::Start { host, lab } => daemon::start(&lab.lab, &host).map(|()| ExitCode::SUCCESS),
        Command::Cut { one, other, one_way, lab } => commands::cut(&lab.lab, &one, &other, one_way),
        Command::Partition { groups, lab } => commands::partition(&lab.lab, &groups),
        Command::Link { host, change, lab } => commands::link(&lab.lab, &host, &change),
        Command::Heal(lab) => done(Lab::open(&lab.lab)?.heal()),
        Command::Ls => done(list::print()),
        Command::Demo => Ok(exit_code(demo::run(keep_requested())?)),
        Command::Churn { rate, seconds } => done(churn::run(rate, seconds)),
        Command::Leases { held, rounds, disk } => Ok(exit_code(leases::run(&held, rounds, &disk)?)),
        Command::Multicast { rounds } => Ok(exit_code(multicast::run(rounds.into())?)),
        Command::Policies { pods, rounds } => Ok(exit_code(policies::run(&pods, rounds)?)),
        Command::Faults { seed, seconds, hosts, name } => {
            let seed = seed.map_or_else(faults::seed, Ok)?;
            done(faults::run(&name, hosts, seed, Duration::from_secs(seconds), keep_requested()))
        }
        Command::Soak(options) => Ok(exit_code(soak::run(&options)?)),
        Command::Kills { times, seed, name } => {
            let seed = seed.map_or_else(faults::seed, Ok)?;
            done(kills::run(&name, times, seed, keep_requested()))
        }
        Command::Scale { hosts, name, options } => {
            Ok(exit_code(scale::run_with(&name, hosts, keep_requested(), &options)?))
        }
        Command::Join { hosts, joining } => Ok(exit_code(scale::join::run(hosts, joining)?)),
        Command::Bench { tcp_fallback: true, rounds, name, .. } => done(bench::fallback::run(&name, rounds.into())),
        Command::Bench { native: true, rounds, name, .. } => done(bench::native::run(&name, rounds.into())),
        Command::Bench { results, cache, only, rounds, name, .. } => {
            let all = bench::Workload::value_variants().iter();
            let parts: Vec<_> = all.copied().filter(|part| only.is_empty() || only.contains(part)).collect();
            let (rounds, results) = (rounds.into(), results.as_deref());
            done(bench::run(&bench::Plan { name: &name, rounds, parts: &parts, cache: &cache, results }))
        }
        Command::BenchFlows(options) => Ok(exit_code(bench::flows::run(&options)?)),
        Command::BenchLoad(options) => done(bench::load::run(&options)),
        Command::BenchPaths(options) => done(bench::paths::run(&options)),
        // The caller handles these.
        Command::KeepNamespaces | Command::Relay { .. } | Command::Wire { .. } | Command::Baselines { .. } => {
            Ok(ExitCode::FAILURE)
        }
    }
}

fn keep_requested() -> bool {
    env::var_os("KEEP").is_some_and(|keep| keep == "1")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }
}
