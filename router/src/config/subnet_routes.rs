//! Settings for the networks behind members.

use std::fmt;
use std::net::IpAddr;

use clap::Args;
use clap::builder::BoolishValueParser;
use ipnet::IpNet;

use super::{ConfigError, help};

/// Maximum entries of each setting, and prefixes used from one peer's advertisement.
pub(crate) const MAX_ROUTE_ENTRIES: usize = 64;

/// As for nicknames.
pub(crate) const MAX_ROUTE_NAME_BYTES: usize = 253;

/// The site name that stands for the node's cluster.
const OWN_CLUSTER: &str = "cluster";

/// Unspecified, loopback, link-local, multicast, reserved and IPv4-mapped addresses.
const SPECIAL: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/64", "fe80::/10", "ff00::/8"];

/// Which networks this node offers to the mesh, and which it reaches through other members.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::SUBNET_ROUTES)]
pub(crate) struct SubnetSettings {
    /// Forward traffic from the mesh to this network, such as the node's VPC or LAN; repeatable
    #[arg(long, env = "MESHD_ADVERTISE_ROUTE", value_name = "CIDR", value_delimiter = ',', value_parser = prefix)]
    pub(crate) advertise_route: Vec<IpNet>,

    /// Name the site of the advertised networks; advertisers with the same name are a failover pair. `cluster` stands for this node's cluster
    #[arg(long, env = "MESHD_ROUTE_SITE", value_name = "NAME", value_parser = site)]
    pub(crate) route_site: Option<String>,

    /// Forward to advertised networks without source NAT; they then need a route to the pod range
    #[arg(long, env = "MESHD_ROUTE_KEEP_SOURCE", value_parser = BoolishValueParser::new())]
    pub(crate) route_keep_source: bool,

    /// Reach this range only through members that advertise it; CIDR@NODE or CIDR@cluster:NAME limits which; repeatable
    #[arg(long, env = "MESHD_ACCEPT_ROUTE", value_name = "CIDR", value_delimiter = ',', value_parser = AcceptRule::parse)]
    pub(crate) accept_route: Vec<AcceptRule>,
}

impl SubnetSettings {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let counts = [("--advertise-route", self.advertise_route.len()), ("--accept-route", self.accept_route.len())];
        match counts.into_iter().find(|(_, count)| *count > MAX_ROUTE_ENTRIES) {
            Some((setting, _)) => {
                Err(ConfigError::value(setting, format!("more than {MAX_ROUTE_ENTRIES} entries; use shorter prefixes")))
            }
            None => Ok(()),
        }
    }

    /// The site name that a node of `cluster` publishes.
    pub(crate) fn site_name(&self, cluster: &str) -> Option<String> {
        self.route_site.clone().map(|name| if name == OWN_CLUSTER { format!("{OWN_CLUSTER}:{cluster}") } else { name })
    }

    pub(crate) fn is_enabled(&self) -> bool {
        !self.advertise_route.is_empty() || !self.accept_route.is_empty()
    }
}

/// One entry of `--accept-route`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AcceptRule {
    pub(crate) range: IpNet,
    pub(crate) from: Advertisers,
}

/// The members whose advertisements a rule accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Advertisers {
    Any,
    /// A nickname or a full peer ID.
    Node(String),
    Cluster(String),
}

impl AcceptRule {
    /// Parses `CIDR`, `CIDR@NODE` or `CIDR@cluster:NAME`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let Some((range, from)) = text.trim().split_once('@') else {
            return Ok(Self { range: prefix(text)?, from: Advertisers::Any });
        };
        let cluster = from.strip_prefix("cluster:");
        let name = cluster.unwrap_or(from);
        if !is_name(name) {
            return Err("expected a nickname, a peer ID or cluster:NAME after the @".to_owned());
        }
        let from = if cluster.is_some() { Advertisers::Cluster } else { Advertisers::Node };
        Ok(Self { range: prefix(range)?, from: from(name.to_owned()) })
    }
}

impl fmt::Display for AcceptRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.from {
            Advertisers::Any => write!(f, "{}", self.range),
            Advertisers::Node(name) => write!(f, "{}@{name}", self.range),
            Advertisers::Cluster(name) => write!(f, "{}@cluster:{name}", self.range),
        }
    }
}

fn is_name(text: &str) -> bool {
    let is_invalid = |letter: char| letter.is_whitespace() || letter.is_control() || letter == '@';
    (1..=MAX_ROUTE_NAME_BYTES).contains(&text.len()) && !text.contains(is_invalid)
}

fn site(text: &str) -> Result<String, String> {
    let expected = || format!("expected a name of 1 to {MAX_ROUTE_NAME_BYTES} bytes without spaces or @");
    is_name(text).then(|| text.to_owned()).ok_or_else(expected)
}

pub(super) fn prefix(text: &str) -> Result<IpNet, String> {
    let text = text.trim();
    let prefix = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let prefix = prefix.map_err(|_| "expected an IP address or a CIDR such as 192.0.2.0/24")?;
    if prefix != prefix.trunc() {
        return Err(format!("host bits are set; use {} for the network", prefix.trunc()));
    }
    if prefix.prefix_len() < 8 {
        return Err("default routes and prefixes shorter than /8 are not supported; list the networks".to_owned());
    }
    let mut special = SPECIAL.iter().filter_map(|range| range.parse::<IpNet>().ok());
    match special.find(|range| range.contains(&prefix) || prefix.contains(range)) {
        Some(range) => Err(format!("it overlaps {range}, which cannot be routed; use a unicast network")),
        None => Ok(prefix),
    }
}

/// Entry point for fuzzing: parses an entry of `--accept-route` and returns its canonical form.
#[doc(hidden)]
#[must_use]
pub fn canonical_accept_rule(text: &str) -> Option<String> {
    AcceptRule::parse(text).ok().map(|rule| rule.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    #[test]
    fn rules_round_trip_and_bad_ones_name_a_remedy() {
        for text in ["10.1.0.0/16", "fd00:1::/64@gw-1", "192.0.2.7/32@cluster:east"] {
            assert_eq!(canonical_accept_rule(text).as_deref(), Some(text));
        }
        for (text, remedy) in [
            ("lan", "CIDR"),
            ("10.1.0.1/16", "use 10.1.0.0/16"),
            ("0.0.0.0/0", "list the networks"),
            ("::/0", "list the networks"),
            ("169.0.0.0/8", "169.254.0.0/16"),
            ("::ffff:10.0.0.0/104", "unicast"),
            ("10.1.0.0/16@", "nickname"),
            ("10.1.0.0/16@cluster:", "nickname"),
            ("10.1.0.0/16@a\nb", "nickname"),
        ] {
            assert!(AcceptRule::parse(text).unwrap_err().contains(remedy), "{text}");
        }
    }

    #[test]
    fn a_site_has_a_name_or_that_of_the_cluster() {
        let name = |value: &str| {
            let settings = meshwork_settings::from_toml::<Settings>(&format!("route-site = '{value}'")).ok()?;
            settings.host.subnets.site_name("east")
        };
        assert_eq!(["office", "cluster"].map(|value| name(value).unwrap()), ["office", "cluster:east"]);
        assert_eq!(["a b", &"a".repeat(254)].map(name), [None, None]);
    }

    #[test]
    fn the_file_takes_lists_of_limited_length() {
        let text =
            "advertise-route = ['10.1.0.0/16', 'fd00::1']\naccept-route = '10.2.0.0/16@gw'\nroute-keep-source = true";
        let mut settings = meshwork_settings::from_toml::<Settings>(text).unwrap().host.subnets;
        assert_eq!((settings.advertise_route.len(), settings.accept_route.len()), (2, 1));
        assert!(settings.route_keep_source && settings.validate().is_ok());
        settings.advertise_route.resize(MAX_ROUTE_ENTRIES + 1, settings.advertise_route[0]);
        assert!(settings.validate().is_err());
    }
}
