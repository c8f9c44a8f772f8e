//! State transferred in a takeover: sessions, keys, endpoints, routes and counters.
//!
//! Because it contains keys, it is never written to disk or logged, and every copy is wiped.

use meshwork_wire::frame::{self, FrameError};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::Translation;
use crate::proto::MachineState;

/// The state of a paused tunnel.
#[derive(Serialize, Deserialize)]
pub struct Handover {
    pub(crate) machine: MachineState,
    #[serde(skip)]
    pub(crate) translations: Vec<Translation>,
}

impl Handover {
    /// Maximum serialized size: 1,000 peers with three sessions each, plus queued packets.
    pub const LONGEST: usize = 64 << 20;

    /// Serializes the state for another process on this host.
    #[must_use]
    pub fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        // Reallocation would leave keys in freed memory.
        let buffer = Vec::with_capacity(frame::length(self));
        Zeroizing::new(frame::encode_onto(buffer, self))
    }

    /// Keeps the peers but forgets their sessions. Required if the previous process may have resumed after the export,
    /// because its nonces would be reused and its packets could be replayed.
    pub fn discard_sessions(&mut self) {
        self.machine.discard_sessions();
    }

    /// Sets the translations that the inherited sessions need from their first packet. They are not serialized.
    pub fn set_translations(&mut self, translations: Vec<Translation>) {
        self.translations = translations;
    }

    /// Parses the output of [`Self::to_bytes`].
    ///
    /// # Errors
    /// [`FrameError`] if the format is incompatible.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, FrameError> {
        frame::decode(bytes, Self::LONGEST)
    }
}
