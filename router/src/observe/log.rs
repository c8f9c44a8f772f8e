//! The append-only log behind `meshctl node events`.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use meshwork_api::event::{Event, EventKind};
use meshwork_wire::Incarnation;

use super::events::history::History;
use super::events::{Feed, Watcher};

/// Enough for days on a quiet node, or for a partition in a mesh of hundreds.
const MAX_EVENTS: usize = 2048;

/// Maximum bytes of a subject or reason. Only text from peers or users is ever longer.
const MAX_TEXT: usize = 1024;

/// Timestamps events.
#[derive(Debug, Clone, Copy)]
pub struct EventClock {
    started: Instant,
}

impl EventClock {
    /// Creates an event with the current time.
    #[must_use]
    pub fn event(self, sequence: u64, happening: EventKind, subject: &str, reason: &str) -> Event {
        self.event_at(Instant::now(), sequence, happening, subject, reason)
    }

    fn event_at(self, at: Instant, sequence: u64, happening: EventKind, subject: &str, reason: &str) -> Event {
        let unix = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Event {
            sequence,
            uptime_s: at.saturating_duration_since(self.started).as_secs_f64(),
            unix_s: unix.saturating_sub(at.elapsed()).as_secs_f64(),
            happening,
            subject: truncated(subject),
            reason: truncated(reason),
        }
    }
}

pub(crate) fn truncated(text: &str) -> String {
    text.get(..text.floor_char_boundary(MAX_TEXT)).unwrap_or_default().to_owned()
}

/// A handle to the log. Watchers end when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct EventLog {
    clock: EventClock,
    feed: Arc<Feed<Event>>,
}

impl EventLog {
    /// Continues the log that a predecessor serialized with [`Self::to_json`], if any.
    pub(crate) fn new(now: Instant, inherited: &[u8]) -> Self {
        let events: Vec<Event> = serde_json::from_slice(inherited).unwrap_or_default();
        let next = events.last().map_or(0, |last| last.sequence + 1);
        let feed = Feed::going_on(History::after(MAX_EVENTS, events, next));
        Self { clock: EventClock { started: now }, feed: Arc::new(feed) }
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        // Cannot fail: all map keys are strings.
        serde_json::to_vec(&self.list()).unwrap_or_default()
    }

    pub(crate) fn list(&self) -> Vec<Event> {
        self.feed.kept()
    }

    pub(crate) fn watch(&self) -> (EventClock, Watcher<Event>) {
        (self.clock, self.feed.watch_kept())
    }

    pub(crate) fn record(&self, kind: EventKind, subject: &str, reason: &str) {
        self.record_at(Instant::now(), kind, subject, reason);
    }

    pub(crate) fn record_at(&self, at: Instant, kind: EventKind, subject: &str, reason: &str) {
        self.feed.push(|sequence| self.clock.event_at(at, sequence, kind, subject, reason));
    }

    /// Records the daemon's start. `predecessor` is zero unless it took over.
    pub(crate) fn record_start(&self, nickname: &str, incarnation: Incarnation, predecessor: Incarnation) {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let mut reason = format!("version {version}, incarnation {incarnation}");
        if predecessor.0 > 0 {
            reason += &format!(", took over from incarnation {predecessor}");
        }
        self.record(EventKind::Started { incarnation: incarnation.0, version }, nickname, &reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        let text = "ä".repeat(MAX_TEXT);
        let cut = truncated(&format!("x{text}"));
        assert!(cut.len() < MAX_TEXT && text.starts_with(&cut[1..]));
        assert_eq!(truncated("h2"), "h2");
    }

    #[test]
    fn a_successor_continues_the_sequence() {
        let old = EventLog::new(Instant::now(), &[]);
        old.record(EventKind::Ready, "h1", "");
        let new = EventLog::new(Instant::now(), &old.to_json());
        new.record(EventKind::Healthy, "h1", "");
        assert!(new.list().iter().map(|event| event.sequence).eq([0, 1]));
    }
}
