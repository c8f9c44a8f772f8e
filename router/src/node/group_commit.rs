//! Group commit of block transfers under overload.
//!
//! Each block request or receipt rewrites the donor's ownership record, and only the acknowledgements of the latest
//! write count. A steady stream of them therefore keeps a slow donor from committing anything. They wait here until the
//! previous write is acknowledged, and then share one write. Messages are best effort, so delaying them is safe.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use meshwork_ipam::{Ballot, Message, write_quorum};
use meshwork_wire::PeerId;

use super::retry_limiter::MAX_REQUEST_DELAY;

/// The allocator denies requests beyond this many open transfers.
const MAX_OPEN_TRANSFERS: usize = 24;

/// Further messages bypass the queues.
const MAX_QUEUED: usize = 512;

/// Time for the allocator to turn a group into a write.
const WRITE_DELAY: Duration = Duration::from_millis(100);

/// Senders, messages and times of arrival.
type Queue = VecDeque<(PeerId, Message, Instant)>;

#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    receipts: Queue,
    requests: Queue,
    write: Write,
    held_until: Option<Instant>,
}

/// The latest write of this node's record.
#[derive(Debug, Default)]
struct Write {
    /// The record's owner, ballot and write number.
    id: Option<(PeerId, Ballot, u64)>,
    open_transfers: usize,
    quorum: usize,
    acks: BTreeSet<PeerId>,
}

impl GroupCommit {
    /// Observes an outgoing message. Acknowledgements are awaited for at most `backoff`.
    pub(super) fn sent(&mut self, now: Instant, me: PeerId, message: &Message, backoff: Duration) {
        if let Message::Record { ward, deed } = message
            && *ward == me
            && let id = Some((me, deed.ballot, deed.write))
            && id != self.write.id
        {
            let (open_transfers, quorum) = (deed.given.len(), write_quorum(deed.witnesses.len()));
            self.write = Write { id, open_transfers, quorum, acks: BTreeSet::new() };
            self.held_until = Some(now + backoff);
        }
    }

    /// Queues an incoming message, or returns it for immediate delivery.
    pub(super) fn received(
        &mut self,
        now: Instant,
        from: PeerId,
        message: Message,
        backoff: Duration,
    ) -> Option<Message> {
        let queue = match message {
            Message::Ask(_) => &mut self.requests,
            Message::Taken(_) => &mut self.receipts,
            Message::Recorded { ward, ballot, write } if Some((ward, ballot, write)) == self.write.id => {
                if self.write.acks.insert(from) && self.write.acks.len() == self.write.quorum {
                    self.held_until = None;
                }
                return Some(message);
            }
            _ => return Some(message),
        };
        if backoff.is_zero() && queue.is_empty() || queue.len() >= MAX_QUEUED {
            return Some(message);
        }
        // As in the allocator, a peer's request replaces its previous one.
        let replaces = |queued: &Message| matches!(queued, Message::Ask(_)) || *queued == message;
        match queue.iter_mut().find(|(peer, queued, _)| *peer == from && replaces(queued)) {
            Some(queued) => *queued = (from, message, now),
            None => queue.push_back((from, message, now)),
        }
        None
    }

    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        (!self.requests.is_empty() || !self.receipts.is_empty()).then(|| self.held_until.unwrap_or(now))
    }

    /// The messages to deliver now. Receipts go first, because they close transfers.
    pub(super) fn take_due(&mut self, now: Instant) -> Queue {
        if self.poll_timeout(now).is_none_or(|due| now < due) {
            return Queue::new();
        }
        self.held_until = Some(now + WRITE_DELAY);
        // The senders of older requests have turned to other donors.
        self.requests.retain(|(.., arrived)| now < *arrived + MAX_REQUEST_DELAY);
        let mut group = std::mem::take(&mut self.receipts);
        // At least one, so that the queue drains even if no transfer ever closes.
        let room = (MAX_OPEN_TRANSFERS + group.len()).saturating_sub(self.write.open_transfers).max(1);
        let admitted = room.min(self.requests.len());
        self.write.open_transfers = self.write.open_transfers.saturating_sub(group.len()) + admitted;
        group.extend(self.requests.drain(..admitted));
        group
    }
}

#[cfg(test)]
mod tests {
    use meshwork_ipam::OwnershipRecord;

    use super::*;
    use crate::testing::block_request;

    const BACKOFF: Duration = Duration::from_secs(1);
    const ME: PeerId = PeerId([0; 16]);
    const BALLOT: Ballot = Ballot { round: 1, writer: ME };

    fn peer(number: u8) -> PeerId {
        PeerId([number; 16])
    }

    /// Write 7 is in flight, and 30 peers have each sent their request twice.
    fn writing(now: Instant) -> GroupCommit {
        let (ring, owned, given, taken) = Default::default();
        let witnesses = (1..=3).map(peer).collect();
        let deed = OwnershipRecord { ballot: BALLOT, write: 7, ring, witnesses, owned, given, taken };
        let mut group = GroupCommit::default();
        group.sent(now, ME, &Message::Record { ward: ME, deed }, BACKOFF);
        for number in (1..=30).chain(1..=30) {
            assert_eq!(group.received(now, peer(number), block_request(), BACKOFF), None);
        }
        group
    }

    #[test]
    fn requests_wait_for_a_quorum_of_the_latest_write() {
        let now = Instant::now();
        let mut group = writing(now);
        for (witness, write, released) in [(1, 7, 0), (1, 7, 0), (2, 6, 0), (2, 7, MAX_OPEN_TRANSFERS), (3, 7, 0)] {
            let ack = Message::Recorded { ward: ME, ballot: BALLOT, write };
            assert!(group.received(now, peer(witness), ack, BACKOFF).is_some());
            assert_eq!(group.take_due(now).len(), released);
        }
    }

    #[test]
    fn stale_requests_are_dropped() {
        let now = Instant::now();
        let mut group = writing(now);
        assert!(group.take_due(now + MAX_REQUEST_DELAY).is_empty() && group.poll_timeout(now).is_none());
    }

    #[test]
    fn every_request_is_delivered_once_and_in_order_without_acknowledgements() {
        let now = Instant::now();
        let (mut group, mut senders) = (writing(now), Vec::new());
        while let Some(due) = group.poll_timeout(now) {
            senders.extend(group.take_due(due).into_iter().map(|(from, ..)| from));
        }
        assert!(senders.into_iter().eq((1..=30).map(peer)));
        assert!(group.received(now, peer(1), block_request(), Duration::ZERO).is_some(), "no delay without overload");
    }
}
