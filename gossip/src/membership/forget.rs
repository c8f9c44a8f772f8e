//! Forgets members that have left permanently, so that turnover does not fill the member table.
//!
//! A forgotten member keeps an empty row, which rejects its state from neighbours that have not forgotten it yet. The
//! row accepts state again once the member is reachable. The oldest such rows are reused for new members.

use std::collections::BTreeSet;
use std::sync::Arc;

use meshwork_wire::PeerId;

use crate::gossip::Gossip;
use crate::limits::MAX_MEMBERS;
use crate::membership::{Members, SELF};
use crate::store::block::Block;

/// Empty rows to keep. By the time that one is reused, every connected node has forgotten its member.
const MAX_FORGOTTEN: usize = 1024;

impl Gossip {
    /// Reserves half of the member table for these origins, so that invented identities cannot keep them out.
    pub fn reserve_for(&mut self, origins: Option<Arc<BTreeSet<PeerId>>>) {
        self.members.reserved_for = origins;
    }

    /// Discards an unreachable member and reports its stores as changed. Returns whether it did.
    ///
    /// Every node must do so at about the same time, because digests differ until then.
    pub fn forget(&mut self, peer: PeerId) -> bool {
        let is_unreachable = |number: &u32| !self.members.is_reachable(*number) && !self.links.contains_key(&peer);
        let Some(number) = self.members.find(peer).filter(is_unreachable) else { return false };
        let Some(stores) = self.members.block(number).map(|block| block.difference(&Block::default())) else {
            return false;
        };
        self.members.forget(number);
        self.follow_anchor(peer, peer);
        self.routes = None;
        self.emit_changed(&stores, peer);
        true
    }
}

impl Members {
    fn forget(&mut self, number: u32) {
        let Some(known) = self.list.get_mut(number as usize) else { return };
        (known.replica, known.health) = (None, None);
        self.trie.touch(known.id);
        self.held -= 1;
        self.suspects.remove(&number);
        self.forgotten.push_back(number);
    }

    /// Whether an origin's state is neither fetched nor stored.
    pub(crate) fn ignores(&self, peer: PeerId) -> bool {
        let is_reserved =
            self.held >= MAX_MEMBERS / 2 && self.reserved_for.as_ref().is_some_and(|it| !it.contains(&peer));
        is_reserved && self.find(peer).is_none() || self.is_forgotten(peer)
    }

    /// Whether a member is forgotten and still unreachable.
    fn is_forgotten(&self, peer: PeerId) -> bool {
        let is_empty = |number| self.get(number).is_some_and(|known| known.health.is_none());
        self.find(peer).is_some_and(|number| number != SELF && is_empty(number) && !self.is_reachable(number))
    }

    /// Frees the oldest empty row if there are too many.
    pub(super) fn take_spare_row(&mut self) -> Option<u32> {
        let oldest = self.forgotten.iter().position(|number| !self.is_reachable(*number));
        let number = self.forgotten.remove(oldest.filter(|_| self.forgotten.len() > MAX_FORGOTTEN)?)?;
        self.trie.remove(self.get(number)?.id);
        Some(number)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use meshwork_identity::Identity;
    use meshwork_wire::{Incarnation, MemberState};

    use super::*;

    fn node(number: u16, now: Instant) -> Gossip {
        let mut seed = [0; 32];
        seed[..2].copy_from_slice(&number.to_be_bytes());
        Gossip::new(Arc::new(Identity::from_seed(seed)), Incarnation(1), now)
    }

    /// Links two nodes until they are in sync, and then lets them notice that the link is gone.
    fn meet(one: &mut Gossip, other: &mut Gossip, now: &mut Instant) -> Option<MemberState> {
        one.link_up(*now, other.id, other.public_key());
        other.link_up(*now, one.id, one.public_key());
        let deliver = |from: &mut Gossip, to: &mut Gossip, now| {
            from.handle_timeout(now);
            std::iter::from_fn(|| from.poll_transmit())
                .for_each(|sent| to.receive(now, sent_by(to), &sent.frame).unwrap());
        };
        for _ in 0..12 {
            *now += Duration::from_millis(100);
            deliver(one, other, *now);
            deliver(other, one, *now);
        }
        let state = one.member(other.id).filter(|_| one.latest(other.id).is_some()).map(|member| member.state);
        assert!(!one.forget(other.id), "a reachable member stays");
        one.link_down(*now, other.id);
        other.link_down(*now, one.id);
        *now += Duration::from_secs(1);
        [one, other].into_iter().for_each(|gossip| gossip.handle_timeout(*now));
        state
    }

    fn sent_by(receiver: &Gossip) -> PeerId {
        *receiver.links.keys().next().unwrap()
    }

    #[test]
    fn a_forgotten_member_returns_only_if_it_is_reachable() {
        let mut now = Instant::now();
        let [mut hub, mut lagging, mut worker, mut newcomer] = [1, 2, 3, 4].map(|number| node(number, now));
        meet(&mut hub, &mut worker, &mut now);
        meet(&mut lagging, &mut worker, &mut now);
        assert!(hub.forget(worker.id) && !hub.forget(worker.id));
        meet(&mut newcomer, &mut lagging, &mut now);
        assert!(newcomer.member(worker.id).is_some(), "the lagging node offers the member");
        meet(&mut hub, &mut lagging, &mut now);
        assert_eq!((hub.member(worker.id), hub.latest(worker.id)), (None, None));
        assert_eq!(meet(&mut hub, &mut worker, &mut now), Some(MemberState::Alive));
    }

    #[test]
    fn half_of_the_table_is_reserved_for_the_listed_origins() {
        let mut now = Instant::now();
        let [mut hub, mut relay, mut listed, mut invented] = [1, 2, 3, 4].map(|number| node(number, now));
        meet(&mut relay, &mut listed, &mut now);
        meet(&mut relay, &mut invented, &mut now);
        hub.members.held = MAX_MEMBERS / 2;
        hub.reserve_for(Some(Arc::new([listed.id].into())));
        meet(&mut hub, &mut relay, &mut now);
        assert_eq!([listed.id, invented.id].map(|peer| hub.latest(peer).is_some()), [true, false]);
    }

    #[test]
    fn rows_are_reused() {
        let mut now = Instant::now();
        let mut hub = node(0, now);
        for number in 1..MAX_FORGOTTEN as u16 + 20 {
            let mut worker = node(number, now);
            assert_eq!(meet(&mut hub, &mut worker, &mut now), Some(MemberState::Alive));
            assert!(hub.forget(worker.id));
        }
        assert_eq!((hub.origins(), hub.members().count(), hub.members.list.len()), (1, 0, MAX_FORGOTTEN + 2));
    }
}
