//! Suspends relayed paths that have become idle.
//!
//! Circuits are not refreshed for an idle peer, but its session outlives them. Each end therefore gives up the path
//! before the other can close its circuit. Later packets wait for a new circuit instead of being lost in a closed one.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use super::circuits::IDLE_TIMEOUT;
use crate::proto::{Machine, Output, PeerState};

/// How long after the peer's last packet the path is suspended. The margin covers that packet's delay.
const SUSPEND_AFTER: Duration = IDLE_TIMEOUT.saturating_sub(Duration::from_secs(5));

impl PeerState {
    /// Whether the session has no path only because nothing needs one.
    pub(crate) const fn is_suspended(&self) -> bool {
        self.current.is_some() && self.endpoint.is_none() && self.liveness.at().is_none()
    }
}

impl Machine {
    /// Suspends the active path if it is relayed and has been idle for long enough, or sets the timer for that.
    pub(crate) fn suspend_if_idle(&mut self, id: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        let is_relayed = state.endpoint.is_some_and(|endpoint| endpoint.label.is_some());
        let is_idle = is_relayed && state.current.is_some() && state.liveness.at().is_none();
        let at = self.epoch + Duration::from_millis(state.shared.heard.load(Relaxed)) + SUSPEND_AFTER;
        state.suspend_at = is_idle.then_some(at);
        if state.suspend_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        // A circuit that ended while it was the active path is still a candidate.
        let label = state.endpoint.take().and_then(|endpoint| endpoint.label);
        let ended = label.filter(|label| !self.circuits.contains_key(label) && self.transit.entry(*label).is_none());
        ended.into_iter().for_each(|label| state.candidates.move_label(label, None));
        "no recent traffic; the relayed path reopens on demand".clone_into(&mut state.reason);
        self.outputs.push_back(Output::Close { peer: state.shared.clone() });
        // Nothing waits for a handshake, and earlier failures say nothing about the next path.
        state.failures = 0;
        state.liveness.revive();
        self.abandon_attempt(id);
    }
}
