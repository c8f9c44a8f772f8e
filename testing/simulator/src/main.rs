//! The simulator's command line.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::Context;
use clap::{Args, Parser, Subcommand};
use meshwork_simulator::Random;
use meshwork_simulator::bench::{Figure, Phases, Scenario};
use meshwork_simulator::growth::{Growth, Point};
use meshwork_simulator::memory::{per_peer, with_pods};
use meshwork_simulator::schedule::Schedule;

/// Minimum peers for the memory measurement, which has page granularity.
const MIN_MEMORY_PEERS: usize = 1000;

/// The smallest mesh that can lose 10% of its nodes.
const MIN_NODES: usize = 10;

/// Default results file of `growth`.
const DEFAULT_RESULTS: &str = "target/simulator/growth.jsonl";

/// Simulate large meshes in one process, under a virtual clock.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    action: Action,
}

/// Benchmark options.
#[derive(Args, Clone)]
struct ScenarioArguments {
    /// Skip the partition and node failure phases, which take most of the time.
    #[arg(long)]
    calm: bool,
    /// Skip only the partition phase.
    #[arg(long)]
    spare_partition: bool,
    /// Preassign links instead of running neighbour selection, which takes hours in a large mesh.
    #[arg(long)]
    given: bool,
    /// Random seed.
    #[arg(long, env = "MESHWORK_SEED", default_value_t = 1)]
    seed: u64,
    /// Append results to this JSON Lines file (default for `growth`: target/simulator/growth.jsonl).
    #[arg(long)]
    keep: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Action {
    /// Benchmark one mesh; exit with 1 if a target is missed.
    #[command(visible_alias = "bench")]
    Bars {
        /// Number of nodes, at least 10; 1,000 take ten minutes without --given.
        #[arg(long, default_value_t = 1000, value_parser = mesh_size)]
        nodes: usize,
        #[command(flatten)]
        scenario: ScenarioArguments,
    },
    /// Report how idle traffic and memory scale; exit with 1 if they grow too fast.
    Growth {
        /// Comma-separated mesh sizes.
        ///
        /// Sizes missing from the results file are measured without faults. 5,000 nodes take ten minutes with --given
        /// and hours without it.
        #[arg(long, value_delimiter = ',', default_values_t = [100, 200, 500, 1000, 2000, 5000], value_parser = mesh_size)]
        nodes: Vec<usize>,
        /// Write an SVG plot to this file.
        #[arg(long)]
        out: Option<PathBuf>,
        #[command(flatten)]
        scenario: ScenarioArguments,
    },
    /// Benchmark inter-cluster traffic; exit with 1 if it grows with cluster size or a target is missed.
    Clusters {
        /// Number of clusters.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(2..=100))]
        count: u16,
        /// Comma-separated cluster sizes; five clusters of 200 take half an hour.
        #[arg(long, value_delimiter = ',', default_values_t = [20, 40, 200], value_parser = mesh_size)]
        nodes: Vec<usize>,
        /// Random seed.
        #[arg(long, env = "MESHWORK_SEED", default_value_t = 1)]
        seed: u64,
    },
    /// Print the memory per known peer, in bytes.
    #[command(hide = true)]
    Memory {
        /// Number of peers.
        #[arg(long)]
        peers: usize,
    },
    /// Report the memory that gossip takes on each node of a mesh with many pods.
    Pods {
        /// Number of nodes.
        #[arg(long, default_value_t = 1000, value_parser = mesh_size)]
        nodes: usize,
        /// Pods per node, with 20 labels each.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(..=2000))]
        pods: u32,
    },
    /// Plot convergence, traffic and topology as SVG.
    Draw {
        /// Number of nodes.
        #[arg(long, default_value_t = 200, value_parser = mesh_size)]
        nodes: usize,
        /// Random seed.
        #[arg(long, env = "MESHWORK_SEED", default_value_t = 1)]
        seed: u64,
        /// Output directory.
        #[arg(long, default_value = "target/simulator")]
        out: PathBuf,
    },
    /// Run random fault schedules on small meshes; minimise the first failure and exit with 1.
    Schedules {
        /// Number of schedules.
        #[arg(long, default_value_t = 10_000)]
        count: u64,
        /// Random seed.
        #[arg(long, env = "MESHWORK_SEED", default_value_t = 1)]
        seed: u64,
    },
}

fn main() -> anyhow::Result<ExitCode> {
    let met = match Arguments::parse().action {
        Action::Bars { nodes, scenario } => bars(nodes, &scenario)?,
        Action::Growth { nodes, out, scenario } => growth(&nodes, out, &scenario)?,
        Action::Clusters { count, nodes, seed } => clusters(count.into(), &nodes, seed),
        Action::Memory { peers } => {
            println!("{}", per_peer(peers)?);
            true
        }
        Action::Pods { nodes, pods } => {
            println!("{:.1} MB per node", with_pods(nodes, pods)? as f64 / 1e6);
            true
        }
        Action::Draw { nodes, seed, out } => draw(nodes, seed, &out)?,
        Action::Schedules { count, seed } => schedules(count, seed),
    };
    Ok(if met { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn mesh_size(text: &str) -> Result<usize, String> {
    let nodes = text.parse().map_err(|_| "the mesh size must be a number".to_owned())?;
    if nodes < MIN_NODES { Err(format!("the benchmark needs at least {MIN_NODES} nodes")) } else { Ok(nodes) }
}

/// Benchmarks a mesh, then prints and saves the results.
fn bars(nodes: usize, arguments: &ScenarioArguments) -> anyhow::Result<bool> {
    let ScenarioArguments { calm, spare_partition, given, seed, keep } = arguments;
    // Check the file before the slow measurement.
    if let Some(keep) = keep {
        read(keep)?;
        make_folder_of(keep)?;
    }
    let memory = Figure::memory(memory_in_its_own_process(nodes.max(MIN_MEMORY_PEERS))?);
    let links = if *given { "preassigned links" } else { "selected links" };
    println!("{nodes} nodes, {links}, 50 ms one way, 1 % loss, MESHWORK_SEED={seed}");
    let begun = Instant::now();
    let mut scenario = Scenario::new(*seed, nodes, *given, print);
    print(&memory);
    let extent = match (calm, spare_partition) {
        (true, _) => Phases::Calm,
        (_, true) => Phases::Losses,
        _ => Phases::Whole,
    };
    // Save now, because the remaining phases are slow and may be interrupted.
    append(keep.as_deref(), &Point::new(nodes, *given, *seed, scenario.run().iter().chain([&memory])))?;
    let figures = scenario.go_on(extent);
    let met = figures.iter().chain([&memory]).all(Figure::holds);
    println!("simulated in {:.1} s", begun.elapsed().as_secs_f64());
    if extent != Phases::Calm {
        append(keep.as_deref(), &Point::new(nodes, *given, *seed, figures.iter().chain([&memory])))?;
    }
    Ok(met)
}

fn append(keep: Option<&Path>, point: &Point) -> anyhow::Result<()> {
    keep.map_or(Ok(()), |keep| point.append(keep).with_context(|| format!("cannot write {}", keep.display())))
}

fn read(keep: &Path) -> anyhow::Result<Growth> {
    let remedy = || format!("cannot read {}; fix the file or choose another with --keep", keep.display());
    Growth::read(keep).with_context(remedy)
}

fn make_folder_of(path: &Path) -> anyhow::Result<()> {
    let folder = path.parent().unwrap_or(path);
    std::fs::create_dir_all(folder).with_context(|| format!("cannot create the directory {}", folder.display()))
}

/// Uses a new process, because reuse of freed memory would hide growth.
fn memory_in_its_own_process(peers: usize) -> anyhow::Result<f64> {
    let mut process = Command::new(std::env::current_exe()?);
    process.args(["memory", "--peers", &peers.to_string()]).env_remove("GLIBC_TUNABLES");
    let output = process.output()?;
    anyhow::ensure!(
        output.status.success(),
        "the memory measurement failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?.trim().parse()?)
}

fn growth(sizes: &[usize], out: Option<PathBuf>, arguments: &ScenarioArguments) -> anyhow::Result<bool> {
    let keep = arguments.keep.as_deref().unwrap_or(Path::new(DEFAULT_RESULTS));
    out.iter().try_for_each(|out| make_folder_of(out))?;
    let arguments = ScenarioArguments { calm: true, keep: Some(keep.to_owned()), ..arguments.clone() };
    for nodes in sizes {
        if !read(keep)?.has(*nodes, arguments.given) {
            bars(*nodes, &arguments)?;
        }
    }
    let growth = read(keep)?;
    print!("{growth}");
    if let Some(out) = out {
        std::fs::write(&out, growth.drawn()).with_context(|| format!("cannot write {}", out.display()))?;
        println!("wrote {}", out.display());
    }
    Ok(growth.holds())
}

fn clusters(count: usize, sizes: &[usize], seed: u64) -> bool {
    let mut crossings = Vec::new();
    for nodes in sizes {
        println!(
            "{count} clusters of {nodes} nodes, 150 to 200 ms one way and 3% loss between clusters, \
             MESHWORK_SEED={seed}"
        );
        crossings.push(meshwork_simulator::clusters::measure(seed, count, *nodes, print));
    }
    let steady = crossings.first().is_none_or(|first| crossings.iter().all(|crossing| crossing.is_like(first)));
    println!("inter-cluster traffic {} with cluster size", if steady { "does not grow" } else { "GROWS" });
    steady && crossings.iter().all(|crossing| crossing.met)
}

fn draw(nodes: usize, seed: u64, out: &Path) -> anyhow::Result<bool> {
    std::fs::create_dir_all(out).with_context(|| format!("cannot create the directory {}", out.display()))?;
    let (curves, mesh) = meshwork_simulator::draw::draw(seed, nodes);
    for (name, picture) in [("convergence.svg", curves), ("mesh.svg", mesh)] {
        std::fs::write(out.join(name), picture)?;
        println!("wrote {}", out.join(name).display());
    }
    Ok(true)
}

fn schedules(count: u64, seed: u64) -> bool {
    println!("MESHWORK_SEED={seed}");
    let mut random = Random::new(seed);
    for _ in 0..count {
        let nodes = 2 + random.index(5);
        if let Err(failure) = Schedule::draw(random.draw(), nodes, 12).check() {
            println!("{failure}");
            return false;
        }
    }
    println!("{count} schedules passed");
    true
}

fn print(figure: &Figure) {
    let Figure { value, bar, unit, .. } = figure;
    let what = figure.label();
    let value = value.map_or("timeout".to_owned(), |value| format!("{value:.2}"));
    let verdict = if figure.holds() { "met" } else { "MISSED" };
    match bar.is_finite() {
        true => println!("{what:34} {value:>9} {unit:4} {verdict} (target {bar} {unit})"),
        false => println!("{what:34} {value:>9} {unit}"),
    }
}
