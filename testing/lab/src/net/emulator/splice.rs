//! Transparently inserts the emulator into a host's link, and removes it.
//!
//! All devices except `eth0` are in the fabric. The TAP takes over the veth's name, MAC and IP
//! addresses, so cuts, captures and neighbour entries keep working. `══` is an nftables ingress
//! rule that forwards all frames.
//!
//! ```text
//! plain:    fabric, hN (veth) ─────────────────────────────────────── eth0, host
//! spliced:  fabric, hN (TAP) ── wire ── tN (TAP) ══ vN (veth) ─────── eth0, host
//! ```

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::time::Duration;

use meshwork_sys::netlink::Netlink;
use meshwork_sys::nft;
use meshwork_sys::process::{self, Signal};
use meshwork_sys::tun::Tun;

use crate::error::{Error, Result};
use crate::host::binaries::Binaries;
use crate::lab::cleanup;
use crate::net::emulator::TAP;
use crate::net::fabric;
use crate::net::link;
use crate::net::namespace::Namespace;
use crate::net::topology::{HostNumber, LabName};
use crate::wait::{Progress, eventually};

/// Printed by the emulator once it is forwarding.
pub(super) const READY: &str = "carrying frames";
/// The emulator's PID file, in the host's directory.
const PID_FILE: &str = "wire.pid";
const LOG_FILE: &str = "wire.log";
const PROCESS_TIMEOUT: Duration = Duration::from_secs(10);
/// TAP queue length: 100 ms at 1 Gbit/s without GSO.
const QUEUE_LENGTH: u32 = 8_000;

/// Manages the emulator on one host's link.
pub(crate) struct Splice<'a> {
    pub(crate) lab: &'a LabName,
    pub(crate) host: HostNumber,
    pub(crate) fabric: &'a Namespace,
}

/// Returns the name of the host-facing TAP.
fn far_end(host: HostNumber) -> String {
    format!("t{}", host.get())
}

/// Returns the veth's name while the emulator is inserted.
fn veth_end(host: HostNumber) -> String {
    format!("v{}", host.get())
}

fn table(host: HostNumber) -> String {
    format!("meshlab-{host}")
}

impl Splice<'_> {
    /// Returns whether the emulator is inserted.
    pub(crate) fn is_inserted(&self) -> Result<bool> {
        Ok(self.fabric.netlink()?.link(&veth_end(self.host))?.is_some())
    }

    /// Returns the link's devices in the fabric, which must share one MTU.
    pub(crate) fn devices(&self) -> Result<Vec<String>> {
        let near = self.host.to_string();
        Ok(if self.is_inserted()? { vec![near, far_end(self.host), veth_end(self.host)] } else { vec![near] })
    }

    /// Inserts or restarts the emulator with the stored conditions. Frames in flight are lost.
    pub(crate) fn splice(&self) -> Result<()> {
        self.end_program()?;
        if !self.is_inserted()? {
            self.take_over()?;
        }
        self.start_program()
    }

    /// Removes the emulator, if present.
    pub(crate) fn unsplice(&self) -> Result<()> {
        if !self.is_inserted()? {
            return Ok(());
        }
        self.clear()?;
        let (near, veth) = (self.host.to_string(), veth_end(self.host));
        let mut netlink = self.fabric.netlink()?;
        let index = index(&mut netlink, &veth)?;
        netlink.rename(index, &near)?;
        self.fabric.sysctl(&format!("net/ipv6/conf/{near}/disable_ipv6"), "0")?;
        fabric::configure(&mut netlink, &near, self.host.gateway4(), self.host.gateway6())
    }

    /// Removes the emulator's process, rules and TAP devices, even if the veth is gone.
    fn clear(&self) -> Result<()> {
        self.end_program()?;
        self.fabric.run(|| nft::delete_table("netdev", &table(self.host)))??;
        let mut netlink = self.fabric.netlink()?;
        if netlink.link(&far_end(self.host))?.is_some() {
            netlink.delete_link(&self.host.to_string())?;
        }
        Ok(netlink.delete_link(&far_end(self.host))?)
    }

    /// Removes the entire link, including any emulator.
    pub(crate) fn remove_link(&self) -> Result<()> {
        self.clear()?;
        let mut netlink = self.fabric.netlink()?;
        netlink.delete_link(&veth_end(self.host))?;
        Ok(netlink.delete_link(&self.host.to_string())?)
    }

    fn take_over(&self) -> Result<()> {
        let (near, far, veth) = (self.host.to_string(), far_end(self.host), veth_end(self.host));
        let mut netlink = self.fabric.netlink()?;
        let link = netlink.link(&near)?;
        let link =
            link.ok_or_else(|| Error::Unproven(format!("cannot insert the link emulator: {} has no link", self.host)))?;
        // Do this first, so that a missing TUN driver leaves the link intact.
        self.open(&mut netlink, &far, link.mtu)?;
        netlink.rename(link.index, &veth)?;
        for address in netlink.addresses(link.index)? {
            netlink.delete_address(link.index, address.net)?;
        }
        let near_index = self.open(&mut netlink, &near, link.mtu)?;
        link.mac.map_or(Ok(()), |mac| netlink.set_mac(near_index, mac))?;
        // Only the near TAP may send neighbour discovery packets.
        for silent in [&far, &veth] {
            self.fabric.sysctl(&format!("net/ipv6/conf/{silent}/disable_ipv6"), "1")?;
        }
        self.fabric.run(|| nft::apply(&forward(self.host)))??;
        let far_index = index(&mut netlink, &far)?;
        netlink.set_up(far_index)?;
        fabric::configure(&mut netlink, &near, self.host.gateway4(), self.host.gateway6())
    }

    /// Creates a TAP device and returns its index.
    fn open(&self, netlink: &mut Netlink, name: &str, mtu: u32) -> Result<u32> {
        let made = self.fabric.run(|| Tun::open(name, TAP).map(drop))?;
        made.map_err(|error| Error::Unproven(error.to_string()))?;
        let index = index(netlink, name)?;
        netlink.set_queue_length(index, QUEUE_LENGTH)?;
        netlink.set_mtu(index, mtu)?;
        Ok(index)
    }

    fn start_program(&self) -> Result<()> {
        let meshlab = Binaries::find()?.meshlab;
        let (directory, log) = (self.directory(), self.directory().join(LOG_FILE));
        let file = File::create(&log).map_err(Error::io(format!("create {}", log.display())))?;
        let again = file.try_clone().map_err(Error::io("share the link emulator's log"))?;
        let mut command = self.fabric.command(meshlab)?;
        command.args(["wire", &self.host.to_string(), &far_end(self.host)]).arg(link::file(&directory));
        let child = command
            .stdout(file)
            .stderr(again)
            .process_group(0)
            .spawn()
            .map_err(Error::io("start the link emulator"))?;
        fs::write(directory.join(PID_FILE), child.id().to_string()).map_err(Error::io("write a pid file"))?;
        eventually(PROCESS_TIMEOUT, &format!("the link emulator of {} to start", self.host), || {
            let printed = fs::read_to_string(&log).unwrap_or_default();
            Ok(if printed.contains(READY) { Progress::Done(()) } else { Progress::Missing(printed) })
        })
    }

    fn end_program(&self) -> Result<()> {
        let running = || cleanup::recorded_process(&self.directory(), PID_FILE, self.lab);
        if let Some(pid) = running() {
            process::signal(pid, Signal::Kill)?;
        }
        eventually(PROCESS_TIMEOUT, &format!("the link emulator of {} to exit", self.host), || {
            Ok(running().map_or(Progress::Done(()), |pid| Progress::Missing(format!("process {pid} is still running"))))
        })
    }

    fn directory(&self) -> PathBuf {
        self.lab.directory().join(self.host.to_string())
    }
}

fn index(netlink: &mut Netlink, name: &str) -> Result<u32> {
    let found = netlink.link(name)?.map(|link| link.index);
    found.ok_or_else(|| Error::Unproven(format!("device {name} disappeared during link emulator setup")))
}

fn forward(host: HostNumber) -> String {
    let (far, veth) = (far_end(host), veth_end(host));
    format!(
        "table netdev {} {{
    chain from-host {{
        type filter hook ingress device \"{veth}\" priority 0
        fwd to \"{far}\"
    }}
    chain to-host {{
        type filter hook ingress device \"{far}\" priority 0
        fwd to \"{veth}\"
    }}
}}
",
        table(host)
    )
}
