//! `kubectl meshwork flows`: runs `meshctl flows` in one pod, whose daemon reads the other nodes.

use std::process::Stdio;

use anyhow::Context as _;

use super::{Invocation, NodePod};
use crate::flows::FlowsArguments;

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
    let mut child = kubectl.stdin(Stdio::piped()).spawn().context("cannot run kubectl")?;
    // The pipe closes when this process ends. Without that, an interrupted --follow would keep every node collecting.
    let _pipe = child.stdin.take();
    Ok(child.wait().context("cannot run kubectl")?.success())
}
