//! The authenticated connections, shared by the event loop, the tunnel's threads and the connections' tasks.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use meshwork_api::model::Direction;
use meshwork_gossip::limits::MAX_HUB_LINKS;
use meshwork_identity::KeyId;
use meshwork_tunnel::{StreamInput, StreamSink, stream_address};
use meshwork_wire::PeerId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::error::TcpError;
use super::frame::{HEADER_LEN, Header, KEEPALIVE, SendQueue};

/// Inbound connections are refused from this total. It exceeds a hub's links, so the limit that `status` reports comes
/// first.
const MAX_STREAMS: usize = 2 * MAX_HUB_LINKS;
/// One in each direction, and their predecessors until those time out.
const MAX_STREAMS_PER_PEER: usize = 4;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Counted instead of timed, so that a stall of this process is not blamed on the peer.
const MAX_SILENT_INTERVALS: u32 = 3;

/// One authenticated connection.
pub(super) struct Stream {
    pub(super) peer: PeerId,
    pub(super) remote: SocketAddr,
    pub(super) direction: Direction,
    /// The secret that authenticated it.
    pub(super) key_id: KeyId,
    queue: Mutex<SendQueue>,
    has_frames: Notify,
    closing: Notify,
}

impl Stream {
    pub(super) fn new(peer: PeerId, remote: SocketAddr, direction: Direction, key_id: KeyId) -> Arc<Self> {
        let (queue, has_frames, closing) = Default::default();
        Arc::new(Self { peer, remote, direction, key_id, queue, has_frames, closing })
    }

    pub(super) fn close(&self) {
        self.closing.notify_one();
    }

    fn queue(&self) -> MutexGuard<'_, SendQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Each peer's connections by virtual address, oldest first. The newest one sends.
type Table = BTreeMap<SocketAddr, Vec<Arc<Stream>>>;

#[derive(Default)]
pub(super) struct Streams {
    table: RwLock<Table>,
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
}

impl Streams {
    /// Returns false if the connection is over the limit, or a second outbound one.
    pub(super) fn insert(&self, stream: &Arc<Stream>) -> bool {
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        let address = stream_address(stream.peer);
        let is_refused = match stream.direction {
            Direction::Inbound => table.values().map(Vec::len).sum::<usize>() >= MAX_STREAMS,
            Direction::Outbound => {
                table.get(&address).into_iter().flatten().any(|known| known.direction == Direction::Outbound)
            }
        };
        if !is_refused {
            let of_peer = table.entry(address).or_default();
            of_peer.push(Arc::clone(stream));
            if of_peer.len() > MAX_STREAMS_PER_PEER {
                of_peer.remove(0).close();
            }
        }
        !is_refused
    }

    pub(super) fn remove(&self, stream: &Arc<Stream>) {
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        table.retain(|_, of_peer| {
            of_peer.retain(|known| !Arc::ptr_eq(known, stream));
            !of_peer.is_empty()
        });
    }

    /// All connections, each peer's oldest first.
    pub(super) fn all(&self) -> Vec<Arc<Stream>> {
        self.table().values().flatten().cloned().collect()
    }

    /// The remote address of the connection behind a virtual address.
    pub(super) fn remote(&self, address: SocketAddr) -> Option<SocketAddr> {
        Some(self.table().get(&address)?.last()?.remote)
    }

    /// Bytes sent and received.
    pub(super) fn traffic(&self) -> (u64, u64) {
        (self.sent_bytes.load(Relaxed), self.received_bytes.load(Relaxed))
    }

    fn table(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves frames in both directions until the connection ends.
    pub(super) async fn carry(
        &self,
        stream: &Stream,
        io: impl AsyncRead + AsyncWrite,
        input: &StreamInput,
    ) -> TcpError {
        let (mut reader, mut writer) = tokio::io::split(io);
        let frames = AtomicU64::new(0);
        let read = async {
            let (mut header, mut buffer) = ([0; HEADER_LEN], vec![0; usize::from(u16::MAX)]);
            loop {
                reader.read_exact(&mut header).await?;
                let header = Header::parse(header).ok_or(TcpError::Misbehaved("invalid frame header"))?;
                let batch = &mut buffer[..header.length()];
                reader.read_exact(batch).await?;
                frames.fetch_add(1, Relaxed);
                self.received_bytes.fetch_add((HEADER_LEN + batch.len()) as u64, Relaxed);
                input.receive(stream.peer, batch, header.segment_size());
            }
        };
        let write = async {
            let mut buffer = Vec::new();
            loop {
                stream.queue().take(&mut buffer);
                if buffer.is_empty() {
                    if timeout(KEEPALIVE_INTERVAL, stream.has_frames.notified()).await.is_ok() {
                        continue;
                    }
                    buffer = KEEPALIVE.to_vec();
                }
                writer.write_all(&buffer).await?;
                writer.flush().await?;
                self.sent_bytes.fetch_add(buffer.len() as u64, Relaxed);
            }
        };
        let watchdog = async {
            let mut silent = 0;
            while silent < MAX_SILENT_INTERVALS {
                sleep(KEEPALIVE_INTERVAL).await;
                silent = if frames.swap(0, Relaxed) > 0 { 0 } else { silent + 1 };
            }
        };
        let Err(error): Result<std::convert::Infallible, TcpError> = tokio::select! {
            ended = read => ended,
            ended = write => ended,
            () = watchdog => Err(TcpError::Silent),
            () = stream.closing.notified() => Err(TcpError::Closed),
        };
        error
    }
}

impl StreamSink for Streams {
    fn send(&self, to: SocketAddr, slices: &[IoSlice<'_>], segment_size: usize) -> io::Result<()> {
        let table = self.table();
        let stream = table.get(&to).and_then(|of_peer| of_peer.last()).ok_or(ErrorKind::NotConnected)?;
        if !stream.queue().push(Instant::now(), slices, segment_size) {
            return Err(ErrorKind::WouldBlock.into());
        }
        stream.has_frames.notify_one();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_bounded_per_peer_and_in_total() {
        let streams = Streams::default();
        let insert = |number: usize, direction| {
            let peer = PeerId((number as u128).to_le_bytes());
            streams.insert(&Stream::new(peer, ([192, 0, 2, 1], 1).into(), direction, KeyId::default()))
        };
        assert!((0..9).all(|_| insert(0, Direction::Inbound)));
        assert_eq!(streams.all().len(), MAX_STREAMS_PER_PEER);
        assert!((1..=MAX_STREAMS - MAX_STREAMS_PER_PEER).all(|number| insert(number, Direction::Inbound)));
        assert!(!insert(9999, Direction::Inbound));
        assert!(insert(9999, Direction::Outbound) && !insert(9999, Direction::Outbound));
    }
}
