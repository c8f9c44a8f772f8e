//! Relay fan-out: encrypts and sends a packet once for all peers behind one relay.

use std::io::IoSlice;
use std::sync::Arc;

use meshwork_sys::tun::VNET_HEADER_LEN;
use meshwork_sys::udp::MAX_SEND_BYTES;

use crate::drops::Drop;
use crate::header::{PacketType, SEALED_OVERHEAD};
use crate::io::encryptor::split;
use crate::io::shared::Shared;
use crate::packet;
use crate::packet::batch::Batch;
use crate::packet::fragments::{self, MAX_FRAGMENTS, fragment_layout};
use crate::packet::segment::Segmenter;
use crate::relay::fanout::{self, HEAD_LEN, MAX_COPIES};
use crate::relay::{MAX_RELAYS, RELAY_LEN};
use crate::session::peer::{Path, Peer};
use crate::table::Table;

/// The peer's path, if it is relayed and every hop supports fan-out.
pub(super) fn fanout_path(table: &Table, peer: &Peer) -> Option<Arc<Path>> {
    let path = peer.path.load();
    let label = path.as_ref()?.endpoint.label?;
    table.labels.get(&label).filter(|entry| entry.supports_fanout)?;
    path.clone()
}

/// Builds fan-out packets for a set of peers.
pub(super) struct FanoutSender<'a> {
    shared: &'a Shared,
    paths: &'a [Arc<Path>],
    /// The largest packet that needs no fragmentation.
    mtu: usize,
    out: Vec<u8>,
    batch: Batch,
    body: Vec<u8>,
    /// Inner packets and bytes encrypted.
    carried: (usize, usize),
}

impl<'a> FanoutSender<'a> {
    /// Returns `None` if unicast is better. Fragments increase loss, so fan-out must at least halve the packet count.
    pub(super) fn new(shared: &'a Shared, paths: &'a [Arc<Path>], reads: &[&mut [u8]]) -> Option<Self> {
        (2..=MAX_COPIES).contains(&paths.len()).then_some(())?;
        // The MTU of a new path is not known yet.
        let mtu = paths.iter().map(|path| path.mtu).min().filter(|mtu| *mtu != usize::MAX)?;
        let mtu = (mtu + RELAY_LEN + SEALED_OVERHEAD).checked_sub(fanout::overhead(paths.len()))?;
        (mtu > 0).then_some(())?;
        let is_worth_it = |read: &&mut [u8]| {
            let segmenter = split(read).and_then(|(header, packet)| Segmenter::new(&header, packet));
            segmenter.is_none_or(|segmenter| segmenter.datagram_count(mtu) * 2 <= segmenter.count() * paths.len())
        };
        let (out, body) = (Vec::with_capacity(MAX_SEND_BYTES), Vec::new());
        let relayed = Self { shared, paths, mtu, out, batch: Batch::default(), body, carried: (0, 0) };
        reads.iter().all(is_worth_it).then_some(relayed)
    }

    /// Encrypts one read (header and packet).
    pub(super) fn push(&mut self, read: &mut [u8]) {
        if self.seal_all(read).is_none() {
            self.shared.drops.add(Drop::Malformed, 1);
        }
    }

    fn seal_all(&mut self, read: &mut [u8]) -> Option<()> {
        let (header, packet) = split(read)?;
        let segmenter = Segmenter::new(&header, packet)?;
        let numbers = segmenter.datagram_count(self.mtu) as u64;
        let counters = self.paths.iter().map(|path| path.session.reserve(numbers)).collect::<Option<Vec<u64>>>();
        let Some(mut counters) = counters else {
            self.shared.drops.add(Drop::QueueFull, segmenter.count() as u64);
            return Some(());
        };
        self.carried = (self.carried.0 + segmenter.count(), self.carried.1 + segmenter.bytes());
        let mut reserved = numbers as usize;
        segmenter.for_each(read.get_mut(VNET_HEADER_LEN..)?, |flags, padded| {
            let whole = packet::length(padded).and_then(|length| padded.get(..length)).unwrap_or(padded);
            let (count, size) = fragment_layout(whole.len(), self.mtu);
            if !(1..=reserved.min(MAX_FRAGMENTS)).contains(&count) {
                return self.shared.drops.add(Drop::Malformed, 1);
            }
            reserved -= count;
            for (place, fragment) in whole.chunks(size).enumerate() {
                let flags = fragments::flags(place, place + 1 == count, flags);
                if self.seal(flags, &counters, fragment).is_none() {
                    self.shared.drops.add(Drop::SendFailed, 1);
                }
                counters.iter_mut().for_each(|counter| *counter += 1);
            }
        })
    }

    /// Encrypts a packet or fragment with one counter per peer.
    fn seal(&mut self, flags: u8, counters: &[u64], fragment: &[u8]) -> Option<()> {
        let body_key = fanout::seal_body(fragment, &mut self.body)?;
        let mut heads = [[0; HEAD_LEN]; MAX_COPIES];
        let mut copies = Vec::with_capacity(self.paths.len());
        for ((path, counter), head) in self.paths.iter().zip(counters).zip(&mut heads) {
            path.session.seal(PacketType::Divided, flags, *counter, &body_key[..], head).then_some(())?;
            copies.push((path.endpoint.label?, &head[..]));
        }
        let length = fanout::overhead(copies.len()) + fragment.len();
        if !self.batch.admits(length) {
            self.flush();
        }
        fanout::write(&mut self.out, MAX_RELAYS as u8, &copies, &self.body);
        self.batch.add(length);
        Some(())
    }

    /// Sends the current batch.
    pub(super) fn flush(&mut self) {
        let (batch, (packets, bytes)) = (std::mem::take(&mut self.batch), std::mem::take(&mut self.carried));
        if let Some((endpoint, sealed)) = self.paths.first().map(|path| path.endpoint).zip(batch.sealed(&self.out)) {
            let slices = [IoSlice::new(sealed)];
            let send = |size| match endpoint.is_stream() {
                true => self.shared.send_segments(endpoint, &slices, size),
                false => self.shared.socket.send_segments(endpoint.address, endpoint.source, &slices, size),
            };
            if let Err(error) = send(batch.segment_size()) {
                self.shared.drops.add(Drop::SendFailed, batch.segments() as u64);
                tracing::trace!(%error, to = %endpoint.address, "failed to send packets");
            }
        }
        self.out.clear();
        self.paths.iter().for_each(|path| self.shared.record_sent(&path.session.peer, packets, bytes));
    }
}
