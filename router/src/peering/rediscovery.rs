//! Selects the stored peers to dial while gossip has no record of them. This continues after the first link, because the
//! nodes may have restarted as several groups.

use std::net::SocketAddr;
use std::ops::Bound;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::membership::Mesh;

/// After an ordinary restart, gossip has all records within this time and nothing is dialled.
const INITIAL_DELAY: Duration = Duration::from_secs(1);

/// Peers that are dialled at a time.
const WINDOW: usize = 8;

/// Long enough to try several endpoints of each.
const ROTATION_INTERVAL: Duration = Duration::from_secs(30);

/// A window that moves through the stored peers. It starts at this node's id, which spreads the load.
pub(super) struct Rediscovery {
    selected: Vec<PeerId>,
    rotate_at: Instant,
}

impl Rediscovery {
    pub(super) fn new(now: Instant) -> Self {
        Self { selected: Vec::new(), rotate_at: now + INITIAL_DELAY }
    }

    pub(super) fn poll_timeout(&self) -> Instant {
        self.rotate_at
    }

    /// Moves the window if that is due. Returns whether it changed.
    pub(super) fn rotate(&mut self, now: Instant, mesh: &Mesh) -> bool {
        if now < self.rotate_at {
            return false;
        }
        self.rotate_at = now + ROTATION_INTERVAL;
        let (peers, last) = (mesh.remembered(), self.selected.last().copied().unwrap_or(mesh.me()));
        let rotated = peers.range((Bound::Excluded(last), Bound::Unbounded)).chain(peers.range(..=last));
        let next = rotated.map(|(peer, _)| *peer).filter(|peer| endpoints(mesh, *peer).is_some()).take(WINDOW);
        std::mem::replace(&mut self.selected, next.collect()) != self.selected
    }

    pub(super) fn targets<'a>(&self, mesh: &'a Mesh) -> impl Iterator<Item = (PeerId, &'a [SocketAddr])> {
        self.selected.iter().filter_map(move |peer| Some((*peer, endpoints(mesh, *peer)?)))
    }
}

/// The stored endpoints of a peer, if it may be dialled.
pub(super) fn endpoints(mesh: &Mesh, peer: PeerId) -> Option<&[SocketAddr]> {
    let known = mesh.remembered().get(&peer)?;
    (mesh.is_active(peer) && !mesh.trust().is_revoked(&known.cluster)).then_some(&known.endpoints)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::testing::Fixture;

    #[test]
    fn every_stored_peer_gets_a_turn() {
        let mut mesh = Fixture::new(&[]).mesh;
        mesh.remember((0..20).map(|number| (PeerId([12 * number; 16]), Default::default())).collect());
        let (mut rediscovery, mut dialled) = (Rediscovery::new(Instant::now()), BTreeSet::new());
        for expected in [8, 16, 20] {
            assert!(rediscovery.rotate(rediscovery.poll_timeout(), &mesh));
            dialled.extend(rediscovery.targets(&mesh).map(|(peer, _)| peer));
            assert_eq!(dialled.len(), expected);
        }
    }
}
