//! Relay forwarding, which runs on a worker.

use std::io::IoSlice;
use std::sync::Arc;

use crate::drops::Drop;
use crate::io::shared::Shared;
use crate::policer::{Allowed, Policer};
use crate::relay::fanout::{self, FanoutPacket};
use crate::relay::{Label, RELAY_LEN, RelayHeader};
use crate::session::peer::Endpoint;
use crate::table::Table;

/// Forwards the leading transit packets in `bytes` and returns the bytes consumed.
pub(crate) fn forward(
    (shared, table): (&Shared, &Table),
    bytes: &mut [u8],
    segment_size: usize,
    from: Endpoint,
) -> usize {
    let Some(header) = RelayHeader::read(bytes) else { return 0 };
    let Some(entry) = table.labels.get(&header.label).filter(|entry| entry.from == from.address) else {
        return 0;
    };
    let (Some((to, policer)), Some(hops)) = (&entry.onward, header.hops.checked_sub(1)) else { return 0 };
    let Some(next) = to.label.map(|label| RelayHeader { label, hops }.to_bytes()) else { return 0 };
    let (mut length, mut count) = (0, 0);
    for segment in bytes.chunks_mut(segment_size) {
        if RelayHeader::read(segment) != Some(header) {
            break;
        }
        length += segment.len();
        count += 1;
        segment.iter_mut().zip(next).for_each(|(byte, new)| *byte = new);
    }
    let lost = match policer.check(length, shared.epoch.elapsed().as_nanos() as u64) {
        Allowed::All => 0,
        Allowed::AllButOne => 1,
        Allowed::Nothing => count,
    };
    shared.drops.add(Drop::RelayLimit, lost as u64);
    let run = bytes.get(..length).and_then(|run| run.get(lost * segment_size..)).unwrap_or_default();
    send(shared, *to, run, segment_size, count - lost);
    length
}

/// Fan-out copies that share a next hop.
struct NextHop {
    to: Endpoint,
    supports_fanout: bool,
    /// Each copy's index and outgoing label.
    copies: Vec<(usize, Label)>,
}

/// Replicates the leading fan-out packets with equal labels and returns the bytes consumed. Local copies are passed to
/// `take`.
pub(crate) fn replicate(
    (shared, table): (&Shared, &Table),
    bytes: &[u8],
    segment_size: usize,
    from: Endpoint,
    mut take: impl FnMut(Label, Vec<u8>),
) -> usize {
    let Some(first) = FanoutPacket::read(bytes.get(..segment_size).unwrap_or(bytes)) else { return 0 };
    let alike =
        |segment: &&[u8]| FanoutPacket::read(segment).is_some_and(|fanout_packet| fanout_packet.has_same_route(&first));
    let run: Vec<&[u8]> = bytes.chunks(segment_size).take_while(alike).collect();
    let packets = || run.iter().filter_map(|segment| FanoutPacket::read(segment));
    let mut onward: Vec<NextHop> = Vec::new();
    let hops = first.hops.checked_sub(1);
    for (place, (label, _)) in first.copies().enumerate() {
        if first.copies().take(place).any(|(known, _)| known == label) {
            continue;
        }
        let entry = table.labels.get(&label).filter(|entry| entry.from == from.address);
        match entry.map(|entry| (&entry.onward, entry.supports_fanout)) {
            None => shared.drops.add(Drop::UnknownLabel, run.len() as u64),
            Some((Some(_), _)) if hops.is_none() => shared.drops.add(Drop::UnknownLabel, run.len() as u64),
            Some((None, _)) => packets().for_each(|fanout_packet| {
                let head = fanout_packet.copies().nth(place).map(|(_, head)| head).unwrap_or_default();
                take(label, [head, fanout_packet.body].concat());
            }),
            Some((Some((to, policer)), supports_fanout)) => {
                if is_allowed(
                    shared,
                    policer,
                    packets().map(|fanout_packet| fanout_packet.body.len() + fanout::HEAD_LEN),
                ) {
                    join(&mut onward, *to, supports_fanout, place);
                }
            }
        }
    }
    onward.iter().zip(hops.iter().cycle()).for_each(|(onward, hops)| send_copies(shared, onward, *hops, packets()));
    run.iter().map(|segment| segment.len()).sum()
}

/// Charges each copy to the requester's rate limit as a separate packet.
fn is_allowed(shared: &Shared, policer: &Arc<Policer>, copies: impl Iterator<Item = usize>) -> bool {
    let (count, bytes) = copies.fold((0, 0), |(count, bytes), length| (count + 1, bytes + length + RELAY_LEN));
    let allowed = policer.admits(bytes, shared.epoch.elapsed().as_nanos() as u64);
    shared.drops.add(Drop::RelayLimit, if allowed { 0 } else { count });
    allowed
}

fn join(onward: &mut Vec<NextHop>, to: Endpoint, supports_fanout: bool, place: usize) {
    let Some(label) = to.label else { return };
    let is_same = |known: &&mut NextHop| {
        supports_fanout && known.supports_fanout && (known.to.address, known.to.source) == (to.address, to.source)
    };
    match onward.iter_mut().find(is_same) {
        Some(known) => known.copies.push((place, label)),
        None => onward.push(NextHop { to, supports_fanout, copies: vec![(place, label)] }),
    }
}

/// Forwards one next hop's copies. All packets but the last must have equal length.
fn send_copies<'a>(shared: &Shared, onward: &NextHop, hops: u8, packets: impl Iterator<Item = FanoutPacket<'a>>) {
    let (mut out, mut segment_size, mut count) = (Vec::new(), 0, 0);
    for fanout_packet in packets {
        let head = |place: usize| fanout_packet.copies().nth(place).map(|(_, head)| head).unwrap_or_default();
        match *onward.copies {
            [(place, label)] => {
                out.extend(RelayHeader { label, hops }.to_bytes());
                out.extend(head(place));
                out.extend(fanout_packet.body);
            }
            _ => {
                let copies: Vec<_> = onward.copies.iter().map(|(place, label)| (*label, head(*place))).collect();
                fanout::write(&mut out, hops, &copies, fanout_packet.body);
            }
        }
        segment_size = if count == 0 { out.len() } else { segment_size };
        count += 1;
    }
    send(shared, onward.to, &out, segment_size, count);
}

/// Never blocks, because that would delay all inbound traffic.
fn send(shared: &Shared, to: Endpoint, run: &[u8], segment_size: usize, count: usize) {
    let send = || shared.send_segments(to, &[IoSlice::new(run)], segment_size);
    if !run.is_empty() && send().is_err() {
        shared.drops.add(Drop::SendFailed, count as u64);
    }
}
