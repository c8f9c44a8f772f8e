//! Multicast baselines, each bridging one pod per host.
//!
//! - Unencrypted kernel VXLAN with head-end replication.
//! - A userspace forwarder that copies each frame to every other host, like Weave Net without its fast path. Unlike
//!   Weave Net, it does not encrypt.

use std::io::{self, IoSlice};
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use meshwork_sys::multicast::{MulticastSocket, PacketBatch};
use meshwork_sys::tun::VNET_HEADER_LEN;
use meshwork_sys::wake::Wake;

use crate::error::{Error, Result};
use crate::lab::Lab;
use crate::net::namespace::Namespace;

/// Groups routed through the baseline.
const BLOCK: &str = "239.9.0.0/16";
/// Ethernet address of 239.9.2.3.
const GROUP_MAC: [u8; 6] = [0x01, 0, 0x5e, 9, 2, 3];
const PORT: u16 = 8472;
const PORT_NAME: &str = "base-port";
const BRIDGE: &str = "base-bridge";
const VXLAN: &str = "base-vxlan";
/// How often threads check for shutdown.
const READ_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Baseline {
    Vxlan,
    /// VXLAN statically limited to this many subscribing hosts.
    VxlanTo(usize),
    Userspace,
}

/// A baseline network, removed on drop.
pub(super) struct Network {
    hosts: Vec<Namespace>,
    ends: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Baseline {
    /// Adds an interface to each host's pod and routes [`BLOCK`] through it.
    pub(super) fn build(self, lab: &Lab) -> Result<Network> {
        let mut network = Network { hosts: Vec::new(), ends: Arc::default(), threads: Vec::new() };
        let underlay: Vec<IpAddr> = lab.hosts().iter().map(|host| host.underlay()[0]).collect();
        for (host, number) in lab.hosts().iter().zip(1..) {
            let pod = host.pod_namespace("pod")?;
            let own = underlay[number - 1];
            let others: Vec<IpAddr> = underlay.iter().copied().filter(|other| *other != own).collect();
            let namespace = host.namespace();
            namespace.exec([
                "ip",
                "link",
                "add",
                PORT_NAME,
                "type",
                "veth",
                "peer",
                "name",
                "base",
                "netns",
                pod.name(),
            ])?;
            network.hosts.push(namespace.clone());
            namespace.exec(["ip", "link", "set", PORT_NAME, "up"])?;
            pod.exec(["ip", "address", "add", &format!("10.99.0.{number}/24"), "dev", "base"])?;
            pod.exec(["ip", "link", "set", "base", "mtu", "1400", "up"])?;
            pod.exec(["ip", "route", "add", BLOCK, "dev", "base"])?;
            match self {
                Self::Vxlan => bridge_by_vxlan(namespace, own, &others)?,
                Self::VxlanTo(count) => bridge_by_vxlan(namespace, own, others.get(..count).unwrap_or(&others))?,
                Self::Userspace => network.forward(namespace, own, others)?,
            }
        }
        Ok(network)
    }
}

fn bridge_by_vxlan(namespace: &Namespace, own: IpAddr, others: &[IpAddr]) -> Result<()> {
    let (own, port) = (own.to_string(), PORT.to_string());
    let snooping = ["mcast_snooping", "0"];
    namespace.exec(["ip", "link", "add", BRIDGE, "type", "bridge"].into_iter().chain(snooping))?;
    namespace.exec(["ip", "link", "add", VXLAN, "type", "vxlan", "id", "77", "dstport", &port, "local", &own])?;
    for other in others {
        let everything = "00:00:00:00:00:00";
        namespace.exec(["bridge", "fdb", "append", everything, "dev", VXLAN, "dst", &other.to_string()])?;
    }
    for device in [VXLAN, PORT_NAME] {
        namespace.exec(["ip", "link", "set", device, "master", BRIDGE, "up"])?;
    }
    namespace.exec(["ip", "link", "set", BRIDGE, "up"])?;
    Ok(())
}

impl Network {
    /// Starts threads that copy the pod's frames to all other hosts and deliver theirs.
    fn forward(&mut self, namespace: &Namespace, own: IpAddr, others: Vec<IpAddr>) -> Result<()> {
        let refused = || Error::io("open a socket for the baseline".to_owned());
        let open = || {
            let sockets = [(); 2].map(|()| MulticastSocket::open(false, false));
            let [frames, pod] = sockets;
            let underlay = UdpSocket::bind((own, PORT))?;
            underlay.set_read_timeout(Some(READ_TIMEOUT))?;
            Ok::<_, io::Error>((frames?, pod?, underlay.try_clone()?, underlay))
        };
        let (frames, pod, sending, receiving) = namespace.run(open)?.map_err(refused())?;
        let link = namespace.netlink()?.link(PORT_NAME)?.map(|link| link.index).unwrap_or_default();
        frames.listen_to(&[link]).map_err(refused())?;
        let wake = Wake::new().map_err(refused())?;
        let ends = Arc::clone(&self.ends);
        self.threads.push(thread::spawn(move || {
            let mut batch = PacketBatch::new(64);
            while !ends.load(Relaxed) {
                if frames.receive(&mut batch).unwrap_or_default() == 0 {
                    let _ = wake.wait_readable(frames.as_fd(), Some(READ_TIMEOUT));
                }
                for (_, length, read) in batch.packets() {
                    let packet = read.get(..VNET_HEADER_LEN + length).unwrap_or_default();
                    others.iter().for_each(|other| drop(sending.send_to(packet, (*other, PORT))));
                }
            }
        }));
        let ends = Arc::clone(&self.ends);
        self.threads.push(thread::spawn(move || {
            let mut buffer = [0; 2048];
            while !ends.load(Relaxed) {
                let Ok(length) = receiving.recv(&mut buffer) else { continue };
                if let Some((header, packet)) =
                    buffer.get(..length).and_then(|read| read.split_at_checked(VNET_HEADER_LEN))
                {
                    let _ = pod.send(link, GROUP_MAC, &[IoSlice::new(header), IoSlice::new(packet)]);
                }
            }
        }));
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.ends.store(true, Relaxed);
        for thread in self.threads.drain(..) {
            // A panic no longer matters during teardown.
            let _ = thread.join();
        }
        for (namespace, device) in
            self.hosts.iter().flat_map(|namespace| [PORT_NAME, VXLAN, BRIDGE].map(|device| (namespace, device)))
        {
            // Not every baseline creates every device.
            let _ = namespace.output(["ip", "link", "delete", device]);
        }
    }
}
