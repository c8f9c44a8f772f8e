//! `kubectl meshwork migrate`: replaces Weave Net or flannel, one node at a time.
//!
//! Both networks run on every node until the end. A Node label tells our sidecar which one new pods join.
//!
//! - [`meshwork_migration`]: reads the old installation
//! - [`plan`], [`policies`], [`progress`]: decide what to do, without I/O
//! - [`node`], [`finish`]: do it, through [`cluster`] and the pods of [`helpers`]

mod cluster;
mod finish;
mod helpers;
mod node;
mod plan;
mod policies;
mod progress;
#[cfg(test)]
mod tests;

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use ipnet::IpNet;
use meshwork_migration::{items, text};
use meshwork_pod_network::{CONFIG_MAPS, SYSTEM_NAMESPACE};
use serde_json::Value;

use self::cluster::{Cluster, Installed};
use self::helpers::Helpers;
use self::node::Mover;
use self::plan::{MIGRATE_FROM, Plan, Snapshot};
use self::progress::{Network, NodeProgress};
use super::Invocation;
use crate::cli::{Format, Global};
use crate::output::{print, text_to_stdout};
use crate::units::sanitize;

/// The name of the migration's own pods and ConfigMap.
const HELPER_NAME: &str = "meshwork-migration";

/// For each drain and each wait. Pods may take minutes to terminate or to start elsewhere.
const DEFAULT_TIMEOUT_S: u32 = 600;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct MigrateArguments {
    #[command(subcommand)]
    command: Option<MigrateCommand>,
    #[command(flatten)]
    plan: PlanArguments,
}

#[derive(Debug, Subcommand)]
enum MigrateCommand {
    /// Show the equivalent settings, the steps and each node's progress (default)
    Plan(PlanArguments),
    /// Print the Helm values that install Meshwork beside the old network
    Values(PlanArguments),
    /// Move nodes to Meshwork, one at a time, or resume doing so
    Start(MoveArguments),
    /// Move nodes back to the old network, one at a time
    Rollback(MoveArguments),
    /// Delete the old network's DaemonSet and its leftovers on every node; this cannot be rolled back
    Finish,
}

#[derive(Debug, Args)]
struct PlanArguments {
    /// New pod CIDR; one per IP family [default: the installed one, or else an unused one]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    range: Vec<IpNet>,
}

#[derive(Debug, Args)]
struct MoveArguments {
    /// Move only these nodes [default: all]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Also evict pods that no controller will recreate
    #[arg(long)]
    force: bool,
    /// Also evict pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Do not test traffic between the two networks, as when a network policy blocks the test pods
    #[arg(long)]
    skip_connectivity_check: bool,
}

/// Prints a failure itself, because the plugin's other errors mean that a daemon is unreachable.
pub(super) fn run(invocation: &Invocation, global: &Global, arguments: &MigrateArguments) -> bool {
    let timeout = Duration::from_secs(global.timeout_or(DEFAULT_TIMEOUT_S).into());
    let result = dispatch(&Cluster { invocation, timeout }, global.output, arguments);
    result.inspect_err(super::print_error).is_ok()
}

fn dispatch(cluster: &Cluster<'_>, format: Format, arguments: &MigrateArguments) -> anyhow::Result<()> {
    if cluster.invocation.node.is_some() {
        bail!("`migrate` does not take --node; name nodes after `start` or `rollback`");
    }
    let installed = cluster.installed()?;
    let required = || installed.as_ref().context("Meshwork is not installed; follow `kubectl meshwork migrate plan`");
    if let Some(installed) = &installed
        && !matches!(arguments.command, Some(MigrateCommand::Finish))
        && let Some(old) = finish::interrupted(cluster, installed)?
    {
        bail!("the removal of {} has begun; complete it with `kubectl meshwork migrate finish`", old.kind);
    }
    let show = |options| print(format, &make_plan(cluster, installed.as_ref(), options)?, |plan, _| plan.table());
    match &arguments.command {
        None => show(&arguments.plan),
        Some(MigrateCommand::Plan(options)) => show(options),
        Some(MigrateCommand::Values(options)) => {
            let format = if format == Format::Json { format } else { Format::Yaml };
            print(format, &make_plan(cluster, installed.as_ref(), options)?.values, |_, _| String::new())
        }
        Some(MigrateCommand::Start(options)) => move_nodes(cluster, required()?, options, Network::Meshwork),
        Some(MigrateCommand::Rollback(options)) => move_nodes(cluster, required()?, options, Network::Old),
        Some(MigrateCommand::Finish) => finish::run(cluster, required()?),
    }
}

fn make_plan(cluster: &Cluster<'_>, installed: Option<&Installed>, options: &PlanArguments) -> anyhow::Result<Plan> {
    let old = cluster.old_network()?;
    let mut snapshot = Snapshot {
        nodes: cluster.list(&["nodes"])?,
        pods: cluster.list(&["pods", "-A"])?,
        policies: cluster.list(&["networkpolicies.networking.k8s.io", "-A"])?,
        ..Snapshot::default()
    };
    let networks = &mut snapshot.networks;
    snapshot.nodes.iter().for_each(|node| networks.add_node(node));
    snapshot.pods.iter().filter(|pod| is_controller_manager(pod)).for_each(|pod| networks.add_controller_manager(pod));
    for name in CONFIG_MAPS {
        networks.add_config_map(&cluster.get("configmap", SYSTEM_NAMESPACE, name)?);
    }
    for service in cluster.list(&["services", "-A"])? {
        networks.add_service_range(text(&service["spec"]["clusterIP"]));
    }
    // The kind is missing before Kubernetes 1.33.
    for range in cluster.list(&["servicecidrs"]).unwrap_or_default() {
        items(&range["spec"]["cidrs"]).for_each(|cidr| networks.add_service_range(text(cidr)));
    }
    let in_use = installed.map(|installed| installed.ranges("MESHD_IPAM_RANGE")).unwrap_or_default();
    Plan::new(old, &snapshot, if options.range.is_empty() { &in_use } else { &options.range })
}

fn is_controller_manager(pod: &Value) -> bool {
    pod["metadata"]["namespace"] == SYSTEM_NAMESPACE
        && text(&pod["metadata"]["name"]).starts_with("kube-controller-manager-")
}

fn move_nodes(
    cluster: &Cluster<'_>,
    installed: &Installed,
    arguments: &MoveArguments,
    target: Network,
) -> anyhow::Result<()> {
    let (old, nodes) = (cluster.old_network()?, cluster.list(&["nodes"])?);
    plan::check_node_addresses(&old, &nodes)?;
    let configured = installed.ranges(MIGRATE_FROM);
    if let Some(range) = old.ranges.iter().find(|range| !configured.iter().any(|known| known.contains(*range))) {
        bail!(
            "Meshwork is installed without {MIGRATE_FROM}={range}; upgrade it with the output of `kubectl meshwork migrate \
             values`, and restart its DaemonSet"
        );
    }
    if target == Network::Meshwork {
        plan::check_linux_only(&nodes)?;
        let all = cluster.list(&["networkpolicies.networking.k8s.io", "-A"])?;
        policies::check_exceptions(&all, &old.ranges, &installed.ranges("MESHD_IPAM_RANGE"))?;
    }
    let nodes = NodeProgress::all(&nodes, &cluster.list(&["pods", "-A"])?, &old.ranges);
    let pending = progress::pending(&nodes, &arguments.nodes, target)?;
    let mover = Mover { cluster, helpers: Helpers { cluster, installed }, old: &old, target, arguments };
    for name in &pending {
        mover.move_node(name).with_context(|| {
            format!("cannot move {name}, which may stay cordoned until `migrate start` or `migrate rollback` succeeds")
        })?;
    }
    let moved = |node: &&NodeProgress| node.is_on(target) || pending.contains(&node.name.as_str());
    let (done, all) = (nodes.iter().filter(moved).count(), nodes.len());
    text_to_stdout(&match target {
        Network::Old => format!("{done} of {all} nodes use {}.\n", old.kind),
        Network::Meshwork if done < all => format!("{done} of {all} nodes use Meshwork.\n"),
        Network::Meshwork => {
            format!("All nodes use Meshwork. Remove {} with `kubectl meshwork migrate finish`.\n", old.kind)
        }
    })
}

/// Reports a completed step.
fn say(subject: &str, step: &str) -> anyhow::Result<()> {
    text_to_stdout(&format!("{subject}: {}\n", sanitize(step)))
}
