//! `meshlab stop` and `meshlab start`.

use std::fs::{self, File};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meshwork_api::model::VersionInfo;
use meshwork_lab::topology::HostNumber;
use meshwork_lab::{Error, Host, Lab, Progress, eventually, say};
use meshwork_sys::process::{self, Signal};

const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn stop(lab: &str, host: &str) -> Result<()> {
    let lab = Lab::open(lab)?;
    let host = lab.host_named(host)?;
    let name = host.number();
    if let Some(machine) = host.machine() {
        machine.run("systemctl stop meshwork")?;
        say!("stopped meshd on {name}");
        return Ok(());
    }
    let pid = running(host).with_context(|| format!("meshd is not running on {name}; run `meshlab start {name}`"))?;
    process::signal(pid, Signal::Term)?;
    // A process loses its command line before it closes its files.
    let is_locked = || File::open(host.state().join("lock")).is_ok_and(|lock| lock.try_lock().is_err());
    eventually(TIMEOUT, &format!("meshd on {name} to exit"), || {
        Ok(if running(host).is_some() || is_locked() { Progress::Missing(host.log_tail()) } else { Progress::Done(()) })
    })?;
    say!("stopped meshd on {name}");
    Ok(())
}

pub(crate) fn start(lab: &str, host: &str) -> Result<()> {
    let lab = Lab::open(lab)?;
    let host = lab.host_named(host)?;
    let name = host.number();
    ensure!(running(host).is_none(), "meshd is already running on {name}; run `meshlab stop {name}` first");
    // The flags that `meshlab up` passes.
    let first = HostNumber::FIRST.address4().to_string();
    match host.machine() {
        Some(machine) => drop(machine.run("systemctl start meshwork")?),
        None => {
            host.start_with(&if name == HostNumber::FIRST { ["--ipam-init", "seed"] } else { ["--peer", &first] })?;
        }
    }
    eventually(TIMEOUT, &format!("meshd on {name} to answer"), || {
        if let Ok(status) = host.wait_for_exit(Duration::ZERO) {
            return Err(Error::DaemonEnded { host: name.to_string(), status, log: host.log_tail() });
        }
        let version = host.get::<VersionInfo>("/v1/version");
        Ok(version.map_or_else(|error| Progress::Missing(error.to_string()), |_| Progress::Done(())))
    })?;
    say!("started meshd on {name}");
    Ok(())
}

/// The daemon's PID. Its command line is checked because PIDs are reused.
fn running(host: &Host) -> Option<u32> {
    let pid = fs::read_to_string(host.directory().join("pid")).ok()?.trim().parse().ok()?;
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
    line.split('\0').any(|word| host.state().as_os_str() == word).then_some(pid)
}
