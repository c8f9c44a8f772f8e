//! Settings of the encrypted datapath.

use std::thread::available_parallelism;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use meshwork_tunnel::{DatapathOptions, MAX_WORKERS};

use super::help;

/// How the encrypted datapath uses CPUs and the underlay.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::DATAPATH)]
#[non_exhaustive]
pub struct DatapathSettings {
    /// Threads that encrypt and decrypt; at most 15 are started [default: the CPUs that affinity and cgroup quota allow]
    #[arg(long, env = "MESHD_DATAPATH_WORKERS", value_name = "COUNT", value_parser = value_parser!(u16).range(1..=1024))]
    pub datapath_workers: Option<u16>,

    /// Spread flows to busy peers over several UDP source ports (auto), or send only from the listening port (off)
    #[arg(long, env = "MESHD_SPREAD_PORTS", value_name = "MODE", value_enum, default_value_t)]
    #[arg(hide_possible_values = true)]
    pub spread_ports: PortSpreading,

    /// Give encrypted packets a DSCP of 0 (zero), or that of the pod's packet (copy)
    #[arg(long, env = "MESHD_DSCP", value_name = "MODE", value_enum, default_value_t, hide_possible_values = true)]
    pub dscp: Dscp,

    /// Poll this long for more packets before sleeping, which trades CPU time for latency; at most 10000
    #[arg(long, env = "MESHD_BUSY_POLL", value_name = "MICROSECONDS", default_value_t)]
    #[arg(value_parser = value_parser!(u16).range(..=10_000))]
    pub busy_poll: u16,
}

/// The values of `--spread-ports`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum PortSpreading {
    /// Use every source port that probes have validated.
    #[default]
    Auto,
    /// Use only the listening port.
    #[value(alias = "false")]
    Off,
}

/// The values of `--dscp`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum Dscp {
    /// Hide the inner DSCP from the underlay.
    #[default]
    Zero,
    /// Copy the inner DSCP to the outer header.
    Copy,
}

impl DatapathSettings {
    pub(crate) fn options(&self) -> DatapathOptions {
        let cpus = || available_parallelism().map_or(1, usize::from);
        let mut options = DatapathOptions::default();
        options.workers = self.datapath_workers.map_or_else(cpus, usize::from).min(MAX_WORKERS);
        options.socket_group = true;
        options.spread_ports = self.spread_ports == PortSpreading::Auto;
        options.copy_dscp = self.dscp == Dscp::Copy;
        options.busy_poll = Duration::from_micros(self.busy_poll.into());
        options
    }
}
