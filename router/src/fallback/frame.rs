//! Frames on an authenticated connection, and the queue in which they wait for it.
//!
//! A frame is a GSO batch: its length and its segment size, each as two big-endian bytes, then the datagrams. It names
//! no address, so a peer can neither choose a destination nor claim a source. An empty frame is a keepalive.

use std::io::IoSlice;
use std::time::{Duration, Instant};

pub(super) const HEADER_LEN: usize = 4;
pub(super) const KEEPALIVE: [u8; HEADER_LEN] = [0; HEADER_LEN];

/// The most that Linux puts into one GSO or GRO batch.
const MAX_SEGMENTS: usize = 128;

/// Pod traffic is dropped from this backlog, or from this delay. Inner TCP then slows down as it would on UDP.
const MAX_BULK_BYTES: usize = 1 << 20;
const MAX_BULK_DELAY: Duration = Duration::from_millis(50);

/// Further room for QUIC and probes, so that congestion is not taken for a failure.
const CONTROL_RESERVE: usize = 128 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    length: u16,
    segment_size: u16,
}

impl Header {
    fn new(length: usize, segment_size: usize) -> Option<Self> {
        let is_valid = segment_size <= length && length <= segment_size * MAX_SEGMENTS;
        is_valid.then_some(Self { length: length.try_into().ok()?, segment_size: segment_size.try_into().ok()? })
    }

    pub(super) fn parse([a, b, c, d]: [u8; HEADER_LEN]) -> Option<Self> {
        Self::new(u16::from_be_bytes([a, b]).into(), u16::from_be_bytes([c, d]).into())
    }

    pub(super) fn length(self) -> usize {
        self.length.into()
    }

    pub(super) fn segment_size(self) -> usize {
        self.segment_size.into()
    }
}

/// Encoded frames that the connection has not taken yet.
#[derive(Default)]
pub(super) struct SendQueue {
    bytes: Vec<u8>,
    since: Option<Instant>,
}

impl SendQueue {
    /// Returns false if the batch was dropped.
    pub(super) fn push(&mut self, now: Instant, slices: &[IoSlice<'_>], segment_size: usize) -> bool {
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        let Some(header) = Header::new(length, segment_size.min(length)) else { return false };
        let is_late = self.since.is_some_and(|since| now.saturating_duration_since(since) > MAX_BULK_DELAY);
        let limit = match is_control(slices, length) {
            true => MAX_BULK_BYTES + CONTROL_RESERVE,
            false if is_late => 0,
            false => MAX_BULK_BYTES,
        };
        if self.bytes.len() + HEADER_LEN + length > limit {
            return false;
        }
        self.since.get_or_insert(now);
        self.bytes.extend_from_slice([header.length, header.segment_size].map(u16::to_be_bytes).as_flattened());
        slices.iter().for_each(|slice| self.bytes.extend_from_slice(slice));
        true
    }

    /// Moves all frames into `buffer`, whose allocation the queue reuses.
    pub(super) fn take(&mut self, buffer: &mut Vec<u8>) {
        buffer.clear();
        std::mem::swap(&mut self.bytes, buffer);
        self.since = None;
    }
}

/// QUIC, or a datagram short enough for a handshake, a probe or an acknowledgement.
fn is_control(slices: &[IoSlice<'_>], length: usize) -> bool {
    const MAX_SHORT_BYTES: usize = 256;
    let first = slices.iter().find_map(|slice| slice.first().copied());
    length <= MAX_SHORT_BYTES || !first.is_some_and(meshwork_tunnel::is_ours)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_headers_are_rejected() {
        assert_eq!(Header::parse(KEEPALIVE).map(Header::length), Some(0));
        assert_eq!(Header::parse([0, 128, 0, 1]).map(Header::segment_size), Some(1));
        assert_eq!([[0, 129, 0, 1], [0, 9, 0, 0], [0, 9, 0, 10]].map(Header::parse), [None; 3]);
    }

    #[test]
    fn a_full_or_slow_queue_drops_pod_traffic_before_control_traffic() {
        let (now, mut queue, mut buffer) = (Instant::now(), SendQueue::default(), Vec::new());
        let (data, quic) = ([4; 1400], [0x40; 1200]);
        let (data, quic) = ([IoSlice::new(&data)], [IoSlice::new(&quic)]);
        assert!(queue.push(now, &data, 1400) && !queue.push(now + MAX_BULK_DELAY * 2, &data, 1400));
        while queue.push(now, &data, 1400) {}
        assert!(queue.push(now + MAX_BULK_DELAY * 2, &quic, 1200));
        while queue.push(now, &quic, 1200) {}
        queue.take(&mut buffer);
        assert!((MAX_BULK_BYTES..=MAX_BULK_BYTES + CONTROL_RESERVE).contains(&buffer.len()));
        assert!(queue.push(now + MAX_BULK_DELAY * 2, &data, 1400));
    }
}
