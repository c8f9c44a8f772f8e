//! Forms the demo's mesh with the commands of the README's host quick start.

use std::time::{Duration, Instant};

use crate::demo::report::{Check, Report};
use crate::error::Result;
use crate::host::machine::Machine;
use crate::lab::Lab;
use crate::say;

/// Target for one `meshctl join`, which includes the first datapath probe.
const JOIN_TARGET: Duration = Duration::from_secs(5);
/// Covers a timed-out attempt at another cloud's private address.
const FORM_TIMEOUT: Duration = Duration::from_secs(60);

const CREATE_TOKEN: &str = "meshctl token create > token";
const JOIN: &str = "meshctl join --token-file token";

pub(super) fn form_mesh(lab: &Lab, [first, second, site]: &[Machine<'_>; 3], report: &mut Report) -> Result<()> {
    report.step("Creating the mesh on h1, in the first cloud", || {
        type_in(first, "h1", "meshctl join")?;
        type_in(first, "h1", CREATE_TOKEN)
    })?;
    // An operator reads this address in the cloud's console.
    let public = lab.host(1).underlay()[0];
    let took = report.step("Joining h2 from the second cloud, with h1's public address beside the token", || {
        first.copy("token", second)?;
        type_in(second, "h2", &format!("{JOIN} {public}"))
    })?;
    report.add(Check::within("second cloud joins", took, JOIN_TARGET));
    let took = report.step("Joining h3 from the dial-out site; a new token has both public addresses", || {
        type_in(first, "h1", CREATE_TOKEN)?;
        type_in(first, "h1", "cut -d+ -f4- token")?;
        first.copy("token", site)?;
        type_in(site, "h3", JOIN)
    })?;
    report.add(Check::within("dial-out site joins", took, JOIN_TARGET));
    report.step("Waiting for paths between all hosts", || lab.wait_until_ready(FORM_TIMEOUT))
}

/// Runs a command, shows it with its output, and returns its duration.
fn type_in(machine: &Machine<'_>, name: &str, command: &str) -> Result<Duration> {
    say!("    {name}# {command}");
    let started = Instant::now();
    machine.run(command)?.lines().for_each(|line| say!("    {line}"));
    Ok(started.elapsed())
}
