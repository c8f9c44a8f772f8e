//! `meshctl check install`: checks the prerequisites or, if the daemon is running, the node's membership.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use meshwork_api::check::Check;
use meshwork_api::client::{Client, ClientError};
use meshwork_api::health::ProbeReport;
use meshwork_api::install::{Installation, Step};
use meshwork_api::model::{PathsReport, PeerState, Peers, Status};
use meshwork_wire::PeerId;

use crate::cli::Global;
use crate::output::print;
use crate::progress::Progress;
use crate::resource::POLL_INTERVAL;
use crate::table;
use crate::units::age;

/// The daemon binary, looked up next to this one and then in `PATH`.
const DAEMON: &str = "meshd";

/// Longer than a round of the datapath probe in which every attempt fails.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// Checks this host. `flags` are passed to `meshd --check`.
pub(crate) fn check(global: &Global, client: &Client, flags: &[String]) -> anyhow::Result<bool> {
    report(global, POLL_INTERVAL, || match client.get::<Status>("/v1/status") {
        Ok(status) => {
            let probed = probe_steps(client, &status)?;
            check_running(client, &client.get("/v1/status")?, probed)
        }
        Err(ClientError::Unreachable { .. }) => preflight(flags, &[]),
        Err(error) => Err(error.into()),
    })
}

/// Runs `check` once or, with `--wait`, until a running installation passes. Prints the last result.
pub(crate) fn report(
    global: &Global,
    interval: Duration,
    check: impl Fn() -> anyhow::Result<Installation>,
) -> anyhow::Result<bool> {
    let deadline = Instant::now() + global.timeout();
    let progress = Progress::start("the checks to finish");
    loop {
        let result = check()?;
        if result.is_good() && result.installed || !global.wait || Instant::now() >= deadline {
            drop(progress);
            print(global.output, &result, table::installation)?;
            return Ok(result.is_good());
        }
        let failed = result.steps.iter().find(|step| !step.good);
        progress.update(failed.map_or("meshd to start".to_owned(), |step| format!("{}: {}", step.what, step.found)));
        thread::sleep(interval);
    }
}

/// The `MESHD_` variables of this process, which a daemon started by systemd would not inherit.
pub(crate) fn daemon_variables() -> Vec<OsString> {
    let names = env::vars_os().map(|(name, _)| name);
    names.filter(|name| name.to_string_lossy().starts_with("MESHD_")).collect()
}

/// Runs `meshd` to completion, with the variables in `without` unset.
pub(crate) fn run_daemon(flags: &[String], without: &[OsString]) -> anyhow::Result<Output> {
    let beside = env::current_exe().ok().map(|own| own.with_file_name(DAEMON)).filter(|path| path.exists());
    let daemon = beside.unwrap_or_else(|| PathBuf::from(DAEMON));
    let mut command = Command::new(&daemon);
    for variable in without {
        command.env_remove(variable);
    }
    let output = command.args(flags).output();
    output.with_context(|| format!("cannot run {}; install {DAEMON} next to meshctl or in PATH", daemon.display()))
}

/// Runs `meshd --check`, since the daemon knows its own prerequisites.
pub(crate) fn preflight(flags: &[String], without: &[OsString]) -> anyhow::Result<Installation> {
    let output = run_daemon(&[&["--check".to_owned()], flags].concat(), without)?;
    match serde_json::from_slice(&output.stdout) {
        Ok(result) => Ok(result),
        // With invalid settings, the daemon exits before it runs any check.
        Err(_) => bail!("{}", String::from_utf8_lossy(&output.stderr).trim()),
    }
}

/// The results of the datapath probe. Waits for the first round of a daemon that has just started.
pub(crate) fn probe_steps(client: &Client, status: &Status) -> Result<Vec<Step>, ClientError> {
    let deadline = Instant::now() + FIRST_PROBE_TIMEOUT;
    loop {
        let steps = match client.get::<ProbeReport>("/v1/health") {
            // Earlier releases have no probe.
            Err(ClientError::Api { status: 404, .. }) => return Ok(Vec::new()),
            report => report?.steps,
        };
        if !steps.is_empty() || !status.healthy || Instant::now() >= deadline {
            return Ok(steps);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn check_running(client: &Client, status: &Status, probed: Vec<Step>) -> anyhow::Result<Installation> {
    let mut steps = vec![Step::good("daemon", format!("{} (up {})", status.version, age(status.uptime_s)))];
    let other_reasons = status.reasons.iter().filter(|reason| probed.iter().all(|step| step.found != **reason));
    steps.extend(other_reasons.map(|reason| Step::wrong("health", reason)));
    if status.reasons.is_empty() {
        steps.push(Step::good("health", "no known problems"));
    }
    steps.extend(probed);
    let (peers, paths) = (client.get::<Peers>("/v1/peers")?, client.get::<PathsReport>("/v1/paths")?);
    steps.push(Step::of("paths", all_up(&peers, &paths)));
    let findings = client.get::<Check>("/v1/ipam/check")?.findings.len();
    steps.push(Step::of(
        "addresses",
        match findings {
            0 => Ok("leases and interfaces are consistent"),
            _ => Err(format!("inconsistencies found: {findings}; run `meshctl ipam check`")),
        },
    ));
    Ok(Installation::new(true, steps))
}

/// Checks that every live peer has a working path, or needs none.
fn all_up(peers: &Peers, PathsReport { paths, idle, .. }: &PathsReport) -> Result<String, String> {
    let others: Vec<_> = peers.peers.iter().filter(|peer| !peer.is_self && peer.state == PeerState::Alive).collect();
    let path_to = |peer: PeerId| paths.paths.iter().find(|path| path.peer == peer);
    let in_use: Vec<_> = others.iter().filter(|peer| !idle.contains(&peer.id)).collect();
    for peer in &in_use {
        match path_to(peer.id) {
            Some(path) if path.up => {}
            path => {
                let reason = path.map_or("no candidate path is known yet", |path| path.reason.as_str());
                return Err(format!("no path to {}: {reason}", peer.nickname));
            }
        }
    }
    Ok(if others.is_empty() {
        "no live peers".to_owned()
    } else if in_use.len() < others.len() {
        format!("packets reach {} of {} other nodes; the other paths are idle", in_use.len(), others.len())
    } else {
        format!("packets reach all other nodes ({})", others.len())
    })
}
