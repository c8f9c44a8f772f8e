//! Meshes that `meshctl trust` has locked.

mod administration;
mod edge;
mod stolen;

use meshwork_api::trust::TrustReport;
use meshwork_lab::Host;

use crate::support::wait_until;

#[track_caller]
fn run(host: &Host, line: &str) -> String {
    host.meshctl(&Vec::from_iter(line.split(' '))).unwrap()
}

#[track_caller]
fn refuses(host: &Host, line: &str, reason: &str) {
    let error = host.meshctl(&Vec::from_iter(line.split(' '))).unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

/// Waits for text in a command's output, whatever its exit code.
#[track_caller]
fn shows(host: &Host, line: &str, text: &str) {
    wait_until(&format!("{text:?} in `{line}` on {}", host.number()), || {
        let output = host.namespace().output(host.meshctl_line(&Vec::from_iter(line.split(' ')))).unwrap();
        String::from_utf8_lossy(&output.stdout).contains(text)
    });
}

fn report(host: &Host) -> TrustReport {
    host.get("/v1/trust").unwrap()
}

fn lock(administrator: &Host) {
    run(administrator, "trust enable");
    run(administrator, "trust enforce");
}

/// Makes a node ignore its certificate, as a thief's software would.
fn steal(host: &Host) {
    run(host, "trust reset --force");
}
