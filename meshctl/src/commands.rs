//! Dispatches subcommands. A handler returns true for exit code 0 and false for 1.

use std::io;

use clap::CommandFactory as _;
use meshwork_api::check::{Reclaim, Reclaimed};
use meshwork_api::client::{Client, ClientError};
use meshwork_api::model::{
    ClusterName, Done, Exposure, ForceEncryption, LogFilter, Status, StatusReport, Target, VersionInfo,
};
use meshwork_api::netcheck::{Netcheck, Udp};
use serde::Serialize;

use crate::cli::{
    CheckCommand, Cli, ClusterCommand, Command, EncryptionCommand, Global, IpamCommand, NodeCommand, PeerArg,
    PeerCommand, PolicyCommand, RouteCommand, SecretCommand, Topic,
};
use crate::output::{print, text_to_stdout};
use crate::resource::{self, Resource};
use crate::table::{self, Width};
use crate::units::sanitize;
use crate::{
    cluster, connect, connection, dns, drain, events, install, invite, map, membership, pods, policy, remove, resolver,
    secret, service,
};

/// Runs the parsed command.
pub(crate) fn run(cli: &Cli) -> anyhow::Result<bool> {
    let global = &cli.global;
    let client = Client::new(&global.socket).with_timeout(global.timeout());
    match &cli.command {
        Command::Status { topic: None } => show(global, &client, table::status),
        Command::Status { topic: Some(Topic::Targets) } => targets(global, &client),
        Command::Status { topic: Some(Topic::Dns) } => dns::run(global, &client, None),
        Command::Status { topic: Some(Topic::Peers) } => peer(global, &client, &PeerCommand::List),
        Command::Status { topic: Some(Topic::Connections) } => peer(global, &client, &PeerCommand::Connections),
        Command::Ps { names } => {
            let docker = meshwork_api::docker::DockerStatus::read(client.socket()).unwrap_or_default();
            done(print(global.output, &pods::list(&client, names)?, |leases, width| {
                table::pods(leases, &docker, width)
            }))
        }
        Command::Check { command: CheckCommand::Install { flags } } => install::check(global, &client, flags),
        Command::Node { command } => node(global, &client, command),
        Command::Peer { command } => peer(global, &client, command),
        Command::Cluster { command: ClusterCommand::List } => show(global, &client, table::clusters),
        Command::Cluster { command: ClusterCommand::Connect(arguments) } => {
            done(connection::connect(global, &client, &[], arguments))
        }
        Command::Cluster { command: ClusterCommand::Offer(arguments) } => {
            done(connection::offer(global, &client, arguments))
        }
        Command::Cluster { command: ClusterCommand::Disconnect(arguments) } => {
            done(connection::disconnect(&client, &[], arguments))
        }
        Command::Cluster { command: ClusterCommand::Call } => done(connection::site::serve(&client)),
        Command::Cluster { command: ClusterCommand::Remove { name } } => cluster::remove(global, &client, name),
        Command::Cluster { command: ClusterCommand::Admit { name } } => {
            post(global, &client, "/v1/clusters/admit", &ClusterName { name: name.clone() })
        }
        Command::Check { command: CheckCommand::Underlay } => {
            let report: Netcheck = client.post("/v1/netcheck", &Done {})?;
            print(global.output, &report, table::netcheck)?;
            Ok(report.udp != Udp::Blocked)
        }
        Command::Trace(arguments) => crate::trace::run(global, arguments),
        Command::Ipam { command: Some(IpamCommand::Floating) } => show(global, &client, table::floating),
        Command::Pool { command } => crate::pool::run(global, &client, command.as_ref()),
        Command::Route { command: RouteCommand::Bgp } => show(global, &client, table::bgp),
        Command::Route { command: RouteCommand::List } => show(global, &client, table::routes),
        Command::Join(arguments) => membership::join(global, &client, arguments),
        Command::Trust(arguments) => crate::trust::run(global, &client, arguments),
        Command::Token(command) => done(crate::token::run(global, &client, command)),
        Command::Cluster { command: ClusterCommand::Invite(arguments) } => done(invite::invite(&client, arguments)),
        Command::Leave { force } => membership::leave(global, &client, *force),
        Command::Ui(arguments) => done(crate::ui::run(global, &client, arguments)),
        Command::Report(arguments) => done(crate::report::run(global, &client, arguments)),
        Command::Check { command: CheckCommand::Connectivity(arguments) } => {
            crate::connectivity::run(global, &client, arguments)
        }
        Command::Flows(arguments) => crate::flows::run(global, &client, arguments),
        Command::Route { command: RouteCommand::Multicast } => show(global, &client, table::multicast),
        Command::Ipam { command: Some(IpamCommand::Trust) } => trust(global, &client),
        Command::Ipam { command: Some(IpamCommand::Adopt) } => adopt(global, &client),
        Command::Ipam { command: Some(IpamCommand::Check) } => show(global, &client, table::findings),
        Command::Ipam { command: Some(IpamCommand::Reclaim { dry_run }) } => {
            let reclaimed: Reclaimed = client.post("/v1/ipam/reclaim", &Reclaim { dry_run: *dry_run })?;
            done(print(global.output, &reclaimed, table::reclaimed))
        }
        Command::Ipam { .. } | Command::Status { topic: Some(Topic::Ipam) } => show(global, &client, table::ipam),
        Command::Attach(arguments) => {
            let lease = pods::attach_namespace(&client, arguments)?;
            resolver::write(&lease)?;
            done(print(global.output, &lease, |lease, _| table::addresses(&lease.addresses)))
        }
        Command::Detach { netns, interface } => {
            let detached = pods::detach_namespace(&client, netns, interface.as_deref())?;
            resolver::remove(&client, &detached.netns)?;
            done(print(global.output, &detached, |detached, _| table::addresses(&detached.addresses)))
        }
        Command::Dns { command } => dns::run(global, &client, command.as_ref()),
        Command::Policy { command: Some(PolicyCommand::Explain(arguments)) } => {
            policy::explain(global, &client, arguments)
        }
        Command::Policy { command: Some(PolicyCommand::Drops) } => policy::drops(&client, global),
        Command::Policy { command: Some(PolicyCommand::Check { paths, strict }) } => {
            policy::check(global.output, paths, *strict)
        }
        Command::Policy { .. } => policy::list(global, &client),
        Command::Service { command } => service::run(global, &client, command),
        Command::Secret { command: SecretCommand::Generate { file } } => done(secret::generate(file.as_deref())),
        Command::Secret { command: SecretCommand::Rotate(arguments) } => {
            crate::rotation::rotate(global, &client, arguments)
        }
        Command::Secret { command: SecretCommand::Status } => crate::rotation::status(global, &client, global.wait),
        Command::Migrate(_) => anyhow::bail!(
            "`migrate` works on a cluster; install this binary as kubectl-meshwork and run `kubectl meshwork migrate`"
        ),
        Command::Version => version(global, &client),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "meshctl", &mut script);
            done(text_to_stdout(&String::from_utf8(script).map_err(io::Error::other)?))
        }
    }
}

fn node(global: &Global, client: &Client, command: &NodeCommand) -> anyhow::Result<bool> {
    match command {
        NodeCommand::Events { watch: true } => events::watch(client, global),
        NodeCommand::Events { watch: false } => done(events::list(client, global.output)),
        NodeCommand::Log { filter } => post(global, client, "/v1/log", &LogFilter { filter: filter.clone() }),
        NodeCommand::Drain { cancel: false } => drain::drain(global, client),
        NodeCommand::Drain { cancel: true } => drain::cancel(global, client),
        NodeCommand::Expose => expose(global, client, "/v1/expose"),
        NodeCommand::Hide => expose(global, client, "/v1/hide"),
    }
}

fn peer(global: &Global, client: &Client, command: &PeerCommand) -> anyhow::Result<bool> {
    match command {
        PeerCommand::List => show(global, client, table::peers),
        PeerCommand::Connections => show(global, client, table::connections),
        PeerCommand::Paths => show(global, client, table::paths),
        PeerCommand::Ping(arguments) => crate::ping::run(global, client, arguments),
        PeerCommand::Map { file } => map::map(global, client, file.as_deref()),
        PeerCommand::Connect { address } => connect::connect(global, client, address),
        PeerCommand::Forget { address } => {
            post(global, client, "/v1/forget", &Target { address: address.clone(), passing: false })
        }
        PeerCommand::Remove(arguments) => {
            done(arguments.peers.iter().try_for_each(|peer| remove::remove(global, client, peer, arguments.force)))
        }
        PeerCommand::Revoke(arguments) => crate::revoke::revoke(global, client, arguments),
        PeerCommand::Encryption(EncryptionCommand::Force(peer)) => force_encryption(global, client, peer, true),
        PeerCommand::Encryption(EncryptionCommand::Auto(peer)) => force_encryption(global, client, peer, false),
    }
}

pub(crate) fn show<A: Resource>(
    global: &Global,
    client: &Client,
    table: impl FnOnce(&A, Width) -> String,
) -> anyhow::Result<bool> {
    let response: A = resource::read(client, global.wait.then(|| global.timeout()))?;
    print(global.output, &response, table)?;
    Ok(response.is_success() && (response.is_complete() || !global.wait))
}

impl Resource for StatusReport {
    const ROUTE: &str = Status::ROUTE;
    const IS_CHECK: bool = Status::IS_CHECK;

    fn awaited(&self) -> Option<String> {
        self.status.awaited()
    }
}

fn trust(global: &Global, client: &Client) -> anyhow::Result<bool> {
    let response: Done = client.post("/v1/ipam/trust", &Done {})?;
    let text = "this node now trusts its stored address blocks without confirmation from peers; see `meshctl ipam`\n";
    done(print(global.output, &response, |_, _| text.to_owned()))
}

fn adopt(global: &Global, client: &Client) -> anyhow::Result<bool> {
    let response: Done = client.post("/v1/ipam/adopt", &Done {})?;
    done(print(global.output, &response, |_, _| {
        "this node has adopted unowned addresses; the log of meshd lists the blocks\n".to_owned()
    }))
}

/// Prints one dial target per line, like `weave status targets`.
fn targets(global: &Global, client: &Client) -> anyhow::Result<bool> {
    let Status { api, targets, healthy, .. } = resource::read(client, global.wait.then(|| global.timeout()))?;
    let lines = targets.iter().map(|target| sanitize(target) + "\n").collect();
    print(global.output, &serde_json::json!({ "api": api, "targets": targets }), |_, _| lines)?;
    Ok(healthy || !global.wait)
}

fn force_encryption(
    global: &Global,
    client: &Client,
    PeerArg { peer }: &PeerArg,
    forced: bool,
) -> anyhow::Result<bool> {
    post(global, client, "/v1/seal", &ForceEncryption { peer: peer.clone(), sealed: forced })
}

/// Posts a request with an empty response. Table output prints nothing on success.
fn post(global: &Global, client: &Client, route: &str, request: &impl Serialize) -> anyhow::Result<bool> {
    let response: Done = client.post(route, request)?;
    done(print(global.output, &response, |_, _| String::new()))
}

/// Prints the addresses, as `weave expose` did.
fn expose(global: &Global, client: &Client, route: &str) -> anyhow::Result<bool> {
    let exposure: Exposure = client.post(route, &Done {})?;
    done(print(global.output, &exposure, |exposure, _| table::addresses(&exposure.addresses)))
}

/// Client and daemon versions.
#[derive(Debug, Serialize)]
struct Versions {
    client: &'static str,
    daemon: Option<VersionInfo>,
    /// Why the daemon's version is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

fn version(global: &Global, client: &Client) -> anyhow::Result<bool> {
    let (daemon, reason) = match client.get("/v1/version") {
        Ok(version) => (Some(version), None),
        Err(error @ ClientError::Unreachable { .. }) => (None, Some(error.to_string())),
        Err(error) => return Err(error.into()),
    };
    let versions = Versions { client: env!("CARGO_PKG_VERSION"), daemon, reason };
    done(print(global.output, &versions, |versions, _| versions.table()))
}

impl Versions {
    fn table(&self) -> String {
        let daemon = match &self.daemon {
            Some(daemon) => format!("{} (control protocol {})", daemon.version, daemon.protocol),
            None => format!("unknown: {}", self.reason.as_deref().unwrap_or_default()),
        };
        format!("client: {}\ndaemon: {daemon}\n", self.client)
    }
}

fn done(result: anyhow::Result<()>) -> anyhow::Result<bool> {
    result.map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_show_the_daemon_or_the_error() {
        let daemon = Some(VersionInfo { api: 1, version: "0.2.0".to_owned(), protocol: 1 });
        let both = Versions { client: "0.1.0", daemon, reason: None };
        assert_eq!(both.table(), "client: 0.1.0\ndaemon: 0.2.0 (control protocol 1)\n");
        let one = Versions { client: "0.1.0", daemon: None, reason: Some("cannot reach meshd".to_owned()) };
        assert_eq!(one.table(), "client: 0.1.0\ndaemon: unknown: cannot reach meshd\n");
    }
}
