//! `kubectl meshwork check install`: checks the cluster's prerequisites or, once Meshwork is installed, every node.

use std::net::IpAddr;

use anyhow::{Context as _, bail};
use ipnet::{IpNet, Ipv4Net};
use meshwork_api::install::{Installation, Step};
use meshwork_api::model::DEFAULT_RANGE4;
use meshwork_pod_network::{CONFIG_MAPS, ClusterNetworks, SYSTEM_NAMESPACE, controller_manager_pod};
use serde_json::Value;

use super::discovery::SELECTOR;
use super::terminal::printable;
use super::{Invocation, NodePod, is_ready, pod_failure};

/// Minimum kernel version.
const MIN_KERNEL: (u32, u32) = (5, 14);

/// The pod CIDR in the daemon's flags. No other flag affects the preflight check.
pub(super) fn range(flags: &[String]) -> anyhow::Result<Option<Ipv4Net>> {
    match flags {
        [] => Ok(None),
        [flag, range] if flag == "--ipam-range" => {
            range.parse().map(Some).with_context(|| format!("{range} is not an IPv4 CIDR"))
        }
        _ => bail!("the cluster check accepts only the daemon flag `--ipam-range CIDR`"),
    }
}

/// Checks the cluster, and runs the host check on each node with a ready daemon.
pub(super) fn check(invocation: &Invocation, range: Option<Ipv4Net>) -> anyhow::Result<Installation> {
    let nodes = invocation.list(&["nodes"])?;
    let daemon_sets = invocation.own_daemon_sets()?;
    if daemon_sets.is_empty() {
        return Ok(Installation::new(false, preflight(invocation, &nodes, range)?));
    }
    let mut steps =
        daemon_sets.iter().map(|set| check_daemon_set(invocation, set)).collect::<anyhow::Result<Vec<_>>>()?;
    steps.extend(nodes.iter().map(|node| Step::of(text(&node["metadata"]["name"]), check_schedulable(node))));
    let pods = invocation.own_pods(SELECTOR)?;
    steps.extend(pods.iter().filter(|pod| !is_ready(pod)).map(pod_failure::step));
    let daemons: Vec<NodePod> = ready_daemons(&pods);
    for node in nodes.iter().filter(|node| node["status"]["nodeInfo"]["operatingSystem"] == "linux") {
        let name = text(&node["metadata"]["name"]);
        match daemons.iter().find(|pod| pod.node == name) {
            Some(pod) => steps.extend(check_node(invocation, pod)),
            None => steps.push(Step::wrong(name, "meshd is not ready on this node")),
        }
    }
    // JSON output does not escape all control characters.
    steps.iter_mut().for_each(|step| (step.what, step.found) = (printable(&step.what), printable(&step.found)));
    Ok(Installation::new(true, steps))
}

fn ready_daemons(pods: &[Value]) -> Vec<NodePod> {
    let daemons = pods.iter().filter(|pod| pod["metadata"]["labels"]["app.kubernetes.io/component"] == "node");
    super::running(daemons).into_iter().filter(|pod| pod.ready).collect()
}

/// Adds the API server's reason if it refuses the DaemonSet's pods, as Pod Security admission does.
fn check_daemon_set(invocation: &Invocation, set: &Value) -> anyhow::Result<Step> {
    let (metadata, mut result) = (&set["metadata"], rolled_out(set));
    let [wanted, created] =
        ["desiredNumberScheduled", "updatedNumberScheduled"].map(|key| set["status"][key].as_u64().unwrap_or_default());
    if let Err(problem) = &mut result
        && created < wanted.max(1)
    {
        let about = format!("--field-selector=involvedObject.uid={}", text(&metadata["uid"]));
        // The check must work for users who may not read events.
        let events = invocation.list(&["events", "--namespace", invocation.namespace()?, &about]).unwrap_or_default();
        let latest = events.iter().max_by_key(|event| text(&event["lastTimestamp"]));
        if let Some(event) = latest.filter(|event| event["reason"] == "FailedCreate") {
            *problem = pod_failure::refusal(text(&event["message"]), text(&metadata["namespace"]));
        }
    }
    Ok(Step::of(text(&metadata["name"]), result))
}

fn preflight(invocation: &Invocation, nodes: &[Value], range: Option<Ipv4Net>) -> anyhow::Result<Vec<Step>> {
    let allowed =
        invocation.kubectl().args(["auth", "can-i", "create", "clusterrolebindings"]).output()?.status.success();
    let permissions = if allowed {
        Ok("sufficient to install Meshwork")
    } else {
        Err("you cannot create ClusterRoleBindings; ask a cluster administrator")
    };
    let services = invocation.list(&["services", "-A"])?;
    let (range, source) = match range {
        Some(range) => (range, "--ipam-range".to_owned()),
        None => predict_range(invocation, nodes, &services)?,
    };
    let pod_cidr = Step::of("pod CIDR", Ok::<_, String>(format!("{range} ({source})")));
    let mut steps = vec![Step::of("permissions", permissions), pod_cidr];
    steps.extend(nodes.iter().map(|node| Step::of(text(&node["metadata"]["name"]), check_prerequisites(node, range))));
    let taken = services.iter().find(|service| contains(range, &service["spec"]["clusterIP"]));
    steps.push(Step::of(
        "Services",
        match taken {
            None => Ok(format!("no cluster IP is in {range}")),
            Some(service) => Err(overlap(range, "cluster IP", text(&service["spec"]["clusterIP"]))),
        },
    ));
    Ok(steps)
}

/// The IPv4 range that an installation without settings would choose, and its source.
fn predict_range(invocation: &Invocation, nodes: &[Value], services: &[Value]) -> anyhow::Result<(Ipv4Net, String)> {
    let named = |kind: &str, name: &str| {
        invocation.list(&[kind, "-n", SYSTEM_NAMESPACE, &format!("--field-selector=metadata.name={name}")])
    };
    let mut networks = ClusterNetworks::default();
    nodes.iter().for_each(|node| networks.add_node(node));
    services.iter().for_each(|service| networks.add_service_range(text(&service["spec"]["clusterIP"])));
    for name in CONFIG_MAPS {
        named("configmaps", name)?.iter().for_each(|map| networks.add_config_map(map));
    }
    for name in nodes.iter().filter_map(controller_manager_pod) {
        named("pods", &name)?.iter().for_each(|pod| networks.add_controller_manager(pod));
    }
    let network = networks.choose();
    let ipv4 = network.ranges.iter().find_map(|range| if let IpNet::V4(range) = range { Some(*range) } else { None });
    Ok((ipv4.unwrap_or(DEFAULT_RANGE4), network.source))
}

/// Checks the prerequisites that a Node object reveals.
fn check_prerequisites(node: &Value, range: Ipv4Net) -> Result<String, String> {
    let (info, status) = (&node["status"]["nodeInfo"], &node["status"]);
    let [system, architecture, linux] =
        ["operatingSystem", "architecture", "kernelVersion"].map(|key| text(&info[key]));
    if system != "linux" {
        return Ok(format!("skipped: the node runs {system}"));
    }
    if !matches!(architecture, "amd64" | "arm64") {
        return Err(format!("unsupported architecture {architecture}; amd64 or arm64 is required"));
    }
    if version(linux).is_some_and(|version| version < MIN_KERNEL) {
        return Err(format!("Linux {linux} is too old; {}.{} or later is required", MIN_KERNEL.0, MIN_KERNEL.1));
    }
    let addresses = status["addresses"].as_array().into_iter().flatten();
    if let Some(inside) = addresses.map(|address| &address["address"]).find(|address| contains(range, address)) {
        return Err(overlap(range, "node address", text(inside)));
    }
    if condition(node, "Ready").is_some_and(|ready| ready["status"] == "True") {
        return Err("a CNI plugin is already installed; keep it with the Helm value cni.enabled=false, replace it with `kubectl meshwork migrate`, or remove it and its file in /etc/cni/net.d".to_owned());
    }
    Ok(format!("Linux {linux}, {architecture}, no CNI plugin yet"))
}

/// Checks that all pods of a DaemonSet are ready and up to date.
pub(super) fn rolled_out(set: &Value) -> Result<String, String> {
    let is_seen = set["status"]["observedGeneration"].as_u64() >= set["metadata"]["generation"].as_u64();
    let [wanted, ready, new] = ["desiredNumberScheduled", "numberReady", "updatedNumberScheduled"]
        .map(|key| set["status"][key].as_u64().unwrap_or_default());
    if is_seen && ready >= wanted && new >= wanted && wanted > 0 {
        Ok(format!("ready on {wanted} nodes"))
    } else {
        let namespace = text(&set["metadata"]["namespace"]);
        Err(format!(
            "ready on {ready} of {wanted} nodes, up to date on {new}: see `kubectl get pods -n {namespace} -o wide`"
        ))
    }
}

fn check_schedulable(node: &Value) -> Result<String, String> {
    if node["spec"]["unschedulable"] == true {
        return Ok("cordoned".to_owned());
    }
    let lacks_network = condition(node, "NetworkUnavailable").filter(|network| network["status"] == "True");
    let wrong = lacks_network.or_else(|| condition(node, "Ready").filter(|ready| ready["status"] != "True"));
    let is_full = node["metadata"]["labels"]["meshwork/full-node"].is_string();
    let note =
        if is_full { "; without room for a second meshwork pod, so a rollout restarts meshd in place" } else { "" };
    wrong.map_or_else(|| Ok(format!("schedulable{note}")), |condition| Err(text(&condition["message"]).to_owned()))
}

/// Runs `meshctl check install` on a node. Returns the failed checks, or the path check if all passed.
fn check_node(invocation: &Invocation, pod: &NodePod) -> Vec<Step> {
    let output = invocation.in_pod(pod, &["check", "install", "-o", "json"]).output();
    let result = output.map_err(|error| error.to_string()).and_then(|output| {
        let stderr = || String::from_utf8_lossy(&output.stderr).trim().to_owned();
        serde_json::from_slice::<Installation>(&output.stdout).map_err(|_| stderr())
    });
    let steps = match result {
        Err(error) => return vec![Step::wrong(pod.node.clone(), error)],
        Ok(result) => result.steps,
    };
    let wrong: Vec<Step> = steps.iter().filter(|step| !step.good).cloned().collect();
    let shown = if wrong.is_empty() { steps.into_iter().filter(|step| step.what == "paths").collect() } else { wrong };
    shown.into_iter().map(|step| Step { what: format!("{}, {}", pod.node, step.what), ..step }).collect()
}

fn condition<'a>(node: &'a Value, kind: &str) -> Option<&'a Value> {
    node["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == kind)
}

fn contains(range: Ipv4Net, address: &Value) -> bool {
    matches!(text(address).parse(), Ok(IpAddr::V4(address)) if range.contains(&address))
}

fn overlap(range: Ipv4Net, subject: &str, address: &str) -> String {
    format!("{subject} {address} is in the pod CIDR {range}; choose another range with MESHD_IPAM_RANGE")
}

/// `6.1.0-13-amd64` is 6.1.
fn version(linux: &str) -> Option<(u32, u32)> {
    let mut numbers = linux.split(|character: char| !character.is_ascii_digit()).map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(linux: &str, address: &str, ready: &str) -> Value {
        json!({ "status": {
            "nodeInfo": { "operatingSystem": "linux", "architecture": "amd64", "kernelVersion": linux },
            "addresses": [{ "address": address }, { "address": "n1" }],
            "conditions": [{ "type": "Ready", "status": ready, "message": "cni plugin not initialized" }],
        } })
    }

    #[test]
    fn unmet_prerequisites_are_explained() {
        let range = DEFAULT_RANGE4;
        assert!(check_prerequisites(&node("6.1.0-13-amd64", "192.0.2.1", "False"), range).is_ok());
        for (node, reason) in [
            (node("5.10.0", "192.0.2.1", "False"), "5.14"),
            (node("6.1.0", "10.40.0.1", "False"), "10.32.0.0/12"),
            (node("6.1.0", "192.0.2.1", "True"), "/etc/cni/net.d"),
        ] {
            assert!(check_prerequisites(&node, range).unwrap_err().contains(reason), "{reason}");
        }
    }

    #[test]
    fn only_ready_daemons_are_queried() {
        let pod = |name: &str, component: &str, ready: &str| {
            json!({
                "metadata": { "name": name, "labels": { "app.kubernetes.io/component": component } },
                "spec": { "nodeName": "n1" },
                "status": { "phase": "Running", "conditions": [{ "type": "Ready", "status": ready }] },
            })
        };
        let pods = [pod("a", "policy", "True"), pod("b", "node", "False"), pod("c", "node", "True")];
        let names: Vec<_> = ready_daemons(&pods).into_iter().map(|pod| pod.pod).collect();
        assert_eq!(names, ["c"]);
    }

    #[test]
    fn a_node_without_a_network_fails() {
        assert!(check_schedulable(&node("6.1.0", "192.0.2.1", "True")).is_ok());
        assert_eq!(check_schedulable(&node("6.1.0", "192.0.2.1", "False")).unwrap_err(), "cni plugin not initialized");
    }

    #[test]
    fn a_rollout_needs_all_pods_ready_and_updated() {
        let set = |ready, new| json!({ "status": { "desiredNumberScheduled": 3, "numberReady": ready, "updatedNumberScheduled": new } });
        assert!(rolled_out(&set(3, 3)).is_ok());
        let mut old = set(3, 3);
        (old["metadata"]["generation"], old["status"]["observedGeneration"]) = (json!(2), json!(1));
        assert!(rolled_out(&old).is_err(), "the new generation has not been observed yet");
        assert!(rolled_out(&set(2, 3)).is_err() && rolled_out(&set(3, 1)).is_err() && rolled_out(&json!({})).is_err());
    }
}
