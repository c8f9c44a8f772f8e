//! `kubectl meshwork flows`: runs `meshctl flows` in one pod, whose daemon reads the other nodes.

use std::process::Stdio;

use super::terminal::relay;
use super::{Invocation, NodePod};
use crate::flows::FlowsArguments;
use crate::output::to_stdout;

pub(super) fn run(invocation: &Invocation, arguments: &FlowsArguments) -> anyhow::Result<bool> {
    let NodePod { namespace, pod, .. } = invocation.any_pod()?;
    let reads_all = invocation.node.is_none() && !arguments.selects_nodes();
    let mut kubectl = invocation.kubectl();
    kubectl.args([
        "exec",
        "--stdin",
        &format!("--namespace={namespace}"),
        &pod,
        "--container",
        "meshd",
        "--",
        "/bin/meshctl",
    ]);
    kubectl.args(&invocation.arguments).args(reads_all.then_some("--all")).arg("--until-eof");
    // The pipe closes when this process ends. Without that, an interrupted --follow would keep every node collecting.
    relay(kubectl.stdin(Stdio::piped()), to_stdout)
}
