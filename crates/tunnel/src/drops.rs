//! Drop counters by reason.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

macro_rules! drops {
    ($($(#[doc = $text:literal])* $name:ident = $label:literal),* $(,)?) => {
        /// The reason for a drop.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Drop { $($(#[doc = $text])* $name),* }

        const NAMES: &[&str] = &[$($label),*];
    };
}

drops! {
    /// The key ID is not that of an accepted secret.
    BadSecret = "bad_secret",
    /// Authentication failed.
    Forged = "forged",
    /// A duplicate, or older than the replay window.
    Replay = "replay",
    /// The packet cannot be parsed.
    Malformed = "malformed",
    /// The session is unknown or has expired.
    UnknownSession = "unknown_session",
    /// The relay label is unknown or came from the wrong address.
    UnknownLabel = "unknown_way",
    /// The sender exceeded its relay rate limit.
    RelayLimit = "relay_limit",
    /// The handshake initiator is not a configured peer.
    UnknownPeer = "unknown_peer",
    /// The handshake is superseded or addressed to a previous incarnation.
    Stale = "stale",
    /// The handshake lacked a cookie under load. A cookie reply was sent.
    NoCookie = "no_cookie",
    /// The sender exceeded the handshake rate limit.
    RateLimited = "too_often",
    /// The inner source is not the peer's.
    WrongSource = "wrong_source",
    /// The inner destination is not this node's.
    WrongDestination = "wrong_destination",
    /// No peer owns the inner destination.
    NoRoute = "no_route",
    /// The multicast group has no local listener.
    NoListener = "no_listener",
    /// Network policy denies the multicast flow or has no verdict yet.
    GroupDenied = "multicast_denied",
    /// The multicast rate limit was exceeded.
    GroupLimit = "multicast_limit",
    /// A pod exceeded the rate limit on membership reports.
    GroupReports = "multicast_reports",
    /// A queue is full.
    QueueFull = "queue_full",
    /// Congestion was signalled to a flow that does not support ECN.
    Congestion = "congestion",
    /// The kernel rejected the packet.
    SendFailed = "send_failed",
}

#[cfg(test)]
impl Drop {
    /// The reason's name in metrics.
    pub(crate) fn name(self) -> &'static str {
        NAMES.get(self as usize).copied().unwrap_or_default()
    }
}

/// One counter for each reason.
#[derive(Debug, Default)]
pub(crate) struct Drops([AtomicU64; NAMES.len()]);

impl Drops {
    pub(crate) fn add(&self, reason: Drop, count: u64) {
        if let Some(counter) = self.0.get(reason as usize).filter(|_| count > 0) {
            counter.fetch_add(count, Relaxed);
        }
    }

    pub(crate) fn by_name(&self) -> BTreeMap<&'static str, u64> {
        NAMES.iter().copied().zip(self.0.iter().map(|counter| counter.load(Relaxed))).collect()
    }
}
