//! Coalesces decrypted packets and writes them to the host.

use std::io::{self, IoSlice};
use std::time::Instant;

use meshwork_sys::tun::{VNET_HEADER_LEN, VnetHeader};

use crate::drops::Drop;
use crate::io::shared::Shared;
use crate::lane::Lane;
use crate::multicast::is_multicast_or_broadcast;
use crate::packet::coalesce::{Coalesced, MAX_COALESCED, partial};
use crate::packet::{Transport, ends};
use crate::queue::FlowQueue;

/// A decrypted packet in its receive buffer.
#[derive(Debug)]
pub(crate) struct Opened<'a> {
    pub(crate) bytes: &'a mut [u8],
    pub(crate) partial: bool,
}

/// Schedules one worker's writes to the host.
pub(crate) struct HostWriter<'a> {
    shared: &'a Shared,
    backlog: FlowQueue,
    /// The TUN queue of this round's last write.
    last_queue: Option<usize>,
}

impl<'a> HostWriter<'a> {
    pub(crate) fn new(shared: &'a Shared) -> Self {
        Self { shared, backlog: FlowQueue::new(Instant::now()), last_queue: None }
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.backlog.has_backlog()
    }

    /// See [`FlowQueue::wants`].
    pub(crate) fn wants(&mut self, lane: Lane, read: usize) -> bool {
        self.backlog.wants(lane, read)
    }

    /// Coalesces packets from the socket of `lane`, and writes or queues them.
    pub(crate) fn push(&mut self, lane: Lane, packets: &mut [Opened<'_>]) {
        deliver(self.shared, packets, |slices| {
            if self.backlog.bypass(lane, slices.iter().map(|slice| slice.len()).sum()) {
                self.last_queue = write_to_host(self.shared, lane, slices)?;
            } else {
                self.backlog.enqueue(self.shared.affinity.flow(headers(slices)), lane, slices, Instant::now());
            }
            Ok(())
        });
    }

    /// Writes this round's share of the backlog. Returns the TUN queue on which to expect a reply.
    pub(crate) fn finish_round(&mut self) -> Option<usize> {
        if self.shared.is_stopping() {
            self.backlog.expect_takeover(Instant::now());
        }
        let dropped = self.backlog.finish_round(Instant::now(), |lane, bytes| {
            let (header, packet) = bytes.split_at(VNET_HEADER_LEN);
            match write_to_host(self.shared, lane, &[IoSlice::new(header), IoSlice::new(packet)]) {
                Ok(queue) => self.last_queue = queue,
                Err(error) => self.shared.drops.add(refused(error), 1),
            }
        });
        self.shared.drops.add(Drop::Congestion, dropped);
        self.last_queue.take()
    }
}

/// The slice that starts with the IP header.
fn headers<'a>(slices: &'a [IoSlice<'_>]) -> &'a [u8] {
    slices.get(1).map_or(&[], |first| first)
}

/// Writes a virtio-net header and packet to multicast listeners, or to the TUN queue of its flow, which it returns.
fn write_to_host(shared: &Shared, lane: Lane, slices: &[IoSlice<'_>]) -> io::Result<Option<usize>> {
    if ends(headers(slices)).is_some_and(|(_, destination)| is_multicast_or_broadcast(destination)) {
        return shared.write_received(slices).map(|()| None);
    }
    let flow = shared.affinity.flow(headers(slices));
    let queue = shared.affinity.queue(flow).or(lane.queue()).unwrap_or(flow as usize) % shared.tun.queues();
    shared.tun.write_to(queue, slices).map(|()| Some(queue))
}

/// Coalesces `packets` and passes each result, with its virtio-net header, to `write`.
pub(crate) fn deliver(
    shared: &Shared,
    packets: &mut [Opened<'_>],
    mut write: impl FnMut(&[IoSlice<'_>]) -> io::Result<()>,
) {
    let udp_allowed = shared.tun.udp_segmentation();
    let mut rest = packets;
    while !rest.is_empty() {
        let joined = join(rest, udp_allowed).filter(|(_, count)| *count > 1);
        let (packets, others) = rest.split_at_mut(joined.as_ref().map_or(1, |(_, count)| *count));
        let written = match joined {
            Some((joined, _)) => write_joined(joined, packets, &mut write),
            None => packets.iter().try_for_each(|packet| write_single(packet, &mut write)),
        };
        if let Err(reason) = written {
            shared.drops.add(reason, packets.len() as u64);
        }
        rest = others;
    }
}

type Write<'a> = &'a mut dyn FnMut(&[IoSlice<'_>]) -> io::Result<()>;

fn write_single(packet: &Opened<'_>, write: Write<'_>) -> Result<(), Drop> {
    let header = if packet.partial {
        partial(Transport::find(packet.bytes).ok_or(Drop::Malformed)?)
    } else {
        VnetHeader::default()
    };
    write(&[IoSlice::new(&header.to_bytes()), IoSlice::new(packet.bytes)]).map_err(refused)
}

fn write_joined(joined: Coalesced, packets: &mut [Opened<'_>], write: Write<'_>) -> Result<(), Drop> {
    let (first, others) = packets.split_first_mut().ok_or(Drop::Malformed)?;
    let header = joined.finish(first.bytes).to_bytes();
    let first = &*first.bytes;
    let mut slices = [IoSlice::new(&[]); MAX_COALESCED + 1];
    let payloads = others.iter().map(|other| other.bytes.get(joined.payload_start()..).unwrap_or_default());
    let parts = [&header[..], first].into_iter().chain(payloads);
    let mut count = 0;
    for (place, part) in slices.iter_mut().zip(parts) {
        *place = IoSlice::new(part);
        count += 1;
    }
    write(slices.get(..count).unwrap_or_default()).map_err(refused)
}

fn refused(error: io::Error) -> Drop {
    tracing::trace!(%error, "failed to deliver a packet");
    Drop::SendFailed
}

/// Coalesces a prefix of `packets` and returns its length. `None` if the first packet is not eligible.
pub(crate) fn join(packets: &[Opened<'_>], udp_allowed: bool) -> Option<(Coalesced, usize)> {
    let (first, others) = packets.split_first().filter(|(first, _)| first.partial)?;
    let mut joined = Coalesced::start(first.bytes, udp_allowed)?;
    let followers = others.iter().take_while(|next| next.partial && joined.append(first.bytes, next.bytes));
    let count = 1 + followers.count();
    Some((joined, count))
}
