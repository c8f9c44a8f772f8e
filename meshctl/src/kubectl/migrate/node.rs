//! Moves one node to either network. Every step can be repeated, so an interrupted move resumes by starting again.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use meshwork_migration::{ObjectName, OldNetwork};
use serde_json::{Value, json};

use super::super::install::rolled_out;
use super::super::is_ready;
use super::cluster::Cluster;
use super::helpers::{self, Helpers};
use super::progress::{self, Network, NodeProgress, controller, has_local_data, is_helper};
use super::{MoveArguments, say, text};

/// The `name` in our CNI configuration.
const MESHWORK_NETWORK: &str = "meshwork";

pub(super) struct Mover<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) helpers: Helpers<'a>,
    pub(super) old: &'a OldNetwork,
    pub(super) target: Network,
    pub(super) arguments: &'a MoveArguments,
}

impl Mover<'_> {
    pub(super) fn move_node(&self, name: &str) -> anyhow::Result<()> {
        // A rollback must work when Meshwork does not.
        if self.target == Network::Meshwork {
            self.wait_for_both_networks()?;
        }
        let nodes = NodeProgress::all(&self.cluster.list(&["nodes"])?, &[], &[]);
        let node = nodes.iter().find(|node| node.name == name).context("the node was deleted")?;
        self.cluster.patch_node(name, &node.begin())?;
        say(name, "cordoned")?;
        if node.network != self.target {
            self.drain(name)?;
            say(name, "drained")?;
            self.cluster.patch_node(name, &progress::switch(self.target))?;
        }
        let others = nodes.iter().filter(|other| other.name != name);
        self.verify(name, others.min_by_key(|other| other.network == self.target).map(|other| other.name.as_str()))?;
        self.replace_remaining_pods(name)?;
        // The runtime tears pods down with its current configuration, which misses the host ports of the previous one.
        let previous = if self.target == Network::Old { MESHWORK_NETWORK } else { &self.old.network };
        self.helpers.clean(&[name], &[&format!("--network={previous}")], |_, _| Ok(()))?;
        self.cluster.patch_node(name, &node.end())?;
        say(name, if self.target == Network::Old { "rolled back" } else { "migrated" })
    }

    /// Traffic between old and new pods needs both networks on the nodes at both ends.
    fn wait_for_both_networks(&self) -> anyhow::Result<()> {
        self.cluster.wait("both networks to be ready on every node", || {
            for set in self.cluster.invocation.own_daemon_sets()? {
                if let Err(missing) = rolled_out(&set) {
                    return Ok(Err(format!("{} is {missing}", ObjectName::of(&set))));
                }
            }
            for set in &self.old.daemon_sets {
                let status = &self.cluster.get("daemonset", &set.namespace, &set.name)?["status"];
                if status["numberReady"].as_u64() < status["desiredNumberScheduled"].as_u64() {
                    return Ok(Err(format!("{set} is not ready on every node")));
                }
            }
            Ok(Ok(()))
        })
    }

    fn drain(&self, node: &str) -> anyhow::Result<()> {
        let (selector, timeout) = (helpers::selector("!="), self.cluster.timeout_option());
        let mut drain = vec!["drain", node, "--ignore-daemonsets", "--pod-selector", &selector, &timeout];
        drain.extend(self.arguments.force.then_some("--force"));
        drain.extend(self.arguments.delete_emptydir_data.then_some("--delete-emptydir-data"));
        // kubectl reports each pod and each refusal by a disruption budget as it happens.
        let status = self.cluster.invocation.kubectl().args(drain).status().context("cannot run `kubectl drain`")?;
        if !status.success() {
            bail!("`kubectl drain` failed for the reason above");
        }
        Ok(())
    }

    /// Checks that a new pod joins the target network, and talks to one on the node `other`.
    fn verify(&self, node: &str, other: Option<&str>) -> anyhow::Result<()> {
        let tests_traffic = self.target == Network::Meshwork && !self.arguments.skip_connectivity_check;
        let remote = other.filter(|_| tests_traffic).map(|other| self.helpers.start_probe(other)).transpose()?;
        let mut probe = self.helpers.start_probe(node)?;
        let local = self.cluster.wait("the container runtime to switch networks", || {
            Ok(match self.helpers.in_phase(&probe, "Running")? {
                Ok(pod) if Network::of_pod(&pod, &self.old.ranges) != Some(self.target) => {
                    self.helpers.delete(&probe)?;
                    probe = self.helpers.start_probe(node)?;
                    let address = text(&pod["status"]["podIP"]);
                    Err(format!("a new pod got {address}; see which file comes first in the node's CNI directory"))
                }
                state => state,
            })
        })?;
        say(node, &format!("switched; a new pod got {}", text(&local["status"]["podIP"])))?;
        if !tests_traffic {
            return Ok(());
        }
        let remote = match remote {
            Some(name) => self.cluster.wait("a pod on another node", || self.helpers.in_phase(&name, "Running"))?,
            None => local.clone(),
        };
        self.cluster.wait("connections between test pods", || {
            Ok(self.helpers.connect(&local, &remote).and_then(|()| self.helpers.connect(&remote, &local)))
        })?;
        say(node, &format!("verified DNS, a Service, and traffic to and from {}", text(&remote["status"]["podIP"])))
    }

    /// Evicts the pods that a drain leaves, and waits until the DaemonSets that were ready are ready again.
    fn replace_remaining_pods(&self, node: &str) -> anyhow::Result<()> {
        let mut awaited = BTreeSet::<String>::new();
        let daemon_set = |pod: &Value| {
            let owner = controller(pod).filter(|owner| owner["kind"] == "DaemonSet")?;
            Some(format!("{}/{}", text(&pod["metadata"]["namespace"]), text(&owner["name"])))
        };
        self.cluster.wait("the remaining pods to be replaced", || {
            let pods = self.cluster.list(&["pods", "-A", &format!("--field-selector=spec.nodeName={node}")])?;
            let (mut missing, mut ready) = (None, BTreeSet::new());
            for pod in pods.iter().filter(|pod| !is_helper(pod)) {
                let Some(network) = Network::of_pod(pod, &self.old.ranges) else { continue };
                let ready_set = daemon_set(pod).filter(|_| is_ready(pod));
                if network == self.target {
                    ready.extend(ready_set);
                } else {
                    awaited.extend(ready_set);
                    missing = Some(self.evict(pod)?);
                }
            }
            let unready = || awaited.difference(&ready).next().map(|set| format!("the pod of {set} is not ready"));
            Ok(missing.or_else(unready).map_or(Ok(()), Err))
        })
    }

    /// Returns why the pod is still there.
    fn evict(&self, pod: &Value) -> anyhow::Result<String> {
        let name = ObjectName::of(pod);
        match controller(pod) {
            _ if pod["metadata"]["deletionTimestamp"].is_string() => return Ok(format!("{name} is terminating")),
            Some(owner) if owner["kind"] == "Node" => {
                return Ok(format!("{name} is a static pod; move its manifest away and back to restart it"));
            }
            None if !self.arguments.force => bail!("the pod {name} has no controller; delete it, or add --force"),
            _ if has_local_data(pod) && !self.arguments.delete_emptydir_data => {
                bail!("the pod {name} has an emptyDir volume; delete it, or add --delete-emptydir-data")
            }
            _ => {}
        }
        let path = format!("/api/v1/namespaces/{}/pods/{}/eviction", name.namespace, name.name);
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": name,
            "deleteOptions": { "preconditions": { "uid": pod["metadata"]["uid"] } },
        });
        // A disruption budget refuses until it has room.
        Ok(match self.cluster.create(&eviction, &["--raw", &path]) {
            Ok(_) => format!("{name} is terminating"),
            Err(error) => format!("cannot evict {name}: {error:#}"),
        })
    }
}
