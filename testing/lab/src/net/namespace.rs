//! Network namespaces and the commands that run in them.
//!
//! A [`Namespace`] is a non-owning handle. [`crate::lab::cleanup`] removes the namespaces, so successful and failed
//! runs share one cleanup path.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use meshwork_sys::netlink::Netlink;
use meshwork_sys::netns::{self, NetNs};
use meshwork_sys::{process, sysctl};

use crate::error::{Error, Result};
use crate::interrupt;
use crate::wait::{Progress, eventually};

/// A network namespace of a lab.
#[derive(Debug, Clone)]
pub struct Namespace {
    name: String,
}

impl Namespace {
    /// Creates a namespace. Duplicate address detection is disabled because it delays IPv6 by a second.
    pub(crate) fn create(name: String) -> Result<Self> {
        netns::create(&name)?;
        let namespace = Self { name };
        // A new namespace inherits this from the machine.
        namespace.sysctl("net.ipv4.ip_forward", "0")?;
        for interfaces in ["all", "default"] {
            namespace.sysctl(&format!("net.ipv6.conf.{interfaces}.accept_dad"), "0")?;
        }
        Ok(namespace)
    }

    /// Returns a handle to an existing namespace.
    pub(crate) fn existing(name: String) -> Self {
        Self { name }
    }

    /// Name as `ip netns` shows it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the path of the namespace file.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        netns::path(&self.name)
    }

    /// Runs `work` on a thread in the namespace.
    ///
    /// # Errors
    /// If the namespace cannot be entered.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        Ok(self.open()?.run(work)?)
    }

    /// Sets a sysctl, such as `net.ipv4.ip_forward`.
    ///
    /// # Errors
    /// If the write fails.
    pub fn sysctl(&self, name: &str, value: &str) -> Result<()> {
        self.run(|| sysctl::write(name, value))??;
        Ok(())
    }

    /// Builds a command that runs in the namespace.
    ///
    /// # Errors
    /// If the namespace cannot be opened.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        let mut command = Command::new(program);
        process::in_netns(&mut command, &self.open()?)?;
        command.stdin(Stdio::null());
        // The machine's proxy is unreachable from a lab.
        for name in ["http_proxy", "https_proxy", "all_proxy", "no_proxy"] {
            command.env_remove(name).env_remove(name.to_ascii_uppercase());
        }
        Ok(command)
    }

    /// Runs a command and returns its output regardless of the exit status.
    ///
    /// # Errors
    /// If it cannot start, or [`Error::Interrupted`].
    pub fn output<A: AsRef<OsStr>>(&self, line: impl IntoIterator<Item = A>) -> Result<Output> {
        let command = self.line(line)?;
        output_of(command)
    }

    /// Runs a command and returns its stdout.
    ///
    /// # Errors
    /// [`Error::Command`] if it fails.
    pub fn exec<A: AsRef<OsStr>>(&self, line: impl IntoIterator<Item = A>) -> Result<String> {
        let command = self.line(line)?;
        let shown = shown(&command);
        let output = output_of(command)?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Err(Error::Command {
            command: shown,
            place: self.name.clone(),
            status: output.status,
            output: combined_output(&output),
        })
    }

    /// Returns the tokens of the installed policy rules, without counters. They are sorted because nft's listing order
    /// varies.
    ///
    /// # Errors
    /// If the table does not exist.
    pub fn policy_rules(&self) -> Result<Vec<String>> {
        let listed = self.exec(["nft", "--stateless", "list", "table", "inet", "meshwork-npc"])?;
        let words = listed.split(|letter: char| letter.is_whitespace() || ",{}".contains(letter));
        let mut words: Vec<String> = words.map(str::to_owned).collect();
        words.sort();
        Ok(words)
    }

    /// Reads an IPv4 UDP counter from `/proc/net/snmp` (RFC 4113).
    ///
    /// # Errors
    /// If there is no such counter.
    pub fn udp_counter(&self, name: &str) -> Result<u64> {
        let counters = self.exec(["cat", "/proc/net/snmp"])?;
        let mut lines = counters.lines().filter_map(|line| line.strip_prefix("Udp:"));
        let (names, values) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
        let mut named = names.split_whitespace().zip(values.split_whitespace());
        let found = named.find(|(known, _)| *known == name).and_then(|(_, value)| value.parse().ok());
        found.ok_or_else(|| Error::Unproven(format!("/proc/net/snmp has no UDP counter {name}")))
    }

    /// Runs a command until the result is dropped, with its output in `log`.
    ///
    /// # Errors
    /// If it cannot start.
    pub fn spawn<A: AsRef<OsStr>>(&self, line: impl IntoIterator<Item = A>, log: &Path) -> Result<Running> {
        Running::start(self.line(line)?, log)
    }

    fn line<A: AsRef<OsStr>>(&self, line: impl IntoIterator<Item = A>) -> Result<Command> {
        let mut words = line.into_iter();
        let program = words.next().ok_or_else(|| Error::Unproven("no command was given".into()))?;
        let mut command = self.command(program)?;
        command.args(words);
        Ok(command)
    }

    /// A netlink socket of the namespace.
    pub(crate) fn netlink(&self) -> Result<Netlink> {
        Ok(Netlink::connect_in(&self.open()?)?)
    }

    pub(crate) fn open(&self) -> Result<NetNs> {
        Ok(NetNs::open(self.path())?)
    }
}

/// A background process, killed on drop.
#[derive(Debug)]
pub struct Running {
    child: Child,
    log: PathBuf,
}

impl Running {
    pub(crate) fn start(mut command: Command, log: &Path) -> Result<Self> {
        let file = File::create(log).map_err(Error::io(format!("create {}", log.display())))?;
        let again = file.try_clone().map_err(Error::io(format!("share {}", log.display())))?;
        let shown = shown(&command);
        let child = command.stdout(file).stderr(again).spawn().map_err(Error::io(format!("start `{shown}`")))?;
        Ok(Self { child, log: log.to_path_buf() })
    }

    /// Process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the output so far.
    #[must_use]
    pub fn printed(&self) -> String {
        std::fs::read(&self.log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Waits until the output contains `words`.
    ///
    /// # Errors
    /// If the process exits first, or on timeout.
    pub fn wait_for(&mut self, words: &str, deadline: Duration) -> Result<()> {
        eventually(deadline, &format!("{words:?} in {}", self.log.display()), || {
            let printed = self.printed();
            if printed.contains(words) {
                return Ok(Progress::Done(()));
            }
            match self.child.try_wait().map_err(Error::io("wait for a process"))? {
                Some(status) => Err(Error::Unproven(format!("a process exited early with {status}: {printed}"))),
                None => Ok(Progress::Missing(printed)),
            }
        })
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// On timeout.
    pub fn wait_for_end(&mut self, deadline: Duration) -> Result<std::process::ExitStatus> {
        eventually(deadline, &format!("exit of the process that logs to {}", self.log.display()), || {
            let ended = self.child.try_wait().map_err(Error::io("wait for a process"))?;
            Ok(ended.map_or_else(|| Progress::Missing("still running".into()), Progress::Done))
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn output_of(mut command: Command) -> Result<Output> {
    interrupt::check()?;
    let shown = shown(&command);
    let output = command.output().map_err(Error::io(format!("run `{shown}`")))?;
    interrupt::check()?;
    Ok(output)
}

fn shown(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
}

/// Joins a command's stderr and stdout.
pub(crate) fn combined_output(output: &Output) -> String {
    let said = [&output.stderr, &output.stdout].map(|bytes| String::from_utf8_lossy(bytes).trim().to_owned());
    said.iter().filter(|text| !text.is_empty()).cloned().collect::<Vec<_>>().join("; ")
}
