//! Simulates a reboot: kernel state and runtime files are lost, and the state directory is kept.

use std::fs;
use std::io;
use std::net::IpAddr;

use meshwork_sys::netns;

use crate::error::{Error, Result};
use crate::host::Host;
use crate::lab::Lab;
use crate::lab::cleanup::{self, PID_FILE};
use crate::net::link::Link;
use crate::net::namespace::Namespace;
use crate::net::{cloud, nat};

impl Lab {
    /// Reboots a host: kills its daemon, removes its pods and kernel state, and reconnects its link with the same
    /// conditions. Call [`Host::start`] afterwards.
    ///
    /// # Errors
    /// If the host cannot be removed or recreated.
    pub fn reboot(&self, number: u16) -> Result<()> {
        let host = self.host(number);
        host.end();
        self.unplug(host)?;
        let link = self.link_of(number)?;
        Namespace::create(host.namespace().name().to_owned())?;
        if let Some(nat_gateway) = host.nat_gateway() {
            return host.attach_to(&nat_gateway);
        }
        Link::default().write(&host.directory())?;
        self.fabric().attach(host.number(), host.namespace())?;
        self.link(number, &link)
    }

    /// Gives a cloud host its second public address, as stopping and starting an instance does, and returns it. The first one,
    /// which [`Host::underlay`] still returns, no longer answers.
    ///
    /// # Errors
    /// If the host is not in a cloud, or its gateway cannot be changed.
    pub fn change_public_address(&self, number: u16) -> Result<IpAddr> {
        let host = self.host(number);
        let gateway = host.cloud_gateway().ok_or_else(|| Error::Unproven(format!("h{number} is not in a cloud")))?;
        Ok(cloud::renumber(self.fabric(), &gateway, host.number())?.into())
    }

    /// Removes the host's namespaces, link and runtime files.
    fn unplug(&self, host: &Host) -> Result<()> {
        let own = host.namespace().name().to_owned();
        let pods = host.pod_names()?.into_iter().map(|pod| self.name().pod(host.number(), &pod));
        let namespaces: Vec<_> = pods.chain([own]).collect();
        cleanup::kill_processes_in(&namespaces)?;
        match host.nat_gateway() {
            Some(nat_gateway) => nat::detach(&nat_gateway)?,
            None => self.splice(host).remove_link()?,
        }
        for namespace in namespaces {
            netns::remove(&namespace)?;
        }
        let files = ["meshd.sock.alive", "meshd.sock.floating", "meshd.sock.links", PID_FILE]
            .map(|name| host.directory().join(name));
        for runtime in files.into_iter().chain([host.socket()]) {
            match fs::remove_file(&runtime) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(Error::io(format!("remove {}", runtime.display()))(error));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
