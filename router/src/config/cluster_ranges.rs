//! The address ranges to which clusters with a secret of their own are confined.

use std::fmt;

use clap::Args;
use ipnet::IpNet;

use super::{ConfigError, help};

/// Several per family for each of the secrets that a node accepts.
const MAX_CLUSTER_RANGES: usize = 96;

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::ENCRYPTION)]
pub(crate) struct ClusterRanges {
    /// Confine the holders of CLUSTER's --cluster-secret to this pod range; repeatable
    #[arg(long, env = "MESHD_CLUSTER_RANGE", value_name = "CLUSTER=CIDR", value_delimiter = ',')]
    #[arg(value_parser = Binding::parse)]
    cluster_range: Vec<Binding>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Binding {
    cluster: String,
    range: IpNet,
}

impl Binding {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let parts = text.split_once('=').filter(|(cluster, _)| (1..=253).contains(&cluster.len()));
        let parsed =
            parts.and_then(|(cluster, range)| Some((cluster.to_owned(), range.parse::<IpNet>().ok()?.trunc())));
        parsed.map(|(cluster, range)| Self { cluster, range }).ok_or("expected CLUSTER=CIDR, such as b=10.64.0.0/12")
    }
}

impl fmt::Display for Binding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.cluster, self.range)
    }
}

impl ClusterRanges {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        match self.cluster_range.len() {
            ..=MAX_CLUSTER_RANGES => Ok(()),
            _ => {
                Err(ConfigError::value("--cluster-range", format!("more than {MAX_CLUSTER_RANGES} entries; use fewer")))
            }
        }
    }

    /// Whether a cluster is confined to an IPv4 range. IPv6 prefixes derive from peer IDs, so a range of them can be shared.
    pub(crate) fn binds(&self, cluster: &str) -> bool {
        self.of(cluster).any(|range| range.addr().is_ipv4())
    }

    /// Whether a cluster may use a range. It may use any of a family for which it has none.
    pub(crate) fn permits(&self, cluster: &str, range: IpNet) -> bool {
        let mut bound = self.of(cluster).filter(|bound| bound.addr().is_ipv4() == range.addr().is_ipv4()).peekable();
        bound.peek().is_none() || bound.any(|bound| bound.contains(&range))
    }

    /// The values as they are written in the settings.
    pub(crate) fn values(&self) -> Vec<String> {
        self.cluster_range.iter().map(ToString::to_string).collect()
    }

    fn of(&self, cluster: &str) -> impl Iterator<Item = IpNet> {
        self.cluster_range.iter().filter(move |binding| binding.cluster == cluster).map(|binding| binding.range)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Settings;

    #[test]
    fn a_range_binds_one_family_of_one_cluster() {
        let parse = |text| Some(meshwork_settings::from_toml::<Settings>(text).ok()?.host.cluster_ranges);
        let ranges = parse("cluster-range = ['b=10.64.0.1/12', 'c=fd00::/48']").unwrap();
        assert_eq!(ranges.values(), ["b=10.64.0.0/12", "c=fd00::/48"]);
        assert_eq!(["b", "c", "d"].map(|cluster| ranges.binds(cluster)), [true, false, false]);
        let permitted = ["10.65.0.0/16", "10.0.0.0/8", "10.32.0.0/12", "fd01::/48"];
        assert_eq!(permitted.map(|range| ranges.permits("b", range.parse().unwrap())), [true, false, false, true]);
        for invalid in ["cluster-range = 'b'", "cluster-range = '=10.64.0.0/12'", "cluster-range = 'b=10.64.0.0'"] {
            assert!(parse(invalid).is_none(), "{invalid}");
        }
    }
}
