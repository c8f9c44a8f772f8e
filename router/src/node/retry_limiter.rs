//! Limits the allocator's retries under overload. Dropping a message is safe: messages are best effort.
//!
//! After a second without a reply, the allocator repeats a message or asks another donor. If peers are merely slow, the
//! copies add to their load, and every donor transfers a block in the end, which every node has to process.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use meshwork_ipam::Message;
use meshwork_wire::PeerId;

/// How long to wait for a donor, as a multiple of gossip's overload backoff.
const REQUEST_FACTOR: u32 = 5;

/// How long to wait before repeating any other message.
const REPEAT_FACTOR: u32 = 3;

/// Limits of both delays, which leave time for a retry within the timeouts of a lease and a drain.
pub(super) const MAX_REQUEST_DELAY: Duration = Duration::from_secs(5);
const MAX_REPEAT_DELAY: Duration = Duration::from_secs(2);

/// Messages that are remembered to recognise a repetition.
const MAX_RECENT: usize = 64;

#[derive(Debug, Default)]
pub(super) struct RetryLimiter {
    unanswered: Option<(PeerId, Instant)>,
    recent: VecDeque<(Instant, PeerId, Message)>,
}

impl RetryLimiter {
    /// Returns whether to send a message.
    pub(super) fn admit(&mut self, now: Instant, to: PeerId, message: &Message, backoff: Duration) -> bool {
        self.recent.retain(|(sent, ..)| now < *sent + (backoff * REPEAT_FACTOR).min(MAX_REPEAT_DELAY));
        match message {
            // A request without a ring goes to an arbitrary peer, and must not hold back the one to an owner.
            Message::Ask(request) if request.ring.is_some() => {
                let delay = (backoff * REQUEST_FACTOR).min(MAX_REQUEST_DELAY);
                if self.unanswered.is_some_and(|(_, sent)| now < sent + delay) {
                    return false;
                }
                self.unanswered = Some((to, now));
            }
            // A removal is rare and has a short timeout.
            Message::Record { ward, deed } if *ward != deed.ballot.writer => {}
            Message::Gift { .. } | Message::Record { .. } | Message::Taken(_) if !backoff.is_zero() => {
                if self.recent.iter().any(|(_, peer, sent)| *peer == to && sent == message) {
                    return false;
                }
                self.recent.truncate(MAX_RECENT - 1);
                self.recent.push_front((now, to, message.clone()));
            }
            _ => {}
        }
        true
    }

    /// Stops waiting for a donor that became unreachable or has returned.
    pub(super) fn peer_state_changed(&mut self, peer: PeerId) {
        self.unanswered.take_if(|(donor, _)| *donor == peer);
    }

    pub(super) fn received(&mut self, message: &Message) {
        if matches!(message, Message::Denied { .. } | Message::Gift { .. }) {
            self.unanswered = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use meshwork_ipam::{Denial, Receipt};
    use meshwork_wire::{Order, Version};

    use super::*;
    use crate::testing::block_request;

    const SECOND: Duration = Duration::from_secs(1);
    const PEER: PeerId = PeerId([1; 16]);

    #[test]
    fn only_an_unanswered_request_under_overload_holds_back_the_next() {
        let (now, mut limiter, ask) = (Instant::now(), RetryLimiter::default(), block_request());
        assert!(limiter.admit(now, PEER, &ask, SECOND) && limiter.admit(now, PEER, &ask, Duration::ZERO));
        assert_eq!([4, 5].map(|seconds| limiter.admit(now + seconds * SECOND, PEER, &ask, SECOND)), [false, true]);
        limiter.received(&Message::Denied { request: Version::default(), denial: Denial::NoSpace });
        assert!(limiter.admit(now + 5 * SECOND, PEER, &ask, SECOND));
        limiter.peer_state_changed(PEER);
        assert!(limiter.admit(now + 5 * SECOND, PEER, &ask, SECOND));
    }

    #[test]
    fn only_a_repetition_to_the_same_peer_under_overload_is_dropped() {
        let (now, mut limiter) = (Instant::now(), RetryLimiter::default());
        let order = Order { epoch: 0, version: Version::default(), peer: PEER };
        let receipt = Message::Taken(Receipt { prefix: "10.32.0.0/24".parse().unwrap(), order, giver: PEER });
        let mut admit = |seconds: u32, to, backoff| limiter.admit(now + seconds * SECOND, to, &receipt, backoff);
        assert_eq!([0, 1, 2].map(|seconds| admit(seconds, PEER, SECOND)), [true, false, true]);
        assert!(admit(3, PeerId([2; 16]), SECOND) && admit(3, PEER, Duration::ZERO));
    }
}
