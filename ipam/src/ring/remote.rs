//! Validation and merging of the ring entries that peers publish.
//!
//! An entry is valid if its publisher is the owner or the signing donor. An invalid entry is counted and ignored
//! without affecting others. Only the current ring is merged. Entries for other clusters' ranges are validated in the
//! same way and used for routing.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest::{SHA256, digest};
use ipnet::Ipv4Net;
use meshwork_identity::{PublicKey, Signature};
use meshwork_wire::record::{RingBlock, TransferProof};
use meshwork_wire::{Order, PeerId, frame};

use crate::RingId;
use crate::distrust::Distrust;
use crate::ring::map::Ring;
use crate::ring::prefix::size;
use crate::snapshot::order_of;

/// The highest valid counter and incarnation. The headroom keeps a malicious entry from causing an overflow.
const MAX_VERSION: u64 = u64::MAX / 2;

/// The highest valid epoch.
const MAX_EPOCH: u32 = u32::MAX / 2;

/// The result of validating an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Valid,
    /// Valid, in a range that is disjoint from this node's.
    OtherRange,
    /// Cannot be verified until the writer's key is known.
    KeyUnknown,
    Forged,
    Malformed,
}

/// One writer's entries.
#[derive(Debug, Default)]
struct PeerEntries {
    entries: BTreeMap<Ipv4Net, (RingBlock, Verdict)>,
}

/// What is known about one ring.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RingSummary {
    /// The peers that publish entries of it.
    pub(crate) peers: BTreeSet<PeerId>,
    /// Whether it has had a lease or a transfer.
    pub(crate) used: bool,
}

/// The ring entries of all peers.
#[derive(Debug)]
pub(crate) struct RemoteEntries {
    range: Ipv4Net,
    keys: BTreeMap<PeerId, PublicKey>,
    /// Peers' ranges that are disjoint from this node's.
    other_ranges: BTreeMap<PeerId, Ipv4Net>,
    origins: BTreeMap<PeerId, PeerEntries>,
    current: Option<RingId>,
    ring: Ring,
    distrust: Distrust,
    /// The claims of distrusted peers, each in the name of such a peer and at a lowered order.
    discarded: Ring,
    /// The writers whose entries have raised `ring`.
    contributors: BTreeSet<PeerId>,
}

impl RemoteEntries {
    pub(crate) fn new(range: Ipv4Net, current: Option<RingId>) -> Self {
        let (keys, other_ranges, origins, ring, distrust, discarded, contributors) = Default::default();
        Self { range, keys, other_ranges, origins, current, ring, distrust, discarded, contributors }
    }

    /// The ring that is merged.
    pub(crate) const fn current(&self) -> Option<RingId> {
        self.current
    }

    /// The merged entries of the current ring.
    pub(crate) const fn ring(&self) -> &Ring {
        &self.ring
    }

    pub(crate) const fn distrust(&self) -> &Distrust {
        &self.distrust
    }

    pub(crate) const fn discarded(&self) -> &Ring {
        &self.discarded
    }

    /// Takes the claims of newly distrusted peers out of the ring, and puts those of readmitted ones back.
    pub(crate) fn set_distrust(&mut self, distrust: Distrust) {
        let before = std::mem::replace(&mut self.distrust, distrust);
        let changed: BTreeSet<PeerId> =
            before.excluded().symmetric_difference(self.distrust.excluded()).copied().collect();
        let known: Vec<_> = self.ring.iter().chain(self.discarded.iter()).collect();
        let has_entries = |peer: &PeerId| self.contributors.contains(peer) || self.origins.contains_key(peer);
        // Merging again forgets all withdrawn entries, as a restart does, so a stranger must not cause it.
        if !changed.iter().any(has_entries) && !known.iter().any(|(_, order)| changed.contains(&order.peer)) {
            return;
        }
        self.switch(self.current);
        // A peer's blocks can be reclaimed even if it has withdrawn them.
        for (prefix, order) in known.into_iter().filter(|(_, order)| self.distrust.excludes(order.peer)) {
            self.discarded.merge(prefix, self.distrust.lower(order));
        }
    }

    /// Merges another ring from now on.
    pub(crate) fn switch(&mut self, ring: Option<RingId>) {
        self.current = ring;
        (self.ring, self.discarded, self.contributors) = Default::default();
        let origins = std::mem::take(&mut self.origins);
        for (writer, origin) in &origins {
            self.merge(*writer, origin);
        }
        self.origins = origins;
    }

    /// Replaces one writer's entries. Withdrawn ones stay merged. Returns whether the current ring changed.
    pub(crate) fn update(&mut self, writer: PeerId, parts: Vec<(Ipv4Net, RingBlock)>) -> bool {
        let mut before = self.origins.remove(&writer).unwrap_or_default().entries;
        let validate = |(prefix, part): (Ipv4Net, RingBlock)| {
            let known = before.remove(&prefix).filter(|(old, verdict)| *old == part && *verdict != Verdict::KeyUnknown);
            let verdict = known.map_or_else(|| self.validate(writer, prefix, &part), |(_, verdict)| verdict);
            (prefix, (part, verdict))
        };
        let origin = PeerEntries { entries: parts.into_iter().map(validate).collect() };
        let changed = self.merge(writer, &origin);
        if !origin.entries.is_empty() {
            self.origins.insert(writer, origin);
        }
        changed
    }

    /// One writer's valid entries of the current ring.
    pub(crate) fn valid_entries(&self, writer: PeerId) -> impl Iterator<Item = (Ipv4Net, Order)> {
        let entries = self.origins.get(&writer).into_iter().flat_map(|origin| &origin.entries);
        let valid =
            entries.filter(|(_, (part, verdict))| *verdict == Verdict::Valid && Some(part.ring) == self.current);
        valid.map(|(prefix, (part, _))| (*prefix, order_of(part)))
    }

    /// Merges peers' unpublished blocks into a separate map. They can vanish with those peers, so yielding to them
    /// could leave addresses without an owner.
    pub(crate) fn uncommitted<'a>(
        &self,
        unpublished: impl Iterator<Item = (PeerId, &'a (Ipv4Net, RingBlock))>,
    ) -> Ring {
        let mut ring = Ring::default();
        for (owner, (prefix, part)) in unpublished {
            let is_own = part.owner == owner && part.gift.is_none() && Some(part.ring) == self.current;
            if is_own && self.validate(owner, *prefix, part) == Verdict::Valid {
                ring.merge(*prefix, order_of(part));
            }
        }
        ring
    }

    /// Sets the members' keys and validates the entries that lacked one. Returns whether the current ring changed.
    pub(crate) fn set_keys(&mut self, keys: BTreeMap<PeerId, PublicKey>) -> bool {
        self.keys = keys;
        let waits = |origin: &PeerEntries| origin.entries.values().any(|(_, verdict)| *verdict == Verdict::KeyUnknown);
        let waiting: Vec<PeerId> =
            self.origins.iter().filter(|(_, origin)| waits(origin)).map(|(writer, _)| *writer).collect();
        let mut changed = false;
        for writer in waiting {
            let entries = self.origins.get(&writer).map(|origin| origin.entries.clone()).unwrap_or_default();
            changed |= self.update(writer, entries.into_iter().map(|(prefix, (part, _))| (prefix, part)).collect());
        }
        changed
    }

    /// Sets the members' ranges and revalidates the entries of those whose range changed.
    pub(crate) fn set_ranges(&mut self, ranges: impl Iterator<Item = (PeerId, Ipv4Net)>) {
        let is_disjoint = |range: &Ipv4Net| !range.contains(&self.range) && !self.range.contains(range);
        let before =
            std::mem::replace(&mut self.other_ranges, ranges.filter(|(_, range)| is_disjoint(range)).collect());
        let mut origins = std::mem::take(&mut self.origins);
        for (writer, origin) in origins.iter_mut().filter(|(peer, _)| before.get(*peer) != self.other_ranges.get(*peer))
        {
            for (prefix, (part, verdict)) in &mut origin.entries {
                if matches!(verdict, Verdict::Malformed | Verdict::OtherRange) {
                    *verdict = self.validate(*writer, *prefix, part);
                }
            }
        }
        self.origins = origins;
    }

    /// Current ownership in other ranges. If one of them has several rings, the higher order wins here.
    pub(crate) fn other_ranges_ring(&self) -> Ring {
        let mut ring = Ring::default();
        let believed = self.origins.iter().filter(|(writer, _)| !self.distrust.excludes(**writer));
        for (prefix, (part, verdict)) in believed.flat_map(|(_, origin)| &origin.entries) {
            if *verdict == Verdict::OtherRange {
                ring.merge(*prefix, order_of(part));
            }
        }
        ring
    }

    /// Digest of the entries received from a peer.
    pub(crate) fn digest(&self, peer: PeerId) -> u64 {
        let entries = self.origins.get(&peer).into_iter().flat_map(|origin| &origin.entries);
        digest_entries(entries.map(|(prefix, (part, _))| (prefix, part)))
    }

    /// Whether a peer publishes any entry, valid or not, with itself as the owner.
    pub(crate) fn claims_space(&self, peer: PeerId) -> bool {
        let entries = self.origins.get(&peer).map(|origin| &origin.entries);
        entries.is_some_and(|entries| entries.values().any(|(part, _)| part.owner == peer))
    }

    /// Whether the recipient publishes a transferred block or has passed it on. The donor's entry proves nothing.
    pub(crate) fn shows_accepted(&self, giver: PeerId, prefix: Ipv4Net, order: Order) -> bool {
        let pieces = self.ring.within(prefix);
        let covered: u64 = pieces.iter().map(|(piece, _)| size(*piece)).sum();
        let is_passed_on = |known: &Order| *known > order && known.peer != giver;
        (covered == size(prefix) && pieces.iter().all(|(_, known)| is_passed_on(known)))
            || self.is_published_by_owner(prefix, order)
    }

    /// Whether the owner itself publishes a block at this order or a higher one.
    pub(crate) fn is_published_by_owner(&self, prefix: Ipv4Net, order: Order) -> bool {
        let Some(owner) = self.origins.get(&order.peer) else { return false };
        let mut published = Ring::default();
        let valid = owner.entries.iter().filter(|(_, (part, verdict))| {
            *verdict == Verdict::Valid && Some(part.ring) == self.current && part.owner == order.peer
        });
        for (prefix, (part, _)) in valid {
            published.merge(*prefix, order_of(part));
        }
        published.reaches(prefix, order)
    }

    /// The writer of an entry that its owner does not publish.
    pub(crate) fn sole_donor(&self, prefix: Ipv4Net, order: Order) -> Option<PeerId> {
        let publishes =
            |writer: PeerId| self.valid_entries(writer).any(|(whole, known)| known == order && whole.contains(&prefix));
        if publishes(order.peer) { None } else { self.origins.keys().copied().find(|writer| publishes(*writer)) }
    }

    /// Whether an offered transfer would be valid as its donor's entry.
    pub(crate) fn is_valid_transfer(&self, prefix: Ipv4Net, part: &RingBlock) -> bool {
        let giver = part.gift.as_ref().map(|gift| gift.giver);
        giver.is_some_and(|giver| part.owner != giver && self.validate(giver, prefix, part) == Verdict::Valid)
    }

    /// All rings that have valid entries.
    pub(crate) fn rings(&self) -> BTreeMap<RingId, RingSummary> {
        let mut rings: BTreeMap<RingId, RingSummary> = BTreeMap::new();
        for (writer, origin) in &self.origins {
            for (part, _) in origin.entries.values().filter(|(_, verdict)| *verdict == Verdict::Valid) {
                let summary = rings.entry(part.ring).or_default();
                summary.peers.insert(*writer);
                summary.used |= part.gift.is_some() || part.version.counter > 0;
            }
        }
        rings
    }

    /// The numbers of forged and of malformed entries.
    pub(crate) fn rejected(&self) -> (usize, usize) {
        let count = |verdict| {
            let entries = self.origins.values().flat_map(|origin| origin.entries.values());
            entries.filter(|(_, actual)| *actual == verdict).count()
        };
        (count(Verdict::Forged), count(Verdict::Malformed))
    }

    fn merge(&mut self, writer: PeerId, origin: &PeerEntries) -> bool {
        let mut changed = false;
        for (prefix, (part, verdict)) in &origin.entries {
            if *verdict != Verdict::Valid || Some(part.ring) != self.current {
                continue;
            }
            if let Some(peer) = [writer, part.owner].into_iter().find(|peer| self.distrust.excludes(*peer)) {
                changed |= self.discarded.merge(*prefix, self.distrust.lower(Order { peer, ..order_of(part) }));
            } else if self.ring.merge(*prefix, order_of(part)) {
                self.contributors.insert(writer);
                changed = true;
            }
        }
        changed
    }

    /// Whether a prefix is a valid block of the range.
    pub(crate) fn fits(&self, prefix: Ipv4Net) -> bool {
        prefix == prefix.trunc() && self.range.contains(&prefix)
    }

    /// Whether the donor publishes the same entry, so that its signature has been checked.
    fn is_verified(&self, donor: PeerId, prefix: Ipv4Net, part: &RingBlock) -> bool {
        let entry = self.origins.get(&donor).and_then(|origin| origin.entries.get(&prefix));
        part.owner != donor && entry.is_some_and(|(known, verdict)| known == part && *verdict == Verdict::Valid)
    }

    fn validate(&self, writer: PeerId, prefix: Ipv4Net, part: &RingBlock) -> Verdict {
        let in_bounds = part.version.counter.max(part.version.incarnation.0) <= MAX_VERSION && part.epoch <= MAX_EPOCH;
        let in_other_range =
            || prefix == prefix.trunc() && self.other_ranges.get(&writer).is_some_and(|range| range.contains(&prefix));
        let valid = match self.fits(prefix) {
            true if in_bounds => Verdict::Valid,
            false if in_bounds && in_other_range() => Verdict::OtherRange,
            _ => return Verdict::Malformed,
        };
        match &part.gift {
            None if part.owner == writer => valid,
            None => Verdict::Forged,
            Some(gift) if part.owner != writer && gift.giver != writer => Verdict::Forged,
            Some(gift) => match self.keys.get(&gift.giver) {
                Some(key) if self.is_verified(gift.giver, prefix, part) || is_signed(key, prefix, part, gift) => valid,
                Some(_) => Verdict::Forged,
                // An owner's entry needs no signature, so it outlives the donor's membership.
                None if part.owner == writer => valid,
                None => Verdict::KeyUnknown,
            },
        }
    }
}

/// Digest of one node's ring entries.
pub(crate) fn digest_entries<'a>(entries: impl Iterator<Item = (&'a Ipv4Net, &'a RingBlock)>) -> u64 {
    let bytes: Vec<u8> = entries.flat_map(|entry| frame::encode(&entry)).collect();
    hash64(&bytes)
}

/// The first 64 bits of SHA-256.
pub(crate) fn hash64(bytes: &[u8]) -> u64 {
    digest(&SHA256, bytes).as_ref().iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

/// Verifies the donor's signature.
pub(crate) fn is_signed(key: &PublicKey, prefix: Ipv4Net, part: &RingBlock, gift: &TransferProof) -> bool {
    let signature = <[u8; 64]>::try_from(&gift.signature[..]);
    signature.is_ok_and(|bytes| key.verify(&part.signed_bytes(prefix, gift.giver), &Signature(bytes)))
}

#[cfg(test)]
mod tests {
    use meshwork_identity::Identity;
    use meshwork_wire::{Incarnation, Version};

    use super::*;
    use crate::ring::prefix::span;

    const RING: RingId = [1; 16];

    fn net(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    fn remote(known: &[&Identity]) -> RemoteEntries {
        let mut remote = RemoteEntries::new(net("10.0.0.0/16"), Some(RING));
        remote.set_keys(known.iter().map(|identity| (identity.peer_id(), identity.public_key())).collect());
        remote
    }

    fn part(owner: PeerId, counter: u64) -> RingBlock {
        let version = Version { incarnation: Incarnation(1), counter };
        RingBlock { ring: RING, epoch: 0, version, owner, gift: None }
    }

    fn given(giver: &Identity, prefix: Ipv4Net, owner: PeerId, counter: u64) -> RingBlock {
        let mut part = part(owner, counter);
        let signature = giver.sign(&part.signed_bytes(prefix, giver.peer_id())).0.to_vec();
        part.gift = Some(TransferProof { giver: giver.peer_id(), signature });
        part
    }

    #[test]
    fn a_signed_transfer_is_merged_and_a_forged_one_rejected() {
        let (giver, thief) = (Identity::from_seed([1; 32]), Identity::from_seed([2; 32]));
        let (me, prefix) = (PeerId([9; 16]), net("10.0.1.0/24"));
        let mut remote = remote(&[&giver, &thief]);
        let honest = given(&giver, prefix, me, 1);
        let mut moved = honest.clone();
        moved.owner = thief.peer_id();
        assert!(remote.update(giver.peer_id(), vec![(prefix, honest.clone())]));
        assert!(!remote.update(thief.peer_id(), vec![(prefix, moved), (net("10.0.2.0/24"), part(giver.peer_id(), 7))]));
        assert_eq!(remote.rejected(), (2, 0));
        assert_eq!(remote.ring().owner(span(prefix).0), Some(me));
    }

    #[test]
    fn a_transfer_waits_for_the_donors_key() {
        let giver = Identity::from_seed([1; 32]);
        let (me, prefix) = (PeerId([9; 16]), net("10.0.1.0/24"));
        let mut remote = remote(&[]);
        assert!(!remote.update(giver.peer_id(), vec![(prefix, given(&giver, prefix, me, 1))]));
        assert_eq!(remote.ring().iter().count(), 0);
        assert!(remote.set_keys([(giver.peer_id(), giver.public_key())].into()));
        assert_eq!(remote.ring().owner(span(prefix).0), Some(me));
    }

    #[test]
    fn malformed_entries_are_rejected() {
        let (peer, mut remote) = (PeerId([3; 16]), remote(&[]));
        let bad = ["10.1.0.0/24", "10.0.0.0/15", "10.0.0.1/24"].map(|text| (net(text), part(peer, 1)));
        let endless = (net("10.0.4.0/24"), part(peer, u64::MAX));
        assert!(!remote.update(peer, bad.into_iter().chain([endless]).collect()));
        assert_eq!(remote.rejected(), (0, 4));
        assert!(remote.rings().is_empty());
    }

    #[test]
    fn entries_of_other_ranges_are_kept_separately() {
        let (peer, prefix, mut remote) = (PeerId([3; 16]), net("10.1.4.0/24"), remote(&[]));
        let other_ranges = |remote: &RemoteEntries| remote.other_ranges_ring().owner(span(prefix).0);
        remote.update(peer, vec![(prefix, part(peer, 1))]);
        assert_eq!((other_ranges(&remote), remote.rejected()), (None, (0, 1)), "the peer's range is unknown");
        remote.set_ranges([(peer, net("10.1.0.0/16"))].into_iter());
        assert_eq!((other_ranges(&remote), remote.rejected()), (Some(peer), (0, 0)));
        assert!(remote.rings().is_empty() && remote.ring().iter().count() == 0);
        let other = PeerId([4; 16]);
        remote.update(other, vec![(net("10.1.8.0/24"), part(other, 1)), (net("10.1.9.0/24"), part(peer, 1))]);
        assert_eq!(remote.rejected(), (0, 2), "entries must be in their publisher's range");
        // An enclosing range is not disjoint.
        remote.set_ranges([(peer, net("10.0.0.0/8"))].into_iter());
        assert_eq!((other_ranges(&remote), remote.rejected()), (None, (0, 3)));
    }

    #[test]
    fn rings_of_different_ids_never_mix() {
        let (peer, prefix, mut remote) = (PeerId([3; 16]), net("10.0.1.0/24"), remote(&[]));
        let mut foreign = part(peer, 0);
        foreign.ring = [2; 16];
        assert!(!remote.update(peer, vec![(prefix, foreign)]));
        assert_eq!(remote.ring().iter().count(), 0);
        assert!(!remote.rings()[&[2; 16]].used);
        remote.switch(Some([2; 16]));
        assert_eq!(remote.ring().iter().count(), 1);
    }
}
