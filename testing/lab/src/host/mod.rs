//! A lab host: a namespace linked to the fabric, a directory, and a daemon that can be stopped, killed or paused
//! independently of its pods.
//!
//! The daemon is a child process in its own process group, so Ctrl-C reaches only the lab, and a lab can outlive the
//! process that created it.

pub(crate) mod binaries;
pub mod cni;
mod connection;
mod external;
pub(crate) mod machine;
pub(crate) mod pod;
pub mod process;
mod reboot;
pub(crate) mod shell;
pub(crate) mod snapshot;
pub(crate) mod takeover;
pub(crate) mod volume;

use std::ffi::{OsStr, OsString};
use std::fs::{self, OpenOptions};
use std::net::IpAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use meshwork_api::client::Client;
use meshwork_identity::{KeyId, Secret};
use meshwork_sys::process::Signal;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};
use crate::host::binaries::Binaries;
use crate::host::cni::Cni;
use crate::host::pod::Pod;
use crate::lab::cleanup::{self, PID_FILE};
use crate::net::fabric::Fabric;
use crate::net::namespace::{Namespace, Running};
use crate::net::topology::{HostNumber, LabName};
use crate::net::{cloud, nat};
use crate::wait::{Progress, eventually};

/// A graceful shutdown notifies peers and closes the database.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Lines of a log that are shown when something fails.
const TAIL: usize = 25;

/// How a host's daemon is started.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    pub(crate) flags: Vec<OsString>,
    pub(crate) environment: Vec<(OsString, OsString)>,
}

/// One host of a lab.
#[derive(Debug)]
pub struct Host {
    lab: LabName,
    number: HostNumber,
    namespace: Namespace,
    binaries: Binaries,
    settings: Settings,
    daemon: Mutex<Option<Child>>,
}

impl Host {
    pub(crate) fn new(lab: &LabName, number: HostNumber, binaries: Binaries, settings: Settings) -> Self {
        let namespace = Namespace::existing(lab.host(number));
        Self { lab: lab.clone(), number, namespace, binaries, settings, daemon: Mutex::new(None) }
    }

    /// Returns the host number, which displays as `h1`.
    #[must_use]
    pub fn number(&self) -> HostNumber {
        self.number
    }

    /// Its namespace.
    #[must_use]
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Returns the host's underlay addresses. Behind NAT, these are the gateway's.
    #[must_use]
    pub fn underlay(&self) -> [IpAddr; 2] {
        [self.number.address4().into(), self.number.address6().into()]
    }

    /// Returns the namespace attached to the fabric: the NAT gateway, or else the host.
    pub(crate) fn outermost(&self) -> Namespace {
        self.nat_gateway().unwrap_or_else(|| self.namespace.clone())
    }

    /// Returns the host's NAT gateway, if any.
    #[must_use]
    pub fn nat_gateway(&self) -> Option<Namespace> {
        let names = [self.lab.nat(self.number), self.lab.cloud(self.number)];
        names.into_iter().map(Namespace::existing).find(|gateway| gateway.path().exists())
    }

    /// Returns the host's gateway if that does 1:1 NAT.
    pub(crate) fn cloud_gateway(&self) -> Option<Namespace> {
        self.nat_gateway().filter(|gateway| gateway.name() == self.lab.cloud(self.number))
    }

    /// Returns the directory with the host's files.
    #[must_use]
    pub fn directory(&self) -> PathBuf {
        self.lab.directory().join(self.number.to_string())
    }

    /// State directory of the daemon.
    #[must_use]
    pub fn state(&self) -> PathBuf {
        self.directory().join("state")
    }

    /// Control socket of the daemon.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.directory().join("meshd.sock")
    }

    /// File with the mesh secret.
    #[must_use]
    pub fn secret(&self) -> PathBuf {
        self.directory().join("secret")
    }

    /// Returns the key ID of the primary secret.
    ///
    /// # Errors
    /// If the secret cannot be read.
    pub fn key_id(&self) -> Result<KeyId> {
        let path = self.secret();
        let text = fs::read_to_string(&path).map_err(Error::io(format!("read {}", path.display())))?;
        let secret = Secret::parse_hex(text.trim()).map_err(|error| Error::Unproven(error.to_string()))?;
        Ok(secret.key_id())
    }

    /// Returns the path of the daemon's log, which spans restarts.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.directory().join("log")
    }

    /// The last lines of the log.
    #[must_use]
    pub fn log_tail(&self) -> String {
        let log = fs::read(self.log()).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<_> = log.lines().collect();
        lines.get(lines.len().saturating_sub(TAIL)..).unwrap_or_default().join("\n")
    }

    /// The daemon's command line, program first.
    #[must_use]
    pub fn daemon_line(&self) -> Vec<OsString> {
        let flags: [(&str, OsString); 5] = [
            ("--nickname", self.number.to_string().into()),
            ("--state-dir", self.state().into()),
            ("--socket", self.socket().into()),
            ("--secret-file", self.secret().into()),
            ("--log", "info".into()),
        ];
        let flags = flags.into_iter().flat_map(|(flag, value)| [flag.into(), value]);
        std::iter::once(self.binaries.meshd.clone().into()).chain(flags).chain(self.settings.flags.clone()).collect()
    }

    /// Starts the daemon without waiting; see [`crate::Lab::wait_until_ready`].
    ///
    /// # Errors
    /// If it is already running or cannot start.
    pub fn start(&self) -> Result<()> {
        self.start_with(&[])
    }

    /// Starts the daemon with extra flags that apply only to this process.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_with(&self, more: &[&str]) -> Result<()> {
        if self.daemon().is_some() {
            return Err(Error::Unproven(format!("meshd is already running on {}", self.number)));
        }
        self.replace_daemon(Some(self.spawn_daemon(more)?));
        Ok(())
    }

    /// Replaces the tracked daemon process and returns the previous one.
    pub(crate) fn replace_daemon(&self, daemon: Option<Child>) -> Option<Child> {
        std::mem::replace(&mut *self.daemon(), daemon)
    }

    pub(crate) fn spawn_daemon(&self, more: &[&str]) -> Result<Child> {
        let log = OpenOptions::new().create(true).append(true).open(self.log());
        let log = log.map_err(Error::io(format!("open {}", self.log().display())))?;
        let again = log.try_clone().map_err(Error::io("share the daemon's log"))?;
        let line = self.daemon_line();
        let mut command = self.namespace.command(&self.binaries.meshd)?;
        command.args(line.iter().skip(1)).args(more).envs(self.settings.environment.iter().cloned());
        let child = command.stdout(log).stderr(again).process_group(0).spawn().map_err(Error::io("start meshd"))?;
        self.note_daemon(&child)?;
        Ok(child)
    }

    /// Writes the PID file used for cleanup.
    pub(crate) fn note_daemon(&self, daemon: &Child) -> Result<()> {
        fs::write(self.directory().join(PID_FILE), daemon.id().to_string()).map_err(Error::io("write a pid file"))
    }

    /// Process id of the daemon, while it is this lab's child.
    #[must_use]
    pub fn daemon_id(&self) -> Option<u32> {
        self.daemon().as_ref().map(Child::id)
    }

    /// Sends SIGKILL to the daemon and waits for it to exit.
    ///
    /// # Errors
    /// [`Error::NoDaemon`].
    pub fn kill(&self) -> Result<()> {
        self.signal(Signal::Kill)?;
        self.wait_for_exit(STOP_TIMEOUT).map(|_| ())
    }

    /// Sends SIGTERM to the daemon and returns its exit status.
    ///
    /// # Errors
    /// [`Error::NoDaemon`], or on timeout.
    pub fn stop(&self) -> Result<ExitStatus> {
        self.signal(Signal::Term)?;
        self.wait_for_exit(STOP_TIMEOUT)
    }

    /// Stops and starts the daemon.
    ///
    /// # Errors
    /// As [`Self::stop`] and [`Self::start`].
    pub fn restart(&self) -> Result<()> {
        self.stop()?;
        self.start()
    }

    /// Pauses the daemon with SIGSTOP.
    ///
    /// # Errors
    /// [`Error::NoDaemon`].
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::Stop)
    }

    /// Resumes a paused daemon.
    ///
    /// # Errors
    /// [`Error::NoDaemon`].
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::Continue)
    }

    /// Sends the daemon a signal.
    ///
    /// # Errors
    /// [`Error::NoDaemon`].
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.daemon_id().ok_or_else(|| self.no_daemon())?;
        Ok(meshwork_sys::process::signal(pid, signal)?)
    }

    /// Waits for the daemon to exit.
    ///
    /// # Errors
    /// [`Error::NoDaemon`], or on timeout.
    pub fn wait_for_exit(&self, deadline: Duration) -> Result<ExitStatus> {
        eventually(deadline, &format!("meshd on {} to exit", self.number), || {
            let mut daemon = self.daemon();
            let child = daemon.as_mut().ok_or_else(|| self.no_daemon())?;
            let Some(status) = child.try_wait().map_err(Error::io("wait for meshd"))? else {
                return Ok(Progress::Missing("still running".into()));
            };
            *daemon = None;
            Ok(Progress::Done(status))
        })
    }

    /// Fails if the daemon exited unexpectedly.
    pub(crate) fn check_daemon(&self) -> Result<()> {
        let mut daemon = self.daemon();
        let Some(child) = daemon.as_mut() else { return Ok(()) };
        match child.try_wait().map_err(Error::io("wait for meshd"))? {
            None => Ok(()),
            Some(status) => {
                *daemon = None;
                Err(Error::DaemonEnded { host: self.number.to_string(), status, log: self.log_tail() })
            }
        }
    }

    /// A client of the daemon's control API.
    #[must_use]
    pub fn api(&self) -> Client {
        Client::new(self.socket())
    }

    /// Sends a GET request to the daemon's API.
    ///
    /// # Errors
    /// [`Error::Api`].
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.api().get(path).map_err(|source| Error::Api { host: self.number.to_string(), source })
    }

    /// Runs `meshctl` against the daemon and returns its stdout.
    ///
    /// # Errors
    /// If the command fails.
    pub fn meshctl(&self, words: &[&str]) -> Result<String> {
        self.namespace.exec(self.meshctl_line(words))
    }

    /// Command line of `meshctl` against this daemon.
    #[must_use]
    pub fn meshctl_line(&self, words: &[&str]) -> Vec<OsString> {
        let start = [self.binaries.meshctl.clone().into(), "--socket".into(), self.socket().into()];
        start.into_iter().chain(words.iter().map(OsString::from)).collect()
    }

    /// Runs a command on the host and returns its stdout.
    ///
    /// # Errors
    /// If the command fails.
    pub fn exec<A: AsRef<OsStr>>(&self, line: impl IntoIterator<Item = A>) -> Result<String> {
        self.namespace.exec(line)
    }

    /// Runs the policy controller until the result is dropped. `flags` select the policy source.
    ///
    /// # Errors
    /// If it cannot start.
    pub fn start_policy_controller(&self, flags: &[&str]) -> Result<Running> {
        self.namespace.spawn(self.policy_controller_line(flags), &self.directory().join("mesh-npc.log"))
    }

    fn policy_controller_line(&self, flags: &[&str]) -> Vec<OsString> {
        // A variable, because release 0.1.0 would reject the flag.
        let state = format!("MESH_NPC_STATE_DIR={}", self.state().display());
        let start = [
            "env".into(),
            state.into(),
            self.binaries.mesh_npc.clone().into(),
            "--socket".into(),
            self.socket().into(),
        ];
        start.into_iter().chain(flags.iter().map(OsString::from)).collect()
    }

    /// Removes all network policy state from this host.
    ///
    /// # Errors
    /// If the purge fails.
    pub fn purge_policies(&self) -> Result<()> {
        self.namespace.exec(self.policy_controller_line(&["--purge"])).map(drop)
    }

    /// The CNI plugin on this host.
    #[must_use]
    pub fn cni(&self) -> Cni {
        Cni { host: self.namespace.clone(), plugin: self.binaries.mesh_cni.clone(), socket: self.socket(), args: None }
    }

    /// Creates and attaches a pod.
    ///
    /// # Errors
    /// If the plugin fails.
    pub fn pod(&self, name: &str) -> Result<Pod> {
        Pod::attach(&self.lab, self.number, name, self.cni())
    }

    /// The sandbox that a pod of this name has or would have.
    #[must_use]
    pub fn sandbox(&self, pod: &str) -> cni::Sandbox {
        pod::sandbox(&self.lab, self.number, pod)
    }

    /// Names of the pods that have a namespace on this host.
    ///
    /// # Errors
    /// If namespaces cannot be listed.
    pub fn pod_names(&self) -> Result<Vec<String>> {
        let prefix = format!("{}-", self.namespace.name());
        let names = cleanup::namespaces(&self.lab)?;
        Ok(names.iter().filter_map(|name| name.strip_prefix(&prefix).map(str::to_owned)).collect())
    }

    /// Namespace of a pod of this host.
    ///
    /// # Errors
    /// If there is no such pod.
    pub fn pod_namespace(&self, pod: &str) -> Result<Namespace> {
        if self.pod_names()?.iter().any(|name| name == pod) {
            return Ok(Namespace::existing(self.lab.pod(self.number, pod)));
        }
        Err(Error::NoSuchHost { lab: self.lab.to_string(), host: format!("{}/{pod}", self.number) })
    }

    /// Connects the host to the fabric, through its NAT gateway if it has one.
    pub(crate) fn attach(&self, fabric: &Fabric) -> Result<()> {
        match self.nat_gateway() {
            None => fabric.attach(self.number, &self.namespace),
            Some(nat_gateway) => {
                fabric.attach(self.number, &nat_gateway)?;
                self.attach_to(&nat_gateway)
            }
        }
    }

    fn attach_to(&self, nat_gateway: &Namespace) -> Result<()> {
        let subnet = if self.cloud_gateway().is_some() { cloud::subnet(self.number) } else { nat::HOME };
        nat::attach(nat_gateway, &self.namespace, subnet)
    }

    /// Creates the host's directory and writes the mesh secret.
    pub(crate) fn prepare(&self, secret: &str) -> Result<()> {
        let directory = self.directory();
        fs::create_dir_all(&directory).map_err(Error::io(format!("create {}", directory.display())))?;
        write_secret(&self.secret(), secret)
    }

    /// Kills the daemon during teardown.
    pub(crate) fn end(&self) {
        if let Some(mut child) = self.daemon().take() {
            // The child may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Detaches the daemon so that it outlives this process.
    pub(crate) fn release(&self) {
        self.daemon().take();
    }

    pub(crate) fn no_daemon(&self) -> Error {
        Error::NoDaemon { host: self.number.to_string(), log: self.log_tail() }
    }

    fn daemon(&self) -> MutexGuard<'_, Option<Child>> {
        // A panic cannot leave the option inconsistent.
        self.daemon.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Writes a secret with mode 0600.
pub(crate) fn write_secret(path: &Path, secret: &str) -> Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| writeln!(file, "{secret}"));
    written.map_err(Error::io(format!("write {}", path.display())))
}
