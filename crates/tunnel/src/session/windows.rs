//! A session's replay windows, one per lane.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use crate::crypto::cipher::Key;
use crate::crypto::replay::ReplayWindow;
use crate::drops::Drop;
use crate::header::{HEADER_LEN, Header, TAG_LEN};
use crate::lane::{LANES, Lane};

/// One lane's window, aligned so that workers share no cache line. Normally only one worker takes the lock.
#[repr(align(128))]
struct LaneWindow {
    window: Mutex<ReplayWindow>,
    /// A copy of [`ReplayWindow::progress`], so that answering a probe never waits for another worker.
    received: AtomicU64,
    next: AtomicU64,
}

impl LaneWindow {
    fn lock(&self) -> MutexGuard<'_, ReplayWindow> {
        self.window.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The windows, allocated on first use.
#[derive(Default)]
pub(super) struct Windows {
    lanes: [OnceLock<Box<LaneWindow>>; LANES],
    /// The state in which every lane starts after a takeover.
    inherited: Option<Box<ReplayWindow>>,
}

impl Windows {
    pub(super) fn inherit(window: ReplayWindow) -> Self {
        Self { inherited: Some(Box::new(window)), ..Self::default() }
    }

    /// One window that rejects every packet accepted so far.
    pub(super) fn merged(&self) -> ReplayWindow {
        let mut merged = self.initial();
        self.used().for_each(|lane| merged.merge(&lane.lock()));
        merged
    }

    pub(super) fn progress(&self) -> (u64, u64) {
        self.used().fold((0, 0), |(received, next), lane| {
            (received + lane.received.load(Relaxed), lane.next.load(Relaxed).max(next))
        })
    }

    pub(super) fn decryptor<'a>(&'a self, key: &'a Key, lane: Lane) -> Decryptor<'a> {
        let state = self.lanes[lane.index()].get_or_init(|| {
            Box::new(LaneWindow { window: Mutex::new(self.initial()), received: 0.into(), next: 0.into() })
        });
        Decryptor { key, lane, state, window: state.lock() }
    }

    fn initial(&self) -> ReplayWindow {
        self.inherited.as_deref().cloned().unwrap_or_else(ReplayWindow::new)
    }

    fn used(&self) -> impl Iterator<Item = &LaneWindow> {
        self.lanes.iter().filter_map(|lane| lane.get().map(Box::as_ref))
    }
}

/// The receiving half of one lane, locked for a batch. A thread may hold only one.
pub(crate) struct Decryptor<'a> {
    key: &'a Key,
    lane: Lane,
    state: &'a LaneWindow,
    window: MutexGuard<'a, ReplayWindow>,
}

impl Decryptor<'_> {
    /// Whether the packet belongs to this lane.
    pub(crate) fn serves(&self, header: Header) -> bool {
        self.lane == Lane::of(header)
    }

    /// Decrypts in place, after the header. Returns the plaintext length and whether the counter is the lane's highest.
    pub(crate) fn open(&mut self, header: Header, datagram: &mut [u8]) -> Result<(usize, bool), Drop> {
        let sealed = datagram.get_mut(HEADER_LEN..).ok_or(Drop::Malformed)?;
        let (body, tag) = sealed.split_last_chunk_mut::<TAG_LEN>().ok_or(Drop::Malformed)?;
        if !self.serves(header) || !self.window.is_fresh(header.counter) {
            return Err(Drop::Replay);
        }
        if !self.key.open(header.nonce(), tag, body) {
            return Err(Drop::Forged);
        }
        let newest = self.window.accept(header.counter);
        let (received, next) = self.window.progress();
        self.state.received.store(received, Relaxed);
        self.state.next.store(next, Relaxed);
        Ok((body.len(), newest))
    }
}
