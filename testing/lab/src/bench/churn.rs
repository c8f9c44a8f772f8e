//! `meshlab churn`: CNI ADD and DEL latency under continuous pod churn.
//!
//! The load is open-loop: attachments are due at a fixed rate and taken by a pool of workers. Each worker has its own
//! namespace and each attachment its own sandbox ID. Latency covers the plugin process from start to exit.

use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::model::Leases;

use crate::bench::percentiles::{Milliseconds, summary};
use crate::error::{Error, Result};
use crate::host::Host;
use crate::host::cni::{Cni, Sandbox};
use crate::interrupt;
use crate::lab::Lab;
use crate::net::namespace::Namespace;
use crate::net::topology::LabName;
use crate::say;
use crate::table;

const NAME: &str = "churn";

/// Enough workers that a slow call does not delay the next, but few enough for two cores.
const WORKERS: u16 = 4;

/// A container runtime that invokes the plugin.
pub trait Runtime: Sync {
    /// Attaches a sandbox.
    ///
    /// # Errors
    /// If the plugin fails.
    fn attach(&self, sandbox: &Sandbox) -> Result<()>;

    /// Detaches a sandbox.
    ///
    /// # Errors
    /// If the plugin fails.
    fn detach(&self, sandbox: &Sandbox) -> Result<()>;
}

impl Runtime for Cni {
    fn attach(&self, sandbox: &Sandbox) -> Result<()> {
        self.add(sandbox).map(drop)
    }

    fn detach(&self, sandbox: &Sandbox) -> Result<()> {
        self.delete(sandbox)
    }
}

/// Timings of one attach and detach cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Cycle {
    /// Delay from the scheduled to the actual start.
    late: Duration,
    add: Duration,
    delete: Duration,
}

/// Attaches and detaches `rate` pods per second in a new lab, and prints the latencies.
///
/// # Errors
/// If the lab or a CNI call fails, or a lease or link leaks.
pub fn run(rate: u32, seconds: u32) -> Result<()> {
    interrupt::end_lab_on_signal(&LabName::new(NAME)?)?;
    let lab = Lab::build(NAME)?.hosts(1).up()?;
    say!("\n{}", on(lab.host(1), rate, seconds)?);
    lab.down()
}

/// Runs the benchmark on an existing host and returns the latency table.
///
/// # Errors
/// If a CNI call fails, or a lease or link leaks.
pub fn on(host: &Host, rate: u32, seconds: u32) -> Result<String> {
    by(&host.cni(), host, rate, seconds)
}

/// Like [`on`], with a custom runtime.
///
/// # Errors
/// If a CNI call fails, or a lease or link leaks.
pub fn by(runtime: &impl Runtime, host: &Host, rate: u32, seconds: u32) -> Result<String> {
    say!("{rate} ADD and DEL per second for {seconds} s, {WORKERS} workers");
    let before = resource_counts(host)?;
    let schedule = Schedule { start: Instant::now(), rate, count: rate * seconds, taken: AtomicU32::new(0) };
    let (plan, workers) = (&schedule, 1..=WORKERS);
    let cycles = thread::scope(|scope| {
        let workers: Vec<_> = workers.map(|number| scope.spawn(move || work((runtime, host), number, plan))).collect();
        let joined =
            workers.into_iter().map(|worker| worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        joined.collect::<Result<Vec<_>>>()
    })?;
    let cycles: Vec<Cycle> = cycles.into_iter().flatten().collect();
    let after = resource_counts(host)?;
    if before != after {
        let message = format!("the lease and link counts changed from {before:?} to {after:?}");
        return Err(Error::Unproven(message));
    }
    Ok(render(&cycles, schedule.start.elapsed()))
}

/// The attachment schedule shared by the workers.
struct Schedule {
    start: Instant,
    rate: u32,
    count: u32,
    taken: AtomicU32,
}

impl Schedule {
    /// The next attachment and when it is due.
    fn take(&self) -> Option<(u32, Instant)> {
        let number = self.taken.fetch_add(1, Ordering::Relaxed);
        let due = self.start + Duration::from_secs(1) * number / self.rate;
        (number < self.count).then_some((number, due))
    }
}

fn work((runtime, host): (&impl Runtime, &Host), worker: u16, schedule: &Schedule) -> Result<Vec<Cycle>> {
    let sandbox = host.sandbox(&format!("w{worker}"));
    let name = sandbox.netns.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Namespace::create(name)?;
    let mut cycles = Vec::new();
    while let Some((number, due)) = schedule.take() {
        interrupt::check()?;
        thread::sleep(due.saturating_duration_since(Instant::now()));
        cycles.push(cycle(runtime, &Sandbox { id: format!("churn-{number}"), ..sandbox.clone() }, due)?);
    }
    Ok(cycles)
}

fn cycle(runtime: &impl Runtime, sandbox: &Sandbox, due: Instant) -> Result<Cycle> {
    let begun = Instant::now();
    runtime.attach(sandbox)?;
    let added = Instant::now();
    runtime.detach(sandbox)?;
    Ok(Cycle { late: begun - due, add: added - begun, delete: added.elapsed() })
}

/// Counts leases and pod links.
fn resource_counts(host: &Host) -> Result<(usize, usize)> {
    let leases: Leases = host.get("/v1/pods")?;
    let links = host.exec(["ip", "-o", "link", "show", "type", "veth"])?;
    let links = links.lines().filter(|line| line.contains(": mw")).count();
    Ok((leases.leases.len(), links))
}

fn render(cycles: &[Cycle], took: Duration) -> String {
    let row = |name: &str, of: fn(&Cycle) -> Duration| {
        let [median, p99, longest] =
            summary(cycles.iter().map(of).collect()).map(|time| Milliseconds(time).to_string());
        [name.to_owned(), median, p99, longest]
    };
    let rows =
        [row("ADD", |cycle| cycle.add), row("DEL", |cycle| cycle.delete), row("start delay", |cycle| cycle.late)];
    let rate = cycles.len() as f64 / took.as_secs_f64();
    format!(
        "{}\n{} attachments, {rate:.1} per second\n",
        table::render(["ms", "p50", "p99", "max"], &rows),
        cycles.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attachments_are_scheduled_at_a_constant_rate() {
        let start = Instant::now();
        let schedule = Schedule { start, rate: 4, count: 3, taken: AtomicU32::new(0) };
        let due: Vec<_> = std::iter::from_fn(|| schedule.take()).map(|(_, due)| (due - start).as_millis()).collect();
        assert_eq!(due, [0, 250, 500]);
    }
}
