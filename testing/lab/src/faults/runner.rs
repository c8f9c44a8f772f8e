//! Executes and logs a fault schedule.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::error::Result;
use crate::faults::recovery;
use crate::faults::schedule::{Action, Fault};
use crate::host::pod::Pod;
use crate::lab::Lab;
use crate::net::link::Link;
use crate::say;
use crate::wait::{Progress, eventually};

/// Longer than any schedule waits for its next fault.
const NEXT_FAULT_TIMEOUT: Duration = Duration::from_secs(3600);
/// Covers the start of a daemon on a busy machine.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);

/// A lab under fault injection, and its pods.
#[derive(Debug)]
pub struct Faults<'a> {
    lab: &'a Lab,
    pods: BTreeMap<(u16, String), Pod>,
    /// Pods whose DEL failed, with their hosts.
    terminating: Vec<(u16, Pod)>,
    dead: BTreeSet<u16>,
    frozen: BTreeSet<u16>,
    lossy: BTreeSet<u16>,
}

impl<'a> Faults<'a> {
    /// Starts from a healthy mesh without pods.
    #[must_use]
    pub fn new(lab: &'a Lab) -> Self {
        let none = BTreeSet::new;
        Self { lab, pods: BTreeMap::new(), terminating: Vec::new(), dead: none(), frozen: none(), lossy: none() }
    }

    /// Executes a schedule.
    ///
    /// # Errors
    /// If a lab operation fails, or [`crate::Error::DaemonEnded`] if a daemon exits unexpectedly.
    pub fn carry_out(&mut self, schedule: &[Fault]) -> Result<()> {
        let started = Instant::now();
        for fault in schedule {
            self.wait_until(started + fault.at)?;
            say!("{:8.3} s  {}", started.elapsed().as_secs_f64(), fault.action);
            self.act(&fault.action)?;
        }
        Ok(())
    }

    fn wait_until(&self, time: Instant) -> Result<()> {
        eventually(NEXT_FAULT_TIMEOUT, "the next fault", || {
            self.lab.hosts().iter().try_for_each(|host| host.check_daemon())?;
            Ok(if Instant::now() >= time { Progress::Done(()) } else { Progress::Missing("time".into()) })
        })
    }

    fn act(&mut self, action: &Action) -> Result<()> {
        match action {
            Action::Cut(one, other) => self.lab.cut(*one, *other),
            Action::CutOneWay(from, to) => self.lab.cut_one_way(*from, *to),
            Action::Partition(left, right) => self.lab.partition(&[left, right]),
            Action::Heal => self.lab.heal(),
            Action::Kill(host) => {
                self.dead.insert(*host);
                self.lab.host(*host).kill()
            }
            Action::Start(host) => {
                self.dead.remove(host);
                self.lab.host(*host).start()
            }
            Action::Pause(host) => {
                self.frozen.insert(*host);
                self.lab.host(*host).pause()
            }
            Action::Resume(host) => {
                self.frozen.remove(host);
                self.lab.host(*host).resume()
            }
            Action::Loss(host, percent) => {
                self.lossy.insert(*host);
                self.lab.link(*host, &Link::default().loss((*percent).into()))
            }
            Action::AddPod(host, name) => self.add_pod(*host, name),
            Action::DeletePod(host, name) => self.delete_pod(*host, name),
        }
    }

    /// A partitioned node may have no free address, so ADD may fail. It must then leak nothing.
    fn add_pod(&mut self, host: u16, name: &str) -> Result<()> {
        match self.lab.host(host).pod(name) {
            Ok(pod) => drop(self.pods.insert((host, name.to_owned()), pod)),
            Err(error) => say!("            failed: {error}"),
        }
        Ok(())
    }

    /// A failed DEL may already have removed the link, so [`Self::repair`] repeats it, as a container runtime would.
    fn delete_pod(&mut self, host: u16, name: &str) -> Result<()> {
        let key = (host, name.to_owned());
        let Some(pod) = self.pods.remove(&key) else { return Ok(()) };
        if let Err(error) = self.lab.host(host).cni().delete(pod.sandbox()) {
            say!("            failed: {error}");
            self.terminating.push((host, pod));
            return Ok(());
        }
        pod.detach()
    }

    /// Heals partitions and links, and resumes or restarts daemons.
    ///
    /// # Errors
    /// If a lab operation fails.
    pub fn repair(&mut self) -> Result<()> {
        say!("            repair all faults");
        self.lab.heal()?;
        while let Some(host) = self.lossy.pop_first() {
            self.lab.link(host, &Link::default())?;
        }
        while let Some(host) = self.frozen.pop_first() {
            self.lab.host(host).resume()?;
        }
        while let Some(host) = self.dead.pop_first() {
            self.lab.host(host).start()?;
        }
        while let Some((host, pod)) = self.terminating.pop() {
            eventually(DELETE_TIMEOUT, "a repeated CNI DEL", || {
                let deleted = self.lab.host(host).cni().delete(pod.sandbox());
                Ok(deleted.map_or_else(|error| Progress::Missing(error.to_string()), Progress::Done))
            })?;
            pod.detach()?;
        }
        Ok(())
    }

    /// Waits for recovery and returns how long it took. All hosts must form one mesh, all pods must reach each other
    /// over IPv4 and IPv6, addresses must be unique, and links, routes and leases must match the live pods exactly.
    ///
    /// # Errors
    /// [`crate::Error::TimedOut`] with the first violation.
    pub fn wait_until_whole(&self, deadline: Duration) -> Result<Duration> {
        let started = Instant::now();
        self.lab.wait_until_ready(deadline)?;
        eventually(deadline.saturating_sub(started.elapsed()), "the mesh to recover", || {
            self.lab.hosts().iter().try_for_each(|host| host.check_daemon())?;
            Ok(recovery::missing(self.lab, &self.pods)?.map_or(Progress::Done(()), Progress::Missing))
        })?;
        Ok(started.elapsed())
    }

    /// Returns the number of live pods.
    #[must_use]
    pub fn pods(&self) -> usize {
        self.pods.len()
    }
}
