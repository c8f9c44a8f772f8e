//! The lanes' sockets, which share the main socket's port.
//!
//! A takeover passes only the main socket, so any version can succeed this one. Whenever steering changes, the sockets
//! that held the earlier packets are drained before the others are read. This loses and reorders nothing.

use std::time::Duration;
use std::{io, thread};

use meshwork_sys::udp::{Steering, UdpSocket};

use crate::io::inbound::Inbound;
use crate::io::outbound::Outbound;
use crate::io::shared::Shared;
use crate::lane::{Lane, MAX_WORKERS, STEERING};

/// Time for a packet that another CPU has already steered to reach its socket.
const STEERING_GRACE: Duration = Duration::from_micros(500);

/// One socket per lane, or none if the main socket serves all lanes.
#[derive(Default)]
pub(crate) struct LaneSockets(Vec<UdpSocket>);

impl LaneSockets {
    /// Opens the sockets and steers data packets to them. No worker may be running.
    pub(crate) fn open(shared: &Shared) -> io::Result<Self> {
        let sockets = shared.socket.open_group(MAX_WORKERS)?;
        sockets.iter().try_for_each(UdpSocket::report_traffic_class)?;
        shared.socket.steer(STEERING)?;
        thread::sleep(STEERING_GRACE);
        let sockets = Self(sockets);
        // Learns the queues of the flows that have packets waiting, before a write can move them.
        let mut outbound = Outbound::new(shared, &sockets);
        (0..shared.tun.queues()).try_for_each(|queue| outbound.flush_queue(queue))?;
        drop(outbound);
        Inbound::new(shared).drain(Lane::MAIN, &shared.socket)?;
        Ok(sockets)
    }

    /// Steers new packets to the main socket and delivers the earlier ones. No worker may be running.
    pub(crate) fn drain(&self, shared: &Shared) -> io::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        let mut inbound = Inbound::new(shared);
        // Its backlog could fall behind the merged replay window.
        inbound.drain(Lane::MAIN, &shared.socket)?;
        shared.socket.steer(Steering::First)?;
        thread::sleep(STEERING_GRACE);
        self.iter().try_for_each(|(lane, socket)| inbound.drain(lane, socket))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Lane, &UdpSocket)> {
        (0..).map(Lane::of_queue).zip(&self.0)
    }

    pub(crate) fn get(&self, lane: Lane) -> Option<&UdpSocket> {
        self.0.get(lane.queue()?)
    }
}

/// Opens a source port for each TUN queue, or none if that fails.
pub(crate) fn open_source_ports(socket: &UdpSocket, queues: usize) -> Vec<UdpSocket> {
    let ports: io::Result<_> = (0..queues.min(MAX_WORKERS)).map(|_| socket.open_source_port()).collect();
    ports.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to open additional source ports; all flows to a peer will share one");
        Vec::new()
    })
}
