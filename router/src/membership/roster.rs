//! Keeps peers' names and endpoints on disk, so that they can be dialled, listed and removed after all nodes restart.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meshwork_state::KnownPeer;
use meshwork_wire::PeerId;
use tokio::sync::oneshot::error::TryRecvError;

use super::Mesh;
use crate::store::{Update, WriteResult};

/// Changes within this time share one transaction.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Backoff after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Equals gossip's member limit.
const MAX_PEERS: usize = 8192;

/// Writes changed peers in batches. A peer is stored from when it is first alive until it is removed or excluded.
pub(crate) struct Roster {
    /// The table's contents once all writes have succeeded.
    peers: BTreeMap<PeerId, KnownPeer>,
    unsaved: BTreeSet<PeerId>,
    writing: Option<(BTreeSet<PeerId>, WriteResult)>,
    next_save: Instant,
}

impl Roster {
    pub(crate) fn new(now: Instant, peers: BTreeMap<PeerId, KnownPeer>) -> Self {
        Self { peers, unsaved: BTreeSet::new(), writing: None, next_save: now }
    }

    pub(crate) fn peer_changed(&mut self, mesh: &Mesh, id: PeerId) {
        let has_room = self.peers.len() < MAX_PEERS || self.peers.contains_key(&id);
        let changed = match mesh.record(id) {
            _ if !mesh.is_active(id) => self.peers.remove(&id).is_some(),
            Some(record) if has_room && mesh.is_alive(id) => {
                let peer = KnownPeer::new(record, mesh.cluster_uid_of(id).unwrap_or_default());
                self.peers.insert(id, peer.clone()) != Some(peer)
            }
            _ => false,
        };
        self.unsaved.extend(changed.then_some(id));
    }

    pub(crate) fn forget(&mut self, id: PeerId) {
        self.unsaved.extend(self.peers.remove(&id).map(|_| id));
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        (!self.unsaved.is_empty() || self.writing.is_some()).then_some(self.next_save)
    }

    /// Starts the next write if one is due and the previous one has ended.
    pub(crate) fn save(&mut self, now: Instant, write: impl FnOnce(Update) -> WriteResult) {
        if self.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        self.next_save = now + SAVE_INTERVAL;
        if let Some((batch, result)) = &mut self.writing {
            match result.try_recv() {
                Err(TryRecvError::Empty) => return,
                Ok(Ok(())) => self.writing = None,
                failure => {
                    tracing::debug!(?failure, "failed to save the peer list; retrying");
                    self.unsaved.append(batch);
                    (self.writing, self.next_save) = (None, now + RETRY_INTERVAL);
                    return;
                }
            }
        }
        if !self.unsaved.is_empty() {
            let rows = self.unsaved.iter().map(|id| (*id, self.peers.get(id).cloned())).collect();
            self.writing = Some((std::mem::take(&mut self.unsaved), write(Update::Peers(rows))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::StoreError;
    use crate::testing::Fixture;

    #[test]
    fn an_unchanged_peer_is_written_until_one_write_succeeds() {
        let mut net = Fixture::new(&[]);
        let (peer, now) = (net.join(2, &[]), Instant::now());
        let (mut roster, mut writes) = (Roster::new(now, BTreeMap::new()), Vec::new());
        for second in 0..30 {
            roster.peer_changed(&net.mesh, peer);
            roster.save(now + Duration::from_secs(second), |update| {
                assert!(matches!(update, Update::Peers(rows) if matches!(rows[..], [(id, Some(_))] if id == peer)));
                let (reply, result) = tokio::sync::oneshot::channel();
                reply.send(if writes.is_empty() { Err(StoreError::Busy) } else { Ok(()) }).unwrap();
                writes.push(second);
                result
            });
        }
        assert_eq!((writes, roster.poll_timeout()), (vec![0, 11], None));
    }
}
