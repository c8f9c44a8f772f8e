//! The last events before a failure, recorded only when a failed schedule is replayed. `TRACE` prints all events.

use std::collections::VecDeque;
use std::fmt::Write;
use std::time::Instant;

use ipnet::Ipv4Net;
use meshwork_ipam::{Change, HeldBlock, Message, OwnershipRecord, Promise, Transfer};
use meshwork_wire::record::RingBlock;
use meshwork_wire::{Order, PeerId};

/// Limit on retained lines.
const LINES: usize = 400;

pub struct Trace {
    began: Instant,
    peers: Vec<PeerId>,
    lines: Option<VecDeque<String>>,
    has_ended: bool,
}

impl Trace {
    pub fn new(began: Instant, peers: Vec<PeerId>, is_kept: bool) -> Self {
        Self { began, peers, lines: is_kept.then(VecDeque::new), has_ended: false }
    }

    pub fn add_peer(&mut self, peer: PeerId) {
        self.peers.push(peer);
    }

    /// Block requests would flood the trace, so they are included only if `CHATTER` is set.
    pub fn includes(&self, message: &Message) -> bool {
        let is_request = matches!(message, Message::Ask(_) | Message::Denied { .. });
        self.lines.is_some() && (!is_request || std::env::var("CHATTER").is_ok())
    }

    pub fn note(&mut self, now: Instant, line: impl FnOnce() -> String) {
        let Some(lines) = self.lines.as_mut().filter(|_| !self.has_ended) else { return };
        if lines.len() == LINES {
            lines.pop_front();
        }
        let mut line = line();
        for (node, peer) in self.peers.iter().enumerate() {
            line = line.replace(&format!("{peer:?}"), &format!("#{node}"));
        }
        if std::env::var("TRACE").is_ok() {
            println!("{:8.3} {line}", now.duration_since(self.began).as_secs_f64());
        }
        lines.push_back(format!("{:8.3} {line}", now.duration_since(self.began).as_secs_f64()));
    }

    /// Ends the trace at a violation.
    pub fn end(&mut self, now: Instant, fault: &str) {
        self.note(now, || format!("FAULT: {fault}"));
        self.has_ended = true;
    }

    pub fn take(&mut self) -> Vec<String> {
        self.lines.take().into_iter().flatten().collect()
    }
}

pub fn change(change: &Change) -> String {
    match change {
        Change::PutPart { prefix, held: HeldBlock { part, holding } } => format!("{} {holding:?}", entry(prefix, part)),
        Change::PutLease(lease) => format!("lease {:?} of {}", lease.ipv4(), lease.name.sandbox),
        Change::DropLease(name) => format!("no lease of {}", name.sandbox),
        Change::PutDeed(own) => {
            let (anchors, transit) = (&own.anchors, &own.in_transit);
            format!("own {} anchors {anchors:?} recorded {} in transit {transit:?}", deed(&own.deed), own.recorded)
        }
        Change::PutWard { peer, ward } => {
            let kept = ward.deed.as_ref().map(deed);
            format!("ward {peer:?} promised {:?} doubts {} {kept:?}", ward.promised, ward.doubts)
        }
        other => format!("{other:?}"),
    }
}

pub fn message(message: &Message) -> String {
    match message {
        Message::Gift { request, giver, gift } => {
            let Transfer { prefix, part, round } = gift;
            format!("Gift {} in round {round} by {giver:?} for {:?}", entry(prefix, part), request.counter)
        }
        Message::Record { ward, deed: kept } => format!("Record {ward:?} {}", deed(kept)),
        Message::Testimony { ward, ballot, testimony: Promise { deed: kept, is_fresh, silence, .. } } => {
            let kept = kept.as_ref().map(deed);
            format!("Testimony {ward:?} promised {ballot:?} fresh {is_fresh} silent for {silence} ms {kept:?}")
        }
        other => format!("{other:?}"),
    }
}

fn rank(order: Order) -> String {
    format!("{}/{}.{}", order.epoch, order.version.incarnation, order.version.counter)
}

fn entry(prefix: &Ipv4Net, part: &RingBlock) -> String {
    let order = Order { epoch: part.epoch, version: part.version, peer: part.owner };
    let giver = part.gift.as_ref().map(|gift| format!(" from {:?}", gift.giver));
    format!("{prefix}@{} of {:?}{}", rank(order), part.owner, giver.unwrap_or_default())
}

fn deed(deed: &OwnershipRecord) -> String {
    let mut text =
        format!("deed {}:{:?}.{} at {:?}", deed.ballot.round, deed.ballot.writer, deed.write, deed.witnesses);
    for block in &deed.owned {
        let _ = write!(
            text,
            " owns {}@{}/{}.{}",
            block.prefix, block.epoch, block.version.incarnation, block.version.counter
        );
    }
    for Transfer { prefix, part, round } in &deed.given {
        let _ = write!(text, " gives {} in round {round}", entry(prefix, part));
    }
    for receipt in &deed.taken {
        let _ = write!(text, " took {}@{} of {:?}", receipt.prefix, rank(receipt.order), receipt.giver);
    }
    text
}
