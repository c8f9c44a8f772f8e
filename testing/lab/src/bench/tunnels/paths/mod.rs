//! `meshlab bench-paths`: compares each path between pods with its usual alternative, and with a second mesh.
//!
//! Each contender has a lab of its own, so a baseline never passes Meshwork's rules or programs.

mod mesh;
mod report;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use crate::bench::tunnels::baselines::{Baselines, bridge};
use crate::bench::tunnels::datapath::Datapath;
use crate::bench::tunnels::measure::{Endpoints, WARM_UP};
use crate::bench::tunnels::results::rotated;
use crate::bench::tunnels::{companion, native, plain_lab, tcp, write};
use crate::error::{Error, Result};
use crate::host::binaries::Binaries;
use crate::lab::Lab;
use crate::net::topology::LabName;
use crate::{interrupt, say};
use mesh::{Mesh, Variant};

const WITHOUT_CACHE: (&str, &str) = ("MESHD_FLOW_CACHE", "false");
/// To resolve 3%, the connection rate has this many times the rounds, each shorter by the same factor.
const CONNECTION_SPLIT: u16 = 25;

/// Benchmark options.
#[derive(Debug, Args)]
pub struct Options {
    /// Write a Markdown report to this file.
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    /// Directory in which the baseline tunnels are installed.
    #[arg(long, default_value = ".cache")]
    cache: PathBuf,
    /// Comma-separated rows to measure (default: all).
    #[arg(long, value_enum, value_delimiter = ',', value_name = "ROWS")]
    only: Vec<Row>,
    /// Number of rounds; `connections` splits each into 25 shorter ones.
    #[arg(long, default_value_t = 11, value_parser = value_parser!(u16).range(1..=999))]
    rounds: u16,
    /// Duration of each sample.
    #[arg(long, default_value_t = 300, value_parser = value_parser!(u64).range(25..=10_000))]
    milliseconds: u64,
    /// Run the second mesh from these binaries with default settings, instead of turning its flow cache off.
    #[arg(long, value_name = "BIN_DIR")]
    compare: Option<PathBuf>,
    /// TCP congestion control of all contenders.
    #[arg(long, value_name = "ALGORITHM", default_value = tcp::CONGESTION)]
    congestion: String,
    /// Name of the lab.
    #[arg(long, value_name = "LAB", default_value = "paths")]
    name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Row {
    /// One encrypted stream, against Tailscale's wireguard-go.
    Encrypted,
    /// One stream between connected meshes with the same range, against one within a mesh.
    Translated,
    /// Encrypted TCP request/response, against static VXLAN.
    RoundTrip,
    /// One stream within a node, against a bridge.
    SameNode,
    /// The same through a Service with policy on both pods, against a bridge with DNAT.
    Service,
    /// One stream over VXLAN, against static VXLAN.
    Vxlan,
    /// One stream with native routing, against plain routing.
    Native,
    /// New TCP connections within a node, against the second mesh.
    Connections,
}

/// One round's results: of the first mesh, the second mesh and the baseline, if there is one.
type Round = [Option<f64>; 3];

/// Runs the benchmark, then prints and saves the report.
///
/// # Errors
/// If a lab or a measurement fails, or the report cannot be written.
pub fn run(options: &Options) -> Result<()> {
    let first = Variant { name: LabName::new(&options.name)?, binaries: Binaries::find()?, setting: None };
    interrupt::end_lab_on_signal(&first.name)?;
    let (binaries, setting) = match &options.compare {
        Some(directory) => (binaries_in(directory, &first.binaries)?, None),
        None => (first.binaries.clone(), Some(WITHOUT_CACHE)),
    };
    let second = Variant { name: companion(&options.name, "alt")?, binaries, setting };
    let (plain_name, mut results) = (companion(&options.name, "base")?, Vec::new());
    for &row in Row::value_variants().iter().filter(|row| options.only.is_empty() || options.only.contains(row)) {
        say!("measuring {}", row.label());
        let other = match row {
            Row::Translated => Mesh::up(
                &Variant { name: second.name.clone(), binaries: first.binaries.clone(), setting: None },
                Row::Encrypted,
            ),
            _ => Mesh::up(&second, row),
        };
        let (meshes, plain) = ([Mesh::up(&first, row)?, other?], plain_lab(&plain_name)?);
        results.push((row, row.compare(options, &meshes, &plain)?));
        if row != Row::Connections && options.compare.is_none() && !meshes[0].has_used_cache()? {
            return Err(Error::Unproven(
                "cannot measure the flow cache: it forwarded nothing; it needs root and Linux 6.6".to_owned(),
            ));
        }
        meshes.into_iter().try_for_each(Mesh::down)?;
        plain.down()?;
    }
    let text = report::render(&results, options);
    say!("\n{text}");
    options.results.iter().try_for_each(|path| write(path, &text))
}

/// Takes `meshd` from `directory`, and the other programs of a node if they are there too.
fn binaries_in(directory: &Path, own: &Binaries) -> Result<Binaries> {
    let find = |program| directory.join(program).canonicalize();
    let or_own = |program, own: &PathBuf| find(program).unwrap_or_else(|_| own.clone());
    Ok(Binaries {
        meshd: find("meshd").map_err(Error::io(format!("find meshd in {}", directory.display())))?,
        meshctl: or_own("meshctl", &own.meshctl),
        mesh_cni: or_own("mesh-cni", &own.mesh_cni),
        mesh_npc: or_own("mesh-npc", &own.mesh_npc),
        ..own.clone()
    })
}

impl Row {
    /// Sets the baseline up in `plain`, and measures all contenders.
    fn compare(self, options: &Options, meshes: &[Mesh; 2], plain: &Lab) -> Result<Vec<Round>> {
        let against = |baseline: Option<Endpoints>| self.rounds(options, meshes, baseline.as_ref());
        let against_tunnel = |datapath| {
            let wanted = [datapath];
            let baselines = Baselines::set_up(plain, &options.cache, &wanted)?;
            against(baselines.has(datapath).then(|| baselines.endpoints(datapath, false)))
        };
        match self {
            Self::Encrypted => against_tunnel(Datapath::Tailscale),
            Self::RoundTrip | Self::Vxlan => against_tunnel(Datapath::Vxlan),
            Self::SameNode => against(Some(bridge::direct(plain.host(1))?)),
            Self::Service => against(Some(bridge::through_dnat(plain.host(1))?)),
            Self::Native => against(Some(native::plain_routing(plain, [1, 2])?)),
            Self::Connections | Self::Translated => against(None),
        }
    }

    fn rounds(self, options: &Options, meshes: &[Mesh; 2], baseline: Option<&Endpoints>) -> Result<Vec<Round>> {
        let contenders: Vec<_> = meshes.iter().map(|mesh| &mesh.ends).chain(baseline).collect();
        for ends in &contenders {
            tcp::set_congestion(&ends.from, &options.congestion)?;
            tcp::set_congestion(&ends.to, &options.congestion)?;
            self.sample(ends, WARM_UP)?;
        }
        let split = if self == Self::Connections { CONNECTION_SPLIT } else { 1 };
        let duration = Duration::from_millis(options.milliseconds) / split.into();
        let mut rounds = vec![Round::default(); (options.rounds * split).into()];
        for (turn, round) in rounds.iter_mut().enumerate() {
            meshes.iter().try_for_each(Mesh::wait_for_path)?;
            for (result, ends) in rotated(round.iter_mut().zip(&contenders), turn) {
                *result = Some(self.sample(ends, duration)?);
            }
        }
        Ok(rounds)
    }

    /// Returns a result in the unit of [`Self::label`].
    fn sample(self, ends: &Endpoints, duration: Duration) -> Result<f64> {
        match self {
            Self::RoundTrip => Ok(1e6 / tcp::transactions(ends, duration)?),
            Self::Connections => Ok(tcp::connections(ends, duration)? / 1e3),
            _ => ends.throughput(duration),
        }
    }
}
