//! Duplicate identity detection: of two processes with one identity, the younger is refused.
//!
//! A link from a new process of a peer means a restart or a copied state directory. The link is held, with its frames
//! unread, while the known process is challenged to sign the link's tag. If it signs, it is alive, and the signature makes
//! the new process exit. If its link closes, or stays silent until gossip gives up on it, the new process takes its place.
//! A restarted daemon resets its old connections, so the challenge itself reveals a restart.
//!
//! A node that learns of a higher incarnation of itself was rolled back or copied. A running copy connects to this node or
//! to a neighbour, which sends a challenge. The original then adopts what the copy published and continues with a higher
//! incarnation. It must not restart, because it would become the younger process.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_api::fault::{Fault, code};
use meshwork_gossip::Gossip;
use meshwork_identity::Signature;
use meshwork_wire::frame::FrameError;
use meshwork_wire::{Incarnation, PeerId, frame};
use serde::{Deserialize, Serialize};

use super::control::{LinkId, LinkSender, Tag};

/// The gossip topic of [`Message`].
pub(crate) const IDENTITY_TOPIC: u16 = 2;

/// How long to wait for a process whose link is already down: a round trip and a signature on a busy host.
const CHALLENGE_TIMEOUT: Duration = Duration::from_millis(500);

/// The same in round trips, for long paths.
const CHALLENGE_RTTS: u32 = 3;

/// How long a superseded node waits for a copy to show up. A copy redials within 500 ms and may lose a packet.
const COPY_TIMEOUT: Duration = Duration::from_secs(2);

const MAX_MESSAGE: usize = 256;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    /// Requests a signature over the tag of the new link.
    Challenge(Tag),
    /// `run` identifies the process that signed.
    Response { tag: Tag, run: u64, signature: Signature },
}

impl Message {
    pub(super) fn decode(payload: &[u8]) -> Result<Self, FrameError> {
        frame::decode(payload, MAX_MESSAGE)
    }

    pub(super) fn send(&self, now: Instant, gossip: &mut Gossip, to: PeerId) {
        gossip.send(now, to, IDENTITY_TOPIC, frame::encode(self));
    }
}

/// Decodes and re-encodes a message, for fuzzing.
#[doc(hidden)]
#[must_use]
pub fn reencode_identity_message(payload: &[u8]) -> Option<Vec<u8>> {
    Message::decode(payload).ok().map(|message| frame::encode(&message))
}

/// Links that are held until a challenge is decided, with their deadlines.
#[derive(Default)]
pub(super) struct PendingLinks(BTreeMap<PeerId, (LinkSender, Instant)>);

impl PendingLinks {
    /// After the deadline, gossip's own timers detect a silent link.
    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        self.0.values().map(|(_, deadline)| *deadline).filter(|deadline| *deadline > now).min()
    }

    /// Holds a link and challenges the known process. Of two pending links to one process, both ends keep the same one.
    pub(super) fn challenge(&mut self, now: Instant, gossip: &mut Gossip, link: LinkSender, rtt: Duration) {
        if let Some(known) = self.get(link.peer) {
            if known.run.number != link.run.number || !link.outranks(known, gossip.peer_id()) {
                return link.close(0);
            }
            known.close(0);
        }
        Message::Challenge(link.tag).send(now, gossip, link.peer);
        self.0.insert(link.peer, (link, now + CHALLENGE_TIMEOUT.max(rtt * CHALLENGE_RTTS)));
    }

    pub(super) fn get(&self, peer: PeerId) -> Option<&LinkSender> {
        self.0.get(&peer).map(|(link, _)| link)
    }

    pub(super) fn take(&mut self, peer: PeerId) -> Option<LinkSender> {
        self.0.remove(&peer).map(|(link, _)| link)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &LinkSender> {
        self.0.values().map(|(link, _)| link)
    }

    pub(super) fn closed(&mut self, id: LinkId) {
        self.0.retain(|_, (link, _)| link.id != id);
    }

    /// Takes the links whose challenged process has neither responded nor kept its link alive.
    pub(super) fn take_unanswered(&mut self, now: Instant, gossip: &Gossip) -> Vec<LinkSender> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let live = gossip.live_links();
        let unanswered = self.0.extract_if(.., |peer, (_, deadline)| *deadline <= now && !live.contains(peer));
        unanswered.map(|(_, (link, _))| link).collect()
    }
}

/// Why peers know a higher incarnation of this node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    RolledBack(Incarnation),
    Copied(Incarnation),
}

/// Tells a rollback of this node's disk from a copy of it.
#[derive(Default)]
pub(crate) struct RollbackDetector {
    superseded_by: Option<Incarnation>,
    has_seen_copy: bool,
    /// The incarnation whose state is now on disk, and since when.
    recovered: Option<(Incarnation, Instant)>,
}

impl RollbackDetector {
    pub(crate) fn set_superseded(&mut self, by: Option<Incarnation>) {
        self.superseded_by = by;
    }

    pub(crate) fn copy_seen(&mut self) {
        self.has_seen_copy = true;
    }

    pub(crate) fn recovered(&mut self, now: Instant, incarnation: Incarnation) {
        self.recovered = Some((incarnation, now));
    }

    /// Repeats a verdict that could not be acted on.
    pub(crate) fn retry_later(&mut self, now: Instant, incarnation: Incarnation) {
        self.recovered(now + COPY_TIMEOUT, incarnation);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let (_, since) = self.recovered?;
        Some(if self.has_seen_copy { since } else { since + COPY_TIMEOUT })
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) -> Option<Cause> {
        self.poll_timeout().filter(|at| *at <= now)?;
        let (incarnation, _) = self.recovered.take()?;
        Some(if self.has_seen_copy { Cause::Copied(incarnation) } else { Cause::RolledBack(incarnation) })
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        let newer = self.superseded_by?;
        let cause =
            format!("peers know a newer incarnation ({newer}) of this node: its state was rolled back or copied");
        Some(Fault::new(code::STATE_SUPERSEDED, cause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_higher_incarnation_is_a_rollback_unless_a_copy_shows_up() {
        let (now, newer, mut detector) = (Instant::now(), Incarnation(5), RollbackDetector::default());
        detector.recovered(now, newer);
        assert_eq!(detector.handle_timeout(now), None);
        assert_eq!(detector.handle_timeout(now + COPY_TIMEOUT), Some(Cause::RolledBack(newer)));
        detector.recovered(now, newer);
        detector.copy_seen();
        assert_eq!(detector.handle_timeout(now), Some(Cause::Copied(newer)));
    }
}
