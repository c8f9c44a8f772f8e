//! Holds a new peer's events until its record arrives, so that they can be found by its nickname.

use std::time::{Duration, Instant};

use meshwork_api::event::EventKind;
use meshwork_wire::PeerId;

/// The record follows the first link by a few round trips. After this time, events are recorded with the id alone.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Further events are recorded at once.
const MAX_HELD: usize = 1024;

pub(super) struct PeerEvent {
    pub(super) at: Instant,
    pub(super) peer: PeerId,
    pub(super) kind: EventKind,
    pub(super) reason: String,
}

#[derive(Default)]
pub(super) struct UnnamedEvents(Vec<PeerEvent>);

impl UnnamedEvents {
    /// Holds an event that introduces a peer or follows a held one. Returns any other.
    pub(super) fn hold(&mut self, event: PeerEvent) -> Option<PeerEvent> {
        let waits = matches!(event.kind, EventKind::LinkUp { .. } | EventKind::MemberAlive { .. })
            || self.0.iter().any(|held| held.peer == event.peer);
        if !waits || self.0.len() >= MAX_HELD {
            return Some(event);
        }
        self.0.push(event);
        None
    }

    pub(super) fn take_of(&mut self, peer: PeerId) -> Vec<PeerEvent> {
        self.0.extract_if(.., |event| event.peer == peer).collect()
    }

    /// The peer that has waited longest, and when to stop waiting for its record.
    pub(super) fn oldest(&self) -> Option<(PeerId, Instant)> {
        self.0.first().map(|event| (event.peer, event.at + RECORD_TIMEOUT))
    }
}
