//! Builds and formats the migration plan. No I/O.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::{Context as _, bail};
use ipnet::IpNet;
use meshwork_migration::{Kind, ObjectName, OldNetwork, Setting};
use meshwork_pod_network::ClusterNetworks;
use serde::Serialize;
use serde_json::{Value, json};

use super::policies::{admits_moved_pods, blocks_moved_pods, difference_from_weave};
use super::progress::{Network, NodeProgress, controller, has_local_data, is_helper};
use super::{items, text};
use crate::table::columns;
use crate::units::{count, sanitize};

/// The Helm value, and key of the daemon's ConfigMap, that makes both networks run side by side.
pub(super) const MIGRATE_FROM: &str = "MESHD_MIGRATE_FROM";

/// The daemon's default, which no other pod network uses.
const RANGE6: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd4d, 0x6573, 0x6877, 0, 0, 0, 0, 0)), 48);

/// How many pods a note names.
const MAX_NAMED_PODS: usize = 5;

/// The cluster's objects that a plan depends on.
#[derive(Default)]
pub(super) struct Snapshot {
    pub(super) nodes: Vec<Value>,
    pub(super) pods: Vec<Value>,
    pub(super) policies: Vec<Value>,
    pub(super) networks: ClusterNetworks,
}

#[derive(Debug, Serialize)]
pub(super) struct Plan {
    pub(super) old: OldNetwork,
    pub(super) new_ranges: Vec<IpNet>,
    pub(super) values: Value,
    pub(super) steps: Vec<String>,
    pub(super) notes: Vec<String>,
    pub(super) nodes: Vec<NodeProgress>,
}

impl Plan {
    /// `requested` has at most one range per family. The others are chosen.
    pub(super) fn new(mut old: OldNetwork, cluster: &Snapshot, requested: &[IpNet]) -> anyhow::Result<Self> {
        check_linux_only(&cluster.nodes)?;
        check_node_addresses(&old, &cluster.nodes)?;
        let new_ranges = new_ranges(&old, &cluster.networks, requested)?;
        let family = match [true, false].map(|is_v4| old.ranges.iter().any(|range| range.addr().is_ipv4() == is_v4)) {
            [true, true] => "dual",
            [true, false] => "ipv4",
            [false, _] => "ipv6",
        };
        let name = if old.kind == Kind::Weave { "IPALLOC_RANGE" } else { "Network" };
        let range = Setting::new(format!("{name}={}", join(&old.ranges, ",")), "pods get new addresses")
            .with_variable("IPAM_RANGE", join(&new_ranges, ","))
            .with_variable("IP_FAMILY", family)
            .with(&format!("settings.{MIGRATE_FROM}"), join(&old.ranges, ","));
        old.settings.insert(0, range);
        let mut values = json!({});
        for (path, value) in old.settings.iter().flat_map(|setting| &setting.values) {
            *path.split('.').fold(&mut values, |parent, key| &mut parent[key]) = value.clone();
        }
        let nodes = NodeProgress::all(&cluster.nodes, &cluster.pods, &old.ranges);
        let (steps, notes) = (steps(&old, &new_ranges), notes(&old, &new_ranges, cluster));
        Ok(Self { old, new_ranges, values, steps, notes, nodes })
    }

    pub(super) fn table(&self) -> String {
        let (old, mut rows) = (&self.old, Vec::new());
        for setting in &old.settings {
            let show = |(path, value): (&String, &Value)| format!("{path}={}", value.to_string().trim_matches('"'));
            let mut values = setting.values.iter().map(show);
            rows.push([setting.old.clone(), values.next().unwrap_or_default(), setting.note.clone()]);
            rows.extend(values.map(|value| [String::new(), value, String::new()]));
        }
        let settings = columns(["SETTING", "HELM VALUE", "NOTE"], rows);
        let steps: String = (1..).zip(&self.steps).map(|(number, step)| format!("{number}. {step}\n")).collect();
        let notes: String = self.notes.iter().map(|note| format!("- {}\n", sanitize(note))).collect();
        let row = |node: &NodeProgress| {
            let state = match (node.moving, node.network) {
                (true, _) => "in progress",
                (false, Network::Old) => "pending",
                (false, Network::Meshwork) => "migrated",
            };
            [node.name.clone(), state.to_owned(), node.old_pods.to_string(), node.meshwork_pods.to_string()]
        };
        let nodes = columns(["NODE", "MIGRATION", "OLD PODS", "MESHWORK PODS"], self.nodes.iter().map(row));
        let found = format!("Found {} in DaemonSet {}.", old.kind, join(&old.daemon_sets, ", "));
        format!("{found} This command changes nothing.\n\n{settings}\nSteps:\n{steps}\nNotes:\n{notes}\n{nodes}")
    }
}

pub(super) fn join<T: ToString>(items: &[T], separator: &str) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator)
}

/// Pods on Windows nodes cannot move, and would be cut off when the old network is removed from the others.
pub(super) fn check_linux_only(nodes: &[Value]) -> anyhow::Result<()> {
    if let Some(node) = nodes.iter().find(|node| node["status"]["nodeInfo"]["operatingSystem"] == "windows") {
        let name = text(&node["metadata"]["name"]);
        bail!("cannot migrate: the node {name} runs Windows, which Meshwork does not support; remove it first");
    }
    Ok(())
}

/// Everything in the old range is treated as a pod.
pub(super) fn check_node_addresses(old: &OldNetwork, nodes: &[Value]) -> anyhow::Result<()> {
    let addresses = nodes.iter().flat_map(|node| items(&node["status"]["addresses"]));
    for address in addresses.flat_map(|entry| text(&entry["address"]).parse::<IpAddr>()) {
        if let Some(range) = old.ranges.iter().find(|range| range.contains(&address)) {
            bail!(
                "cannot migrate: the pod CIDR {range} contains the node address {address}; narrow the pod CIDR first"
            );
        }
    }
    Ok(())
}

fn new_ranges(old: &OldNetwork, networks: &ClusterNetworks, requested: &[IpNet]) -> anyhow::Result<Vec<IpNet>> {
    let of_family = |is_v4: bool| requested.iter().filter(move |range| range.addr().is_ipv4() == is_v4);
    if of_family(true).count() > 1 || of_family(false).count() > 1 {
        bail!("cannot use {}: give at most one range per IP family", join(requested, ","));
    }
    let ipv4 = of_family(true).next().copied().or_else(|| networks.unused_range(&old.ranges));
    let ipv4 = ipv4.context("all of the usual pod ranges are in use; choose one with --range")?;
    let has_ipv6 = old.ranges.iter().any(|range| range.addr().is_ipv6());
    let ipv6 = of_family(false).next().copied().or(has_ipv6.then_some(RANGE6));
    let ranges: Vec<IpNet> = [ipv4].into_iter().chain(ipv6).map(|range| range.trunc()).collect();
    for range in &ranges {
        if let Some(reason) = networks.objection(range, &old.ranges) {
            bail!("cannot use {range} for pods: {reason}; choose another with --range");
        }
    }
    Ok(ranges)
}

fn steps(old: &OldNetwork, ranges: &[IpNet]) -> Vec<String> {
    let kind = old.kind;
    vec![
        format!(
            "Install Meshwork beside {kind}. No pod changes: `kubectl meshwork migrate values --range {} > values.yaml`, \
             then `helm install meshwork deploy/chart --namespace kube-system --values values.yaml`",
            join(ranges, ",")
        ),
        "Cordon, drain, switch, verify and uncordon one node at a time: `kubectl meshwork migrate start [NODE...]`. \
         Repeat it to resume, or undo it with `kubectl meshwork migrate rollback [NODE...]`"
            .to_owned(),
        format!("Delete {kind} and its leftovers on every node, permanently: `kubectl meshwork migrate finish`"),
    ]
}

fn notes(old: &OldNetwork, ranges: &[IpNet], cluster: &Snapshot) -> Vec<String> {
    let (kind, new) = (old.kind, join(ranges, " and "));
    let protection = if old.encrypted { "which encrypts them as before" } else { "which does not encrypt" };
    let mut notes = vec![
        format!("Check that {new} is unused in your networks. It cannot be changed later."),
        format!(
            "Old and new pods reach each other throughout, with their own source addresses. This traffic is not encrypted by \
             Meshwork: packets to old pods cross {kind}, {protection}."
        ),
    ];
    let policies = count(cluster.policies.len(), "NetworkPolicy object");
    let is_disabled = old.settings.iter().any(|setting| setting.values.contains_key("policy.enabled"));
    notes.push(match (old.enforces_policy, is_disabled) {
        (true, _) => format!(
            "NetworkPolicy stays enforced, by {kind} for old pods and by Meshwork for new ones, and selectors match pods on \
             both networks. The cluster has {policies}."
        ),
        (false, true) => format!("NetworkPolicy is not enforced, before or after. The cluster has {policies}."),
        (false, false) => format!(
            "{kind} does not enforce NetworkPolicy, and Meshwork does for each pod that moves. The cluster has {policies}; \
             review them, or set policy.enabled=false."
        ),
    });
    for policy in &cluster.policies {
        let name = ObjectName::of(policy);
        if let Some(difference) = difference_from_weave(policy).filter(|_| old.enforces_policy && kind == Kind::Weave) {
            notes.push(format!("NetworkPolicy {name} {difference}."));
        }
        if blocks_moved_pods(policy, &old.ranges, ranges) {
            notes.push(format!("NetworkPolicy {name} has an ipBlock for the old range; add {new} first."));
        }
        if admits_moved_pods(policy, &old.ranges, ranges) {
            notes.push(format!("NetworkPolicy {name} excepts the old range; except {new} too, or `start` refuses."));
        }
    }
    notes.push(format!(
        "Firewalls, NetworkPolicy ipBlocks and kube-proxy's clusterCIDR that name the old range need {new}."
    ));
    let is_old = |pod: &&Value| !is_helper(pod) && Network::of_pod(pod, &old.ranges) == Some(Network::Old);
    let mut list = |what: &str, matches: &dyn Fn(&Value) -> bool| {
        let pods: Vec<_> = cluster.pods.iter().filter(is_old).filter(|pod| matches(pod)).map(ObjectName::of).collect();
        if !pods.is_empty() {
            let more = if pods.len() > MAX_NAMED_PODS { ", and more" } else { "" };
            notes.push(format!("{what}: {}{more}.", join(&pods[..pods.len().min(MAX_NAMED_PODS)], ", ")));
        }
    };
    let owner = |pod: &Value| controller(pod).map(|owner| text(&owner["kind"]).to_owned());
    list("Pods without a controller need --force and are not recreated", &|pod| owner(pod).is_none());
    list("Static pods must be restarted by hand when their node moves", &|pod| owner(pod).as_deref() == Some("Node"));
    list("Pods with an emptyDir need --delete-emptydir-data", &has_local_data);
    notes
}
