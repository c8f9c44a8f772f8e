//! `meshlab soak` checks the product's promises under random meshes, features and faults; see `docs/development/soak.md`.
//!
//! Each [plan](plan::Plan) runs in a process of its own, so that it has its own log and descriptor limit.

mod capture;
mod flows;
mod history;
mod inventory;
mod network;
mod node;
mod oracle;
mod plan;
mod run;
mod runtime;
mod schedule;
mod steps;
mod trust;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::history::lock;
use self::oracle::Outcome;
use self::plan::{Feature, Plan};
use crate::error::{Error, Result};
use crate::net::topology::LabName;
use crate::{Binaries, Running, cleanup, interrupt, say};

const PLAN_FILE: &str = "plan.json";
const OUTCOME_FILE: &str = "outcome.json";
/// The plan of a whole day has about 3 MiB.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// A larger mesh counts as several jobs, because probes time out on an overloaded machine.
const HOSTS_PER_JOB: usize = 3;
/// One fault often breaks many flows. A summary shows this many violations of each check.
const SHOWN_PER_CHECK: usize = 3;

/// The options of `meshlab soak`.
#[derive(Debug, clap::Args)]
#[non_exhaustive]
pub struct Options {
    /// Seed of the first schedule; the others count up from it.
    #[arg(long, env = "MESHWORK_SEED", default_value_t = 1)]
    seed: u64,
    /// Number of schedules.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    schedules: u64,
    /// Seconds in which the steps of each schedule begin.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(..=86_400))]
    seconds: u32,
    /// Schedules to run at once; each counts once for every three of its hosts.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=99))]
    jobs: u8,
    /// Runs to spend on shortening each schedule that fails.
    #[arg(long, value_name = "RUNS", default_value_t = 8)]
    shorten: u32,
    /// Seconds that the mesh may take to recover, and then to release its resources.
    #[arg(long, value_name = "SECONDS", default_value_t = 90)]
    recovery: u16,
    /// Run the plan in this file, and print its events.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["schedules", "seconds", "jobs", "shorten"])]
    plan: Option<PathBuf>,
    /// Leave the lab of a failed plan running.
    #[arg(long, requires = "plan")]
    keep: bool,
    /// Directory with meshd and mesh-npc of the last release, which some plans need.
    #[arg(long, env = "MESHWORK_EARLIER", value_name = "DIRECTORY")]
    earlier: Option<PathBuf>,
    /// Directory for plans, logs and reports.
    #[arg(long, value_name = "DIRECTORY", default_value = ".cache/soak")]
    results: PathBuf,
    /// Name of the lab, to which each job adds its number.
    #[arg(long, value_name = "LAB", default_value = "soak")]
    name: String,
}

/// Runs the schedules, and returns whether every promise held.
///
/// # Errors
/// If a plan is invalid or a lab cannot be created.
pub fn run(options: &Options) -> Result<bool> {
    interrupt::end_lab_on_signal(&LabName::new(&options.name)?)?;
    fs::create_dir_all(&options.results).map_err(Error::io(format!("create {}", options.results.display())))?;
    let Some(file) = &options.plan else { return run_seeds(options) };
    let plan: Plan = read(file)?;
    plan.check().map_err(|why| Error::Unproven(format!("cannot run {}: {why}", file.display())))?;
    require_release(options, &plan)?;
    say!("{plan}");
    let outcome = run::run(options, plan, &options.results)?;
    write(&options.results.join(OUTCOME_FILE), &outcome)?;
    outcome.violations.iter().for_each(|violation| say!("FAILED {violation}"));
    say!("{} violations in {}", outcome.violations.len(), list(&outcome.counts));
    Ok(outcome.violations.is_empty())
}

fn require_release(options: &Options, plan: &Plan) -> Result<()> {
    if plan.hosts.iter().any(|host| host.released) && !options.earlier.iter().any(|it| it.join("meshd").exists()) {
        let remedy = "use `make soak`, or name its directory with --earlier";
        return Err(Error::Unproven(format!("cannot run seed {}: it needs the last release; {remedy}", plan.seed)));
    }
    Ok(())
}

fn run_seeds(options: &Options) -> Result<bool> {
    let plans = (0..options.schedules).map(|index| Plan::generate(options.seed.wrapping_add(index), options.seconds));
    plans.clone().try_for_each(|plan| require_release(options, &plan))?;
    let (queue, outcomes) = (Mutex::new(plans), Mutex::new(Vec::new()));
    let (free_jobs, has_ended) = (Mutex::new(usize::from(options.jobs)), Condvar::new());
    let jobs_for = |plan: &Plan| (plan.hosts.len() / HOSTS_PER_JOB).min(options.jobs.into());
    let next = || {
        // The queue stays locked, so that small meshes do not overtake a large one.
        let mut queue = lock(&queue);
        let plan = queue.next()?;
        let free = has_ended.wait_while(lock(&free_jobs), |free| *free < jobs_for(&plan));
        *free.unwrap_or_else(PoisonError::into_inner) -= jobs_for(&plan);
        Some(plan)
    };
    let work = |job: u8| -> Result<()> {
        let lab = LabName::new(&format!("{}{job}", options.name))?;
        for plan in std::iter::from_fn(next) {
            let outcome = run_seed(options, &lab, &plan);
            *lock(&free_jobs) += jobs_for(&plan);
            has_ended.notify_one();
            lock(&outcomes).push((plan, outcome?));
        }
        Ok(())
    };
    thread::scope(|scope| {
        let jobs = Vec::from_iter((1..=options.jobs).map(|job| scope.spawn(move || work(job))));
        jobs.into_iter().try_for_each(|job| job.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    let (mut counts, mut pairs, mut failed) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
    for (plan, outcome) in lock(&outcomes).drain(..) {
        outcome.counts.into_iter().for_each(|(name, count)| *counts.entry(name).or_default() += count);
        pairs.extend(plan.feature_pairs());
        failed.extend(outcome.violations.first().map(|_| plan.seed));
    }
    let all_pairs = Feature::ALL.len() * (Feature::ALL.len() - 1) / 2;
    say!(
        "{} schedules with {}, and {} of {all_pairs} pairs of features",
        options.schedules,
        list(&counts),
        pairs.len()
    );
    if !failed.is_empty() {
        say!("FAILED seeds: {failed:?}");
    }
    Ok(failed.is_empty())
}

/// Runs a plan, and prints its result. A failure is shortened.
fn run_seed(options: &Options, lab: &LabName, plan: &Plan) -> Result<Outcome> {
    let directory = options.results.join(plan.seed.to_string());
    let outcome = run_child(options, lab, plan, &directory)?;
    let Some(first) = outcome.violations.first() else {
        say!("seed {} passed: {} hosts, {}", plan.seed, plan.hosts.len(), list(&outcome.counts));
        return Ok(outcome);
    };
    let mut summary = String::new();
    for check in BTreeSet::from_iter(outcome.violations.iter().map(|violation| violation.check)) {
        let violations = outcome.violations.iter().filter(|violation| violation.check == check);
        summary.extend(violations.take(SHOWN_PER_CHECK).map(|violation| format!("\n  {violation}")));
    }
    say!("seed {} FAILED; its events and the nodes' reports are in {}{summary}", plan.seed, directory.display());
    let (mut shortest, mut attempts) = (directory.clone(), 0);
    let steps = schedule::shorten(plan.steps.clone(), options.shorten, |steps| {
        attempts += 1;
        let place = directory.join(format!("shortened-{attempts}"));
        let again = run_child(options, lab, &Plan { steps: steps.to_vec(), ..plan.clone() }, &place)?;
        let fails = again.violations.iter().any(|violation| violation.check == first.check);
        if fails {
            shortest = place;
        }
        Ok::<_, Error>(fails)
    })?;
    let (Options { name, recovery, .. }, file) = (options, shortest.join(PLAN_FILE));
    let replay = format!("make soak SOAK=\"--plan {} --name {name} --recovery {recovery}\"", file.display());
    say!("the shortest failing plan of {}\n  replay it with: {replay}", Plan { steps, ..plan.clone() });
    Ok(outcome)
}

fn run_child(options: &Options, lab: &LabName, plan: &Plan, directory: &Path) -> Result<Outcome> {
    let (plan_file, outcome_file) = (directory.join(PLAN_FILE), directory.join(OUTCOME_FILE));
    fs::create_dir_all(directory).map_err(Error::io(format!("create {}", directory.display())))?;
    write(&plan_file, plan)?;
    // The child replaces this, so the result of an earlier run cannot pass for its own.
    write(&outcome_file, &None::<Outcome>)?;
    let mut command = Command::new(Binaries::find()?.meshlab);
    command.args(["soak", "--name", lab.as_str(), "--recovery", &options.recovery.to_string()]);
    command.arg("--plan").arg(plan_file).arg("--results").arg(directory);
    command.args(options.earlier.iter().flat_map(|earlier| [Path::new("--earlier"), earlier]));
    let mut child = Running::start(command, &directory.join("events.log"))?;
    let ended = child.wait_for_end(Duration::from_secs(3600 + 2 * u64::from(options.seconds)));
    let log = child.printed();
    drop(child);
    cleanup::clear(lab)?;
    ended?;
    Ok(read::<Option<Outcome>>(&outcome_file)?.unwrap_or_else(|| {
        let what = format!("the run ended without a result: {}", log.lines().last().unwrap_or_default());
        Outcome { violations: vec![oracle::Check::Recovery.at(0.0, what)], ..Outcome::default() }
    }))
}

fn list(counts: &BTreeMap<String, usize>) -> String {
    Vec::from_iter(counts.iter().map(|(name, count)| format!("{count} {name}"))).join(", ")
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let text = File::open(path).and_then(|file| io::read_to_string(file.take(MAX_FILE_BYTES)));
    let value = text.and_then(|text| Ok(serde_json::from_str(text.trim_start_matches('\u{feff}'))?));
    value.map_err(Error::io(format!("read {}", path.display())))
}

fn write(path: &Path, value: &impl Serialize) -> Result<()> {
    let written = serde_json::to_vec_pretty(value).map_err(Into::into).and_then(|text| fs::write(path, text));
    written.map_err(Error::io(format!("write {}", path.display())))
}
