//! One configured secret of a node, and its progress through a rotation.

use std::time::{Duration, Instant};

use meshwork_identity::{KeyId, MAX_SECRETS, Secret};
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use crate::keyring::{Fingerprint, Keyring, SecretBytes};
use crate::status::{Peer, Phase, Presence, SecretStatus};

/// Lets tunnel sessions move to the new primary secret.
const MIN_PHASE: Duration = Duration::from_secs(1);

/// Applies while no other member is alive. A restarted node finds its peers within this time.
const MIN_PHASE_ALONE: Duration = Duration::from_secs(5);

/// After this long, a member that lags no longer keeps an old secret valid.
const PHASE_TIMEOUT: Duration = Duration::from_secs(30);

/// Key ids per status. Neighbours are rarely more than one rotation apart.
const MAX_LINEAGE: usize = 8;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Slot {
    /// Set for a secret from `--cluster-secret`.
    pub(super) cluster: Option<String>,
    /// The secret in the file, which may be read-only and older than the keyring's history.
    pub(super) configured: Fingerprint,
    pub(super) keyring: Keyring,
    /// Older secrets that are still accepted. The first is the primary while distributing.
    previous: Vec<SecretBytes>,
    phase: Phase,
    /// When this process first saw the phase.
    #[serde(skip)]
    since: Option<Instant>,
}

impl Slot {
    pub(super) fn new(cluster: Option<String>, secret: &Secret, me: PeerId) -> Self {
        let (configured, keyring) = (Fingerprint::of(secret), Keyring::new(secret, me));
        Self { cluster, configured, keyring, previous: Vec::new(), phase: Phase::Complete, since: None }
    }

    pub(super) const fn phase(&self) -> Phase {
        self.phase
    }

    /// Whether this is the slot's secret or one that it has replaced.
    pub(super) fn descends_from(&self, fingerprint: &Fingerprint) -> bool {
        self.configured == *fingerprint || self.keyring.knows(fingerprint)
    }

    /// The accepted secrets, the primary first. `room` limits the old ones.
    pub(super) fn secrets(&self, room: usize) -> Vec<Secret> {
        let mut secrets: Vec<Secret> = self.previous.iter().take(room).map(SecretBytes::secret).collect();
        secrets.insert(if self.phase == Phase::Distributing { secrets.len() } else { 0 }, self.keyring.secret());
        secrets
    }

    /// Changes the keyring, and starts a rotation if its secret changed.
    pub(super) fn update(&mut self, change: impl FnOnce(&mut Keyring)) {
        let (before, accepted) = (self.keyring.fingerprint(), self.secrets(MAX_SECRETS));
        change(&mut self.keyring);
        if self.keyring.fingerprint() != before {
            self.previous = accepted.iter().take(MAX_SECRETS - 1).map(SecretBytes::of).collect();
            // Further rotations must not extend the life of the old primary.
            if self.phase != Phase::Distributing {
                (self.phase, self.since) = (Phase::Distributing, None);
            }
        }
    }

    /// The live members that have not reached `phase` with the newest secret. Older releases never will, and are left out.
    pub(super) fn lagging<'a>(&'a self, peers: &'a [Peer], phase: Phase) -> impl Iterator<Item = PeerId> + 'a {
        let taking_part = self.live(peers).filter(|peer| peer.statuses.is_some());
        taking_part.filter(move |peer| peer.phase(self.keyring.key_id()) < Some(phase)).map(|peer| peer.id)
    }

    fn live<'a>(&'a self, peers: &'a [Peer]) -> impl Iterator<Item = &'a Peer> {
        peers.iter().filter(|peer| peer.state == Presence::Alive && self.keyring.members().contains(&peer.id))
    }

    /// Moves to the next phase once all live members have reached this one.
    pub(super) fn advance(&mut self, now: Instant, peers: &[Peer]) {
        if self.phase == Phase::Complete {
            return;
        }
        let elapsed = now.saturating_duration_since(*self.since.get_or_insert(now));
        let is_alone = self.keyring.members().len() > 1 && self.live(peers).next().is_none();
        let is_ready = elapsed >= if is_alone { MIN_PHASE_ALONE } else { MIN_PHASE };
        if !(is_ready && self.lagging(peers, self.phase).next().is_none() || elapsed >= PHASE_TIMEOUT) {
            return;
        }
        if self.phase == Phase::Distributing {
            (self.phase, self.since) = (Phase::Switching, Some(now));
        } else {
            (self.phase, self.since, self.previous) = (Phase::Complete, None, Vec::new());
        }
    }

    pub(super) fn status(&self) -> SecretStatus {
        SecretStatus { lineage: self.keyring.lineage().take(MAX_LINEAGE).collect(), phase: self.phase }
    }

    /// Whether to exchange keyrings with a peer that has this status.
    pub(super) fn is_behind(&self, status: &SecretStatus) -> bool {
        let is_known = |key_id: &KeyId| self.keyring.lineage().any(|known| known == *key_id);
        match &status.lineage[..] {
            // A node that joined after a rotation has the secret, but not its keyring.
            [newest, _, ..] if *newest == self.keyring.key_id() => !self.keyring.is_rotated(),
            // The peer should fetch this node's keyring, but two settled nodes must never disagree.
            [newest, ..] if is_known(newest) => {
                *newest != self.keyring.key_id() && status.phase.min(self.phase) == Phase::Complete
            }
            lineage => lineage.iter().take(MAX_LINEAGE).any(is_known),
        }
    }
}
