//! Command-line options.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, value_parser};
use hyper::Uri;
use ipnet::IpNet;
use meshwork_logging::LogFormat;

/// Bounds the ledger and the report.
pub(crate) const MAX_ROUTE_TABLES: usize = 64;

/// Command-line options.
#[derive(Debug, Clone, Parser)]
#[command(name = "mesh-aws", version, about = "Route this node's pod addresses in AWS VPC route tables")]
pub struct Flags {
    /// Route table to update; repeat for up to 64 tables of one VPC
    #[arg(long, env = "MESH_AWS_ROUTE_TABLE", value_name = "ID", value_delimiter = ',', value_parser = resource_id("rtb-"))]
    pub(crate) route_table: Vec<String>,

    /// Network interface to route to [default: the one with this node's underlay address]
    #[arg(long, env = "MESH_AWS_INTERFACE", value_name = "ID", value_parser = resource_id("eni-"))]
    pub(crate) interface: Option<String>,

    /// Consider only underlay addresses in this network, and stay idle on a node that has none; repeatable
    #[arg(long, env = "MESH_AWS_NODE_SUBNET", value_name = "CIDR", value_delimiter = ',')]
    node_subnet: Vec<IpNet>,

    /// Add no route to a table that has this many of the same IP family [default: the table's quota]
    #[arg(long, env = "MESH_AWS_MAX_ROUTES", value_name = "COUNT", value_parser = value_parser!(u16).range(1..))]
    pub(crate) max_routes: Option<u16>,

    /// Time between checks of the route tables while this node's blocks do not change; at least 0.2 s per member
    #[arg(long, env = "MESH_AWS_INTERVAL", value_name = "DURATION", default_value = "60s")]
    #[arg(value_parser = meshwork_settings::seconds(1..=3600))]
    interval: u32,

    /// AWS region [default: from AWS_REGION, the AWS profile or instance metadata]
    #[arg(long, env = "MESH_AWS_REGION", value_name = "REGION", value_parser = region)]
    pub(crate) region: Option<String>,

    /// URL of the EC2 API [default: from AWS_ENDPOINT_URL_EC2, AWS_ENDPOINT_URL, the AWS profile or the region]
    #[arg(long, env = "MESH_AWS_ENDPOINT", value_name = "URL", value_parser = endpoint)]
    pub(crate) endpoint: Option<Uri>,

    /// Remove this node's routes, but keep running
    #[arg(long, env = "MESH_AWS_WITHDRAW")]
    pub(crate) withdraw: bool,

    /// Remove this node's routes, then exit
    #[arg(long)]
    pub(crate) purge: bool,

    /// Print the changes that are due without making them, then exit
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Control socket of meshd
    #[arg(long, env = "MESH_AWS_SOCKET", value_name = "PATH", default_value = meshwork_api::model::DEFAULT_SOCKET)]
    pub(crate) socket: PathBuf,

    /// Directory for the record of the mesh's routes
    #[arg(long, env = "MESH_AWS_STATE_DIR", value_name = "DIRECTORY", default_value = "/var/lib/meshwork/aws")]
    pub(crate) state_dir: PathBuf,

    /// Read these options from a TOML file; flags and environment variables take precedence
    #[arg(long = "config", env = "MESH_AWS_CONFIG", value_name = "FILE")]
    _config: Option<PathBuf>,

    /// Log filter: error, warn, info, debug, trace, or module=level,…
    #[arg(long, env = "MESH_AWS_LOG", value_name = "FILTER", default_value = "info")]
    pub(crate) log: String,

    /// Log output format
    #[arg(long, env = "MESH_AWS_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t)]
    pub log_format: LogFormat,
}

impl Flags {
    pub(crate) fn interval(&self) -> Duration {
        Duration::from_secs(self.interval.into())
    }

    pub(crate) fn selects(&self, address: &IpAddr) -> bool {
        self.node_subnet.is_empty() || self.node_subnet.iter().any(|subnet| subnet.contains(address))
    }

    /// Whether `--node-subnet` leaves out a node with these underlay addresses.
    pub(crate) fn excludes(&self, addresses: &[IpAddr]) -> bool {
        !addresses.is_empty() && !addresses.iter().any(|address| self.selects(address))
    }

    pub(crate) fn removes_routes(&self) -> bool {
        self.withdraw || self.purge
    }
}

/// Filter values may contain wildcards, so only plain IDs are accepted.
fn resource_id(prefix: &'static str) -> impl Fn(&str) -> Result<String, String> + Clone {
    move |text| {
        let id = text.trim().to_ascii_lowercase();
        let digits = id.strip_prefix(prefix).unwrap_or_default();
        if (8..=32).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            Ok(id)
        } else {
            Err(format!("expected an ID such as {prefix}0123456789abcdef0"))
        }
    }
}

pub(crate) fn region(text: &str) -> Result<String, String> {
    let name = text.trim().to_ascii_lowercase();
    // An Availability Zone, which is a common mistake, ends with a letter.
    let is_region = name.ends_with(|last: char| last.is_ascii_digit())
        && name.len() <= 63
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_region { Ok(name) } else { Err("expected a region such as eu-west-1".to_owned()) }
}

pub(crate) fn endpoint(text: &str) -> Result<Uri, String> {
    let text = text.trim();
    let url = if text.contains("://") { text.parse::<Uri>() } else { format!("https://{text}").parse() };
    let url = url.ok().filter(|url| url.query().is_none() && !text.contains('@'));
    let url = url.ok_or("expected a URL such as https://ec2.eu-west-1.amazonaws.com")?;
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    match url.scheme_str() {
        Some("https") => Ok(url),
        Some("http") if is_loopback => Ok(url),
        _ => Err("requests carry credentials, so the URL must use https unless its host is a loopback address".into()),
    }
}
