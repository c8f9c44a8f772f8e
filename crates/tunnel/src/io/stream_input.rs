//! Feeds datagrams from a stream into the tunnel.

use std::sync::{PoisonError, Weak};

use meshwork_sys::udp::Arrival;
use meshwork_wire::PeerId;

use crate::io::inbound;
use crate::io::shared::Shared;
use crate::stream::stream_address;

/// The receiving side of [`crate::Tunnel::attach_streams`].
#[derive(Debug, Clone)]
pub struct StreamInput(pub(super) Weak<Shared>);

impl StreamInput {
    /// Processes a batch of datagrams on the calling thread. The caller must have authenticated `peer`. A paused or
    /// stopped tunnel drops them.
    pub fn receive(&self, peer: PeerId, bytes: &mut [u8], segment_size: usize) {
        let Some(shared) = self.0.upgrade() else { return };
        let _running = shared.stream_readers.read().unwrap_or_else(PoisonError::into_inner);
        if !shared.is_stopping() && !bytes.is_empty() && segment_size > 0 {
            inbound::receive_batch(&shared, Arrival { bytes, segment_size, from: stream_address(peer), to: None });
        }
    }
}
