//! What nodes announce about their secrets. It contains key ids only.

use meshwork_identity::KeyId;
use meshwork_wire::PeerId;
use meshwork_wire::record::{Store, StoreId};
use serde::{Deserialize, Serialize};

/// The gossip store with one status for each of a node's secrets. A node without an entry is too old for rotations.
pub struct SecretStatuses;

impl Store for SecretStatuses {
    const ID: StoreId = StoreId(18);
    const NAME: &'static str = "secrets";
    type Key = ();
    type Value = Vec<SecretStatus>;
}

/// A node's progress with one secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretStatus {
    /// The newest secret, and some of its predecessors.
    pub lineage: Vec<KeyId>,
    /// How far the node has switched to the newest secret.
    pub phase: Phase,
}

/// The steps of a rotation on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// The new secret is accepted, and an old one is the primary.
    Distributing,
    /// The new secret is the primary, and old ones are accepted.
    Switching,
    /// Only the new secret is accepted.
    Complete,
}

/// Another node, as gossip shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its id.
    pub id: PeerId,
    /// Whether it can be reached.
    pub state: Presence,
    /// Its entry in [`SecretStatuses`].
    pub statuses: Option<Vec<SecretStatus>>,
}

/// A peer's liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// Reachable.
    Alive,
    /// Unreachable.
    Offline,
    /// Known only from this node's list of peers on disk.
    Remembered,
    /// Removed from the mesh.
    Removed,
}

impl Peer {
    /// The peer's phase, if this is its newest secret.
    pub(crate) fn phase(&self, key_id: KeyId) -> Option<Phase> {
        let mut statuses = self.statuses.iter().flatten();
        statuses.find(|status| status.lineage.first() == Some(&key_id)).map(|status| status.phase)
    }
}
