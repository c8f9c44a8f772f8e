//! Measures eBPF prototypes against the nftables datapath. `docs/design/ebpf.md` has the method and the results.

mod programs;
mod speed;
mod testbed;
mod traffic;
mod verdicts;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, ValueEnum};

use crate::programs::{Programs, Variant};
use crate::testbed::Testbed;

/// Measure eBPF prototypes against the nftables datapath, in a lab. Needs root
#[derive(Parser)]
struct Flags {
    /// Directory with socket_lb.o and redirect.o, which `make bench-ebpf` compiles
    #[arg(long, value_name = "DIRECTORY")]
    objects: PathBuf,
    /// Run only these parts
    #[arg(long, value_enum, value_delimiter = ',', default_value = "verdicts,socket-lb,redirect")]
    only: Vec<Part>,
    /// Samples of each variant
    #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u16).range(1..=1000))]
    rounds: u16,
    /// Duration of a sample
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(10..=10_000))]
    milliseconds: u64,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    Verdicts,
    SocketLb,
    Redirect,
}

fn main() -> Result<()> {
    let flags = Flags::parse();
    let testbed = Testbed::up()?;
    let mut programs = Programs::load(&flags.objects, &testbed)?;
    let plan = speed::Plan { rounds: flags.rounds.into(), sample: Duration::from_millis(flags.milliseconds) };
    for part in flags.only {
        match part {
            Part::Verdicts => verdicts::compare(&testbed, &mut programs)?,
            Part::SocketLb => plan.compare(&testbed, &mut programs, &[Variant::SocketLb])?,
            Part::Redirect => plan.compare(&testbed, &mut programs, &[Variant::FlowCache, Variant::Unchecked])?,
        }
    }
    Ok(())
}
