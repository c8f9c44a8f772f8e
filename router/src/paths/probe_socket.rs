//! Carries probes through the VXLAN devices as Ethernet frames with their own EtherType. A thread receives them; sending
//! never blocks.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use meshwork_sys::packet::{ETHERNET_HEADER, PacketSocket};
use meshwork_sys::wake::{Ready, Wake};
use meshwork_wire::PeerId;
use tokio::sync::mpsc;

use super::vxlan::mac_of;
use super::vxlan::probe::ETHERTYPE;
use crate::datapath::kernel::vxlan::VxlanDevices;

/// A probe and a reply from each of about a hundred peers.
pub(crate) const MAX_QUEUED_FRAMES: usize = 256;

const MAX_FRAME: usize = 64 * 1024;

/// Time between checks for VXLAN traffic.
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(1);

/// The interface index and the payload of a received frame.
pub(crate) type Frame = (u32, Vec<u8>);

pub(crate) struct OutgoingProbe {
    pub(super) from: PeerId,
    pub(super) to: PeerId,
    pub(super) remote: IpAddr,
    pub(super) payload: Vec<u8>,
}

pub(crate) struct ProbeSocket {
    socket: Arc<PacketSocket>,
    ending: Arc<Wake>,
    reader: Option<JoinHandle<()>>,
    check_at: Instant,
    /// The devices' byte counter when it last changed, and the bytes of the probes sent since.
    device_bytes: u64,
    probe_bytes: u64,
}

impl ProbeSocket {
    pub(crate) fn open(now: Instant, frames: mpsc::Sender<Frame>) -> io::Result<Self> {
        let (socket, ending) = (Arc::new(PacketSocket::open(ETHERTYPE)?), Arc::new(Wake::new()?));
        let (reading, until) = (Arc::clone(&socket), Arc::clone(&ending));
        let read = move || {
            if let Err(error) = read_frames(&reading, &until, &frames) {
                meshwork_supervisor::stopped("VXLAN probe reader", error);
            }
        };
        let reader = thread::Builder::new().name("vxlan-probes".into()).spawn(read)?;
        Ok(Self { socket, ending, reader: Some(reader), check_at: now, device_bytes: 0, probe_bytes: 0 })
    }

    /// A failed send is a lost probe: only replies decide about a path.
    pub(crate) fn send(&mut self, devices: VxlanDevices, probe: &OutgoingProbe) {
        let Some(interface) = devices.towards(probe.remote) else { return };
        self.probe_bytes += (probe.payload.len() + ETHERNET_HEADER) as u64;
        if let Err(error) = self.socket.send(interface, mac_of(probe.from), mac_of(probe.to), &probe.payload) {
            tracing::trace!(%error, peer = %probe.to, "failed to send a VXLAN probe");
        }
    }

    /// Whether the devices carry more than probes. `None` until the kernel thread has read a new counter value.
    pub(crate) fn poll_busy(&mut self, now: Instant, device_bytes: impl FnOnce() -> u64) -> Option<bool> {
        if now < self.check_at {
            return None;
        }
        self.check_at = now + TRAFFIC_INTERVAL;
        let before = std::mem::replace(&mut self.device_bytes, device_bytes());
        let sent = self.device_bytes.saturating_sub(before);
        (self.device_bytes != before).then(|| sent > std::mem::take(&mut self.probe_bytes) * 2)
    }
}

impl Drop for ProbeSocket {
    fn drop(&mut self) {
        self.ending.ring();
        if self.reader.take().is_some_and(|reader| reader.join().is_err()) {
            tracing::error!("the VXLAN probe reader panicked");
        }
    }
}

fn read_frames(socket: &PacketSocket, ending: &Wake, frames: &mpsc::Sender<Frame>) -> io::Result<()> {
    let mut buffer = vec![0; MAX_FRAME];
    loop {
        match socket.receive(&mut buffer) {
            Ok((interface, length)) => {
                let payload = buffer.get(ETHERNET_HEADER..length).unwrap_or_default().to_vec();
                // If the queue is full, the sender repeats the probe.
                let _ = frames.try_send((interface, payload));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if ending.wait_readable(socket.as_fd(), None)? == Ready::Rung {
                    return Ok(());
                }
            }
            // The interface of an earlier frame went down.
            Err(error) if matches!(error.kind(), io::ErrorKind::NetworkDown | io::ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
}
