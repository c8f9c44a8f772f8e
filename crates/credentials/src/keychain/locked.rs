//! Rotations in a locked mesh, where only an administrator may replace a secret.

use std::collections::BTreeSet;

use meshwork_wire::PeerId;

use super::Keychain;
use crate::keyring::Keyring;
use crate::trust::Digest;

impl Keychain {
    /// Drops the members that have no right to the next secret although they hold this one.
    pub fn retain_members(&mut self, is_kept: impl Fn(Option<&str>, PeerId) -> bool) {
        for slot in &mut self.slots {
            let dropped = slot
                .keyring
                .members()
                .iter()
                .filter(|peer| **peer != self.me && !is_kept(slot.cluster.as_deref(), **peer));
            Vec::from_iter(dropped.copied()).into_iter().for_each(|peer| slot.keyring.forget(peer));
        }
    }

    /// Repairs the members of received keyrings, which no signature covers: the sender can neither displace certified ones nor
    /// add others.
    pub fn correct_members(
        &self,
        keyrings: &mut [Keyring],
        certified: &BTreeSet<PeerId>,
        is_exempt: impl Fn(&str) -> bool,
    ) {
        for slot in self.slots.iter().filter(|slot| !slot.cluster.as_deref().is_some_and(&is_exempt)) {
            for new in keyrings.iter_mut().filter(|new| slot.keyring.is_related(new)) {
                (new.members() - certified)
                    .into_iter()
                    .filter(|peer| *peer != self.me)
                    .for_each(|peer| new.forget(peer));
                slot.keyring.members().intersection(certified).for_each(|peer| new.enroll(*peer));
            }
        }
    }

    /// What an administrator node signs, so that any member can pass its keyrings on.
    #[must_use]
    pub fn digests(&self) -> BTreeSet<Digest> {
        self.keyrings().filter(|keyring| keyring.is_rotated()).map(Keyring::digest).collect()
    }

    /// Drops the keyrings that are not `signed`, and unless this node `merges`, those that would make it choose a secret.
    /// `is_exempt` selects cluster secrets that another mesh administers too.
    pub fn retain_signed(
        &self,
        keyrings: &mut Vec<Keyring>,
        signed: &BTreeSet<Digest>,
        merges: bool,
        is_exempt: impl Fn(&str) -> bool,
    ) {
        keyrings.truncate(super::MAX_SLOTS);
        keyrings.retain(Keyring::is_valid);
        keyrings.retain(|new| {
            let mut related = self.slots.iter().filter(|slot| slot.keyring.is_related(new));
            related.all(|slot| {
                slot.cluster.as_deref().is_some_and(&is_exempt)
                    || signed.contains(&new.digest()) && (merges || !slot.keyring.is_concurrent(new))
            })
        });
    }
}
