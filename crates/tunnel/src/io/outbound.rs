//! A worker's outbound half: reads TUN queues, schedules flows and routes packets to peers.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Instant;

use meshwork_sys::tun::VNET_HEADER_LEN;

use crate::drops::Drop;
use crate::io::encryptor::{Encryptor, forward_to_peer, split};
use crate::io::mirror;
use crate::io::shared::Shared;
use crate::io::sockets::LaneSockets;
use crate::lane::Lane;
use crate::multicast::{HOST, is_multicast_or_broadcast};
use crate::packet;
use crate::packet::segment::PADDED_TO;
use crate::packet::translate::{self, Translation};
use crate::queue::FlowQueue;
use crate::session::peer::Peer;
use crate::table::{Routes, Table};

/// The destination of multicast listener reports (RFC 3810, 5.2.14).
const MLD_REPORTS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16);

/// A header and the largest IP packet.
const MAX_READ: usize = VNET_HEADER_LEN + 65_535;
/// A read counts as at least this many bytes, which bounds the duration of a round of small packets.
const MIN_READ_COST: usize = 2048;

/// Forwards packets from the host to peers.
pub(crate) struct Outbound<'a> {
    sender: Sender<'a>,
    backlog: FlowQueue,
    buffer: Vec<u8>,
}

impl<'a> Outbound<'a> {
    pub(crate) fn new(shared: &'a Shared, sockets: &'a LaneSockets) -> Self {
        let sender = Sender { shared, encryptor: Encryptor::with_sockets(shared, sockets), cached: None };
        Self { sender, backlog: FlowQueue::new(Instant::now()), buffer: vec![0; MAX_READ + PADDED_TO] }
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.backlog.has_backlog()
    }

    /// Reads this round's packets from a TUN queue. After an idle period, the first packet is sent without
    /// checking for a second.
    pub(crate) fn read(&mut self, queue: usize, was_idle: bool) -> io::Result<()> {
        let (shared, lane, mut total) = (self.sender.shared, Lane::of_queue(queue), 0);
        while !(was_idle && total > 0) && self.backlog.wants(lane, total) {
            let Some(length) = shared.tun.read_from(queue, &mut self.buffer[..MAX_READ])? else { break };
            total += length.max(MIN_READ_COST);
            let read = self.buffer.get_mut(..length + PADDED_TO).unwrap_or_default();
            let flow = shared.affinity.flow(read.get(VNET_HEADER_LEN..length).unwrap_or_default());
            shared.affinity.record(flow, lane);
            if self.backlog.bypass(lane, length) {
                self.sender.forward(lane, read);
            } else {
                self.backlog.enqueue(flow, lane, &[IoSlice::new(read)], Instant::now());
            }
        }
        Ok(())
    }

    /// Reads one round from a TUN queue and sends all of it.
    pub(crate) fn flush_queue(&mut self, queue: usize) -> io::Result<()> {
        self.read(queue, false)?;
        self.finish_round();
        while self.has_backlog() {
            self.finish_round();
        }
        Ok(())
    }

    /// Sends this round's share of the backlog and the last batch.
    pub(crate) fn finish_round(&mut self) {
        if self.sender.shared.is_stopping() {
            self.backlog.expect_takeover(Instant::now());
        }
        let dropped = self.backlog.finish_round(Instant::now(), |lane, read| self.sender.forward(lane, read));
        self.sender.shared.drops.add(Drop::Congestion, dropped);
        self.sender.pause();
    }
}

/// Routes TUN reads.
struct Sender<'a> {
    shared: &'a Shared,
    encryptor: Encryptor<'a>,
    cached: Option<RouteCache>,
}

/// A one-entry route cache.
struct RouteCache {
    routes: Arc<Routes>,
    destination: IpAddr,
    peer: Arc<Peer>,
    translations: Option<Arc<Vec<Translation>>>,
}

impl Sender<'_> {
    /// Forwards one read, or queues it for a session.
    fn forward(&mut self, lane: Lane, read: &mut [u8]) {
        self.encryptor.set_lane(lane);
        let destination = split(read).and_then(|(_, packet)| packet::addresses(packet));
        let Some((source, destination)) = destination else {
            return self.shared.drops.add(Drop::Malformed, 1);
        };
        let table = self.shared.driver.table();
        let known =
            |cached: &RouteCache| cached.destination == destination && Arc::ptr_eq(&cached.routes, &table.routes);
        if !self.cached.as_ref().is_some_and(known) {
            if is_multicast_or_broadcast(destination) {
                // The multicast forwarder takes locks of its own.
                self.encryptor.release_lock();
                return self.forward_multicast(&table, destination, read);
            }
            if mirror::reflect(self.shared, source, destination, read) {
                return;
            }
            let Some(peer) = table.routes.owner(destination) else {
                return self.shared.drops.add(Drop::NoRoute, 1);
            };
            // All workers share this reference count.
            let routes =
                self.cached.take().map(|cached| cached.routes).filter(|routes| Arc::ptr_eq(routes, &table.routes));
            let routes = routes.unwrap_or_else(|| table.routes.clone());
            let translations = self.shared.translations.load_full();
            self.cached = Some(RouteCache { routes, destination, peer: peer.clone(), translations });
        }
        if let Some(RouteCache { peer, translations, .. }) = &self.cached {
            translations.as_ref().and_then(|rules| translate_source(rules, read));
            forward_to_peer(self.shared, &mut self.encryptor, peer, read);
        }
    }

    /// Handles multicast from the host.
    fn forward_multicast(&mut self, table: &Table, group: IpAddr, read: &mut [u8]) {
        let taken = self.shared.multicast.as_ref().filter(|_| table.groups.links.contains_key(&HOST));
        match taken {
            Some(multicast) => multicast.forward_from_host((self.shared, table), &mut self.encryptor, read),
            // The kernel sends these on every new interface.
            None if group == MLD_REPORTS => {}
            None => self.shared.drops.add(Drop::NoRoute, 1),
        }
    }

    /// Flushes and releases cached references before the thread idles.
    fn pause(&mut self) {
        self.encryptor.pause();
        self.cached = None;
    }
}

fn translate_source(rules: &[Translation], read: &mut [u8]) -> Option<()> {
    let (header, length) = split(read).map(|(header, packet)| (header, packet.len()))?;
    let packet = read.get_mut(VNET_HEADER_LEN..VNET_HEADER_LEN + length)?;
    translate::outbound(rules, packet, header.needs_checksum.then_some(header.checksum_start.into()))
}
