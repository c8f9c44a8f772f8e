//! Limits the credential exchanges in progress. Each kind has its own pool, so that joiners cannot delay a revocation.

use std::mem::discriminant;
use std::sync::{Arc, Weak};

use meshwork_wire::PeerId;

/// Exchanges per pool. Further ones are closed, and their clients retry.
const MAX_EXCHANGES: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Join,
    /// Inbound, and at most one per identity.
    Sync(PeerId),
    Dial,
}

#[derive(Default)]
pub(super) struct Pools {
    active: Vec<(Kind, Weak<()>)>,
}

impl Pools {
    /// Returns a permit, which is released when it is dropped.
    pub(super) fn acquire(&mut self, kind: Kind) -> Option<Arc<()>> {
        self.active.retain(|(_, permit)| permit.strong_count() > 0);
        let pool =
            || self.active.iter().map(|(other, _)| other).filter(|other| discriminant(*other) == discriminant(&kind));
        if pool().count() >= MAX_EXCHANGES || matches!(kind, Kind::Sync(_)) && pool().any(|other| *other == kind) {
            return None;
        }
        let permit = Arc::new(());
        self.active.push((kind, Arc::downgrade(&permit)));
        Some(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joins_block_no_other_exchange_and_an_identity_has_one_sync() {
        let (mut pools, [one, other]) = (Pools::default(), [1, 2].map(|byte| Kind::Sync(PeerId([byte; 16]))));
        let joins: Vec<_> = (0..100).filter_map(|_| pools.acquire(Kind::Join)).collect();
        assert_eq!(joins.len(), MAX_EXCHANGES);
        let others = [one, one, other, Kind::Dial].map(|kind| pools.acquire(kind));
        assert_eq!(others.each_ref().map(Option::is_some), [true, false, true, true]);
        drop((joins, others));
        assert!(pools.acquire(Kind::Join).is_some() && pools.acquire(one).is_some());
    }
}
