//! `kubectl meshwork report`: one archive with each node's report, the containers' logs and the pods' state.
//!
//! Pods are listed as a table and never described, because their specifications can hold secrets in variables and flags.

use std::time::Duration;

use anyhow::{anyhow, bail};
use serde_json::Value;

use super::discovery::SELECTOR;
use super::{Invocation, running};
use crate::cli::Global;
use crate::report::{self, Content, LOG_LINES, ReportArguments, Source, file_name};

/// Each node takes about five kubectl processes.
const CONCURRENT_NODES: usize = 4;

/// Time for kubectl to connect and to transfer a node's archive, beyond the node's own timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn run(invocation: &Invocation, global: &Global, arguments: &ReportArguments) -> anyhow::Result<()> {
    let mut pods = invocation.own_pods(SELECTOR)?;
    if let Some(node) = &invocation.node {
        pods.retain(|pod| node_of(pod) == node);
        if pods.is_empty() {
            bail!("no Meshwork pod was found on node {node}; omit --node to report on the whole cluster");
        }
    }
    pods.sort_by(|one, other| node_of(one).cmp(node_of(other)));
    let nodes: Vec<_> = pods.chunk_by(|one, other| node_of(one) == node_of(other)).collect();
    let batches = nodes.chunks(CONCURRENT_NODES).map(|nodes| {
        let reports = nodes.iter().map(|pods| node_report(invocation, global, arguments, pods));
        reports.chain(nodes.iter().copied().flatten().flat_map(|pod| logs(invocation, pod))).collect()
    });
    let subject = invocation.node.as_deref().unwrap_or("cluster");
    let batches = std::iter::once(cluster(invocation, invocation.namespace()?)).chain(batches);
    report::write(global, arguments, subject, batches, global.timeout() + TRANSFER_TIMEOUT)
}

fn node_of(pod: &Value) -> &str {
    pod["spec"]["nodeName"].as_str().unwrap_or("unscheduled")
}

fn cluster(invocation: &Invocation, namespace: &str) -> Vec<Source> {
    let commands: [(&str, &[&str]); 4] = [
        ("version", &["version"]),
        ("nodes", &["get", "nodes", "-o", "wide"]),
        ("daemonsets", &["get", "daemonsets", "--namespace", namespace, "-l", SELECTOR, "-o", "wide"]),
        ("pods", &["get", "pods", "--namespace", namespace, "-l", SELECTOR, "-o", "wide"]),
    ];
    Vec::from(commands.map(|(name, arguments)| {
        let mut kubectl = invocation.kubectl();
        kubectl.args(arguments);
        Source::command(format!("kubernetes/{name}.txt"), Content::Text, kubectl)
    }))
}

/// `pods` are those of one node.
fn node_report(invocation: &Invocation, global: &Global, arguments: &ReportArguments, pods: &[Value]) -> Source {
    let name = format!("nodes/{}/report.tar.gz", file_name(node_of(&pods[0])));
    let daemons = pods.iter().filter(|pod| pod["metadata"]["labels"]["app.kubernetes.io/component"] == "node");
    let Some(pod) = running(daemons).pop() else {
        return Source::new(name, "kubectl exec", |_| Err(anyhow!("no meshd pod is running; see kubernetes/pods.txt")));
    };
    let mut remote = vec!["report".to_owned(), "-".to_owned(), format!("--timeout={}", global.timeout().as_secs())];
    remote.extend(arguments.meshd_metrics.map(|address| format!("--meshd-metrics={address}")));
    remote.extend(arguments.npc_metrics.map(|address| format!("--npc-metrics={address}")));
    Source::command(name, Content::Archive, invocation.in_pod(&pod, &remote))
}

/// The log of each container and, if it has restarted, of its previous run.
fn logs(invocation: &Invocation, pod: &Value) -> Vec<Source> {
    let [namespace, name] = ["namespace", "name"].map(|key| pod["metadata"][key].as_str().unwrap_or_default());
    let statuses = ["initContainerStatuses", "containerStatuses"].map(|key| pod["status"][key].as_array());
    let mut sources = Vec::new();
    for status in statuses.into_iter().flatten().flatten() {
        let container = status["name"].as_str().unwrap_or_default();
        let stem = format!("nodes/{}/{}/{}", file_name(node_of(pod)), file_name(name), file_name(container));
        let mut add = |file: String, flags: &[&str]| {
            let mut kubectl = invocation.kubectl();
            kubectl.args(["logs", "--namespace", namespace, name, "--container", container, "--tail", LOG_LINES]);
            kubectl.args(flags);
            sources.push(Source::command(file, Content::Text, kubectl));
        };
        add(format!("{stem}.log"), &[]);
        if status["restartCount"].as_u64() > Some(0) {
            add(format!("{stem}.previous.log"), &["--previous"]);
        }
    }
    sources
}
