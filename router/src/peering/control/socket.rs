//! Lets QUIC share the UDP port of the encrypted tunnel.
//!
//! Only the tunnel's inbound thread reads the socket. It pushes control datagrams into [`ControlQueue`], from which
//! quinn reads. Both send on the socket directly. Datagrams to a peer's stream address go to the TCP fallback instead.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};

use meshwork_sys::udp::UdpSocket;
use meshwork_tunnel::{ControlSink, StreamSink, is_stream_address};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::inbound_probe::InboundProbes;

/// Bounds memory under a flood. A hub sends its heartbeats together, and so receives an acknowledgement per link at once.
const QUEUE_DATAGRAMS: usize = 2 * meshwork_gossip::limits::MAX_HUB_LINKS;

/// Covers jumbo frames.
const MAX_DATAGRAM_BYTES: usize = 9216;

/// Datagrams per system call (UDP GSO). quinn uses no more.
const MAX_SEGMENTS: usize = 10;

/// The queue from the inbound thread to quinn.
#[derive(Default)]
pub struct ControlQueue {
    waiting: Mutex<Waiting>,
    dropped: AtomicU64,
    inbound_probes: InboundProbes,
    /// The wrapper keeps the auto traits that this type was released with.
    streams: OnceLock<AssertUnwindSafe<Arc<dyn StreamSink>>>,
}

#[derive(Default)]
struct Waiting {
    datagrams: VecDeque<Datagram>,
    reader: Option<Waker>,
}

struct Datagram {
    bytes: Vec<u8>,
    from: SocketAddr,
    to: Option<IpAddr>,
}

impl ControlQueue {
    /// Datagrams dropped because the queue was full or they were oversized.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    pub(crate) const fn inbound_probes(&self) -> &InboundProbes {
        &self.inbound_probes
    }

    /// Sends the datagrams for stream addresses to `sink`.
    pub(crate) fn attach_streams(&self, sink: Arc<dyn StreamSink>) {
        self.streams.get_or_init(|| AssertUnwindSafe(sink));
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, datagram: Datagram) {
        let mut waiting = self.lock();
        if waiting.datagrams.len() >= QUEUE_DATAGRAMS {
            drop(waiting);
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        waiting.datagrams.push_back(datagram);
        let reader = waiting.reader.take();
        drop(waiting);
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

/// The writing end, held by the inbound thread.
pub struct QueueSink(pub Arc<ControlQueue>);

impl ControlSink for QueueSink {
    fn datagram(&mut self, bytes: &[u8], from: SocketAddr, to: Option<IpAddr>) {
        if self.0.inbound_probes.handle_datagram(bytes) {
            return;
        }
        if bytes.len() > MAX_DATAGRAM_BYTES {
            self.0.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.0.push(Datagram { bytes: bytes.to_vec(), from, to });
    }
}

/// The socket as quinn sees it.
pub(super) struct SharedSocket {
    socket: Arc<UdpSocket>,
    queue: Arc<ControlQueue>,
}

impl SharedSocket {
    pub(super) fn new(socket: Arc<UdpSocket>, queue: Arc<ControlQueue>) -> Self {
        Self { socket, queue }
    }
}

/// quinn is told that the socket is dual-stack, or it would not dial stream addresses. It then uses IPv4-mapped addresses.
fn mapped(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(v4) => SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port()),
        SocketAddr::V6(_) => address,
    }
}

impl fmt::Debug for SharedSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedSocket").finish_non_exhaustive()
    }
}

impl AsyncUdpSocket for SharedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    /// Drops the datagram if the send buffer is full. QUIC retransmits as needed.
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let segment = transmit.segment_size.unwrap_or(transmit.contents.len());
        let slices = [IoSlice::new(transmit.contents)];
        let to = transmit.destination;
        let sent = match self.queue.streams.get() {
            Some(streams) if is_stream_address(to) => streams.send(to, &slices, segment),
            _ if self.socket.local_address().is_ipv4() => {
                self.socket.try_send_segments(super::link::canonical(to), transmit.src_ip, &slices, segment)
            }
            _ => self.socket.try_send_segments(to, transmit.src_ip, &slices, segment),
        };
        match sent {
            Ok(()) => Ok(()),
            // An unreachable network is treated as packet loss too.
            Err(error) => {
                tracing::trace!(%error, to = %transmit.destination, "failed to send a control datagram");
                Ok(())
            }
        }
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut waiting = self.queue.lock();
        let mut taken = 0;
        while let (Some(buffer), Some(meta)) = (buffers.get_mut(taken), meta.get_mut(taken)) {
            let Some(datagram) = waiting.datagrams.pop_front() else { break };
            let Some(room) = buffer.get_mut(..datagram.bytes.len()) else { continue };
            room.copy_from_slice(&datagram.bytes);
            *meta = RecvMeta {
                addr: mapped(datagram.from),
                len: datagram.bytes.len(),
                stride: datagram.bytes.len(),
                ecn: None,
                dst_ip: datagram.to,
            };
            taken += 1;
        }
        if taken > 0 {
            return Poll::Ready(Ok(taken));
        }
        waiting.reader = Some(context.waker().clone());
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(mapped(self.socket.local_address()))
    }

    fn max_transmit_segments(&self) -> usize {
        MAX_SEGMENTS
    }

    /// The tunnel sets "don't fragment" on the shared socket.
    fn may_fragment(&self) -> bool {
        false
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
