//! A worker's inbound half: receives datagrams, decrypts them in place and validates them.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use ipnet::IpNet;
use meshwork_sys::udp::{Arrival, ReceiveBatch, UdpSocket};

use crate::drops::Drop;
use crate::header::{FLAG_PARTIAL_CHECKSUM, HEADER_LEN, Header, PacketType, is_ours};
use crate::io::delivery::{HostWriter, Opened};
use crate::io::relay::{forward, replicate};
use crate::io::shared::{Event, Shared, lock};
use crate::lane::Lane;
use crate::multicast::{is_link_local, is_multicast_or_broadcast};
use crate::packet::fragments;
use crate::packet::translate::{self, Translation};
use crate::packet::{addresses, ecn, length};
use crate::proto::{is_on_active_path, read_reply, read_request, reply_endpoint};
use crate::relay::fanout::{HEAD_LEN, open_body};
use crate::relay::{RELAY_LEN, RelayHeader};
use crate::session::peer::Endpoint;
use crate::session::{Decryptor, Session};
use crate::stream::is_stream_address;
use crate::table::Table;

/// Maximum GRO batches per receive call; see [`ReceiveBatch`].
const MAX_BATCHES: usize = 64;
/// Bytes to accumulate for coalescing. They are already received, so this adds no waiting.
const COALESCE_BYTES: usize = 32 << 10;
/// Less than the kernel charges a socket for a batch, in addition to its payload.
const BATCH_OVERHEAD: usize = 512;
/// The most that a socket can hold, so that a flood cannot prolong [`Inbound::drain`].
const MAX_DRAIN_BYTES: usize = 17 << 20;

/// Forwards packets from peers to the host.
pub(crate) struct Inbound<'a> {
    receiver: Receiver<'a>,
    batch: ReceiveBatch,
    /// Empty between calls. Only the allocation is kept.
    opened: Vec<Opened<'static>>,
}

impl<'a> Inbound<'a> {
    pub(crate) fn new(shared: &'a Shared) -> Self {
        let writer = HostWriter::new(shared);
        let receiver = Receiver { shared, writer, lane: Lane::MAIN };
        Self { receiver, batch: ReceiveBatch::new(MAX_BATCHES), opened: Vec::new() }
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.receiver.writer.has_backlog()
    }

    /// Reads this round's packets from a lane's socket. Returns the buffer space that they took.
    pub(crate) fn receive(&mut self, lane: Lane, socket: &UdpSocket) -> io::Result<usize> {
        let mut total = 0;
        self.receiver.lane = lane;
        while self.receiver.writer.wants(lane, total) {
            total += socket.receive(&mut self.batch)? * BATCH_OVERHEAD;
            let drops = &self.receiver.shared.drops;
            let arrivals = self.batch.arrivals_with_class().filter(|(arrival, _)| {
                let is_spoofed = is_stream_address(arrival.from);
                if is_spoofed {
                    drops.add(Drop::Forged, 1);
                }
                !is_spoofed
            });
            total += self.receiver.take(arrivals, &mut self.opened);
            if !self.batch.is_full() {
                break;
            }
        }
        Ok(total)
    }

    /// See [`HostWriter::finish_round`].
    pub(crate) fn finish_round(&mut self) -> Option<usize> {
        self.receiver.writer.finish_round()
    }

    /// Delivers everything that a socket holds.
    pub(crate) fn drain(&mut self, lane: Lane, socket: &UdpSocket) -> io::Result<()> {
        let mut total = 0;
        loop {
            total += self.receive(lane, socket)?;
            while self.has_backlog() {
                self.finish_round();
            }
            if !self.batch.is_full() || total >= MAX_DRAIN_BYTES {
                return Ok(());
            }
        }
    }
}

/// Processes datagrams that did not come from a socket, and leaves no backlog.
pub(crate) fn receive_batch(shared: &Shared, arrival: Arrival<'_>) {
    let mut receiver = Receiver { shared, writer: HostWriter::new(shared), lane: Lane::MAIN };
    receiver.take(std::iter::once((arrival, 0)), &mut Vec::new());
    while receiver.writer.has_backlog() {
        receiver.writer.finish_round();
    }
}

struct Receiver<'a> {
    shared: &'a Shared,
    writer: HostWriter<'a>,
    /// The lane of the socket being read.
    lane: Lane,
}

/// A packet ready for delivery.
enum Delivery<'a> {
    /// A packet in the receive buffer.
    Packet(Opened<'a>),
    /// A reassembled packet, and whether its checksum is partial.
    Reassembled(Vec<u8>, bool),
}

/// Caches the session and its locked replay window across consecutive datagrams.
struct SessionCache<'a> {
    session: &'a Arc<Session>,
    decryptor: Decryptor<'a>,
    /// See [`crate::Tunnel::set_shared_sources`].
    shared_sources: Option<Arc<[IpNet]>>,
    translations: Option<Arc<Vec<Translation>>>,
    /// The last validated source and destination.
    admitted: Option<(IpAddr, IpAddr)>,
    /// The path on which the peer's packets arrive.
    from: Option<Endpoint>,
    packets: u64,
    bytes: u64,
}

impl<'a> SessionCache<'a> {
    fn new(session: &'a Arc<Session>, lane: Lane, shared: &Shared) -> Self {
        let shared_sources = shared.shared_sources.get().cloned();
        Self {
            session,
            decryptor: session.decryptor(lane),
            shared_sources,
            translations: shared.translations.load_full(),
            admitted: None,
            from: None,
            packets: 0,
            bytes: 0,
        }
    }

    /// Translates, validates and counts a packet.
    fn admit(&mut self, table: &Table, packet: &mut [u8], flags: u8) -> Result<(), Drop> {
        if let Some(rules) = &self.translations {
            translate::inbound(rules, packet, flags & FLAG_PARTIAL_CHECKSUM != 0);
        }
        match admit(table, &mut self.admitted, self.session, packet) {
            Err(Drop::WrongSource) if self.has_shared_source(table, packet) => {}
            verdict => verdict?,
        }
        self.packets += 1;
        self.bytes += packet.len() as u64;
        Ok(())
    }

    fn has_shared_source(&self, table: &Table, packet: &[u8]) -> bool {
        let Some((ranges, (source, destination))) = self.shared_sources.as_ref().zip(addresses(packet)) else {
            return false;
        };
        let is_unowned = table.routes.owner(source).is_none() && !table.routes.is_local(source);
        is_unowned && table.routes.is_local(destination) && ranges.iter().any(|range| range.contains(&source))
    }

    fn settle(self, milliseconds: u64) {
        let peer = &self.session.peer;
        peer.traffic.received_packets.fetch_add(self.packets, Relaxed);
        peer.traffic.received_bytes.fetch_add(self.bytes, Relaxed);
        peer.record_received(milliseconds);
    }
}

impl Receiver<'_> {
    /// Processes one receive call and returns its size in bytes. `spare` lends its allocation.
    fn take<'b>(
        &mut self,
        arrivals: impl Iterator<Item = (Arrival<'b>, u8)>,
        spare: &mut Vec<Opened<'static>>,
    ) -> usize {
        let table = self.shared.driver.table();
        let (mut current, mut opened) = (None, emptied(std::mem::take(spare)));
        let (mut received, mut delivered) = (0, 0);
        for (arrival, class) in arrivals {
            received += arrival.bytes.len();
            self.handle(&table, &mut current, (arrival, class), &mut opened);
            if received - delivered >= COALESCE_BYTES {
                self.deliver(&mut opened);
                delivered = received;
            }
        }
        self.settle(&mut current);
        self.deliver(&mut opened);
        *spare = emptied(opened);
        received
    }

    /// Processes one GRO batch.
    fn handle<'b, 't>(
        &mut self,
        table: &'t Table,
        current: &mut Option<SessionCache<'t>>,
        (arrival, class): (Arrival<'b>, u8),
        opened: &mut Vec<Opened<'b>>,
    ) {
        let Arrival { bytes, segment_size, from, to } = arrival;
        let endpoint = reply_endpoint(from, to);
        let mut rest = bytes;
        while !rest.is_empty() {
            let relayed = match forward((self.shared, table), rest, segment_size, endpoint) {
                0 => self.replicate(table, current, (rest, segment_size, endpoint), opened),
                relayed => relayed,
            };
            rest = rest.split_at_mut(relayed).1;
            if relayed > 0 {
                // The next datagram may need relaying too.
                continue;
            }
            let (segment, others) = rest.split_at_mut(segment_size.min(rest.len()));
            rest = others;
            if segment.is_empty() {
                return;
            }
            if !segment.first().copied().is_some_and(is_ours) {
                self.settle(current);
                if let Some(control) = lock(&self.shared.control).as_mut() {
                    control.datagram(segment, from, to);
                }
                continue;
            }
            match self.open(table, current, segment, endpoint) {
                Ok(Some(Delivery::Packet(packet))) => match ecn::decapsulate(packet.bytes, class) {
                    true => opened.push(packet),
                    false => self.shared.drops.add(Drop::Congestion, 1),
                },
                Ok(Some(Delivery::Reassembled(packet, partial))) => self.deliver_apart(opened, packet, partial),
                Ok(None) => {}
                Err(reason) => self.shared.drops.add(reason, 1),
            }
        }
    }

    /// Replicates the leading fan-out packets and delivers local copies. Returns the bytes consumed.
    fn replicate<'t>(
        &mut self,
        table: &'t Table,
        current: &mut Option<SessionCache<'t>>,
        (bytes, segment_size, from): (&[u8], usize, Endpoint),
        opened: &mut Vec<Opened<'_>>,
    ) -> usize {
        let mut arrived = Vec::new();
        let take = |label, copy| arrived.push((label, copy));
        let length = replicate((self.shared, table), bytes, segment_size, from, take);
        for (label, mut copy) in arrived {
            let from = Endpoint { label: Some(label), ..from };
            match self.open(table, current, &mut copy, from) {
                Ok(Some(Delivery::Packet(packet))) => {
                    let (packet, partial) = (packet.bytes.to_vec(), packet.partial);
                    self.deliver_apart(opened, packet, partial);
                }
                Ok(Some(Delivery::Reassembled(packet, partial))) => self.deliver_apart(opened, packet, partial),
                Ok(None) => {}
                Err(reason) => self.shared.drops.add(reason, 1),
            }
        }
        length
    }

    /// Delivers a packet from a separate buffer, after those before it.
    fn deliver_apart(&mut self, opened: &mut Vec<Opened<'_>>, mut packet: Vec<u8>, partial: bool) {
        self.deliver(opened);
        self.deliver(&mut vec![Opened { bytes: &mut packet, partial }]);
    }

    /// Releases the cached session and updates its counters.
    fn settle(&self, current: &mut Option<SessionCache<'_>>) {
        if let Some(current) = current.take() {
            current.settle(self.shared.milliseconds());
        }
    }

    /// Decrypts and dispatches a datagram. Returns its inner packet, if any.
    fn open<'b, 't>(
        &self,
        table: &'t Table,
        current: &mut Option<SessionCache<'t>>,
        segment: &'b mut [u8],
        from: Endpoint,
    ) -> Result<Option<Delivery<'b>>, Drop> {
        if let Some(header) = RelayHeader::read(segment).filter(|_| from.label.is_none()) {
            let entry = table.labels.get(&header.label).filter(|entry| entry.from == from.address);
            entry.filter(|entry| entry.onward.is_none()).ok_or(Drop::UnknownLabel)?;
            let relayed = segment.get_mut(RELAY_LEN..).ok_or(Drop::Malformed)?;
            return self.open(table, current, relayed, Endpoint { label: Some(header.label), ..from });
        }
        let header = Header::read(segment).ok_or(Drop::Malformed)?;
        match header.kind {
            PacketType::Data
            | PacketType::Probe
            | PacketType::KeyExchange
            | PacketType::Fragment
            | PacketType::Word
            | PacketType::Divided => {}
            PacketType::Initiation | PacketType::Response | PacketType::CookieReply => {
                return self.shared.filter_handshake(table, header, segment, from).map(|()| None);
            }
            PacketType::Relay | PacketType::Joint => return Err(Drop::Malformed),
        }
        let length = if header.kind == PacketType::Divided { HEAD_LEN } else { segment.len() };
        let (sealed, body) = segment.split_at_mut_checked(length).ok_or(Drop::Malformed)?;
        let current = self.find(table, current, header)?;
        let session = current.session;
        let (opened, newest) = current.decryptor.open(header, sealed)?;
        let plaintext = sealed.get_mut(HEADER_LEN..HEADER_LEN + opened).ok_or(Drop::Malformed)?;
        if session.confirm() {
            // If the queue is full, the next packet retries the confirmation.
            if !self.shared.notify(Event::Confirmed { index: header.index, from }) {
                session.unconfirm();
            }
        } else if newest && current.from != Some(from) && is_on_active_path(header, plaintext) {
            current.from = Some(from);
            self.watch_endpoint(session, from);
        }
        let index = header.index;
        match header.kind {
            PacketType::Probe => self.handle_probe(session, plaintext, from).map(|()| None),
            PacketType::KeyExchange => {
                self.shared.notify(Event::KeyExchange { index, half: plaintext.into() });
                Ok(None)
            }
            PacketType::Word => {
                self.shared.notify(Event::ControlMessage { index, message: plaintext.into(), from });
                Ok(None)
            }
            PacketType::Fragment => self.add_fragment(table, current, header, plaintext),
            PacketType::Divided => {
                let packet = open_body(plaintext, body).ok_or(Drop::Forged)?;
                match fragments::is_whole(header.flags) {
                    true => take_packet(table, current, header, packet),
                    false => self.add_fragment(table, current, header, packet),
                }
            }
            _ => {
                // The writer knows only the socket's lane, which differs behind a relay and during a takeover.
                if Lane::of(header) != self.lane {
                    self.shared.affinity.suggest(plaintext, Lane::of(header));
                }
                take_packet(table, current, header, plaintext)
            }
        }
    }

    /// Adds a fragment and returns the packet when it is complete.
    fn add_fragment<'b>(
        &self,
        table: &Table,
        current: &mut SessionCache<'_>,
        header: Header,
        fragment: &[u8],
    ) -> Result<Option<Delivery<'b>>, Drop> {
        let reassembled = lock(&self.shared.fragments).add(header.index, header.counter, header.flags, fragment);
        let Some((mut reassembled, flags)) = reassembled else { return Ok(None) };
        let whole = length(&reassembled).filter(|length| *length <= reassembled.len()).ok_or(Drop::Malformed)?;
        reassembled.truncate(whole);
        current.admit(table, &mut reassembled, flags)?;
        Ok(Some(Delivery::Reassembled(reassembled, flags & FLAG_PARTIAL_CHECKSUM != 0)))
    }

    fn find<'c, 't>(
        &self,
        table: &'t Table,
        current: &'c mut Option<SessionCache<'t>>,
        header: Header,
    ) -> Result<&'c mut SessionCache<'t>, Drop> {
        if current
            .as_ref()
            .is_none_or(|current| current.session.local_index != header.index || !current.decryptor.serves(header))
        {
            let session = table.sessions.get(&header.index).ok_or(Drop::UnknownSession)?;
            self.settle(current);
            *current = Some(SessionCache::new(session, Lane::of(header), self.shared));
        }
        current.as_mut().ok_or(Drop::UnknownSession)
    }

    fn watch_endpoint(&self, session: &Arc<Session>, from: Endpoint) {
        let peer = &session.peer;
        let origin = from.fingerprint();
        // One pending event per peer, so that changing source addresses cannot fill the queue.
        if peer.origin.load(Relaxed) == origin || peer.moving.swap(true, Relaxed) {
            return;
        }
        peer.origin.store(origin, Relaxed);
        if !self.shared.notify(Event::Moved { index: session.local_index, from }) {
            peer.origin.store(0, Relaxed);
            peer.moving.store(false, Relaxed);
        }
    }

    /// Answers a probe with the session's receive counters, or reports a reply.
    fn handle_probe(&self, session: &Session, plaintext: &[u8], from: Endpoint) -> Result<(), Drop> {
        if let Some(request) = read_request(plaintext) {
            let (to, datagram) = request.reply(session, from).ok_or(Drop::QueueFull)?;
            return self.shared.send(to, &datagram).map_err(|_| Drop::SendFailed);
        }
        let (token, mut report) = read_reply(plaintext).ok_or(Drop::Malformed)?;
        if let Some(report) = &mut report {
            report.is_untranslated = report.seen.is_some_and(|seen| Some(seen.ip()) == from.source);
        }
        self.shared.notify(Event::Answer { index: session.local_index, token, report, at: Instant::now() });
        Ok(())
    }

    fn deliver(&mut self, opened: &mut Vec<Opened<'_>>) {
        self.writer.push(self.lane, opened);
        opened.clear();
    }
}

/// Strips the padding and validates the packet. Returns `None` for a keepalive.
fn take_packet<'b>(
    table: &Table,
    current: &mut SessionCache<'_>,
    header: Header,
    plaintext: &'b mut [u8],
) -> Result<Option<Delivery<'b>>, Drop> {
    if plaintext.is_empty() {
        return Ok(None);
    }
    let packet = length(plaintext).and_then(|length| plaintext.get_mut(..length)).ok_or(Drop::Malformed)?;
    current.admit(table, packet, header.flags)?;
    let partial = header.flags & FLAG_PARTIAL_CHECKSUM != 0;
    Ok(Some(Delivery::Packet(Opened { bytes: packet, partial })))
}

/// Empties the list and changes its lifetime. In-place collection reuses the allocation.
fn emptied<'b>(mut opened: Vec<Opened<'_>>) -> Vec<Opened<'b>> {
    opened.clear();
    opened.into_iter().map_while(|_| None).collect()
}

/// Validates a packet's addresses for this session. `admitted` caches the last valid pair.
pub(crate) fn admit(
    table: &Table,
    admitted: &mut Option<(IpAddr, IpAddr)>,
    session: &Session,
    packet: &[u8],
) -> Result<(), Drop> {
    let (source, destination) = addresses(packet).ok_or(Drop::Malformed)?;
    if *admitted == Some((source, destination)) {
        return Ok(());
    }
    let is_owner = table.routes.owner(source).is_some_and(|owner| Arc::ptr_eq(owner, &session.peer));
    if !is_owner && !is_link_local(source, destination) {
        return Err(Drop::WrongSource);
    }
    if is_multicast_or_broadcast(destination) {
        if !table.groups.has_listener(source, destination) {
            return Err(Drop::NoListener);
        }
    } else if !table.routes.is_local(destination) {
        return Err(Drop::WrongDestination);
    }
    *admitted = Some((source, destination));
    Ok(())
}
