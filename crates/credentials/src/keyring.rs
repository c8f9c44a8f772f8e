//! The replicated state of one secret: its newest value, its history, and who may have it.
//!
//! Invariant: the secret is given only to `members`. [`Keyring::merge`] never adopts a secret that is older than a rotation which this
//! keyring includes, and a sender cannot claim to include a rotation without knowing its fingerprint.

use std::collections::BTreeSet;
use std::fmt;

use meshwork_identity::{KeyId, Secret};
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, ZeroizeOnDrop};

use crate::trust::Digest;

/// Equals gossip's member limit.
const MAX_MEMBERS: usize = 8192;

/// Older revocations are forgotten. Those nodes still lack the secret.
const MAX_REVOKED: usize = 4096;

const MAX_HISTORY: usize = 256;

/// More concurrent rotations are merged into one new rotation.
const MAX_HEADS: usize = 32;

/// A secret that can be stored and sent.
#[derive(Clone, Serialize, Deserialize, Zeroize, ZeroizeOnDrop)]
pub(crate) struct SecretBytes([u8; 32]);

impl SecretBytes {
    pub(crate) fn of(secret: &Secret) -> Self {
        let mut bytes = Self([0; 32]);
        data_encoding::HEXLOWER
            .decode_mut(secret.to_hex().as_bytes(), &mut bytes.0)
            .expect("a secret is 64 hex digits");
        bytes
    }

    pub(crate) fn secret(&self) -> Secret {
        Secret::generate(self.0)
    }
}

impl PartialEq for SecretBytes {
    fn eq(&self, other: &Self) -> bool {
        self.secret() == other.secret()
    }
}

/// Identifies a secret, and proves knowledge of it or of a successor. Only its key id is public.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    key_id: KeyId,
    digest: [u8; 16],
}

impl Fingerprint {
    pub(crate) fn of(secret: &Secret) -> Self {
        let digest = *secret.derive(b"fingerprint v1").first_chunk().expect("a derived key has 32 bytes");
        Self { key_id: secret.key_id(), digest }
    }
}

/// A secret and the identities that may have it. Part of the wire format.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Keyring {
    secret: SecretBytes,
    /// This secret first, then the heads, then older secrets.
    history: Vec<Fingerprint>,
    /// The latest rotations that this keyring includes.
    heads: Vec<Fingerprint>,
    members: BTreeSet<PeerId>,
    /// The latest first.
    revoked: Vec<PeerId>,
}

impl Keyring {
    /// The keyring of a configured secret.
    pub(crate) fn new(secret: &Secret, me: PeerId) -> Self {
        let history = vec![Fingerprint::of(secret)];
        Self {
            secret: SecretBytes::of(secret),
            heads: history.clone(),
            history,
            members: [me].into(),
            revoked: Vec::new(),
        }
    }

    /// Checks a keyring from a peer or from disk.
    pub(crate) fn is_valid(&self) -> bool {
        self.history.len() <= MAX_HISTORY
            && self.history.first() == Some(&Fingerprint::of(&self.secret()))
            && (1..=MAX_HEADS).contains(&self.heads.len())
            && self.includes(self)
            && self.members.len() <= MAX_MEMBERS
            && self.revoked.len() <= MAX_REVOKED
            && self.revoked.iter().all(|peer| !self.members.contains(peer))
    }

    pub(crate) fn secret(&self) -> Secret {
        self.secret.secret()
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        self.history[0]
    }

    /// Covers all but the members, which each node adds to.
    pub(crate) fn digest(&self) -> Digest {
        Digest::of(&meshwork_wire::frame::encode(&("keyring v1", &self.history, &self.heads, &self.revoked)))
    }

    /// Whether merging the two would create a third secret.
    pub(crate) fn is_concurrent(&self, other: &Self) -> bool {
        self.is_related(other) && !self.includes(other) && !other.includes(self)
    }

    pub(crate) fn key_id(&self) -> KeyId {
        self.fingerprint().key_id
    }

    /// The key ids of this and earlier secrets.
    pub(crate) fn lineage(&self) -> impl Iterator<Item = KeyId> {
        self.history.iter().map(|fingerprint| fingerprint.key_id)
    }

    pub(crate) fn knows(&self, fingerprint: &Fingerprint) -> bool {
        self.history.contains(fingerprint)
    }

    /// Whether both keyrings descend from one secret.
    pub(crate) fn is_related(&self, other: &Self) -> bool {
        other.history.iter().any(|fingerprint| self.knows(fingerprint))
    }

    pub(crate) fn is_rotated(&self) -> bool {
        self.history.len() > 1
    }

    pub(crate) const fn members(&self) -> &BTreeSet<PeerId> {
        &self.members
    }

    pub(crate) fn revoked(&self) -> &[PeerId] {
        &self.revoked
    }

    /// Adds a node that has proved the newest secret.
    pub(crate) fn enroll(&mut self, peer: PeerId) {
        if self.members.len() < MAX_MEMBERS && !self.revoked.contains(&peer) {
            self.members.insert(peer);
        }
    }

    /// Drops a member that was removed from the mesh.
    pub(crate) fn forget(&mut self, peer: PeerId) {
        self.members.remove(&peer);
    }

    /// Replaces the secret, and withholds the new one from `revoked`.
    pub(crate) fn rotate(&mut self, revoked: &[PeerId], random: [u8; 32]) {
        self.replace_secret(random);
        self.heads = vec![self.fingerprint()];
        self.revoked.splice(..0, revoked.iter().copied());
        self.normalize();
    }

    /// Whether `sender` is entitled to replace this keyring with `other`.
    pub(crate) fn accepts(&self, sender: PeerId, other: &Self) -> bool {
        !self.revoked.contains(&sender) && (self.members.contains(&sender) || other.knows(&self.fingerprint()))
    }

    /// Combines this keyring with a valid, related one. `random` becomes the secret if they are concurrent.
    pub(crate) fn merge(&mut self, mut other: Self, random: [u8; 32]) {
        match (self.includes(&other), other.includes(self)) {
            (true, false) => {
                self.history.push(other.fingerprint());
                return self.normalize();
            }
            (false, true) => {
                std::mem::swap(self, &mut other);
                // The sender had the secret without its keyring, and has given the successor to a revoked node.
                if other.revoked.iter().any(|peer| self.members.contains(peer)) {
                    self.rotate(&[], random);
                }
            }
            (true, true) => {
                if (other.fingerprint(), other.is_rotated()) > (self.fingerprint(), self.is_rotated()) {
                    std::mem::swap(self, &mut other);
                }
                // The members of a configured secret may come from an outdated list of peers.
                if other.is_rotated() {
                    self.members.append(&mut other.members);
                }
            }
            (false, false) => {
                let own = self.heads.iter().filter(|head| !other.knows(head) || other.heads.contains(head));
                self.heads = own.chain(other.heads.iter().filter(|head| !self.knows(head))).copied().collect();
                self.history.insert(1, other.fingerprint());
                self.members.retain(|peer| other.members.contains(peer));
                self.replace_secret(random);
                if self.heads.len() > MAX_HEADS {
                    self.history.splice(1..1, self.heads.drain(..));
                    self.heads.push(self.fingerprint());
                }
            }
        }
        self.history.append(&mut other.history);
        self.revoked.append(&mut other.revoked);
        self.normalize();
    }

    /// Whether this keyring includes all of the other's rotations.
    fn includes(&self, other: &Self) -> bool {
        other.heads.iter().all(|head| self.knows(head))
    }

    fn replace_secret(&mut self, random: [u8; 32]) {
        self.secret = SecretBytes(random);
        self.history.insert(0, Fingerprint::of(&self.secret()));
    }

    /// Removes duplicates and revoked members, and applies the limits.
    fn normalize(&mut self) {
        let history = [self.fingerprint()].into_iter().chain(self.heads.iter().chain(&self.history).copied());
        self.history = distinct(history).take(MAX_HISTORY).collect();
        for peer in &self.revoked {
            self.members.remove(peer);
        }
        self.revoked = distinct(self.revoked.iter().copied()).take(MAX_REVOKED).collect();
        while self.members.len() > MAX_MEMBERS {
            self.members.pop_last();
        }
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring")
            .field("members", &self.members)
            .field("revoked", &self.revoked)
            .finish_non_exhaustive()
    }
}

fn distinct<T: Ord + Copy>(items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let mut seen = BTreeSet::new();
    items.filter(move |item| seen.insert(*item))
}
