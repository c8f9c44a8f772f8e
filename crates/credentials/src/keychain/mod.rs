//! All secrets of one node: the configured ones, as rotations have replaced them.
//!
//! The caller supplies time, randomness and its view of the peers. After each change it saves [`Keychain::to_saved`] and then applies
//! [`Keychain::secrets`], [`Keychain::enrollment`] and [`Keychain::statuses`].

mod locked;
#[cfg(test)]
mod model_tests;
mod slot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use meshwork_api::credentials::SharedSecret;
use meshwork_identity::{KeyId, MAX_CLUSTER_SECRETS, MAX_SECRETS, Secret, Secrets};
use meshwork_wire::{PeerId, frame};
use zeroize::Zeroizing;

use self::slot::Slot;
use crate::keyring::{Fingerprint, Keyring};
use crate::status::{Peer, Phase, Presence, SecretStatus};

/// The file in the state directory. It exists once a secret has been rotated.
pub const KEYRINGS_FILE: &str = "keyrings";

/// The file in the state directory that lists the peers which have proved each secret that was never rotated. It contains no secret.
pub const HOLDERS_FILE: &str = "holders";

/// Size limit of those files, and of the keyrings in one exchange.
pub const MAX_KEYRINGS_BYTES: usize = 4 << 20;

const MAX_SLOTS: usize = MAX_SECRETS + MAX_CLUSTER_SECRETS;

/// Supplies new secrets.
pub type Random<'a> = &'a mut dyn FnMut() -> [u8; 32];

/// The saved keyrings are unreadable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the file is damaged or from a newer release")]
pub struct InvalidKeyrings;

/// Why a peer gets no keyring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denied {
    /// It is a member of none.
    Unknown,
    /// It was revoked.
    Revoked,
}

/// The secrets that a revocation replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    /// All of this node's. A compromised member can remove itself from any keyring, so those do not show what it holds.
    All,
    /// If the keyrings list the peers only under cluster secrets, only those secrets. Otherwise all.
    Listed,
}

/// The secret that a member may have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entitlement {
    /// Its key id, which the holder of a cluster secret can choose.
    pub key_id: KeyId,
    /// Set for a secret from `--cluster-secret`.
    pub cluster: Option<String>,
}

impl Entitlement {
    /// Whether the key id has the same scope in `secrets`, and so does not stand for another secret there.
    #[must_use]
    pub fn matches(&self, secrets: &Secrets) -> bool {
        secrets.limit(self.key_id) == self.cluster.as_deref()
    }
}

/// An entry of [`HOLDERS_FILE`]: a slot's cluster, key id and members.
type Holders = (Option<String>, KeyId, BTreeSet<PeerId>);

/// What the keyrings say about identities.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Enrollment {
    /// The members of rotated keyrings, with the secret that each is entitled to. They stay members until they have caught up.
    pub members: BTreeMap<PeerId, Entitlement>,
    /// Identities to refuse, whatever secret they prove.
    pub revoked: BTreeSet<PeerId>,
}

/// The state of the rotations that this node knows of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// This node's least advanced secret.
    pub phase: Phase,
    /// All members, including this node.
    pub members: BTreeSet<PeerId>,
    /// Live members that have not completed the rotation.
    pub pending: BTreeSet<PeerId>,
    /// Unreachable members that are not known to have the newest secret.
    pub offline: BTreeSet<PeerId>,
}

/// A node's secrets. The first slot is the primary.
#[derive(Clone)]
pub struct Keychain {
    me: PeerId,
    slots: Vec<Slot>,
}

/// Whether saved keyrings contain `secret` or a successor of it.
#[must_use]
pub fn saved_descends_from(saved: &[u8], secret: &Secret) -> bool {
    decode(saved).is_ok_and(|slots| slots.iter().any(|slot| slot.descends_from(&Fingerprint::of(secret))))
}

fn decode(saved: &[u8]) -> Result<Vec<Slot>, InvalidKeyrings> {
    let slots = frame::decode::<Vec<Slot>>(saved, MAX_KEYRINGS_BYTES).ok();
    slots.filter(|slots| slots.iter().all(|slot| slot.keyring.is_valid())).ok_or(InvalidKeyrings)
}

/// Inputs.
impl Keychain {
    /// Combines the secret files with the output of [`Self::to_saved`].
    ///
    /// # Errors
    /// `saved` is invalid.
    pub fn restore(me: PeerId, files: &Secrets, saved: Option<&[u8]>) -> Result<Self, InvalidKeyrings> {
        let mut keychain = Self { me, slots: saved.map(decode).transpose()?.unwrap_or_default() };
        keychain.configure(files);
        Ok(keychain)
    }

    /// Follows the secret files. A secret that was rotated stands for its successor, and any other starts a new keyring.
    pub fn configure(&mut self, files: &Secrets) {
        let mut known = std::mem::take(&mut self.slots);
        for secret in files.iter() {
            let (configured, cluster) = (Fingerprint::of(secret), files.limit(secret.key_id()).map(str::to_owned));
            if self.slots.iter().any(|slot| slot.cluster == cluster && slot.descends_from(&configured)) {
                continue;
            }
            let found = known.iter().position(|slot| slot.descends_from(&configured));
            let mut slot = found.map_or_else(|| Slot::new(None, secret, self.me), |index| known.remove(index));
            (slot.cluster, slot.configured) = (cluster, configured);
            slot.keyring.enroll(self.me);
            self.slots.push(slot);
        }
    }

    /// Enrolls the peers in the output of [`Self::holders`] again, each for the secrets that it had proved.
    ///
    /// # Errors
    /// `saved` is invalid.
    pub fn restore_holders(&mut self, saved: &[u8]) -> Result<(), InvalidKeyrings> {
        let saved: Vec<Holders> = frame::decode(saved, MAX_KEYRINGS_BYTES).map_err(|_| InvalidKeyrings)?;
        for slot in self.slots.iter_mut().filter(|slot| !slot.keyring.is_rotated()) {
            let own = saved.iter().find(|(cluster, id, _)| *cluster == slot.cluster && *id == slot.keyring.key_id());
            own.into_iter().flat_map(|(.., members)| members).for_each(|peer| slot.keyring.enroll(*peer));
        }
        Ok(())
    }

    /// Updates the members. `proves` tells whether a peer has given cryptographic proof of a secret.
    pub fn observe(&mut self, peers: &[Peer], proves: impl Fn(PeerId, &Secret) -> bool) {
        for Slot { keyring, .. } in &mut self.slots {
            let secret = keyring.secret();
            for peer in peers {
                if peer.state == Presence::Removed {
                    keyring.forget(peer.id);
                } else if !keyring.members().contains(&peer.id) && proves(peer.id, &secret) {
                    keyring.enroll(peer.id);
                }
            }
        }
    }

    /// Advances the rotations. Call it regularly until [`Self::is_rotating`] is false.
    pub fn advance(&mut self, now: Instant, peers: &[Peer]) {
        self.slots.iter_mut().for_each(|slot| slot.advance(now, peers));
    }

    /// Replaces the node's own secrets or, if `revoked` is not empty, all of its secrets.
    ///
    /// A revocation also withholds the new secrets from members that are not among `peers`, and returns them. A compromised node can
    /// add identities to a keyring, and the operator cannot see those that stay out of gossip.
    pub fn rotate(&mut self, peers: &[Peer], revoked: &[PeerId], random: Random<'_>) -> BTreeSet<PeerId> {
        self.rotate_in(Scope::All, peers, revoked, random)
    }

    /// [`Self::rotate`] with a choice of the secrets that a revocation replaces.
    pub fn rotate_in(
        &mut self,
        scope: Scope,
        peers: &[Peer],
        revoked: &[PeerId],
        random: Random<'_>,
    ) -> BTreeSet<PeerId> {
        let unseen = self.unseen(peers, revoked);
        let affected: Vec<bool> =
            self.slots.iter().map(|slot| self.is_replaced(slot, scope, revoked, &unseen)).collect();
        for (slot, _) in self.slots.iter_mut().zip(affected).filter(|(_, is_affected)| *is_affected) {
            slot.update(|keyring| {
                // They need no entry among the revoked, which they could flood: a merge keeps only the members of both sides.
                unseen.iter().for_each(|peer| keyring.forget(*peer));
                keyring.rotate(revoked, random());
            });
        }
        unseen
    }

    /// Merges the keyrings that an authenticated peer has sent. Those that it is not entitled to send are ignored.
    pub fn receive(&mut self, sender: PeerId, keyrings: Vec<Keyring>, random: Random<'_>) {
        for keyring in keyrings.into_iter().take(MAX_SLOTS) {
            if !keyring.is_valid() || !keyring.members().contains(&self.me) || self.is_revoked(sender) {
                continue;
            }
            if self.collides(&keyring) {
                continue;
            }
            let related: Vec<&mut Slot> =
                self.slots.iter_mut().filter(|slot| slot.keyring.is_related(&keyring)).collect();
            // Joining the histories of a mesh secret and a cluster secret would give one the authority of the other.
            if related.windows(2).any(|pair| pair[0].cluster != pair[1].cluster) {
                continue;
            }
            for slot in related.into_iter().filter(|slot| slot.keyring.accepts(sender, &keyring)) {
                slot.update(|own| own.merge(keyring.clone(), random()));
            }
        }
    }
}

/// Outputs.
impl Keychain {
    /// The keyrings to send to an authenticated peer. A secret that was never rotated is not passed on, so that a manual rotation can
    /// exclude nodes.
    ///
    /// # Errors
    /// The peer is not a member.
    pub fn offer(&self, peer: PeerId) -> Result<Vec<Keyring>, Denied> {
        if self.is_revoked(peer) {
            return Err(Denied::Revoked);
        }
        let mut shared = self.keyrings().filter(|keyring| keyring.members().contains(&peer)).peekable();
        shared.peek().ok_or(Denied::Unknown)?;
        Ok(shared.filter(|keyring| keyring.is_rotated()).cloned().collect())
    }

    /// Whether a peer announces a keyring that this node lacks.
    #[must_use]
    pub fn is_behind(&self, peer: &Peer) -> bool {
        let mut statuses = peer.statuses.iter().flatten().take(MAX_SLOTS);
        statuses.any(|status| self.slots.iter().any(|slot| slot.is_behind(status))) && !self.is_revoked(peer.id)
    }

    /// Whether an old secret is still accepted.
    #[must_use]
    pub fn is_rotating(&self) -> bool {
        self.slots.iter().any(|slot| slot.phase() != Phase::Complete)
    }

    /// The peers that [`Self::rotate`] may cut off, because their release cannot take part or is unknown.
    #[must_use]
    pub fn too_old(&self, peers: &[Peer], revoked: &[PeerId]) -> Vec<PeerId> {
        self.too_old_in(Scope::All, peers, revoked)
    }

    /// The same for [`Self::rotate_in`].
    #[must_use]
    pub fn too_old_in(&self, scope: Scope, peers: &[Peer], revoked: &[PeerId]) -> Vec<PeerId> {
        let unseen = self.unseen(peers, revoked);
        let affected: Vec<&Slot> =
            self.slots.iter().filter(|slot| self.is_replaced(slot, scope, revoked, &unseen)).collect();
        let is_at_risk = |peer: &&Peer| {
            let holds = |keyring: &Keyring| keyring.members().contains(&peer.id);
            // A remembered peer that has proved nothing may hold any secret, and will not get its successor.
            let is_unproved = peer.state == Presence::Remembered && !self.keyrings().any(holds);
            affected.iter().any(|slot| holds(&slot.keyring)) || is_unproved && !self.is_revoked(peer.id)
        };
        let old = peers.iter().filter(|peer| peer.state != Presence::Removed && peer.statuses.is_none());
        old.filter(|peer| !revoked.contains(&peer.id)).filter(is_at_risk).map(|peer| peer.id).collect()
    }

    /// The secrets to use now.
    #[must_use]
    pub fn secrets(&self) -> Secrets {
        let mut seen = BTreeSet::new();
        let mut accepted = |is_own: bool, limit: usize| {
            let slots: Vec<&Slot> = self.slots.iter().filter(|slot| slot.cluster.is_none() == is_own).collect();
            let rotating = slots.iter().filter(|slot| slot.phase() != Phase::Complete).count();
            let (mut secrets, mut spare) = (Vec::new(), limit.saturating_sub(slots.len()));
            let share = (spare / rotating.max(1)).max(1);
            for slot in slots {
                let own = slot.secrets(share.min(spare));
                spare -= own.len() - 1;
                // The holder of a cluster secret can choose its key id.
                let own = own.into_iter().filter(|secret| seen.insert(secret.key_id()));
                secrets.extend(own.map(|secret| (slot.cluster.clone().unwrap_or_default(), secret)));
            }
            secrets
        };
        let own = accepted(true, MAX_SECRETS).into_iter().map(|(_, secret)| secret).collect();
        let secrets = Secrets::new(own).and_then(|secrets| secrets.with_limited(accepted(false, MAX_CLUSTER_SECRETS)));
        secrets.expect("the secrets are distinct and within the limits")
    }

    /// The newest secrets, the primary first.
    #[must_use]
    pub fn newest(&self) -> Vec<SharedSecret> {
        let shared = |slot: &Slot| SharedSecret {
            cluster: slot.cluster.clone(),
            secret: slot.keyring.secret().to_hex().to_string(),
            replaces: slot.keyring.lineage().skip(1).collect(),
        };
        self.slots.iter().map(shared).collect()
    }

    /// The secret that has replaced `secret` as a primary.
    #[must_use]
    pub fn successor(&self, secret: &Secret) -> Option<Secret> {
        let fingerprint = Fingerprint::of(secret);
        let slot = self.slots.iter().find(|slot| slot.descends_from(&fingerprint))?;
        (slot.phase() != Phase::Distributing && slot.keyring.fingerprint() != fingerprint)
            .then(|| slot.keyring.secret())
    }

    /// The members and the revoked identities.
    #[must_use]
    pub fn enrollment(&self) -> Enrollment {
        // In reverse, so that the mesh secret takes precedence.
        let rotated = self.slots.iter().rev().filter(|slot| slot.keyring.is_rotated());
        let members = rotated.flat_map(|Slot { keyring, cluster, .. }| {
            let entitlement = Entitlement { key_id: keyring.key_id(), cluster: cluster.clone() };
            keyring.members().iter().map(move |peer| (*peer, entitlement.clone()))
        });
        let revoked = self
            .slots
            .iter()
            .flat_map(|slot| slot.keyring.revoked().iter().filter(move |peer| self.binds(slot, **peer)));
        Enrollment { members: members.collect(), revoked: revoked.copied().collect() }
    }

    /// The identities that the keyrings of the selected secrets revoke. `is_selected` receives a secret's cluster.
    #[must_use]
    pub fn revoked_under(&self, is_selected: impl Fn(Option<&str>) -> bool) -> BTreeSet<PeerId> {
        let slots = self.slots.iter().filter(|slot| is_selected(slot.cluster.as_deref()));
        slots.flat_map(|slot| slot.keyring.revoked()).copied().collect()
    }

    /// This node's entry in [`crate::status::SecretStatuses`].
    #[must_use]
    pub fn statuses(&self) -> Vec<SecretStatus> {
        self.slots.iter().map(Slot::status).collect()
    }

    /// The progress of this node and its peers.
    #[must_use]
    pub fn progress(&self, peers: &[Peer]) -> Progress {
        let rotated = || self.slots.iter().filter(|slot| slot.keyring.is_rotated());
        let by_id: BTreeMap<PeerId, &Peer> = peers.iter().map(|peer| (peer.id, peer)).collect();
        let offline = rotated().flat_map(|Slot { keyring, .. }| {
            let is_current = |peer: &&Peer| peer.state == Presence::Alive || peer.phase(keyring.key_id()).is_some();
            let (others, by_id) = (keyring.members().iter().filter(|id| **id != self.me), &by_id);
            others.filter(move |id| !by_id.get(*id).is_some_and(is_current))
        });
        Progress {
            phase: self.slots.iter().map(Slot::phase).min().unwrap_or(Phase::Complete),
            members: self.keyrings().flat_map(Keyring::members).copied().collect(),
            pending: rotated().flat_map(|slot| slot.lagging(peers, Phase::Complete)).collect(),
            offline: offline.copied().collect(),
        }
    }

    /// The contents of [`KEYRINGS_FILE`]. `None` if the secret files say everything.
    #[must_use]
    pub fn to_saved(&self) -> Option<Zeroizing<Vec<u8>>> {
        let rotated: Vec<&Slot> = self.slots.iter().filter(|slot| slot.keyring.is_rotated()).collect();
        (!rotated.is_empty()).then(|| Zeroizing::new(frame::encode(&rotated)))
    }

    /// The contents of [`HOLDERS_FILE`].
    #[must_use]
    pub fn holders(&self) -> Vec<u8> {
        let slots = self.slots.iter().filter(|slot| !slot.keyring.is_rotated() && slot.keyring.members().len() > 1);
        let holders = slots.map(|slot| (slot.cluster.clone(), slot.keyring.key_id(), slot.keyring.members().clone()));
        frame::encode(&holders.collect::<Vec<Holders>>())
    }

    /// Whether an unrelated slot accepts a secret with this keyring's key id. The node's own secrets take precedence, so that a
    /// cluster cannot block their rotation by taking the new key id first.
    fn collides(&self, keyring: &Keyring) -> bool {
        let is_own = self.slots.iter().any(|slot| slot.cluster.is_none() && slot.keyring.is_related(keyring));
        let unrelated = self.slots.iter().filter(|slot| !slot.keyring.is_related(keyring));
        let mut accepted =
            unrelated.filter(|slot| !is_own || slot.cluster.is_none()).flat_map(|slot| slot.secrets(MAX_SECRETS));
        accepted.any(|secret| secret.key_id() == keyring.key_id())
    }

    /// The members that a revocation drops because they are not among `peers`.
    fn unseen(&self, peers: &[Peer], revoked: &[PeerId]) -> BTreeSet<PeerId> {
        if revoked.is_empty() {
            return BTreeSet::new();
        }
        let seen: BTreeSet<&PeerId> = peers.iter().map(|peer| &peer.id).chain(revoked).chain([&self.me]).collect();
        self.keyrings().flat_map(Keyring::members).filter(|peer| !seen.contains(peer)).copied().collect()
    }

    fn is_replaced(&self, slot: &Slot, scope: Scope, revoked: &[PeerId], unseen: &BTreeSet<PeerId>) -> bool {
        match (revoked, scope) {
            ([], _) => slot.cluster.is_none(),
            (_, Scope::All) => true,
            (_, Scope::Listed) => self.may_hold(slot, revoked) || !slot.keyring.members().is_disjoint(unseen),
        }
    }

    fn keyrings(&self) -> impl Iterator<Item = &Keyring> {
        self.slots.iter().map(|slot| &slot.keyring)
    }

    fn is_revoked(&self, peer: PeerId) -> bool {
        self.slots.iter().any(|slot| slot.keyring.revoked().contains(&peer) && self.binds(slot, peer))
    }

    /// Whether a revocation in this slot applies to the identity. Another cluster cannot revoke the holder of a different secret.
    fn binds(&self, slot: &Slot, peer: PeerId) -> bool {
        slot.cluster.is_none() || self.keyrings().all(|keyring| !keyring.members().contains(&peer))
    }

    /// Whether the keyrings say that one of the peers may have this secret.
    fn may_hold(&self, slot: &Slot, revoked: &[PeerId]) -> bool {
        let holds = |slot: &Slot, peer: &PeerId| slot.keyring.members().contains(peer);
        // A holder of the mesh secret can obtain every cluster secret with a token.
        let is_restricted = |peer: &PeerId| {
            let mut held = self.slots.iter().filter(|slot| holds(slot, peer)).peekable();
            held.peek().is_some() && held.all(|slot| slot.cluster.is_some())
        };
        revoked.iter().any(|peer| holds(slot, peer) || !is_restricted(peer))
    }
}
