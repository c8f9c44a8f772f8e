//! The thread that captures multicast from pods' links.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;

use meshwork_sys::multicast::PacketBatch;
use meshwork_sys::tun::{GsoKind, VNET_HEADER_LEN, VnetHeader};

use crate::drops::Drop;
use crate::io::delivery::{Opened, deliver};
use crate::io::encryptor::Encryptor;
use crate::io::multicast::{MulticastForwarder, send_to_peers};
use crate::io::shared::Shared;
use crate::io::worker::Poller;
use crate::multicast::flow::{PacketClass, is_later_fragment};
use crate::multicast::{Flow, MulticastTable, PolicyQuery, is_link_local};
use crate::packet::length;
use crate::packet::segment::{PADDED_TO, leaves_checksum};
use crate::policer::Policer;
use crate::table::Table;

/// Packets per receive call, equal to the capacity of one send.
const BATCH_SIZE: usize = 64;
/// Rate limit on a pod's membership reports in bytes per second. It admits a burst of 100 joins.
const REPORT_RATE_LIMIT: u64 = 20_000;

/// Forwards captured packets until the tunnel stops.
pub(crate) fn run(shared: &Shared) -> io::Result<()> {
    let Some(multicast) = &shared.multicast else { return Ok(()) };
    let mut batch = PacketBatch::new(BATCH_SIZE);
    let mut poller = Poller::new(shared)?;
    multicast.config.sockets.iter().try_for_each(|socket| poller.set.add(socket.as_fd(), 1))?;
    let mut capture = Capture { shared, multicast, encryptor: Encryptor::new(shared), budgets: BTreeMap::new() };
    while !shared.is_stopping() {
        let mut served = false;
        for socket in multicast.config.sockets.iter() {
            if socket.receive(&mut batch)? > 0 {
                served = true;
                capture.take(&mut batch);
            }
        }
        if !served {
            poller.wait()?;
        }
    }
    Ok(())
}

struct Capture<'a> {
    shared: &'a Shared,
    multicast: &'a MulticastForwarder,
    encryptor: Encryptor<'a>,
    budgets: BTreeMap<u32, RateLimits>,
}

/// One pod's rate limits.
struct RateLimits {
    reports: Policer,
    copies: Policer,
}

/// Consecutive packets of one flow from one link.
struct FlowBatch<'b> {
    link: u32,
    flow: Flow,
    /// These are non-initial fragments, which are useless without the first.
    are_later: bool,
    reads: Vec<&'b mut [u8]>,
}

impl Capture<'_> {
    fn take(&mut self, batch: &mut PacketBatch) {
        let table = self.shared.driver.table();
        let groups = &*table.groups;
        if self.budgets.len() > groups.links.len() {
            self.budgets.retain(|link, _| groups.links.contains_key(link));
        }
        let mut run: Option<FlowBatch<'_>> = None;
        for (link, length, buffer) in batch.packets() {
            let Some(sources) = groups.links.get(&link) else { continue };
            let read = buffer.get_mut(..VNET_HEADER_LEN + length + PADDED_TO).unwrap_or_default();
            let packet = read.get(VNET_HEADER_LEN..VNET_HEADER_LEN + length).unwrap_or_default();
            match PacketClass::of(packet) {
                PacketClass::Link => continue,
                PacketClass::Listeners => {
                    self.report(link, packet);
                    continue;
                }
                PacketClass::Data => {}
            }
            let Some(flow) = Flow::of(packet).filter(|_| self::length(packet) == Some(length)) else {
                self.shared.drops.add(Drop::Malformed, 1);
                continue;
            };
            if !sources.contains(&flow.source) && !is_link_local(flow.source, flow.group) {
                self.shared.drops.add(Drop::WrongSource, 1);
                continue;
            }
            let are_later = is_later_fragment(packet);
            match &mut run {
                Some(run) if (run.link, run.flow, run.are_later) == (link, flow, are_later) => run.reads.push(read),
                _ => {
                    let former = run.replace(FlowBatch { link, flow, are_later, reads: vec![read] });
                    former.into_iter().for_each(|former| self.forward(&table, former));
                }
            }
        }
        run.into_iter().for_each(|run| self.forward(&table, run));
        self.encryptor.pause();
    }

    fn report(&mut self, link: u32, packet: &[u8]) {
        let now = self.shared.epoch.elapsed().as_nanos() as u64;
        if self.budget(link).reports.admits(packet.len(), now) {
            self.multicast.config.sink.report(link, packet);
        } else {
            self.shared.drops.add(Drop::GroupReports, 1);
        }
    }

    fn budget(&mut self, link: u32) -> &RateLimits {
        let limit = if self.multicast.config.limit == 0 { u64::MAX } else { self.multicast.config.limit };
        self.budgets
            .entry(link)
            .or_insert_with(|| RateLimits { reports: Policer::new(REPORT_RATE_LIMIT), copies: Policer::new(limit) })
    }

    fn forward(&mut self, table: &Table, mut run: FlowBatch<'_>) {
        let (flow, count, groups) = (run.flow, run.reads.len() as u64, &*table.groups);
        let bytes: usize = run.reads.iter().map(|read| read.len() - VNET_HEADER_LEN - PADDED_TO).sum();
        self.multicast.senders.note(flow.source, flow.group, count, bytes as u64);
        let Some(listeners) = groups.listeners.get(&flow.group) else { return };
        if !run.are_later && !self.multicast.allows(groups, PolicyQuery { link: run.link, receives: false, flow }) {
            return self.shared.drops.add(Drop::GroupDenied, count);
        }
        let now = self.shared.epoch.elapsed().as_nanos() as u64;
        let here = listeners.links.iter().filter(|(link, _)| **link != run.link).map(|(_, interest)| interest);
        let copies = here.chain(listeners.peers.values()).filter(|interest| interest.includes(flow.source)).count();
        if !self.budget(run.link).copies.admits(bytes * copies, now) {
            return self.shared.drops.add(Drop::GroupLimit, count);
        }
        send_to_peers((self.shared, table), &mut self.encryptor, (run.link, &flow, listeners), &mut run.reads);
        if listeners.links.keys().any(|link| *link != run.link) {
            self.deliver(groups, run);
        }
    }

    /// Delivers packets to local listeners. Modifies the buffers.
    fn deliver(&self, groups: &MulticastTable, run: FlowBatch<'_>) {
        let FlowBatch { link, reads, .. } = run;
        let mut single = Vec::with_capacity(reads.len());
        for read in reads {
            let Some((header, whole)) = read.split_first_chunk_mut::<VNET_HEADER_LEN>() else { continue };
            let Some((kind, _)) = VnetHeader::split(header) else { continue };
            let length = whole.len() - PADDED_TO;
            let packet = whole.get_mut(..length).unwrap_or_default();
            let partial = kind.needs_checksum && leaves_checksum(&kind, packet);
            if kind.gso == GsoKind::None && (partial || !kind.needs_checksum) {
                single.push(Opened { bytes: packet, partial });
                continue;
            }
            deliver(self.shared, &mut single, |slices| self.shared.write_to_listeners(groups, Some(link), slices));
            single.clear();
            let slices = [io::IoSlice::new(header), io::IoSlice::new(packet)];
            // Failures are counted as drops.
            let _ = self.shared.write_to_listeners(groups, Some(link), &slices);
        }
        deliver(self.shared, &mut single, |slices| self.shared.write_to_listeners(groups, Some(link), slices));
    }
}
