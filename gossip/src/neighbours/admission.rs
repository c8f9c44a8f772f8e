//! The connection limit.
//!
//! A full node redirects initiators to members with spare capacity. An initiator that retries can claim a reserved
//! slot. [`LinkManager`](super::LinkManager) admits those that still find no other member above these quotas.

use serde::{Deserialize, Serialize};

use crate::limits::{MAX_BOOTSTRAP_LINKS, MAX_CONFIGURED_LINKS, MAX_LINKS};

/// Flags in a connection request. They are unverified, so each grants only a separate, bounded quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionRequest {
    /// The responder is a configured peer of the initiator.
    pub named: bool,
    /// The initiator has no other link.
    pub alone: bool,
    /// The initiator was redirected before.
    pub insists: bool,
}

/// A node's link counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Occupancy {
    /// All links. Peers see only this total and avoid nodes where it is too high.
    pub links: usize,
    /// Inbound links configured on the initiator but not on this node.
    pub named: usize,
    /// Links admitted because the initiator had no other.
    pub alone: usize,
}

/// Why an initiator is admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// A slot is available.
    Room,
    /// It has no other link.
    Alone,
}

impl Occupancy {
    /// Returns why an initiator is admitted, or `None` if it should be redirected.
    #[must_use]
    pub fn admits(self, initiator: ConnectionRequest) -> Option<Admission> {
        let ConnectionRequest { named, alone, insists } = initiator;
        if self.links < MAX_LINKS || insists && named && self.named < MAX_CONFIGURED_LINKS {
            Some(Admission::Room)
        } else if insists && alone && self.alone < MAX_BOOTSTRAP_LINKS {
            Some(Admission::Alone)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: Occupancy = Occupancy { links: MAX_LINKS, named: 0, alone: 0 };

    #[test]
    fn admits_below_the_limit_and_redirects_first_attempts_above_it() {
        let anyone = ConnectionRequest::default();
        assert_eq!(Occupancy { links: MAX_LINKS - 1, ..FULL }.admits(anyone), Some(Admission::Room));
        assert_eq!(FULL.admits(anyone), None);
        assert_eq!(FULL.admits(ConnectionRequest { named: true, alone: true, insists: false }), None);
        assert_eq!(FULL.admits(ConnectionRequest { insists: true, ..anyone }), None);
    }

    #[test]
    fn retries_use_bounded_reserved_slots() {
        let named = ConnectionRequest { named: true, alone: false, insists: true };
        assert_eq!(FULL.admits(named), Some(Admission::Room));
        assert_eq!(Occupancy { named: MAX_CONFIGURED_LINKS, ..FULL }.admits(named), None);
        let alone = ConnectionRequest { named: false, alone: true, insists: true };
        assert_eq!(FULL.admits(alone), Some(Admission::Alone));
        assert_eq!(Occupancy { alone: MAX_BOOTSTRAP_LINKS, ..FULL }.admits(alone), None);
    }
}
