//! Per-peer state shared between threads.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwapOption;
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use crate::lane::Lane;
use crate::relay::Label;
use crate::session::Session;
use crate::stream::is_stream_address;

/// Maximum bytes queued for a session: one TCP burst.
const MAX_QUEUED_BYTES: usize = 128 * 1024;
/// Maximum packets queued for a session.
const MAX_QUEUED_PACKETS: usize = 64;

/// The addresses and label that identify a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    /// The address of the peer or first relay.
    pub(crate) address: SocketAddr,
    /// The local address from which the peer expects packets.
    pub(crate) source: Option<IpAddr>,
    /// The relay circuit's label. Circuits do not survive a takeover.
    #[serde(skip)]
    pub(crate) label: Option<Label>,
}

impl Endpoint {
    /// Whether both identify the same path.
    pub(crate) fn is_same_path(&self, other: &Self) -> bool {
        (self.address, self.label) == (other.address, other.label)
    }

    /// Whether the first hop is a stream.
    pub(crate) fn is_stream(&self) -> bool {
        is_stream_address(self.address)
    }

    /// Whether a stream leads to the peer itself.
    pub(crate) fn is_direct_stream(&self) -> bool {
        self.label.is_none() && self.is_stream()
    }

    /// The direct path to the first hop.
    pub(crate) const fn without_label(self) -> Self {
        Self { label: None, ..self }
    }

    /// A nonzero hash of the path.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.address, self.label.map(|label| label.0)).hash(&mut hasher);
        hasher.finish() | 1
    }
}

/// A confirmed session and its active path.
#[derive(Debug)]
pub(crate) struct Path {
    pub(crate) session: Arc<Session>,
    pub(crate) endpoint: Endpoint,
    /// The path MTU. Larger inner packets are fragmented.
    pub(crate) mtu: usize,
    pub(crate) features: PathFeatures,
    /// The lanes that had to fragment a packet.
    fragmenting: AtomicU16,
}

/// What probes have shown a path to support.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PathFeatures {
    /// The peer has a replay window per lane.
    pub(crate) lanes: bool,
    /// Congestion marks on outer headers reach the inner packets.
    pub(crate) ecn: bool,
    /// The lanes whose own source port reaches the peer.
    pub(crate) lane_ports: u16,
}

impl Path {
    pub(crate) const fn new(session: Arc<Session>, endpoint: Endpoint, mtu: usize, features: PathFeatures) -> Self {
        Self { session, endpoint, mtu, features, fragmenting: AtomicU16::new(0) }
    }

    /// The lane to use instead of `lane`. Fragments have no room for a lane number, so the packets behind one follow it
    /// on the main lane, where they cannot overtake it.
    pub(crate) fn lane(&self, lane: Lane, needs_fragments: bool) -> Lane {
        let is_diverted = self.fragmenting.load(Relaxed) & lane.bit() != 0;
        if needs_fragments && !is_diverted {
            self.fragmenting.fetch_or(lane.bit(), Relaxed);
        }
        if needs_fragments || is_diverted { Lane::MAIN } else { lane }
    }
}

/// The packet threads' view of a peer.
pub(crate) struct Peer {
    pub(crate) id: PeerId,
    pub(crate) path: ArcSwapOption<Path>,
    /// The time of the last authenticated packet, in milliseconds since the epoch.
    pub(crate) heard: AtomicU64,
    /// The time of the last send, in the same unit.
    pub(crate) sent: AtomicU64,
    /// Whether liveness monitoring is running. If not, the next packet must start it.
    pub(crate) watched: AtomicBool,
    /// Fingerprint of the last source reported to the state machine.
    pub(crate) origin: AtomicU64,
    /// A roaming event is pending.
    pub(crate) moving: AtomicBool,
    pub(crate) traffic: Traffic,
    waiting: Mutex<PacketQueue>,
}

/// Inner packet and byte counters.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) sent_packets: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) received_packets: AtomicU64,
}

impl Traffic {
    fn all(&self) -> [&AtomicU64; 4] {
        [&self.sent_bytes, &self.sent_packets, &self.received_bytes, &self.received_packets]
    }

    /// Reads the counters.
    pub(crate) fn counts(&self) -> [u64; 4] {
        self.all().map(|count| count.load(Relaxed))
    }

    /// Restores the result of [`Self::counts`].
    pub(crate) fn restore(&self, counts: [u64; 4]) {
        for (count, value) in self.all().into_iter().zip(counts) {
            count.store(value, Relaxed);
        }
    }
}

/// TUN reads queued for a session.
#[derive(Debug, Default)]
struct PacketQueue {
    packets: VecDeque<Box<[u8]>>,
    bytes: usize,
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peer").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Peer {
    pub(crate) fn new(id: PeerId) -> Self {
        Self {
            id,
            path: ArcSwapOption::empty(),
            heard: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            watched: AtomicBool::new(false),
            origin: AtomicU64::new(0),
            moving: AtomicBool::new(false),
            traffic: Traffic::default(),
            waiting: Mutex::default(),
        }
    }

    /// Queues a packet. Fails if a path has opened or the queue is full.
    pub(crate) fn wait(&self, packet: &[u8]) -> Result<(), EnqueueError> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(path) = self.path.load_full() {
            return Err(EnqueueError::Ready(path));
        }
        if waiting.packets.len() >= MAX_QUEUED_PACKETS || waiting.bytes + packet.len() > MAX_QUEUED_BYTES {
            return Err(EnqueueError::Full);
        }
        waiting.bytes += packet.len();
        waiting.packets.push_back(packet.into());
        Ok(())
    }

    /// Passes the queued packets to `send` and then publishes `path`, which preserves their order.
    pub(crate) fn open_path(&self, path: Arc<Path>, send: impl FnOnce(&Arc<Path>, VecDeque<Box<[u8]>>)) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if !waiting.packets.is_empty() {
            send(&path, std::mem::take(&mut *waiting).packets);
        }
        if let Some(former) = self.path.load().as_ref()
            && former.mtu == path.mtu
            && Arc::ptr_eq(&former.session, &path.session)
        {
            path.fragmenting.fetch_or(former.fragmenting.load(Relaxed), Relaxed);
        }
        self.path.store(Some(path));
    }

    /// Copies the queued packets.
    pub(crate) fn waiting(&self) -> Vec<Box<[u8]>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).packets.iter().cloned().collect()
    }

    /// Closes the path and returns the number of queued packets dropped.
    pub(crate) fn close_path(&self) -> u64 {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        self.path.store(None);
        waiting.bytes = 0;
        waiting.packets.drain(..).count() as u64
    }

    pub(crate) fn record_received(&self, milliseconds: u64) {
        self.heard.fetch_max(milliseconds, Relaxed);
    }
}

/// The reason a packet was not queued.
pub(crate) enum EnqueueError {
    /// A path has opened.
    Ready(Arc<Path>),
    /// The queue is full.
    Full,
}
