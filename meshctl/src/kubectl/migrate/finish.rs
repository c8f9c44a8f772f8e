//! Deletes the old network. A ConfigMap keeps its description from the first deletion to the last, so the step can resume.

use anyhow::{Context as _, bail};
use meshwork_migration::{Kind, OldNetwork};
use meshwork_pod_network::MIGRATED_LABEL;
use serde_json::json;

use super::cluster::{Cluster, Installed, SETTINGS};
use super::helpers::Helpers;
use super::plan::{MIGRATE_FROM, check_linux_only, check_node_addresses, join};
use super::progress::{Network, NodeProgress, pending};
use super::{HELPER_NAME, items, say, text};
use crate::output::text_to_stdout;
use crate::table::variant_name;

/// The key in that ConfigMap.
const RECORD_KEY: &str = "old-network";

/// The network whose removal has begun.
pub(super) fn interrupted(cluster: &Cluster<'_>, installed: &Installed) -> anyhow::Result<Option<OldNetwork>> {
    let record = cluster.get("configmap", &installed.daemon_set.namespace, HELPER_NAME)?;
    let parsed = (!record.is_null()).then(|| serde_json::from_str(text(&record["data"][RECORD_KEY])));
    parsed.transpose().with_context(|| format!("cannot read ConfigMap {HELPER_NAME}; restore it"))
}

pub(super) fn run(cluster: &Cluster<'_>, installed: &Installed) -> anyhow::Result<()> {
    let (helpers, ours) = (Helpers { cluster, installed }, &installed.daemon_set);
    let recorded = interrupted(cluster, installed)?;
    let is_resumed = recorded.is_some();
    let old = recorded.map_or_else(|| cluster.old_network(), Ok)?;
    let objects = cluster.list(&["nodes"])?;
    check_node_addresses(&old, &objects)?;
    let nodes = NodeProgress::all(&objects, &cluster.list(&["pods", "-A"])?, &old.ranges);
    if !is_resumed {
        check_linux_only(&objects)?;
        let pending = pending(&nodes, &[], Network::Meshwork)?;
        if !pending.is_empty() {
            bail!(
                "cannot finish: {} still in use on {}; run `kubectl meshwork migrate start`",
                old.kind,
                pending.join(", ")
            );
        }
        let metadata = json!({ "name": HELPER_NAME, "namespace": ours.namespace });
        let data = json!({ RECORD_KEY: serde_json::to_string(&old)? });
        cluster.create(&json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data }), &[])?;
    }
    helpers.delete_all()?;
    let timeout = cluster.timeout_option();
    for set in &old.daemon_sets {
        // Waits for the pods, which would restore what the clean-up removes.
        let options = ["--ignore-not-found", "--cascade=foreground", &timeout];
        cluster.run(&[&["delete", "daemonset", &set.name, "--namespace", &set.namespace], &options[..]].concat())?;
        say(&set.to_string(), "deleted")?;
    }
    let mut options = vec![
        format!("--cni={}", variant_name(&old.kind)),
        format!("--network={}", old.network),
        format!("--bridge={}", old.bridge),
        format!("--range={}", join(&old.ranges, ",")),
    ];
    // Weave Net ignores the Nodes' pod CIDRs.
    if old.kind == Kind::Flannel {
        let subnets = objects.iter().flat_map(|node| items(&node["spec"]["podCIDRs"]));
        options.extend(subnets.map(|subnet| format!("--node-subnet={}", text(subnet))));
    }
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    helpers.clean(&names, &options, |node, log| log.lines().try_for_each(|line| say(node, line)))?;

    // Until the daemons restart, they accept the old range as a source.
    let (namespace, daemon_set) = (format!("--namespace={}", ours.namespace), format!("daemonset/{}", ours.name));
    let patch = json!({ "data": { MIGRATE_FROM: null } }).to_string();
    cluster.run(&["patch", "configmap", SETTINGS, &namespace, "--type=merge", "--patch", &patch])?;
    cluster.run(&["rollout", "restart", &daemon_set, &namespace])?;
    say(&ours.to_string(), &format!("restarting without {MIGRATE_FROM}"))?;
    cluster.run(&["rollout", "status", &daemon_set, &namespace, &timeout])?;
    cluster.run(&["label", "nodes", "--all", &format!("{MIGRATED_LABEL}-")])?;
    cluster.run(&["delete", "configmap", HELPER_NAME, &namespace])?;
    text_to_stdout(&format!(
        "The migration is complete. Remove {MIGRATE_FROM} from your Helm values, and delete the manifest or Helm release of \
         {}, which still has its accounts and configuration.\n",
        old.kind
    ))
}
