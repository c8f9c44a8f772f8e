//! `meshctl secret rotate` and `meshctl secret status`. The daemons carry out a rotation; these commands only start and watch it.

use std::thread;
use std::time::Instant;

use clap::Args;
use meshwork_api::client::Client;
use meshwork_api::model::PeerName;
use meshwork_api::rotation::{
    Rotation, RotationOptions, RotationPhase, RotationReport, RotationRequest, RotationStarted,
};

use crate::cli::Global;
use crate::output::print;
use crate::progress::Progress;
use crate::resource::POLL_INTERVAL;
use crate::units::{count, sanitize};

/// Names per line.
const MAX_NAMED: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct RotateArguments {
    /// Proceed although nodes of an older or unknown release may be cut off
    #[arg(long)]
    pub(crate) force: bool,
}

pub(crate) fn rotate(global: &Global, client: &Client, arguments: &RotateArguments) -> anyhow::Result<bool> {
    let request = RotationRequest { revoke: Vec::new(), force: arguments.force };
    finish(global, client, &start(client, &request.into())?)
}

/// Waits for the rotation. It does not wait for older releases, so they are named again below its report.
pub(crate) fn finish(global: &Global, client: &Client, started: &RotationStarted) -> anyhow::Result<bool> {
    let is_complete = status(global, client, true);
    if !started.too_old.is_empty() {
        eprintln!(
            "meshctl: warning: the release on {} is older or unknown, so the rotation may have cut them off; upgrade and start \
             them, and give a new token to those that do not reconnect",
            names(&started.too_old)
        );
    }
    is_complete
}

pub(crate) fn start(client: &Client, options: &RotationOptions) -> anyhow::Result<RotationStarted> {
    let report: RotationReport = client.post("/v1/secret/rotate", options)?;
    let own = (report.replaces_mesh_secret == Some(true)).then(|| "the mesh secret".to_owned());
    let clusters =
        report.replaces_cluster_secrets.iter().map(|name| format!("the secret of cluster {}", sanitize(name)));
    if let Some(secrets) = own.into_iter().chain(clusters).reduce(|list, secret| format!("{list}, {secret}")) {
        eprintln!("meshctl: replacing {secrets}");
    }
    eprintln!("meshctl: the rotation has begun, and continues if this command is interrupted");
    Ok(report.started)
}

/// Prints the state of the rotation. With `wait`, returns whether it completed in time.
pub(crate) fn status(global: &Global, client: &Client, wait: bool) -> anyhow::Result<bool> {
    let deadline = Instant::now() + global.wait_timeout();
    let progress = Progress::start("the rotation");
    let rotation = loop {
        match client.get::<Rotation>("/v1/secret") {
            result if !wait || Instant::now() >= deadline => break result?,
            Ok(rotation) if is_complete(&rotation) => break rotation,
            Ok(rotation) => progress.update(format!("the rotation: {}", summary(&rotation))),
            Err(error) => progress.update(format!("the rotation: {error}")),
        }
        thread::sleep(POLL_INTERVAL);
    };
    drop(progress);
    print(global.output, &rotation, |rotation, _| describe(rotation))?;
    Ok(!wait || is_complete(&rotation))
}

fn is_complete(rotation: &Rotation) -> bool {
    rotation.phase == RotationPhase::Complete && rotation.pending.is_empty()
}

fn summary(rotation: &Rotation) -> String {
    let step = match rotation.phase {
        _ if is_complete(rotation) => return "complete".to_owned(),
        RotationPhase::Distributing => "distributing the new secret",
        RotationPhase::Switching => "switching to the new secret",
        RotationPhase::Complete => "dropping the old secret",
    };
    match &rotation.pending[..] {
        [] => step.to_owned(),
        pending => format!("{step}; {} not done: {}", count(pending.len(), "peer"), names(pending)),
    }
}

fn describe(rotation: &Rotation) -> String {
    let mut lines = vec![
        format!(
            "Secret:   {}, shared by {}",
            rotation.key_id,
            count(rotation.members - rotation.offline.len(), "node")
        ),
        format!("Rotation: {}", summary(rotation)),
    ];
    if !rotation.offline.is_empty() {
        lines.push(format!("Offline:  {} (will catch up on return, unless too old)", names(&rotation.offline)));
    }
    if !rotation.revoked.is_empty() {
        lines.push(format!("Revoked:  {}", names(&rotation.revoked)));
    }
    let outdated = |file| format!("Outdated: {file} cannot be written; meshd uses the copy in its state directory");
    lines.extend(rotation.outdated_files.iter().map(outdated));
    lines.iter().map(|line| sanitize(line) + "\n").collect()
}

pub(crate) fn names(peers: &[PeerName]) -> String {
    let name = |peer: &PeerName| if peer.nickname.is_empty() { peer.id.short() } else { sanitize(&peer.nickname) };
    let rest = (peers.len() > MAX_NAMED).then(|| format!("{} more", peers.len() - MAX_NAMED));
    peers.iter().take(MAX_NAMED).map(name).chain(rest).collect::<Vec<_>>().join(", ")
}
