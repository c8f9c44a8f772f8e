//! Counts of control-plane work. Unlike CPU time, they do not depend on the machine.

use std::time::Duration;

/// Totals since the process started, and the current lag.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Work {
    pub(crate) gossip_frames: u64,
    pub(crate) signature_checks: u64,
    /// Passes that updated the allocator or the datapath.
    pub(crate) reconciliations: u64,
    /// Peers that were added to, changed in or removed from the tunnel.
    pub(crate) peer_updates: u64,
    pub(crate) lag: Duration,
}
