//! `kubectl meshwork cluster offer`, `connect` and `disconnect`, which use one node of each cluster.

use anyhow::{Context, bail};
use meshwork_sys::subprocess::{self, Limits};
use serde_json::Value;

use super::{Invocation, NodePod, coredns, print_error};
use crate::connection::site::{CALL_TIMEOUT, Call, DnsChange, MAX_CALL_BYTES, Site};

/// Runs a command on the invocation's cluster and on those of `contexts`.
pub(super) fn run(
    invocation: &Invocation,
    contexts: &[String],
    command: impl FnOnce(&dyn Site, &[&dyn Site]) -> anyhow::Result<()>,
) -> anyhow::Result<bool> {
    let other = |context: &String| {
        // kubectl uses the last of several contexts.
        let cluster = [&invocation.cluster[..], &["--context".to_owned(), context.clone()]].concat();
        Cluster::find(Invocation { cluster, ..Invocation::default() })
    };
    let (local, others) =
        (Cluster::find(invocation.clone())?, contexts.iter().map(other).collect::<anyhow::Result<Vec<_>>>()?);
    let others = Vec::from_iter(others.iter().map(|cluster| cluster as &dyn Site));
    Ok(command(&local, &others).inspect_err(print_error).is_ok())
}

struct Cluster {
    label: String,
    invocation: Invocation,
    pod: NodePod,
}

impl Cluster {
    fn find(invocation: Invocation) -> anyhow::Result<Self> {
        let context = invocation.cluster.chunks_exact(2).rfind(|option| option[0] == "--context");
        let label = context.map_or("this cluster", |option| &option[1]).to_owned();
        let pod = invocation.any_pod().with_context(|| format!("cannot find Meshwork in {label}"))?;
        Ok(Self { label, invocation, pod })
    }
}

impl Site for Cluster {
    fn label(&self) -> String {
        self.label.clone()
    }

    fn send(&self, call: Call) -> anyhow::Result<Value> {
        let (mut kubectl, NodePod { namespace, pod, .. }) = (self.invocation.kubectl(), &self.pod);
        kubectl.args([
            "exec",
            "--stdin",
            "--namespace",
            namespace,
            pod,
            "--container",
            "meshd",
            "--",
            "/bin/meshctl",
            "cluster",
            "call",
        ]);
        let output =
            subprocess::run(&mut kubectl, &serde_json::to_vec(&call)?, Limits::new(2 * CALL_TIMEOUT, MAX_CALL_BYTES));
        let output = output.with_context(|| format!("cannot run `kubectl exec` in {}", self.label))?;
        let error = String::from_utf8_lossy(&output.stderr);
        match error.lines().next().unwrap_or_default().trim_start_matches("meshctl: ") {
            _ if output.status.success() => {
                serde_json::from_slice(&output.stdout).context("cannot parse the output of kubectl")
            }
            error if error.contains("unrecognized subcommand") => {
                bail!("the release in {} does not support connections; upgrade it", self.label)
            }
            error => bail!("{}: {error}", self.label),
        }
    }

    fn dns_change(&self, forwards: bool) -> anyhow::Result<Option<DnsChange<'_>>> {
        coredns::change(&self.invocation, self, forwards)
    }
}
