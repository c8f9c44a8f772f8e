//! `meshlab join`: time to a new node's first lease in a large mesh.
//!
//! The range is small, so no node has spare blocks to transfer in advance.

use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::model::Status;

use super::{measure, verdict, wait_for_convergence};
use crate::bench::leases::{lease, sandbox};
use crate::bench::percentiles::summary;
use crate::error::Result;
use crate::host::Host;
use crate::interrupt;
use crate::lab::Lab;
use crate::net::topology::LabName;
use crate::say;
use crate::wait::{Progress, eventually};

const NAME: &str = "join";

/// 2,048 addresses: about 20 for each of 100 nodes, each of which wants 16 free.
const RANGE: &str = "10.32.0.0/21";

/// Pods per existing node. With the node addresses, they use a quarter of the range.
const PODS: u32 = 4;

/// The mesh is idle when the average daemon uses less than this share of a core over this period.
const IDLE_SHARE: f64 = 0.01;
const IDLE_PERIOD: Duration = Duration::from_secs(2);

/// Timeout for the mesh to become idle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Daemon startup timeout.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Target, in seconds.
const TARGET_S: f64 = 1.0;

/// Adds `joining` nodes in turn to a mesh of `hosts`, and times each one's first lease from when its API responds.
/// Returns whether the target was met.
///
/// # Errors
/// If the lab or a lease fails.
pub fn run(hosts: u16, joining: u16) -> Result<bool> {
    interrupt::end_lab_on_signal(&LabName::new(NAME)?)?;
    let all = hosts + joining;
    let builder = (1..=all)
        .fold(Lab::build(NAME)?.hosts(all), |builder, number| builder.environment(number, "MESHD_IPAM_RANGE", RANGE));
    let lab = builder.without_daemons()?;
    let (members, newcomers) = lab.hosts().split_at(usize::from(hosts));
    members.iter().try_for_each(Host::start)?;
    wait_for_convergence(members)?;
    wait_until_idle(members)?;
    members.iter().try_for_each(fill)?;
    let status: Status = members[0].get("/v1/status")?;
    say!("{hosts} nodes with {PODS} pods each in {RANGE}; IPAM status of h1: {}", status.ipam.reason);
    say!("load average: {}", measure::load()?);
    let met = time_joins(newcomers, members)?;
    lab.down()?;
    Ok(met)
}

/// Starts the newcomers in turn and returns whether every first lease met the target.
pub(super) fn time_joins(newcomers: &[Host], members: &[Host]) -> Result<bool> {
    let waited = newcomers.iter().map(|newcomer| join(newcomer, members)).collect::<Result<Vec<Duration>>>()?;
    let [median, .., longest] = summary(waited).map(|time| time.as_secs_f64());
    let met = verdict("longest time to a new node's first lease", longest, "s", TARGET_S);
    say!("  median of {}: {median:.2} s", newcomers.len());
    Ok(met)
}

fn fill(host: &Host) -> Result<()> {
    interrupt::check()?;
    (0..PODS).try_for_each(|number| lease(host, &host.namespace().path(), &sandbox("held", number)).map(drop))
}

/// Waits until the daemons are idle, so that CPU contention does not distort the result.
fn wait_until_idle(members: &[Host]) -> Result<()> {
    let spent = || members.iter().map(|host| Ok(measure::sample(host)?.cpu_s)).sum::<Result<f64>>();
    let mut before = spent()?;
    eventually(SETTLE_TIMEOUT, "the daemons to become idle", || {
        thread::sleep(IDLE_PERIOD);
        let now = spent()?;
        let share = (now - std::mem::replace(&mut before, now)) / IDLE_PERIOD.as_secs_f64();
        Ok(if share < IDLE_SHARE * members.len() as f64 {
            Progress::Done(())
        } else {
            Progress::Missing(format!("they use {share:.1} cores"))
        })
    })
}

/// Joins an idle mesh and times the first lease.
fn join(host: &Host, members: &[Host]) -> Result<Duration> {
    wait_until_idle(members)?;
    host.start()?;
    eventually(START_TIMEOUT, "the daemon's API", || {
        host.check_daemon()?;
        let answer = host.get::<Status>("/v1/status");
        Ok(answer.map_or_else(|error| Progress::Missing(error.to_string()), |_| Progress::Done(())))
    })?;
    let begun = Instant::now();
    lease(host, &host.namespace().path(), &sandbox("first", 1))?;
    Ok(begun.elapsed())
}
