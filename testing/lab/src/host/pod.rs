//! A pod: a namespace that the CNI plugin attached to its host.

use std::ffi::OsStr;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use meshwork_sys::netns;

use crate::error::{Error, Result};
use crate::host::cni::{Cni, Sandbox};
use crate::net::namespace::Namespace;
use crate::net::topology::{HostNumber, LabName, check_pod_name};
use crate::traffic::ping::{Ping, PingStats};

/// A pod of the lab. It lives until [`Pod::detach`] or the end of the lab.
#[derive(Debug)]
pub struct Pod {
    pub(super) namespace: Namespace,
    pub(super) cni: Cni,
    pub(super) sandbox: Sandbox,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) attached_in: Duration,
}

impl Pod {
    /// Creates and attaches a namespace, removing it if the plugin fails.
    pub(crate) fn attach(lab: &LabName, host: HostNumber, name: &str, cni: Cni) -> Result<Self> {
        check_pod_name(name)?;
        let namespace = Namespace::create(lab.pod(host, name))?;
        let sandbox = sandbox(lab, host, name);
        let started = Instant::now();
        match cni.add(&sandbox) {
            Ok(addresses) => Ok(Self { namespace, cni, sandbox, addresses, attached_in: started.elapsed() }),
            Err(error) => {
                // Report the plugin's error, not a cleanup error.
                let _ = netns::remove(namespace.name());
                Err(error)
            }
        }
    }

    /// Name of the pod.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.sandbox.name
    }

    /// Its namespace.
    #[must_use]
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Returns its CNI sandbox.
    #[must_use]
    pub fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    /// Returns the overlay addresses from the CNI result.
    #[must_use]
    pub fn addresses(&self) -> &[IpAddr] {
        &self.addresses
    }

    /// Its IPv4 address.
    ///
    /// # Errors
    /// If it has none.
    pub fn ipv4(&self) -> Result<IpAddr> {
        self.address(IpAddr::is_ipv4, "IPv4")
    }

    /// Its IPv6 address.
    ///
    /// # Errors
    /// If it has none.
    pub fn ipv6(&self) -> Result<IpAddr> {
        self.address(IpAddr::is_ipv6, "IPv6")
    }

    fn address(&self, family: impl Fn(&IpAddr) -> bool, name: &str) -> Result<IpAddr> {
        let found = self.addresses.iter().copied().find(family);
        found.ok_or_else(|| Error::Unproven(format!("pod {} got no {name} address: {:?}", self.name(), self.addresses)))
    }

    /// How long the plugin took to attach it.
    #[must_use]
    pub fn attached_in(&self) -> Duration {
        self.attached_in
    }

    /// Sends one echo request.
    ///
    /// # Errors
    /// If `ping` cannot run.
    pub fn ping(&self, address: IpAddr) -> Result<PingStats> {
        Ping::to(address).run(&self.namespace)
    }

    /// Runs a command in the pod and returns its stdout.
    ///
    /// # Errors
    /// If the command fails.
    pub fn exec<A: AsRef<OsStr>>(&self, line: impl IntoIterator<Item = A>) -> Result<String> {
        self.namespace.exec(line)
    }

    /// Detaches the pod and removes its namespace.
    ///
    /// # Errors
    /// If the plugin fails, in which case the namespace is kept.
    pub fn detach(self) -> Result<()> {
        self.cni.delete(&self.sandbox)?;
        Ok(netns::remove(self.namespace.name())?)
    }
}

/// Returns the CNI sandbox of a lab pod.
pub(crate) fn sandbox(lab: &LabName, host: HostNumber, pod: &str) -> Sandbox {
    let id = format!("{lab}-{host}-{pod}");
    Sandbox { id, name: pod.to_owned(), netns: netns::path(&lab.pod(host, pod)) }
}
