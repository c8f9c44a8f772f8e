//! Multicast delivery to local links and remote peers.
//!
//! The kernel cannot route multicast across hosts, so only the host's own packets use the TUN. The [`capture`] thread
//! reads the others from pods' links and encrypts them once per subscribed node, or once per relay ([`fanout`]). Having
//! a single thread preserves the order per sender and group.

pub(crate) mod capture;
mod fanout;

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use arc_swap::ArcSwap;
use meshwork_sys::multicast::may_exceed_mtu;
use meshwork_sys::tun::{GsoKind, VNET_HEADER_LEN, VnetHeader};

use crate::drops::Drop;
use crate::io::encryptor::{Encryptor, forward_to_peer};
use crate::io::multicast::fanout::{FanoutSender, fanout_path};
use crate::io::shared::Shared;
use crate::multicast::flow::{PacketClass, is_later_fragment};
use crate::multicast::senders::Senders;
use crate::multicast::{Flow, HOST, Listeners, MulticastConfig, MulticastIsolation, MulticastTable, PolicyQuery};
use crate::packet::ends;
use crate::packet::ip_fragment::ip_fragments;
use crate::packet::segment::{PADDED_TO, leaves_checksum};
use crate::policer::Policer;
use crate::relay::fanout::MAX_COPIES;
use crate::session::peer::Path;
use crate::table::Table;

/// Fragment sizes to try for a link that rejects a packet: the minimum MTU of IPv6, then the datagram size that every IPv4
/// host accepts. The link's MTU is not tracked, because a pod can change it.
const FRAGMENT_SIZES: [usize; 2] = [1280, 576];

/// Multicast forwarding state.
#[derive(Debug)]
pub(crate) struct MulticastForwarder {
    pub(crate) config: MulticastConfig,
    pub(crate) senders: Senders,
    pub(crate) isolation: ArcSwap<MulticastIsolation>,
    /// The links being captured.
    links: Mutex<Vec<u32>>,
    /// Limits multicast delivery to half of a worker's time, so that it cannot starve unicast.
    receiving: Policer,
    /// How long the last packet took, in nanoseconds.
    latest: AtomicU64,
    /// Identification of the next datagram that this node fragments.
    fragment_id: AtomicU32,
}

impl MulticastForwarder {
    pub(crate) fn new(config: MulticastConfig) -> Self {
        Self {
            config,
            senders: Senders::default(),
            isolation: ArcSwap::default(),
            links: Mutex::default(),
            receiving: Policer::new(500_000_000),
            latest: AtomicU64::new(0),
            fragment_id: AtomicU32::new(1),
        }
    }

    /// Restricts capture to the links in `groups`.
    pub(crate) fn follow_links(&self, groups: &MulticastTable) -> io::Result<()> {
        let links: Vec<u32> = groups.links.keys().copied().filter(|link| *link != HOST).collect();
        let mut known = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        if *known != links {
            self.config.sockets.iter().try_for_each(|socket| socket.listen_to(&links))?;
            *known = links;
        }
        Ok(())
    }

    /// Handles a multicast packet or membership report that the host sent through the TUN.
    pub(crate) fn forward_from_host(
        &self,
        (shared, table): (&Shared, &Table),
        encryptor: &mut Encryptor<'_>,
        read: &mut [u8],
    ) {
        let groups = &*table.groups;
        let Some((header, packet)) = read.split_first_chunk::<VNET_HEADER_LEN>() else { return };
        let packet = packet.get(..packet.len().saturating_sub(PADDED_TO)).unwrap_or_default();
        match PacketClass::of(packet) {
            PacketClass::Link => return,
            PacketClass::Listeners => return self.config.sink.report(HOST, packet),
            PacketClass::Data => {}
        }
        let Some(flow) = Flow::of(packet) else { return shared.drops.add(Drop::Malformed, 1) };
        self.senders.note(flow.source, flow.group, 1, packet.len() as u64);
        let Some(listeners) = groups.listeners.get(&flow.group) else { return };
        // Failures are counted as drops.
        let _ = shared.write_to_listeners(groups, Some(HOST), &[IoSlice::new(header), IoSlice::new(packet)]);
        send_to_peers((shared, table), encryptor, (HOST, &flow, listeners), &mut [read]);
    }

    /// Sends a virtio-net header and the parts of a packet into a pod's link, as IP fragments if it is too large.
    fn send(&self, link: u32, group: IpAddr, slices: &[IoSlice<'_>]) -> io::Result<()> {
        let socket = &self.config.sockets[usize::from(group.is_ipv6())];
        let send = |slices: &[IoSlice<'_>]| socket.send(link, ethernet(group), slices);
        let mut sent = send(slices);
        for size in FRAGMENT_SIZES {
            if !sent.as_ref().is_err_and(may_exceed_mtu) {
                break;
            }
            let frame = slices.iter().map(|slice| &**slice).collect::<Vec<_>>().concat();
            let Some(fragments) = ip_fragments(&frame, size, self.fragment_id.fetch_add(1, Relaxed)) else { continue };
            let header = VnetHeader::default().to_bytes();
            sent = fragments.iter().try_for_each(|fragment| send(&[IoSlice::new(&header), IoSlice::new(fragment)]));
        }
        sent
    }

    /// Whether policy allows a flow. Requests a verdict if none is cached.
    pub(super) fn allows(&self, groups: &MulticastTable, query: PolicyQuery) -> bool {
        let Some(verdicts) = groups.verdicts.as_deref().filter(|_| query.link != HOST) else { return true };
        let exemption = verdicts.links.get(&query.link);
        if exemption.is_some_and(|free| if query.receives { free.hears } else { free.sends }) {
            return true;
        }
        verdicts.known.get(&query).copied().unwrap_or_else(|| {
            self.config.sink.ask(query);
            exemption.is_none() && verdicts.others_pass
        })
    }
}

/// The Ethernet address of a group (RFC 1112, section 6.4, RFC 2464, section 7).
fn ethernet(group: IpAddr) -> [u8; 6] {
    match group {
        IpAddr::V4(group) if group.is_broadcast() => [0xff; 6],
        IpAddr::V4(group) => {
            let [_, second, third, fourth] = group.octets();
            [0x01, 0x00, 0x5e, second & 0x7f, third, fourth]
        }
        IpAddr::V6(group) => {
            let [.., third, fourth, fifth, last] = group.octets();
            [0x33, 0x33, third, fourth, fifth, last]
        }
    }
}

impl Shared {
    /// Delivers a peer's packet to local listeners. Runs on a worker.
    pub(crate) fn write_received(&self, slices: &[IoSlice<'_>]) -> io::Result<()> {
        let Some(multicast) = &self.multicast else { return Ok(()) };
        let begun = Instant::now();
        let now = begun.saturating_duration_since(self.epoch).as_nanos() as u64;
        if !multicast.receiving.admits(multicast.latest.swap(0, Relaxed) as usize, now) {
            self.drops.add(Drop::GroupLimit, 1);
            return Ok(());
        }
        let written = self.write_to_listeners(&self.driver.table().groups, None, slices);
        multicast.latest.store(begun.elapsed().as_nanos() as u64, Relaxed);
        written
    }

    /// Writes a virtio-net header and packet to every subscribed link except `from`.
    pub(crate) fn write_to_listeners(
        &self,
        groups: &MulticastTable,
        from: Option<u32>,
        slices: &[IoSlice<'_>],
    ) -> io::Result<()> {
        let Some(multicast) = &self.multicast else { return Ok(()) };
        let packet = slices.get(1).map_or(&[][..], |first| first);
        let flow = Flow::of(packet);
        let Some((flow, listeners)) = flow.and_then(|flow| Some((flow, groups.listeners.get(&flow.group)?))) else {
            return Ok(());
        };
        // Peers must not inject link control traffic.
        if PacketClass::of(packet) != PacketClass::Data {
            return Ok(());
        }
        let (later, isolation) = (is_later_fragment(packet), multicast.isolation.load());
        for (link, interest) in &listeners.links {
            if Some(*link) == from || !interest.includes(flow.source) || !isolation.delivers(from, flow.source, *link) {
                continue;
            }
            if !later && !multicast.allows(groups, PolicyQuery { link: *link, receives: true, flow }) {
                self.drops.add(Drop::GroupDenied, 1);
                continue;
            }
            // One failing link must not affect the others.
            if let Err(error) = self.write_to_link(*link, slices) {
                tracing::trace!(%error, link, "failed to deliver a multicast packet");
                self.drops.add(Drop::SendFailed, 1);
            }
        }
        Ok(())
    }

    /// Writes a virtio-net header and multicast packet to one link.
    pub(crate) fn write_to_link(&self, link: u32, slices: &[IoSlice<'_>]) -> io::Result<()> {
        if link == HOST {
            return self.tun.write_to(0, slices);
        }
        let group = slices.get(1).and_then(|packet| ends(packet)).map(|(_, group)| group);
        let (Some(multicast), Some(group)) = (&self.multicast, group) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        multicast.send(link, group, slices)
    }
}

/// Encrypts a flow's packets for every subscribed peer. Leaves `reads` unchanged.
pub(super) fn send_to_peers(
    (shared, table): (&Shared, &Table),
    encryptor: &mut Encryptor<'_>,
    (link, flow, listeners): (u32, &Flow, &Listeners),
    reads: &mut [&mut [u8]],
) {
    // Grouped by relay and source address, because a relay accepts a label from only one address.
    let mut relayed: BTreeMap<(SocketAddr, Option<IpAddr>), Vec<Arc<Path>>> = BTreeMap::new();
    let Some(isolation) = shared.multicast.as_ref().map(|multicast| multicast.isolation.load()) else { return };
    for (peer, interest) in listeners.peers.iter().filter(|(peer, _)| isolation.sends(link, flow.source, **peer)) {
        let Some(peer) = table.routes.peer(*peer).filter(|_| interest.includes(flow.source)) else { continue };
        match fanout_path(table, peer) {
            Some(path) => relayed.entry((path.endpoint.address, path.endpoint.source)).or_default().push(path),
            None => for_each(reads, |read| forward_to_peer(shared, encryptor, peer, read)),
        }
    }
    for paths in relayed.values().flat_map(|paths| paths.chunks(MAX_COPIES)) {
        let Some(mut relayed) = FanoutSender::new(shared, paths, reads) else {
            paths.iter().for_each(|path| for_each(reads, |read| encryptor.push(path, read)));
            continue;
        };
        // Flush first to preserve packet order.
        encryptor.flush();
        for_each(reads, |read| relayed.push(read));
        relayed.flush();
    }
}

fn for_each(reads: &mut [&mut [u8]], mut seal: impl FnMut(&mut [u8])) {
    for read in reads {
        // Segmenting a packet or completing its checksum modifies it.
        if is_plain(read) { seal(read) } else { seal(&mut read.to_vec()) }
    }
}

/// Whether encrypting a read leaves it unmodified.
fn is_plain(read: &[u8]) -> bool {
    VnetHeader::split(read).is_some_and(|(header, packet)| {
        header.gso == GsoKind::None && (!header.needs_checksum || leaves_checksum(&header, packet))
    })
}
