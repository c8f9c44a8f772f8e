//! Segments and encrypts TUN reads, and sends them in GSO batches.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::{Arc, MutexGuard};

use meshwork_sys::tun::{VNET_HEADER_LEN, VnetHeader};
use meshwork_sys::udp::{Envelope, MAX_SEND_BYTES};

use crate::drops::Drop;
use crate::header::{PacketType, SEALED_OVERHEAD};
use crate::io::shared::{Event, Shared, lock};
use crate::io::sockets::LaneSockets;
use crate::lane::{FLAG_LANE_PORT, Lane};
use crate::packet;
use crate::packet::acks;
use crate::packet::batch::Batch;
use crate::packet::ecn::{ECN_MASK, traffic_class};
use crate::packet::fragments::{self, MAX_FRAGMENTS, fragment_layout};
use crate::packet::segment::{PADDED_TO, Segmenter};
use crate::relay::RelayHeader;
use crate::session::peer::{EnqueueError, Path, Peer};

/// Splits a read into header and packet. Every read ends with tailroom for padding.
pub(crate) fn split(read: &[u8]) -> Option<(VnetHeader, &[u8])> {
    VnetHeader::split(read.get(..read.len().checked_sub(PADDED_TO)?)?)
}

/// Encrypts a read for a peer, or queues it for a session.
pub(crate) fn forward_to_peer(shared: &Shared, encryptor: &mut Encryptor<'_>, peer: &Arc<Peer>, read: &mut [u8]) {
    match peer.path.load().as_ref() {
        Some(path) => encryptor.push(path, read),
        None => wait(shared, encryptor, peer, read),
    }
}

fn wait(shared: &Shared, encryptor: &mut Encryptor<'_>, peer: &Arc<Peer>, read: &mut [u8]) {
    match peer.wait(read) {
        // Notify every time, because events can be lost. The packet queue bounds their number.
        Ok(()) => {
            shared.notify(Event::Wanted(peer.id));
        }
        Err(EnqueueError::Ready(path)) => encryptor.push(&path, read),
        Err(EnqueueError::Full) => shared.drops.add(Drop::QueueFull, 1),
    }
}

/// What the datagrams of a batch have in common, besides the path.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Outer {
    lane: Lane,
    /// The lane whose socket sends. It differs from `lane` for fragments.
    sender: Lane,
    from_lane_port: bool,
    traffic_class: u8,
}

/// Encrypts one path's packets into a GSO send buffer.
pub(crate) struct Encryptor<'a> {
    shared: &'a Shared,
    sockets: Option<&'a LaneSockets>,
    lane: Lane,
    out: Box<[u8]>,
    batch: Batch,
    outer: Outer,
    /// Inner bytes in the batch.
    bytes: usize,
    path: Option<Arc<Path>>,
    /// One of [`Shared::send_locks`], which only workers take.
    send_lock: Option<MutexGuard<'a, ()>>,
    /// Flags and positions in `out` of single packets. They are encrypted together, so that workers touch the session's
    /// counter once per batch.
    deferred: Vec<(u8, Range<usize>)>,
    deferred_plaintext: Vec<u8>,
    /// The acknowledgements that the last deferred packet has replaced.
    replaced_acks: u8,
}

impl<'a> Encryptor<'a> {
    pub(crate) fn new(shared: &'a Shared) -> Self {
        Self {
            shared,
            sockets: None,
            lane: Lane::MAIN,
            out: vec![0; MAX_SEND_BYTES].into_boxed_slice(),
            batch: Batch::default(),
            outer: Outer::default(),
            bytes: 0,
            path: None,
            send_lock: None,
            deferred: Vec::new(),
            deferred_plaintext: Vec::new(),
            replaced_acks: 0,
        }
    }

    /// Sends through the lanes' sockets, which leaves the main socket's buffer to control traffic.
    pub(crate) fn with_sockets(shared: &'a Shared, sockets: &'a LaneSockets) -> Self {
        Self { sockets: Some(sockets), ..Self::new(shared) }
    }

    /// Selects the lane of the following reads.
    pub(crate) const fn set_lane(&mut self, lane: Lane) {
        self.lane = lane;
    }

    /// Encrypts one read (header and packet) for `path`.
    pub(crate) fn push(&mut self, path: &Arc<Path>, read: &mut [u8]) {
        if !self.path.as_ref().is_some_and(|current| Arc::ptr_eq(current, path)) {
            self.pause();
            self.path = Some(path.clone());
            if !path.features.lanes && self.sockets.is_some() {
                let locks = &self.shared.send_locks;
                self.send_lock = Some(lock(&locks[path.session.local_index as usize % locks.len()]));
            }
        }
        if self.seal_all(path, read).is_none() {
            self.shared.drops.add(Drop::Malformed, 1);
        }
    }

    fn seal_all(&mut self, path: &Path, read: &mut [u8]) -> Option<()> {
        let (header, packet) = split(read)?;
        let segmenter = Segmenter::new(&header, packet)?;
        let (count, length) = (segmenter.count(), packet.len());
        let datagrams = segmenter.datagram_count(path.mtu);
        let outer = self.outer_for(path, packet, datagrams > count);
        if outer != self.outer || !self.batch.admits_whole(count, length) {
            self.flush();
            self.outer = outer;
        }
        let packet = read.get_mut(VNET_HEADER_LEN..)?;
        if datagrams == 1 {
            let mut is_added = false;
            segmenter
                .for_each(packet, |flags, padded| is_added = self.defer(path, flags, fitting(padded, path.mtu)))?;
            if !is_added {
                return Some(());
            }
        } else {
            self.seal_deferred();
            let Some(first) = path.session.reserve(datagrams as u64) else {
                self.shared.drops.add(Drop::QueueFull, count as u64);
                return Some(());
            };
            let mut counters = first..first + datagrams as u64;
            segmenter.for_each(packet, |flags, padded| self.seal_fitting(path, flags, &mut counters, padded))?;
        }
        self.bytes += segmenter.bytes();
        // Send now if another such read would not fit: the next read takes as long as a send.
        if self.batch.is_closed() || !self.batch.admits_whole(count, length) {
            self.flush();
        }
        Some(())
    }

    fn outer_for(&self, path: &Path, packet: &[u8], needs_fragments: bool) -> Outer {
        let lane = path.lane(self.lane, needs_fragments);
        // Reassembly does not keep congestion marks.
        let ecn = if path.features.ecn && !needs_fragments { ECN_MASK } else { 0 };
        let dscp = if self.shared.options.copy_dscp { !ECN_MASK } else { 0 };
        let from_lane_port = path.features.lane_ports & lane.bit() != 0;
        Outer { lane, sender: self.lane, from_lane_port, traffic_class: traffic_class(packet) & (ecn | dscp) }
    }

    const fn data_flags(&self, flags: u8) -> u8 {
        flags | self.outer.lane.flags() | if self.outer.from_lane_port { FLAG_LANE_PORT } else { 0 }
    }

    /// Encrypts a packet with the next of the reserved `counters`, dropping its padding or fragmenting it to fit the MTU.
    fn seal_fitting(&mut self, path: &Path, flags: u8, counters: &mut Range<u64>, padded: &[u8]) {
        let whole = fitting(padded, path.mtu);
        if whole.len() <= path.mtu {
            return match counters.next() {
                Some(counter) => self.seal(path, PacketType::Data, self.data_flags(flags), counter, whole),
                None => self.shared.drops.add(Drop::Malformed, 1),
            };
        }
        let (count, size) = fragment_layout(whole.len(), path.mtu);
        if count > MAX_FRAGMENTS || count as u64 > counters.end - counters.start {
            return self.shared.drops.add(Drop::Malformed, 1);
        }
        for ((place, fragment), counter) in whole.chunks(size).enumerate().zip(counters) {
            let flags = fragments::flags(place, place + 1 == count, flags);
            self.seal(path, PacketType::Fragment, flags, counter, fragment);
        }
    }

    fn seal(&mut self, path: &Path, kind: PacketType, flags: u8, counter: u64, plaintext: &[u8]) {
        let Some(place) = self.append(path, plaintext) else { return };
        if !path.session.seal(kind, flags, counter, plaintext, &mut self.out[place]) {
            self.discard(Drop::SendFailed);
        }
    }

    /// Returns whether the batch has grown.
    fn defer(&mut self, path: &Path, flags: u8, plaintext: &[u8]) -> bool {
        let flags = self.data_flags(flags);
        if self.replace_ack(flags, plaintext) {
            return false;
        }
        let Some(place) = self.append(path, plaintext) else { return false };
        self.deferred.push((flags, place));
        self.deferred_plaintext.extend_from_slice(plaintext);
        self.replaced_acks = 0;
        true
    }

    /// Overwrites the last deferred packet if `plaintext` makes it redundant.
    fn replace_ack(&mut self, flags: u8, plaintext: &[u8]) -> bool {
        let fits =
            |(last, place): &(u8, Range<usize>)| *last == flags && place.len() == plaintext.len() + SEALED_OVERHEAD;
        if self.replaced_acks >= acks::MAX_REPLACED || !self.deferred.last().is_some_and(fits) {
            return false;
        }
        let last = self.deferred_plaintext.rchunks_exact_mut(plaintext.len().max(1)).next();
        let Some(last) = last.filter(|last| acks::supersedes(plaintext, last)) else { return false };
        last.copy_from_slice(plaintext);
        self.replaced_acks += 1;
        true
    }

    fn seal_deferred(&mut self) {
        let Some(path) = self.path.as_ref().filter(|_| !self.deferred.is_empty()) else { return };
        let Some(first) = path.session.reserve(self.deferred.len() as u64) else {
            return self.discard(Drop::QueueFull);
        };
        let mut rest = &self.deferred_plaintext[..];
        let is_sealed = self.deferred.drain(..).zip(first..).all(|((flags, place), counter)| {
            let plaintext = rest.split_off(..place.len() - SEALED_OVERHEAD);
            plaintext
                .is_some_and(|text| path.session.seal(PacketType::Data, flags, counter, text, &mut self.out[place]))
        });
        self.deferred_plaintext.clear();
        if !is_sealed {
            self.discard(Drop::SendFailed);
        }
    }

    /// Drops the batch, because part of it could not be encrypted.
    fn discard(&mut self, reason: Drop) {
        self.shared.drops.add(reason, std::mem::take(&mut self.batch).segments() as u64);
        self.bytes = 0;
        self.deferred.clear();
        self.deferred_plaintext.clear();
    }

    /// Adds a datagram to the batch, and returns the part of `out` that its encryption must fill.
    fn append(&mut self, path: &Path, plaintext: &[u8]) -> Option<Range<usize>> {
        let relay = path.endpoint.label.map(|label| RelayHeader::first(label).to_bytes());
        let relay = relay.as_ref().map_or(&[][..], |header| header);
        let length = relay.len() + plaintext.len() + SEALED_OVERHEAD;
        if !self.batch.admits(length) {
            self.flush();
        }
        let place = self.batch.place(length);
        let Some(datagram) = self.out.get_mut(place.clone()) else {
            self.shared.drops.add(Drop::Malformed, 1);
            return None;
        };
        datagram[..relay.len()].copy_from_slice(relay);
        self.batch.add(length);
        Some(place.start + relay.len()..place.end)
    }

    /// Flushes and releases cached references before the thread idles.
    pub(crate) fn pause(&mut self) {
        self.flush();
        (self.path, self.send_lock) = (None, None);
    }

    /// Flushes if a send lock is held, and releases it.
    pub(crate) fn release_lock(&mut self) {
        if self.send_lock.is_some() {
            self.pause();
        }
    }

    /// Sends the current batch.
    pub(crate) fn flush(&mut self) {
        self.seal_deferred();
        let (batch, bytes) = (std::mem::take(&mut self.batch), std::mem::take(&mut self.bytes));
        let (Some(path), Some(sealed)) = (&self.path, batch.sealed(&self.out)) else { return };
        if let Err(error) = self.send(path, sealed, batch.segment_size()) {
            self.shared.drops.add(Drop::SendFailed, batch.segments() as u64);
            tracing::trace!(%error, to = %path.endpoint.address, "failed to send packets");
        }
        self.shared.record_sent(&path.session.peer, batch.segments(), bytes);
    }

    /// Never blocks, because that would stall both directions of every flow on this worker.
    fn send(&self, path: &Path, sealed: &[u8], segment_size: usize) -> io::Result<()> {
        if path.endpoint.is_stream() {
            return self.shared.send_segments(path.endpoint, &[IoSlice::new(sealed)], segment_size);
        }
        let Outer { lane, sender, from_lane_port, traffic_class } = self.outer;
        let mut envelope = Envelope::new(path.endpoint.address, path.endpoint.source);
        (envelope.traffic_class, envelope.hop_limit) = (traffic_class, lane.hop_limit());
        let socket =
            if from_lane_port { self.shared.source_port(lane) } else { self.sockets.and_then(|all| all.get(sender)) };
        socket.unwrap_or(&self.shared.socket).try_send(envelope, &[IoSlice::new(sealed)], segment_size)
    }
}

/// Removes the padding of a packet that exceeds the MTU with it.
fn fitting(padded: &[u8], mtu: usize) -> &[u8] {
    if padded.len() <= mtu {
        return padded;
    }
    packet::length(padded).and_then(|length| padded.get(..length)).unwrap_or(padded)
}
