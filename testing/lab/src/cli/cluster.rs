//! `meshlab cluster`: leaves the tests' Kubernetes cluster running, with Meshwork installed.
//!
//! The cluster has no route to this machine, so a relay carries connections from a loopback port to its API server.

use std::fs::{self, Permissions};
use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, ExitCode, Stdio};
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use meshwork_lab::topology::LabName;
use meshwork_lab::{Binaries, Lab, interrupt, say};
use serde_json::Value;

use crate::kubernetes::cluster::Cluster;
use crate::kubernetes::{deployed, images};
use crate::{LabArg, tools};

const API_SERVER_PORT: u16 = 6443;

const INSTALL: [&str; 2] = [
    "helm install meshwork deploy/chart --namespace kube-system",
    "kubectl meshwork check install --wait --timeout 300",
];

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Start a cluster with Meshwork, and print its kubeconfig. `meshlab down` removes it.
    Up {
        /// Number of nodes, named h1 to hN.
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=16))]
        nodes: u16,
        /// Leave the cluster without a pod network.
        #[arg(long)]
        no_install: bool,
        #[command(flatten)]
        lab: LabArg,
    },
}

pub(crate) fn up(ClusterCommand::Up { nodes, no_install, lab }: ClusterCommand) -> Result<ExitCode> {
    let (name, checkout) = (lab.lab, deployed(".."));
    ensure!(
        deployed("chart").exists(),
        "cannot find the chart in {}; run a meshlab that was built in a checkout",
        checkout.display()
    );
    let binaries = Binaries::find()?;
    ensure!(
        binaries.meshd.with_file_name("mesh-image").exists(),
        "cannot find mesh-image beside meshd; run `make build`"
    );
    let installed = Command::new(checkout.join("scripts/tools"))
        .args(["kubernetes", "containerd", "containerd_cri", "coredns"])
        .status();
    ensure!(
        installed.context("cannot run scripts/tools")?.success(),
        "cannot install Kubernetes; correct the error above"
    );

    interrupt::end_lab_on_signal(&LabName::new(&name)?)?;
    let lab = Lab::build(&name)?.hosts(nodes).without_daemons()?;
    let (host, directory) = (lab.host(1), lab.host(1).directory().with_file_name(""));
    // An administrator of the cluster is root on this machine.
    fs::set_permissions(&directory, Permissions::from_mode(0o700))?;
    say!("starting Kubernetes on {nodes} nodes");
    let cluster = Cluster::start(&lab, nodes);
    if !no_install {
        say!("installing Meshwork");
        cluster.shell(&INSTALL.map(str::to_owned));
    }

    let (listener, server) =
        (TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?, SocketAddr::new(host.underlay()[0], API_SERVER_PORT));
    let mut config: Value = serde_json::from_slice(&fs::read(cluster.api.kubeconfig())?)?;
    config["clusters"][0]["cluster"]["server"] = format!("https://{}", listener.local_addr()?).into();
    config["clusters"][0]["cluster"]["tls-server-name"] = server.ip().to_string().into();
    let path = directory.join("kubeconfig");
    fs::write(&path, config.to_string())?;
    // In the host's namespace, so that it ends with the lab.
    let mut relay = host.namespace().command(env::current_exe()?)?;
    relay.args([RELAY, &server.to_string()]).stdin(OwnedFd::from(listener)).stdout(Stdio::null()).stderr(Stdio::null());
    relay.spawn().context("cannot start the relay to the API server")?;

    say!("use it as root with:");
    say!(
        "  export KUBECONFIG={} PATH={}:{}:$PATH",
        path.display(),
        host.directory().display(),
        tools::bin("kubernetes").display()
    );
    say!("  kubectl run shell --image {}", images::TOOLS);
    say!("remove it with: meshlab down --name {name}");
    // Dropping the cluster would stop its processes.
    std::mem::forget(cluster);
    lab.leave_running();
    Ok(ExitCode::SUCCESS)
}

/// The name of the internal subcommand that runs [`relay`].
pub(crate) const RELAY: &str = "relay";

/// Connects the clients of the listening socket on standard input to `server`.
pub(crate) fn relay(server: SocketAddr) -> Result<ExitCode> {
    for client in TcpListener::from(io::stdin().as_fd().try_clone_to_owned()?).incoming().flatten() {
        thread::spawn(move || {
            let Ok(upstream) = TcpStream::connect(server) else { return };
            let carry = |mut from: &TcpStream, mut to: &TcpStream| {
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Write);
            };
            thread::scope(|scope| {
                scope.spawn(|| carry(&client, &upstream));
                carry(&upstream, &client);
            });
        });
    }
    Ok(ExitCode::SUCCESS)
}
