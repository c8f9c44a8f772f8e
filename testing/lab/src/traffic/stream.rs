//! A continuous TCP stream between two pods that verifies its data and measures the longest stall.

use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::error::{Error, Result};
use crate::host::pod::Pod;
use crate::wait::{Progress, eventually};

/// Block size: several full-size packets.
const BLOCK: usize = 8 << 10;
/// Interval between blocks: fine enough to measure stalls, with negligible load.
const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// A stream that stalls for this long has failed.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// A running stream.
#[derive(Debug)]
pub struct Stream {
    gaps: Arc<Gaps>,
    ending: Arc<AtomicBool>,
    writer: Option<JoinHandle<std::io::Result<u64>>>,
    reader: Option<JoinHandle<std::io::Result<u64>>>,
}

#[derive(Debug)]
struct Gaps {
    latest: Mutex<(Instant, Duration)>,
    blocks: AtomicU64,
}

impl Gaps {
    fn note(&self) {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        *latest = (now, latest.1.max(now - latest.0));
        self.blocks.fetch_add(1, Relaxed);
    }
}

impl Stream {
    /// Starts a stream to `address`, which belongs to the pod `to`.
    ///
    /// # Errors
    /// If the connection fails.
    pub fn begin(from: &Pod, to: &Pod, address: IpAddr) -> Result<Self> {
        let failed = |what: &str| Error::io(format!("{what} for a stream to {address}"));
        let listener = to.namespace().run(|| TcpListener::bind(SocketAddr::new(address, 0)))?;
        let listener = listener.map_err(failed("listen"))?;
        let target = listener.local_addr().map_err(failed("listen"))?;
        let writing =
            from.namespace().run(|| TcpStream::connect_timeout(&target, STALL_TIMEOUT))?.map_err(failed("connect"))?;
        let (reading, _) = listener.accept().map_err(failed("accept"))?;
        for stream in [&writing, &reading] {
            stream.set_read_timeout(Some(STALL_TIMEOUT)).map_err(failed("set a timeout"))?;
            stream.set_write_timeout(Some(STALL_TIMEOUT)).map_err(failed("set a timeout"))?;
        }
        let gaps = Arc::new(Gaps { latest: Mutex::new((Instant::now(), Duration::ZERO)), blocks: AtomicU64::new(0) });
        let ending = Arc::new(AtomicBool::new(false));
        let (until, noted) = (Arc::clone(&ending), Arc::clone(&gaps));
        let writer = thread::spawn(move || write(writing, &until));
        let reader = thread::spawn(move || read(reading, &noted));
        Ok(Self { gaps, ending, writer: Some(writer), reader: Some(reader) })
    }

    /// Returns the longest stall since the last call, including one in progress.
    #[must_use]
    pub fn longest_gap(&self) -> Duration {
        let mut latest = self.gaps.latest.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut latest.1).max(latest.0.elapsed())
    }

    /// Returns the number of blocks received.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.gaps.blocks.load(Relaxed)
    }

    /// Waits for `count` more blocks.
    ///
    /// # Errors
    /// If they do not arrive within two minutes.
    pub fn goes_on(&self, count: u64) -> Result<()> {
        let goal = self.blocks() + count;
        eventually(STALL_TIMEOUT, &format!("{count} more blocks of a stream"), || {
            let left = goal.saturating_sub(self.blocks());
            Ok(if left == 0 { Progress::Done(()) } else { Progress::Missing(format!("{left} remaining")) })
        })
    }

    /// Stops the stream and returns the number of blocks, all received intact and in order.
    ///
    /// # Errors
    /// If the connection failed, or data was lost or corrupted.
    pub fn end(mut self) -> Result<u64> {
        self.ending.store(true, Relaxed);
        let sent = joined(self.writer.take())?;
        let received = joined(self.reader.take())?;
        match sent == received {
            true => Ok(received),
            false => Err(Error::Unproven(format!("received {received} of {sent} blocks"))),
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.ending.store(true, Relaxed);
    }
}

fn joined(thread: Option<JoinHandle<std::io::Result<u64>>>) -> Result<u64> {
    let outcome = thread.and_then(|thread| thread.join().ok());
    let outcome = outcome.ok_or_else(|| Error::Unproven("a thread of the stream panicked".into()))?;
    outcome.map_err(Error::io("transfer stream data".to_owned()))
}

fn block(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(BLOCK / 8)
}

fn write(mut stream: TcpStream, ending: &AtomicBool) -> std::io::Result<u64> {
    let mut blocks = 0;
    while !ending.load(Relaxed) {
        stream.write_all(&block(blocks))?;
        blocks += 1;
        thread::sleep(SEND_INTERVAL);
    }
    stream.shutdown(Shutdown::Write)?;
    Ok(blocks)
}

fn read(mut stream: TcpStream, gaps: &Gaps) -> std::io::Result<u64> {
    let (mut blocks, mut bytes) = (0, vec![0; BLOCK]);
    loop {
        match stream.read_exact(&mut bytes) {
            Ok(()) if bytes == block(blocks) => blocks += 1,
            Ok(()) => return Err(std::io::Error::other(format!("block {blocks} is corrupt"))),
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(blocks),
            Err(error) => return Err(error),
        }
        gaps.note();
    }
}
