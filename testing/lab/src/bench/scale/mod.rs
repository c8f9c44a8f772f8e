//! `meshlab scale`: convergence time, idle cost, join time and mass restart cost of many daemons on one machine.
//!
//! Use release builds. Measurements come from `/proc` and the logs. The API is used only for readiness, membership and
//! link counts.

pub mod join;
mod locked;
pub(crate) mod measure;

use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::model::{ConnectionState, PeerState, Status};

use crate::error::{Error, Result};
use crate::host::Host;
use crate::interrupt;
use crate::lab::Lab;
use crate::net::topology::LabName;
use crate::say;
use crate::wait::{Progress, eventually};
use measure::{Sample, max, mean};

/// Convergence timeout.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(180);
/// Links are stable after this long without a change. Surplus links are pruned one at a time.
const STABLE_PERIOD: Duration = Duration::from_secs(20);
/// Timeout for links to stabilise.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Concurrency and interval of status polling.
const CONCURRENT_POLLS: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(30);

/// Targets.
const FORMED_S: f64 = 30.0;
const IDLE_PERCENT: f64 = 0.3;
const IDLE_MEGABYTES: f64 = 30.0;
const RECONVERGED_S: f64 = 30.0;
/// Target for new links per restarted node, including inbound ones: twice the target degree.
const LINKS_PER_RESTART: f64 = 16.0;

/// Target for the ratio of the convergence time to the baseline's.
const SHARE_OF_BASELINE: f64 = 0.2;

/// Nodes that join the converged mesh.
const NEWCOMERS: u16 = 5;

/// A measurement of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[non_exhaustive]
pub enum Part {
    /// Time until all daemons are ready and see each other. Always measured.
    Convergence,
    /// CPU, memory and traffic of idle daemons.
    Idle,
    /// Time to a new node's first lease.
    Join,
    /// Recovery after half of the daemons restart.
    Restart,
}

/// What to measure.
#[derive(Debug, Default, clap::Args)]
pub struct Options {
    /// Also measure this meshd binary, and compare the convergence times.
    #[arg(long, value_name = "MESHD")]
    baseline: Option<PathBuf>,
    /// Run only these parts.
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    only: Vec<Part>,
    /// Wait this long after convergence, instead of until the links are stable.
    #[arg(long, value_name = "SECONDS")]
    settle: Option<u16>,
    /// Only compare the convergence of a locked mesh with that of an open one, in this many rounds.
    #[arg(long, value_name = "ROUNDS", num_args = 0..=1, default_missing_value = "4")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..), conflicts_with_all = ["baseline", "only", "settle"])]
    locked: Option<u8>,
}

impl Options {
    fn includes(&self, part: Part) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }
}

/// Runs the benchmark in a new lab and returns whether all targets were met.
///
/// # Errors
/// If the lab cannot be created, a daemon exits unexpectedly or the mesh does not converge.
pub fn run(name: &str, hosts: u16, keep: bool) -> Result<bool> {
    run_with(name, hosts, keep, &Options::default())
}

/// Like [`run`], with selected parts or a baseline. The baseline need not meet the targets.
///
/// # Errors
/// As [`run`], or if the baseline does not exist.
pub fn run_with(name: &str, hosts: u16, keep: bool, options: &Options) -> Result<bool> {
    interrupt::end_lab_on_signal(&LabName::new(name)?)?;
    if hosts < 2 {
        return Err(Error::Unproven("the benchmark needs at least 2 hosts".to_owned()));
    }
    if let Some(rounds) = options.locked {
        return locked::compare(name, hosts, keep, rounds);
    }
    let resolve = |path: &PathBuf| path.canonicalize().map_err(Error::io(format!("find {}", path.display())));
    let baseline = options.baseline.as_ref().map(resolve).transpose()?;
    let (seconds, met) = run_lab(name, hosts, keep, options, None)?;
    let Some(baseline) = baseline else { return Ok(met) };
    say!("baseline: {}", baseline.display());
    let (baseline_seconds, _) = run_lab(name, hosts, keep, options, Some(&baseline))?;
    Ok(verdict("convergence time against the baseline", seconds / baseline_seconds, "x", SHARE_OF_BASELINE) && met)
}

/// Returns the convergence time in seconds, and whether the targets were met.
fn run_lab(name: &str, hosts: u16, keep: bool, options: &Options, daemon: Option<&Path>) -> Result<(f64, bool)> {
    say!("{hosts} hosts; initial load average: {}", measure::load()?);
    let all = hosts.saturating_add(if options.includes(Part::Join) { NEWCOMERS } else { 0 });
    let mut builder = Lab::build(name)?.hosts(all);
    if let Some(daemon) = daemon {
        builder = (1..=all).fold(builder, |builder, number| builder.daemon(number, daemon));
    }
    in_lab(builder.without_daemons()?, keep, |lab| figures(lab, hosts, options))
}

/// Removes the lab after `work`, unless that fails and `keep` is set.
fn in_lab<T>(lab: Lab, keep: bool, work: impl FnOnce(&Lab) -> Result<T>) -> Result<T> {
    let outcome = work(&lab);
    if outcome.is_err() && keep {
        say!("the lab is still running; remove it with: meshlab down --name {}", lab.name());
        lab.leave_running();
        return outcome;
    }
    let figures = outcome?;
    lab.down()?;
    Ok(figures)
}

fn figures(lab: &Lab, hosts: u16, options: &Options) -> Result<(f64, bool)> {
    let (members, newcomers) = lab.hosts().split_at(usize::from(hosts));
    let seconds = forming(members)?;
    // Every daemon learns of every other, all on the same cores.
    let mut met = verdict("convergence", seconds, "s", FORMED_S * (f64::from(hosts) / 100.0).max(1.0).powi(2));
    let spent = samples(members)?;
    say!(
        "  cost per daemon: {:.2} s of CPU, {:.0} kB sent",
        mean(&spent, |sample| sample.cpu_s),
        mean(&spent, |sample| sample.sent_bytes / 1e3)
    );
    if options.only == [Part::Convergence] {
        return Ok((seconds, met));
    }
    match options.settle {
        Some(seconds) => pause(Duration::from_secs(seconds.into()))?,
        None => say!("stable after another {:.0} s", settling(members)?.as_secs_f64()),
    }
    say!("  {}", links(members)?);
    if options.includes(Part::Idle) {
        met &= idling(members)?;
    }
    if options.includes(Part::Join) {
        met &= join::time_joins(newcomers, members)?;
    }
    if options.includes(Part::Restart) {
        met &= restarting(lab)?;
    }
    Ok((seconds, met))
}

/// Starts all daemons and returns the seconds until each sees all others.
fn forming(hosts: &[Host]) -> Result<f64> {
    let begun = Instant::now();
    hosts.iter().try_for_each(Host::start)?;
    say!("{} daemons started after {:.1} s", hosts.len(), begun.elapsed().as_secs_f64());
    wait_for_convergence(hosts)?;
    Ok(begun.elapsed().as_secs_f64())
}

/// Returns the time until the logs show no more link changes.
fn settling(hosts: &[Host]) -> Result<Duration> {
    let (begun, mut seen, mut since) = (Instant::now(), usize::MAX, Instant::now());
    eventually(SETTLE_TIMEOUT, "stable links", || {
        interrupt::check()?;
        let made = hosts.iter().map(measure::link_events).sum::<Result<usize>>()?;
        if made != seen {
            (seen, since) = (made, Instant::now());
        }
        if since.elapsed() >= STABLE_PERIOD { Ok(Progress::Done(())) } else { later("links are still changing") }
    })?;
    Ok(since - begun)
}

fn idling(hosts: &[Host]) -> Result<bool> {
    let before = samples(hosts)?;
    pause(IDLE)?;
    let after = samples(hosts)?;
    let spent: Vec<Sample> = after.iter().zip(&before).map(|(after, before)| after.since(before)).collect();
    let percent = |sample: &Sample| 100.0 * sample.cpu_s / IDLE.as_secs_f64();
    let megabytes = |sample: &Sample| sample.resident_bytes / 1e6;
    let sent = |sample: &Sample| sample.sent_bytes / IDLE.as_secs_f64();
    say!("idle for {} s; load {}", IDLE.as_secs(), measure::load()?);
    let cpu = verdict("  CPU per daemon, mean", mean(&spent, percent), "% of a core", IDLE_PERCENT);
    say!("  CPU per daemon, max: {:.2} % of a core", max(&spent, percent));
    let memory = verdict("  memory per daemon, max", max(&after, megabytes), "MB", IDLE_MEGABYTES);
    say!("  traffic per host, mean: {:.0} B/s, max: {:.0} B/s", mean(&spent, sent), max(&spent, sent));
    Ok(cpu && memory)
}

/// Kills and restarts half of the daemons.
fn restarting(lab: &Lab) -> Result<bool> {
    let (restarted, others): (Vec<&Host>, Vec<&Host>) =
        lab.hosts().iter().partition(|host| host.number().get() % 2 == 0);
    let before = lab.hosts().iter().map(measure::established).sum::<Result<usize>>()?;
    if before == 0 {
        return Err(Error::Unproven("the logs show no established control link; has the message changed?".to_owned()));
    }
    let spent_before: Vec<Sample> = others.iter().map(|host| measure::sample(host)).collect::<Result<_>>()?;
    restarted.iter().try_for_each(|host| host.kill())?;
    let begun = Instant::now();
    restarted.iter().try_for_each(|host| host.start())?;
    wait_for_convergence(lab.hosts())?;
    let took = begun.elapsed().as_secs_f64();
    let made = lab.hosts().iter().map(measure::established).sum::<Result<usize>>()? - before;
    let spent: Vec<Sample> = others
        .iter()
        .zip(&spent_before)
        .map(|(host, before)| Ok(measure::sample(host)?.since(before)))
        .collect::<Result<_>>()?;
    say!("{} of {} restarted together; load {}", restarted.len(), lab.hosts().len(), measure::load()?);
    let whole = verdict("  reconvergence", took, "s", RECONVERGED_S);
    // Both ends log each link.
    let links_made = made as f64 / 2.0 / restarted.len() as f64;
    let bounded = verdict("  new links per restarted node", links_made, "", LINKS_PER_RESTART);
    say!(
        "  cost per remaining node: {:.2} s of CPU, {:.0} kB sent",
        mean(&spent, |sample| sample.cpu_s),
        mean(&spent, |sample| sample.sent_bytes / 1e3)
    );
    say!("  {}", links(lab.hosts())?);
    Ok(whole && bounded)
}

/// Polls each host until it sees all others.
fn wait_for_convergence(hosts: &[Host]) -> Result<()> {
    wait_for_each(hosts, |host| wait_until_it_sees(host, hosts.len() - 1))
}

/// Requests are concurrent because responses are slow under load, and infrequent because they add to it.
fn wait_for_each(hosts: &[Host], wait: impl Fn(&Host) -> Result<()> + Sync) -> Result<()> {
    let hosts = Mutex::new(hosts.iter());
    let next = || hosts.lock().unwrap_or_else(PoisonError::into_inner).next();
    let ask_on = || std::iter::from_fn(next).try_for_each(&wait);
    thread::scope(|scope| {
        let asking: Vec<_> = (0..CONCURRENT_POLLS).map(|_| scope.spawn(ask_on)).collect();
        asking.into_iter().try_for_each(|asked| asked.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

fn wait_until_it_sees(host: &Host, others: usize) -> Result<()> {
    eventually(CONVERGENCE_TIMEOUT, &format!("{} in a mesh of {}", host.number(), others + 1), || {
        host.check_daemon()?;
        let Ok(status) = host.get::<Status>("/v1/status") else { return later("no response") };
        let alive = status.peers.get(&PeerState::Alive).copied().unwrap_or_default();
        match (status.ready, alive > others) {
            (true, true) => Ok(Progress::Done(())),
            (false, _) => later(&status.reasons.join("; ")),
            (true, false) => later(&format!("it sees {} others", alive.saturating_sub(1))),
        }
    })
    .map_err(|error| with_log(error, host))
}

/// Sleeps unless interrupted.
fn pause(duration: Duration) -> Result<()> {
    let end = Instant::now() + duration;
    while let Some(remaining) = end.checked_duration_since(Instant::now()) {
        thread::sleep(remaining.min(POLL_INTERVAL));
        interrupt::check()?;
    }
    Ok(())
}

fn later(missing: &str) -> Result<Progress<()>> {
    thread::sleep(POLL_INTERVAL);
    Ok(Progress::Missing(missing.to_owned()))
}

fn with_log(error: Error, host: &Host) -> Error {
    let Error::TimedOut { what, deadline, missing } = error else { return error };
    Error::TimedOut { what, deadline, missing: format!("{missing}; last log lines:\n{}", host.log_tail()) }
}

fn links(hosts: &[Host]) -> Result<String> {
    let count = |host: &Host| -> Result<usize> {
        let status: Status = host.get("/v1/status")?;
        Ok(status.connections.get(&ConnectionState::Established).copied().unwrap_or_default())
    };
    let mut counts: Vec<usize> = hosts.iter().map(count).collect::<Result<_>>()?;
    counts.sort_unstable();
    let (min, max) = (counts.first().copied().unwrap_or_default(), counts.last().copied().unwrap_or_default());
    let mean = counts.iter().sum::<usize>() as f64 / counts.len().max(1) as f64;
    Ok(format!("links per node: {min} to {max}, mean {mean:.1}"))
}

fn samples(hosts: &[Host]) -> Result<Vec<Sample>> {
    hosts.iter().map(measure::sample).collect()
}

fn verdict(what: &str, value: f64, unit: &str, target: f64) -> bool {
    let met = value <= target;
    say!("{what}: {value:.2} {unit} (target {target} {unit}): {}", if met { "met" } else { "MISSED" });
    met
}
