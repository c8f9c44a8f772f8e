//! Command line of `meshctl flows`. The doc comments are the help text.

use std::net::IpAddr;

use clap::{Args, ValueEnum};
use ipnet::IpNet;
use meshwork_api::flows::{FlowFilter, MAX_NAME_BYTES, Verdict, protocol_name, protocol_number};

use crate::help::examples;

/// Fits `CLUSTER/NAMESPACE/POD`.
const MAX_ARGUMENT_BYTES: usize = 3 * MAX_NAME_BYTES + 2;

#[derive(Debug, Args)]
#[command(after_help = examples(&[
    "flows --all --verdict dropped",
    "flows --follow --pod shop/web --port 5432",
    "flows --follow --node node-2 --timeout 1m -o json",
]))]
pub(crate) struct FlowsArguments {
    /// Print flows as they change, until interrupted or until --timeout
    #[arg(short, long, alias = "watch", short_alias = 'w')]
    pub(super) follow: bool,
    /// Read this node instead of the local one; repeatable
    #[arg(long = "node", value_name = "PEER", value_parser = name)]
    pub(super) nodes: Vec<String>,
    /// Read every node of the mesh
    #[arg(short = 'A', long, conflicts_with = "nodes")]
    pub(super) all: bool,
    /// Match POD, NAMESPACE/POD or CLUSTER/NAMESPACE/POD at either end; a final * matches any suffix
    #[arg(long, value_parser = name)]
    pod: Option<String>,
    /// Match a namespace at either end
    #[arg(short, long, value_parser = name)]
    namespace: Option<String>,
    /// Match an address or CIDR at either end, or a Service address
    #[arg(long, value_parser = network)]
    address: Option<IpNet>,
    /// Match a port at either end, or a Service port
    #[arg(long)]
    port: Option<u16>,
    /// Match tcp, udp, sctp, icmp, icmpv6 or an IP protocol number
    #[arg(long, value_parser = protocol)]
    protocol: Option<String>,
    /// Match a verdict
    #[arg(long, value_enum, ignore_case = true)]
    verdict: Option<VerdictArgument>,
    /// Print the data of the service map once. The kubectl plugin runs this in a node's pod
    #[arg(long, hide = true)]
    pub(super) service_map: bool,
    /// Exit when standard input closes. The kubectl plugin sets this, because `kubectl exec` forwards no signals
    #[arg(long, hide = true)]
    pub(super) until_eof: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum VerdictArgument {
    Allowed,
    Dropped,
}

impl FlowsArguments {
    /// Whether the command line says which nodes to read.
    pub(crate) fn selects_nodes(&self) -> bool {
        self.all || !self.nodes.is_empty()
    }

    pub(super) fn filter(&self) -> FlowFilter {
        FlowFilter {
            // The table prints pods as POD@NODE.
            pod: self.pod.as_ref().map(|pod| pod.split_once('@').map_or(pod.as_str(), |(pod, _)| pod).to_owned()),
            namespace: self.namespace.clone(),
            address: self.address,
            port: self.port,
            protocol: self.protocol.clone(),
            verdict: self.verdict.map(|verdict| match verdict {
                VerdictArgument::Allowed => Verdict::Allowed,
                VerdictArgument::Dropped => Verdict::Dropped,
            }),
        }
    }
}

fn name(text: &str) -> Result<String, String> {
    let is_valid = (1..=MAX_ARGUMENT_BYTES).contains(&text.len());
    is_valid.then(|| text.to_owned()).ok_or_else(|| format!("expected 1 to {MAX_ARGUMENT_BYTES} bytes"))
}

fn network(text: &str) -> Result<IpNet, &'static str> {
    text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).map_err(|_| "expected an IP address or a CIDR")
}

fn protocol(text: &str) -> Result<String, &'static str> {
    protocol_number(text).map(protocol_name).ok_or("expected tcp, udp, sctp, icmp, icmpv6 or a number up to 255")
}
