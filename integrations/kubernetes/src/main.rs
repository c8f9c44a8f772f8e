//! `mesh-cluster`: configures `meshd` from a Kubernetes cluster.
//!
//! The daemon does not access Nodes, Secrets or ConfigMaps. This binary does, and drives the daemon through files,
//! `--ipam-elect` and the control socket. The mesh therefore survives an API server outage, and an operator can inspect or
//! repeat each step.
//!
//! - [`prepare`]: writes the secret and settings, and installs the CNI plugin
//! - [`pod_network`]: agrees on the pod ranges and IP families
//! - [`elect`]: bootstraps the IPAM ring
//! - [`reconcile`]: maintains dial targets, removes deleted nodes and reports readiness
//! - [`objects`] and [`founding`]: restore an emptied Secret or ConfigMap, and make new nodes wait for that
//! - [`rebuilt`]: sets aside the state of another cluster
//! - [`trust`]: certifies and revokes the nodes of a locked cluster
//! - [`room`]: keeps a rollout from evicting pods
//! - [`annotations`]: passes Pod and Namespace annotations to the CNI plugin
//! - [`external_pods`]: reports the pods of another CNI in add-on mode
//! - [`services`]: exports and imports Services
//! - [`overflows`]: reports objects that exceed their namespace's share of a quota
//! - [`leave`]: hands over address blocks before a node is deleted
//! - [`link_socket`]: connects an upgraded policy controller to an earlier daemon
//! - [`migration`]: supports `kubectl meshwork migrate` on the node
//! - [`uninstall`]: removes the installed files

mod annotations;
mod cni;
mod daemon_pods;
mod elect;
mod error;
mod events;
mod external_pods;
mod files;
mod flags;
mod founding;
mod leave;
mod link_socket;
mod migration;
mod network;
mod objects;
mod overflows;
mod own_node;
mod pod_network;
mod prepare;
mod rebuilt;
mod reconcile;
mod room;
mod secret;
mod services;
mod token;
mod trust;
mod uninstall;

use std::path::Path;
use std::process::ExitCode;

use flags::{Command, Flags};
use meshwork_kubernetes::{Connection, Monitor, Server};

use crate::error::ClusterError;

/// Runs `elect` when invoked by this name, because `meshd --ipam-elect` passes no arguments.
const ELECTION: &str = "mesh-elect";

fn main() -> ExitCode {
    let called = std::env::args_os().next().unwrap_or_default();
    let is_election = Path::new(&called).file_name().is_some_and(|name| name == ELECTION);
    let words =
        if is_election { vec!["mesh-cluster".into(), "elect".into()] } else { Vec::from_iter(std::env::args_os()) };
    let (flags, sources) = meshwork_settings::parse_with_sources::<Flags>(words);
    let log_format = flags.log_format;
    match run(flags) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            meshwork_logging::fatal("mesh-cluster", log_format, &sources.explain(&error));
            ExitCode::from(error.exit_code())
        }
    }
}

fn run(flags: Flags) -> Result<(), ClusterError> {
    meshwork_logging::start(&flags.log, flags.log_format).map_err(|error| ClusterError::Log(error.to_string()))?;
    meshwork_supervisor::install();
    let server = || Server::find(flags.kubeconfig.as_deref()).ok_or(ClusterError::NoServer);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        match flags.command {
            Command::Prepare(args) => prepare::prepare(&connect(server()?).await?, &args).await,
            Command::Elect(args) => elect::answer(connect(server()?).await?.client, &args).await,
            Command::Follow(args) => reconcile::run(connect(server()?).await?, Monitor::new(&server()?), args).await,
            Command::Issuer(args) => {
                trust::issuer::run(connect(server()?).await?.client, Monitor::new(&server()?), args).await
            }
            Command::Leave(args) => leave::leave(connect(server()?).await?.client, &args).await,
            Command::LinkSocket(args) => link_socket::link(&args),
            Command::Probe(args) => migration::probe::run(&args).await,
            Command::RemoveCni(args) => migration::remove::run(&args),
            Command::Uninstall(args) => uninstall::uninstall(&args).await,
        }
    })
}

/// This binary has no status to show an unusable configuration in, so it refuses to run with one.
async fn connect(server: Server) -> Result<Connection, ClusterError> {
    server.open().await.map_err(|error| ClusterError::Configuration(server, Box::new(error)))
}
