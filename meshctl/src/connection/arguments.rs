//! The options of `cluster offer`, `cluster connect` and `cluster disconnect`.

use std::path::PathBuf;

use clap::Args;
use ipnet::{IpNet, Ipv4Net};

#[derive(Debug, Args)]
pub(crate) struct OfferArguments {
    /// Lifetime, such as 10m or 7d; at most 365 days
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = crate::token::lifetime)]
    pub(super) ttl: u32,
    /// Cluster name that the other mesh gets here [default: its own, if that is unused]
    #[arg(long, value_name = "NAME")]
    pub(super) name: Option<String>,
    /// Address at which the other mesh reaches this one, as HOST or HOST:PORT; repeatable [default: live peers]
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(super) address: Vec<String>,
    #[command(flatten)]
    pub(super) consent: Consent,
}

#[derive(Debug, Args)]
pub(crate) struct ConnectArguments {
    /// kubectl context of the other cluster; repeatable; only in `kubectl meshwork`
    #[arg(long, value_name = "CONTEXT", value_delimiter = ',')]
    pub(crate) to: Vec<String>,
    /// File with the output of `cluster offer` in the other mesh, or - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "to")]
    pub(super) token_file: Option<PathBuf>,
    /// Cluster name that the other mesh gets here [default: its own, if that is unused]
    #[arg(long, value_name = "NAME")]
    pub(super) name: Option<String>,
    /// Address of a node of the other cluster, such as its public one; repeatable; with a token, give it to `cluster offer` [default: its live peers]
    #[arg(long, value_name = "HOST", value_delimiter = ',', conflicts_with = "token_file")]
    pub(super) address: Vec<String>,
    /// A network that either side uses without having a route of its own to it; repeatable
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(super) avoid: Vec<IpNet>,
    /// Take IPv4 aliases from this private range [default: 244.0.0.0/6]
    #[arg(long, value_name = "CIDR")]
    pub(super) alias_pool: Option<Ipv4Net>,
    /// Print the plan and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) consent: Consent,
}

#[derive(Debug, Args)]
pub(crate) struct DisconnectArguments {
    /// Name of the connected cluster; only this side is changed
    #[arg(required_unless_present = "from", conflicts_with = "from")]
    pub(super) name: Option<String>,
    /// kubectl context of the other cluster, which is changed too; repeatable; only in `kubectl meshwork`
    #[arg(long, alias = "to", value_name = "CONTEXT", value_delimiter = ',')]
    pub(crate) from: Vec<String>,
    /// Do not block the other side's ranges for an hour; pods that still send to them then do so unencrypted
    #[arg(long)]
    pub(super) release: bool,
    #[command(flatten)]
    pub(super) consent: Consent,
}

#[derive(Debug, Args)]
pub(super) struct Consent {
    /// Do not ask for confirmation on a terminal
    #[arg(short, long)]
    pub(super) yes: bool,
    /// Leave CoreDNS's configuration unchanged
    #[arg(long)]
    pub(super) no_dns: bool,
}
