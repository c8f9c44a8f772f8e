//! Settings for the addresses of new pods.

use clap::{Args, ValueEnum};
use meshwork_ipam::{Ipam, PodFamilies};

use super::help;

/// Which addresses pods get.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::IPAM)]
pub struct PodSettings {
    /// IP families of new pods: dual, ipv4 or ipv6
    #[arg(long, env = "MESHD_IP_FAMILY", value_name = "FAMILY", value_enum, default_value_t)]
    #[arg(ignore_case = true, hide_possible_values = true)]
    ip_family: IpFamily,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum IpFamily {
    #[default]
    Dual,
    Ipv4,
    Ipv6,
}

impl PodSettings {
    pub(crate) fn apply(&self, ipam: &mut Ipam) {
        ipam.set_pod_families(match self.ip_family {
            IpFamily::Dual => PodFamilies::Dual,
            IpFamily::Ipv4 => PodFamilies::Ipv4,
            IpFamily::Ipv6 => PodFamilies::Ipv6,
        });
    }
}
