//! FQ-CoDel (RFC 8290) for one direction of one worker.
//!
//! TUN queues and socket buffers are FIFOs, and a qdisc cannot manage either. A worker therefore reads ahead of what it
//! forwards, which moves the backlog here. There is no overflow drop: a lane that has filled its share is no longer read,
//! so the kernel drops a flood at no cost to the worker.

mod codel;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io::IoSlice;
use std::time::{Duration, Instant};

use meshwork_sys::tun::VNET_HEADER_LEN;

use crate::lane::{LANES, Lane};
use crate::packet::ecn;
use codel::{Codel, INTERVAL, TARGET};

const BUCKETS: usize = 1024;
/// Bytes per flow and turn. Larger than an MTU, so that small packets are still sent in batches.
const QUANTUM: isize = 16 << 10;
/// Bytes forwarded per round, between two checks for new packets.
const ROUND_BYTES: usize = 224 << 10;
/// The same for a burst on a single lane. Queueing it would cost a copy and rarely help another flow.
const BURST_BYTES: usize = 4 * ROUND_BYTES;
/// A burst that lasts longer is a standing queue.
const MAX_BURST: Duration = Duration::from_millis(20);
/// How long the backlog of a takeover is not taken for congestion.
const TAKEOVER_GRACE: Duration = Duration::from_secs(1);
/// The size of a reusable buffer, which fits any packet with its header and padding.
const BUFFER_BYTES: usize = 65 << 10;
/// Packets from this size on are stored in reusable buffers.
const MIN_POOLED_BYTES: usize = BUFFER_BYTES / 2;
/// Buffers kept without a backlog.
const MAX_SPARE_BUFFERS: usize = 16;
/// Memory from which a lane is no longer read.
const MAX_LANE_BYTES: usize = 2 << 20;

/// A queued virtio-net header and IP packet.
struct Entry {
    bytes: Vec<u8>,
    lane: Lane,
    queued_at: Instant,
}

impl Entry {
    const fn memory(&self) -> usize {
        self.bytes.capacity() + size_of::<Self>()
    }
}

#[derive(Default)]
struct Bucket {
    entries: VecDeque<Entry>,
    bytes: usize,
    deficit: isize,
    is_scheduled: bool,
    codel: Codel,
}

#[derive(Default)]
struct Round {
    forwarded: usize,
    /// The lanes that had packets.
    lanes: u16,
    /// A lane was not read to its end.
    is_behind: bool,
}

/// A deficit round robin scheduler over hashed flows, with priority for sparse ones.
#[derive(Default)]
pub(crate) struct FlowQueue {
    /// Allocated by the first backlog.
    buckets: Vec<Bucket>,
    new_flows: VecDeque<usize>,
    old_flows: VecDeque<usize>,
    lane_memory: [usize; LANES],
    round: Round,
    /// Since when every round has left packets in the kernel.
    behind_since: Option<Instant>,
    has_standing_queue: bool,
    /// The last round, if it left a backlog.
    backlogged_at: Option<Instant>,
    no_signals_until: Option<Instant>,
    spare: Vec<Vec<u8>>,
}

impl FlowQueue {
    pub(crate) fn new(now: Instant) -> Self {
        Self { no_signals_until: Some(now + TAKEOVER_GRACE), ..Self::default() }
    }

    /// Suspends marks and drops.
    pub(crate) fn expect_takeover(&mut self, now: Instant) {
        self.no_signals_until = Some(now + TAKEOVER_GRACE);
    }

    /// Whether packets are waiting here, or the last round left some in the kernel.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.is_empty() || self.behind_since.is_some()
    }

    fn is_empty(&self) -> bool {
        self.new_flows.is_empty() && self.old_flows.is_empty()
    }

    /// Whether to continue with a lane from which `read` bytes were read in this round. In total, the backlogged lanes are
    /// read at least twice as fast as they are forwarded.
    pub(crate) fn wants(&mut self, lane: Lane, read: usize) -> bool {
        let backlogged = self.lane_memory.iter().filter(|memory| **memory > 0).count();
        let limit = (2 * ROUND_BYTES).checked_div(backlogged).map_or(BURST_BYTES, |share| share.max(ROUND_BYTES / 2));
        let has_room = read < limit && self.lane_memory[lane.index()] < MAX_LANE_BYTES;
        self.round.is_behind |= !has_room;
        has_room
    }

    /// Whether the caller may forward a packet at once, without a copy. If not, it must [`Self::enqueue`] it.
    pub(crate) fn bypass(&mut self, lane: Lane, length: usize) -> bool {
        self.round.lanes |= lane.bit();
        let is_burst = self.round.lanes == lane.bit() && !self.has_standing_queue;
        let is_free = self.is_empty() && (is_burst || self.round.forwarded < ROUND_BYTES);
        if is_free {
            self.round.forwarded += length;
        }
        is_free
    }

    /// Queues the concatenation of `slices`.
    pub(crate) fn enqueue(&mut self, flow: u32, lane: Lane, slices: &[IoSlice<'_>], now: Instant) {
        let length = slices.iter().map(|slice| slice.len()).sum();
        let mut bytes = match length {
            ..MIN_POOLED_BYTES => Vec::with_capacity(length),
            _ => self.spare.pop().unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES)),
        };
        slices.iter().for_each(|slice| bytes.extend_from_slice(slice));
        let entry = Entry { bytes, lane, queued_at: now };
        self.lane_memory[lane.index()] += entry.memory();
        self.buckets.resize_with(BUCKETS, Bucket::default);
        let index = flow as usize % BUCKETS;
        let bucket = &mut self.buckets[index];
        bucket.bytes += length;
        bucket.entries.push_back(entry);
        if !std::mem::replace(&mut bucket.is_scheduled, true) {
            bucket.deficit = QUANTUM;
            self.new_flows.push_back(index);
        }
    }

    /// Forwards packets for the rest of this round's budget. Returns the number dropped to signal congestion.
    pub(crate) fn finish_round(&mut self, now: Instant, mut forward: impl FnMut(Lane, &mut [u8])) -> u64 {
        // A stalled worker is not a persistent queue.
        if self.backlogged_at.is_some_and(|at| now >= at + INTERVAL / 2) {
            self.no_signals_until = self.no_signals_until.max(Some(now + INTERVAL));
        }
        let mut dropped = 0;
        while self.round.forwarded < ROUND_BYTES
            && let Some((Entry { mut bytes, lane, .. }, is_congested)) = self.dequeue(now)
        {
            if is_congested && !bytes.get_mut(VNET_HEADER_LEN..).is_some_and(ecn::mark) {
                dropped += 1;
            } else {
                self.round.forwarded += bytes.len();
                forward(lane, &mut bytes);
            }
            if bytes.capacity() == BUFFER_BYTES {
                bytes.clear();
                self.spare.push(bytes);
            }
        }
        let is_behind = std::mem::take(&mut self.round).is_behind;
        self.behind_since = is_behind.then(|| self.behind_since.unwrap_or(now));
        self.has_standing_queue = self.behind_since.is_some_and(|since| now >= since + MAX_BURST);
        if self.is_empty() {
            self.spare.truncate(MAX_SPARE_BUFFERS);
        }
        self.backlogged_at = (!self.is_empty()).then_some(now);
        dropped
    }

    /// Takes the next packet, and whether it must carry a congestion signal.
    fn dequeue(&mut self, now: Instant) -> Option<(Entry, bool)> {
        loop {
            let is_new = !self.new_flows.is_empty();
            let list = if is_new { &mut self.new_flows } else { &mut self.old_flows };
            let index = *list.front()?;
            let bucket = &mut self.buckets[index];
            if bucket.deficit <= 0 {
                bucket.deficit += QUANTUM;
            } else if let Some(entry) = bucket.entries.pop_front() {
                bucket.deficit -= entry.bytes.len() as isize;
                bucket.bytes -= entry.bytes.len();
                let memory = &mut self.lane_memory[entry.lane.index()];
                *memory -= entry.memory();
                // A nearly full lane hides further delay in the kernel. One GSO packet is not a standing queue.
                let is_late = now.saturating_duration_since(entry.queued_at) > TARGET || *memory > MAX_LANE_BYTES / 2;
                let may_signal = bucket.bytes > BUFFER_BYTES && self.no_signals_until.is_none_or(|until| now >= until);
                return Some((entry, bucket.codel.should_signal(is_late && may_signal, now)));
            } else if !is_new {
                // An emptied new flow passes through the old list first, so that it cannot starve that list.
                bucket.is_scheduled = false;
                bucket.entries.shrink_to(4);
            }
            list.pop_front();
            if bucket.is_scheduled {
                self.old_flows.push_back(index);
            }
        }
    }
}
