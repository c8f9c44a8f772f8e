//! Fault injection: runs a seeded fault schedule, repairs the faults and checks that the mesh recovers.

pub mod kills;
mod recovery;
mod runner;
mod schedule;
pub mod soak;

use std::env;
use std::time::Duration;

pub use crate::compat::faults::*;
pub use runner::Faults;
pub use schedule::{Action, Fault, schedule};

use crate::error::{Error, Result};
use crate::interrupt;
use crate::lab::Lab;
use crate::net::topology::LabName;
use crate::say;

/// Environment variable that sets the seed.
const SEED_VARIABLE: &str = "MESHWORK_SEED";
/// Recovery timeout after all faults are repaired. QUIC detects a lost link after 10 s, a restarted node waits up to 5
/// s for a peer's ring, and the rest allows for debug builds under load.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);

/// Returns `MESHWORK_SEED`, or 1 if it is unset.
///
/// # Errors
/// If it is not a number.
pub fn seed() -> Result<u64> {
    let Ok(text) = env::var(SEED_VARIABLE) else { return Ok(1) };
    text.parse().map_err(|_| Error::Unproven(format!("{SEED_VARIABLE} must be a number, not {text:?}")))
}

/// Injects faults into a new lab for `duration`, repairs them and waits for recovery. On failure, prints the logs and,
/// with `keep`, leaves the lab running.
///
/// # Errors
/// If the lab cannot be created, a daemon exits unexpectedly or the mesh does not recover.
pub fn run(name: &str, hosts: u16, seed: u64, duration: Duration, keep: bool) -> Result<()> {
    interrupt::end_lab_on_signal(&LabName::new(name)?)?;
    say!("injecting faults for {} s on {hosts} hosts, {SEED_VARIABLE}={seed}", duration.as_secs());
    let lab = Lab::build(name)?.hosts(hosts).up()?;
    let outcome = inject(&lab, &schedule(seed, hosts, duration));
    interrupt::check()?;
    let summary =
        outcome.map(|took| format!("the mesh recovered {:.2} s after the faults were repaired", took.as_secs_f64()));
    lab.conclude(summary, keep)
}

fn inject(lab: &Lab, schedule: &[Fault]) -> Result<Duration> {
    let mut faults = Faults::new(lab);
    faults.carry_out(schedule)?;
    faults.repair()?;
    faults.wait_until_whole(RECOVERY_TIMEOUT)
}
