//! A lab's fabric, hosts and lifetime.
//!
//! Dropping a [`Lab`] removes everything in it, even on panic, unless [`Lab::leave_running`] was called. A lab from
//! [`Lab::open`] is not removed on drop.

pub(crate) mod builder;
pub mod cleanup;
mod readiness;

use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::model::Ipam;

use crate::error::{Error, Result};
use crate::host::binaries::Binaries;
use crate::host::{Host, Settings};
use crate::lab::builder::Builder;
use crate::net::conditions::Links;
use crate::net::emulator::Splice;
use crate::net::fabric::Fabric;
use crate::net::link::Link;
use crate::net::topology::{HostNumber, LabName};
use crate::traffic::capture::Capture;
use crate::wait::{Progress, eventually};
use crate::{complain, say};

/// A small mesh forms in about a second, but a debug build under load takes much longer.
const FORM_TIMEOUT: Duration = Duration::from_secs(20);

/// Several times the pause between two unsolicited block transfers.
const SPREAD_PAUSE: Duration = Duration::from_millis(250);

/// Hosts on a fabric.
#[derive(Debug)]
pub struct Lab {
    name: LabName,
    fabric: Fabric,
    hosts: Vec<Host>,
    formed_in: Duration,
    remove_on_drop: bool,
}

impl Lab {
    /// Returns a builder, initially for one host.
    ///
    /// # Errors
    /// [`Error::BadName`].
    pub fn build(name: &str) -> Result<Builder> {
        Ok(Builder::new(LabName::new(name)?))
    }

    /// Opens an existing lab. Its daemons cannot be stopped or started through this handle.
    ///
    /// # Errors
    /// [`Error::NoSuchLab`].
    pub fn open(name: &str) -> Result<Self> {
        let name = LabName::new(name)?;
        let namespaces = cleanup::namespaces(&name)?;
        if !namespaces.contains(&name.fabric()) {
            return Err(Error::NoSuchLab(name.to_string()));
        }
        let binaries = Binaries::find()?;
        let prefix = name.namespace_prefix();
        let mut numbers: Vec<_> =
            namespaces.iter().filter_map(|namespace| HostNumber::parse(namespace.strip_prefix(&prefix)?)).collect();
        numbers.sort_unstable();
        let host = |&number: &HostNumber| Host::new(&name, number, binaries.clone(), Settings::default());
        let hosts = numbers.iter().map(host).collect();
        let fabric = Fabric::existing(&name);
        Ok(Self { name, fabric, hosts, formed_in: Duration::ZERO, remove_on_drop: false })
    }

    /// Creates an owning handle that removes the lab on drop.
    pub(crate) fn of(name: LabName, fabric: Fabric, hosts: Vec<Host>) -> Self {
        Self { name, fabric, hosts, formed_in: Duration::ZERO, remove_on_drop: true }
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &LabName {
        &self.name
    }

    /// The network between the hosts.
    #[must_use]
    pub fn fabric(&self) -> &Fabric {
        &self.fabric
    }

    /// All hosts, `h1` first.
    #[must_use]
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns host `number`.
    ///
    /// # Panics
    /// If there is no such host, which is a bug in the test.
    #[must_use]
    pub fn host(&self, number: u16) -> &Host {
        let found = self.hosts.iter().find(|host| host.number().get() == number);
        found.unwrap_or_else(|| panic!("lab {} has no host h{number}", self.name))
    }

    /// The host called `name`, such as `h1`.
    ///
    /// # Errors
    /// [`Error::NoSuchHost`].
    pub fn host_named(&self, name: &str) -> Result<&Host> {
        let found = HostNumber::parse(name).and_then(|number| self.hosts.iter().find(|host| host.number() == number));
        found.ok_or_else(|| Error::NoSuchHost { lab: self.name.to_string(), host: name.to_owned() })
    }

    /// Drops all traffic between two hosts until [`Self::heal`].
    ///
    /// # Errors
    /// If the nftables update fails.
    pub fn cut(&self, one: u16, other: u16) -> Result<()> {
        self.fabric.cut(self.host(one).number(), self.host(other).number())
    }

    /// Drops traffic from `from` to `to`, but not the reverse, until [`Self::heal`].
    ///
    /// # Errors
    /// If the nftables update fails.
    pub fn cut_one_way(&self, from: u16, to: u16) -> Result<()> {
        self.fabric.cut_one_way(self.host(from).number(), self.host(to).number())
    }

    /// Drops traffic between groups until [`Self::heal`]. Hosts in no group are unaffected.
    ///
    /// # Errors
    /// If the nftables update fails.
    pub fn partition(&self, groups: &[&[u16]]) -> Result<()> {
        let numbers = |group: &&[u16]| group.iter().map(|&number| self.host(number).number()).collect();
        self.fabric.partition(&groups.iter().map(numbers).collect::<Vec<_>>())
    }

    /// Drops all UDP from and to a host, or stops doing so.
    ///
    /// # Errors
    /// If the nftables update fails.
    pub fn set_udp_blocked(&self, number: u16, is_blocked: bool) -> Result<()> {
        self.fabric().set_udp_blocked(self.host(number).number(), is_blocked)
    }

    /// Removes all cuts and partitions.
    ///
    /// # Errors
    /// If the nftables update fails.
    pub fn heal(&self) -> Result<()> {
        self.fabric.heal()
    }

    /// Replaces the conditions of a host's link.
    ///
    /// # Errors
    /// If they are invalid or cannot be applied.
    pub fn link(&self, number: u16, link: &Link) -> Result<()> {
        self.links().set(self.host(number).number(), link)
    }

    /// Returns the conditions of a host's link.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn link_of(&self, number: u16) -> Result<Link> {
        self.links().of(self.host(number).number())
    }

    pub(crate) fn splice(&self, host: &Host) -> Splice<'_> {
        Splice { lab: &self.name, host: host.number(), fabric: self.fabric.namespace() }
    }

    fn links(&self) -> Links<'_> {
        let hosts = self.hosts.iter().map(|host| (host.number(), host.outermost())).collect();
        Links { lab: &self.name, fabric: self.fabric.namespace(), hosts }
    }

    /// Starts all daemons and waits for the mesh to form.
    ///
    /// # Errors
    /// If a daemon cannot start or exits, or on timeout.
    pub fn start(&mut self) -> Result<()> {
        let started = Instant::now();
        for host in &self.hosts {
            host.start()?;
        }
        self.wait_until_ready(FORM_TIMEOUT)?;
        self.formed_in = started.elapsed();
        self.wait_for_spread()
    }

    /// Waits until free space has stopped moving between hosts, so that a test starts from a fixed ownership.
    fn wait_for_spread(&self) -> Result<()> {
        let [first, _, ..] = &self.hosts[..] else { return Ok(()) };
        let owners = || first.get::<Ipam>("/v1/ipam").map(|ipam| ipam.peers);
        eventually(FORM_TIMEOUT, "a stable address ring", || {
            let before = owners()?;
            thread::sleep(SPREAD_PAUSE);
            let is_stable = owners()? == before;
            Ok(if is_stable { Progress::Done(()) } else { Progress::Missing("blocks move".to_owned()) })
        })?;
        self.wait_until_ready(FORM_TIMEOUT)
    }

    /// How long the mesh took from the start of the first daemon until every path between every pair was up.
    #[must_use]
    pub fn formed_in(&self) -> Duration {
        self.formed_in
    }

    /// Waits until every daemon is ready, sees all others as alive and has a path to each.
    ///
    /// # Errors
    /// If a daemon exits, or on timeout.
    pub fn wait_until_ready(&self, deadline: Duration) -> Result<()> {
        readiness::wait(&self.hosts, deadline)
    }

    /// Captures fabric traffic that matches the `tcpdump` expression `filter`, which may be empty.
    ///
    /// # Errors
    /// If `tcpdump` cannot start.
    pub fn capture(&self, name: &str, filter: &str) -> Result<Capture> {
        let file = self.name.directory().join(format!("{name}.pcap"));
        Capture::start(self.fabric.namespace(), file, filter)
    }

    /// Leaves the lab running until `meshlab down`.
    pub fn leave_running(mut self) {
        self.remove_on_drop = false;
        for host in &self.hosts {
            host.release();
        }
    }

    /// Prints the outcome and removes the lab. On failure, prints the logs and, with `keep`, leaves the lab running.
    ///
    /// # Errors
    /// The error in `outcome`, or as [`Self::down`].
    pub fn conclude(self, outcome: Result<String>, keep: bool) -> Result<()> {
        let error = match outcome {
            Ok(summary) => {
                say!("{summary}");
                return self.down();
            }
            Err(error) => error,
        };
        self.print_logs();
        if keep {
            say!("the lab is still running; remove it with: meshlab down --name {}", self.name);
            self.leave_running();
        }
        Err(error)
    }

    fn print_logs(&self) {
        for host in &self.hosts {
            complain!("--- last log lines of {}:\n{}", host.number(), host.log_tail());
        }
    }

    /// Removes the lab. Unlike dropping it, this returns errors.
    ///
    /// # Errors
    /// If a resource cannot be removed.
    pub fn down(mut self) -> Result<()> {
        self.remove_on_drop = false;
        self.end()
    }

    fn end(&self) -> Result<()> {
        for host in &self.hosts {
            host.end();
        }
        cleanup::clear(&self.name)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.remove_on_drop {
            return;
        }
        if thread::panicking() {
            self.print_logs();
        }
        if let Err(error) = self.end() {
            complain!("failed to remove lab {}: {error}", self.name);
        }
    }
}
