//! The address ranges to which clusters with a secret of their own are confined.

use clap::Args;
use ipnet::{IpNet, Ipv4Net};

use super::{ConfigError, help};

/// Several per family for each of the secrets that a node accepts.
pub(crate) const MAX_CLUSTER_RANGES: usize = 96;

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::ENCRYPTION)]
pub(crate) struct ClusterRanges {
    /// Confine the holders of CLUSTER's --cluster-secret to this pod range; repeatable [default: the --other-range in
    /// which the cluster is first seen]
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

impl ClusterRanges {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        match self.cluster_range.len() {
            ..=MAX_CLUSTER_RANGES => Ok(()),
            _ => {
                Err(ConfigError::value("--cluster-range", format!("more than {MAX_CLUSTER_RANGES} entries; use fewer")))
            }
        }
    }

    /// The names in the setting, with repetitions.
    pub(crate) fn clusters(&self) -> impl Iterator<Item = &str> {
        self.cluster_range.iter().map(|binding| binding.cluster.as_str())
    }

    /// A cluster's IPv4 ranges.
    pub(crate) fn ipv4_of(&self, cluster: &str) -> Vec<Ipv4Net> {
        self.of(cluster).filter_map(|range| if let IpNet::V4(range) = range { Some(range) } else { None }).collect()
    }

    /// Whether a cluster may use a range. It may use any of a family for which it has none.
    pub(crate) fn permits(&self, cluster: &str, range: IpNet) -> bool {
        let mut bound = self.of(cluster).filter(|bound| bound.addr().is_ipv4() == range.addr().is_ipv4()).peekable();
        bound.peek().is_none() || bound.any(|bound| bound.contains(&range))
    }

    /// A cluster's ranges of both families.
    pub(crate) fn of(&self, cluster: &str) -> impl Iterator<Item = IpNet> {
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
        let of_b = vec!["10.64.0.0/12".parse().unwrap()];
        assert_eq!(["b", "c", "d"].map(|cluster| ranges.ipv4_of(cluster)), [of_b, Vec::new(), Vec::new()]);
        let permitted = ["10.65.0.0/16", "10.0.0.0/8", "10.32.0.0/12", "fd01::/48"];
        assert_eq!(permitted.map(|range| ranges.permits("b", range.parse().unwrap())), [true, false, false, true]);
        for invalid in ["cluster-range = 'b'", "cluster-range = '=10.64.0.0/12'", "cluster-range = 'b=10.64.0.0'"] {
            assert!(parse(invalid).is_none(), "{invalid}");
        }
    }
}
