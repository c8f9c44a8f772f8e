//! A lab host as a freshly installed machine, on which commands run exactly as the documentation gives them.
//!
//! It has its own host name, processes, `/etc`, `/run` and `/var/lib`, and the binaries in `PATH`. A stand-in for `systemctl`
//! runs the daemon. The daemon's socket, state and log are those of the [`Host`], which can therefore query it and attach pods.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::host::Host;
use crate::lab::cleanup;
use crate::net::namespace::{Running, combined_output};

/// In the host's directory. It names the process that holds the machine's namespaces.
const PID_FILE: &str = "machine.pid";

/// Copying `/etc` takes a moment on a busy disk.
const BOOT_TIMEOUT: Duration = Duration::from_secs(60);

/// `$1` is the host's directory, `$2` that of the binaries and `$3` the host name. Nothing is written outside `$1`.
const BOOT: &str = r#"set -e
ROOT=$1/machine
mkdir -p "$ROOT" && mkdir -p -m 700 "$1/state"
mount -t tmpfs -o mode=0755 none "$ROOT"
# Concurrent labs add and remove entries of /etc/netns.
mkdir "$ROOT/etc"
find /etc -mindepth 1 -maxdepth 1 ! -name netns -exec cp -a -t "$ROOT/etc" {} +
rm -rf "$ROOT"/etc/{meshwork,resolv.conf,nsswitch.conf}
echo "hosts: files dns" >"$ROOT/etc/nsswitch.conf"
echo "nameserver 192.0.2.53" >"$ROOT/etc/resolv.conf"
mkdir -p "$ROOT"/{lib/meshwork,run/{bin,home,installed,meshwork,netns,systemd/system}}
mount --bind "$1" "$ROOT/run/meshwork"
mount --bind "$1/state" "$ROOT/lib/meshwork"
mount --bind "$2" "$ROOT/run/installed"
mount --rbind /run/netns "$ROOT/run/netns"
cat >"$ROOT/run/bin/systemctl" <<'END'
#!/bin/bash
is_running() { kill -0 "$(cat /run/daemon 2>/dev/null)" 2>/dev/null; }
[[ " $* " =~ \ meshwork(\.service)?\  ]] || { [ "$1" != is-active ]; exit; }
case $1 in
    is-active) is_running ;;
    enable | start)
        is_running && exit
        if [ -e /etc/meshwork/meshd.env ]; then set -a; . /etc/meshwork/meshd.env; fi
        setsid meshd --config /etc/meshwork/meshd.toml </dev/null >>/run/meshwork/log 2>&1 &
        echo $! >/run/daemon ;;
    disable | stop | kill)
        is_running || exit 0
        if [[ $* = *KILL* ]]; then kill -KILL "$(cat /run/daemon)"; else kill "$(cat /run/daemon)"; fi
        while is_running; do sleep 0.01; done ;;
    *) echo "the lab's systemctl supports only start, stop, kill, enable, disable and is-active" >&2; exit 1 ;;
esac
END
chmod +x "$ROOT/run/bin/systemctl"
mount -n --bind "$ROOT/etc" /etc
mount -n --rbind "$ROOT/lib" /var/lib
mount -n --rbind "$ROOT/run" /run
echo "$3" >/proc/sys/kernel/hostname
echo booted
# This shell is the machine's init process, and reaps the daemon.
while :; do sleep 86400 & wait; done
"#;

/// A running machine. Dropping the one from [`Host::boot`] ends all of its processes.
#[derive(Debug)]
pub struct Machine<'a> {
    host: &'a Host,
    pid: u32,
    init: Option<Running>,
}

impl Host {
    /// Starts the host as a machine that has no mesh secret and no configuration. Use it instead of [`Host::start`].
    ///
    /// # Errors
    /// If its namespaces cannot be set up.
    pub fn boot(&self) -> Result<Machine<'_>> {
        if self.secret().exists() {
            fs::remove_file(self.secret()).map_err(Error::io("remove the lab's secret"))?;
        }
        let binaries = self.binaries.meshctl.parent().unwrap_or(Path::new("/"));
        // Slave propagation shows the machine the pods that the lab creates later.
        let unshare = "unshare --mount --propagation slave --uts --pid --fork --kill-child --mount-proc bash -c";
        let words = unshare.split(' ').chain([BOOT, "boot"]).map(OsString::from);
        let line = words.chain([self.directory().into(), binaries.into(), self.number.to_string().into()]);
        let mut init = self.namespace.spawn(line, &self.directory().join("machine.log"))?;
        init.wait_for("booted\n", BOOT_TIMEOUT)?;
        fs::write(self.directory().join(PID_FILE), init.id().to_string()).map_err(Error::io("write a pid file"))?;
        Ok(Machine { host: self, pid: init.id(), init: Some(init) })
    }

    /// The machine that any process has booted on this host.
    #[must_use]
    pub fn machine(&self) -> Option<Machine<'_>> {
        let pid = cleanup::recorded_process(&self.directory(), PID_FILE, &self.lab)?;
        Some(Machine { host: self, pid, init: None })
    }
}

impl Machine<'_> {
    /// Builds a command that runs the program in its further arguments on the machine, in root's home directory.
    ///
    /// # Errors
    /// If the host's namespace cannot be opened.
    pub fn command(&self) -> Result<Command> {
        let mut command = self.host.namespace.command("nsenter")?;
        for (flag, file) in [("mount", "mnt"), ("uts", "uts"), ("pid", "pid_for_children")] {
            command.arg(format!("--{flag}=/proc/{}/ns/{file}", self.pid));
        }
        let path = std::env::var("PATH").unwrap_or_default();
        command.args(["env", "--chdir=/run/home", &format!("PATH=/run/installed:/run/bin:{path}:/usr/sbin:/sbin")]);
        Ok(command)
    }

    /// Runs a shell command, and returns its standard error and output.
    ///
    /// # Errors
    /// [`Error::Command`] if it fails.
    pub fn run(&self, script: &str) -> Result<String> {
        crate::interrupt::check()?;
        let ran = self.command()?.args(["bash", "-ec", script]).output().map_err(Error::io("run nsenter"))?;
        if ran.status.success() {
            return Ok(String::from_utf8_lossy(&[ran.stderr, ran.stdout].concat()).into_owned());
        }
        let (command, place) = (script.to_owned(), self.host.number.to_string());
        Err(Error::Command { command, place, status: ran.status, output: combined_output(&ran) })
    }

    /// Copies a file from this machine's home directory to another's.
    ///
    /// # Errors
    /// If it cannot be read or written.
    pub fn copy(&self, file: &str, to: &Machine<'_>) -> Result<()> {
        let path = |machine: &Machine<'_>| format!("/proc/{}/root/run/home/{file}", machine.pid);
        fs::copy(path(self), path(to)).map(drop).map_err(Error::io(format!("copy {file} to {}", to.host.number)))
    }

    /// Leaves the machine running until its lab is removed.
    pub fn leave_running(self) {
        std::mem::forget(self.init);
    }
}
