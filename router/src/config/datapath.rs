//! Settings of the datapath.

use std::thread::available_parallelism;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use meshwork_tunnel::{DatapathOptions, MAX_WORKERS};

use super::help;

/// How the datapath uses CPUs and the underlay.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::DATAPATH)]
#[non_exhaustive]
pub struct DatapathSettings {
    /// Threads that encrypt and decrypt; at most 15 are started [default: auto, the CPUs that affinity and cgroup quota allow]
    #[arg(long, env = "MESHD_DATAPATH_WORKERS", value_name = "COUNT", value_parser = worker_count)]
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

    /// Forward busy connections with eBPF where the kernel allows it (auto), or route every packet (off)
    #[arg(
        long,
        env = "MESHD_FLOW_CACHE",
        value_name = "MODE",
        value_enum,
        default_value_t,
        hide_possible_values = true
    )]
    pub(crate) flow_cache: FlowCacheMode,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum FlowCacheMode {
    #[default]
    #[value(aliases = ["on", "true"])]
    Auto,
    #[value(alias = "false")]
    Off,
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
        let mut options = DatapathOptions::default();
        options.workers = usize::from(self.datapath_workers.unwrap_or_else(cpus)).min(MAX_WORKERS);
        options.socket_group = true;
        options.spread_ports = self.spread_ports == PortSpreading::Auto;
        options.copy_dscp = self.dscp == Dscp::Copy;
        options.busy_poll = Duration::from_micros(self.busy_poll.into());
        options
    }
}

fn cpus() -> u16 {
    available_parallelism().map_or(1, |cpus| cpus.get().try_into().unwrap_or(u16::MAX))
}

fn worker_count(text: &str) -> Result<u16, &'static str> {
    match text.trim().parse() {
        Ok(count @ 1..=1024) => Ok(count),
        _ if text.trim().eq_ignore_ascii_case("auto") => Ok(cpus()),
        _ => Err("expected a number from 1 to 1024, or `auto`"),
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Settings;

    #[test]
    fn auto_is_the_default_worker_count() {
        let workers = |flags: &[&str]| {
            let settings = meshwork_settings::try_parse_from::<Settings>([&["meshd"], flags].concat(), |_| None);
            settings.ok().map(|settings| settings.datapath.options().workers)
        };
        assert_eq!(workers(&["--node-encryption=true", "--datapath-workers", "3"]), Some(3));
        assert_eq!(workers(&["--datapath-workers", "auto"]), workers(&[]));
        for invalid in ["0", "1025", "many"] {
            assert_eq!(workers(&["--datapath-workers", invalid]), None, "{invalid}");
        }
    }
}
