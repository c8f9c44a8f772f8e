//! `kubectl meshwork ui`: serves the page on this machine, with snapshots from one node's pod.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use meshwork_sys::subprocess::{self, Limits};

use super::{Invocation, NodePod};
use crate::cli::Global;
use crate::ui::{self, Cache, MAX_SNAPSHOT_BYTES, UiArguments};

/// Each snapshot is a `kubectl exec`, which the API server proxies and may record in its audit log.
const CACHE_LIFETIME: Duration = Duration::from_secs(5);

pub(super) fn run(invocation: &Invocation, global: &Global, arguments: &UiArguments) -> anyhow::Result<()> {
    let first = invocation.any_pod()?;
    let invocation = Invocation { node: Some(first.node.clone()), ..invocation.clone() };
    let snapshot = source(invocation.clone(), Some(first), ["ui", "--snapshot"], global.timeout());
    let service_map = source(invocation, None, ["flows", "--service-map"], global.timeout());
    ui::serve(global, arguments, Cache::new(CACHE_LIFETIME, snapshot)?, Cache::lazy(CACHE_LIFETIME, service_map))
}

/// Runs `command` in the node's pod on each call.
fn source(
    invocation: Invocation,
    mut working: Option<NodePod>,
    command: [&'static str; 2],
    timeout: Duration,
) -> impl FnMut() -> anyhow::Result<String> {
    move || {
        // After a failure the pod is looked up again, because an upgrade replaces it.
        let pod = working.take().map_or_else(|| invocation.any_pod(), Ok)?;
        let printed = output(invocation.in_pod(&pod, &command), timeout)
            .with_context(|| format!("cannot read node {}", pod.node))?;
        working = Some(pod);
        Ok(printed)
    }
}

fn output(mut kubectl: Command, timeout: Duration) -> anyhow::Result<String> {
    let output =
        subprocess::run(&mut kubectl, b"", Limits::new(timeout, MAX_SNAPSHOT_BYTES)).context("cannot run kubectl")?;
    ensure!(output.status.success(), subprocess::failure(&output));
    Ok(String::from_utf8(output.stdout)?)
}
