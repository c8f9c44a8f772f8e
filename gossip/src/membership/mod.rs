//! The member table: each member's replica, health and dissemination state.
//!
//! Members are indexed in discovery order, starting with this node. Only a long-forgotten member's index is reused.
//! The Merkle trie maps IDs to indices and hashes all replicas.

mod forget;
mod reachability;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_identity::PublicKey;
use meshwork_wire::{Incarnation, MemberState, PeerId};

use crate::event::Event;
use crate::hash::ShortHash;
use crate::limits::{MAX_MEMBERS, SUSPECT_TIMEOUT};
use crate::link::LinkSet;
use crate::membership::reachability::{NO_PARENT, Reachability};
use crate::store::block::Block;
use crate::store::replica::Replica;
use crate::sync::merkle::{EMPTY_SUBTREE, Leaves, SubtreeHash, Trie};

/// This node's index.
pub(crate) const SELF: u32 = 0;

/// One row of the member table.
#[derive(Debug)]
pub(crate) struct MemberEntry {
    pub(crate) id: PeerId,
    /// `None` for a neighbour whose state has not arrived yet.
    pub(crate) replica: Option<Arc<Replica>>,
    /// `None` for this node and for a forgotten member.
    pub(crate) health: Option<Health>,
    /// The key of a neighbour whose state has not arrived yet.
    key: Option<Box<PublicKey>>,
    /// Links that have this version or were sent it.
    pub(crate) informed: LinkSet,
    /// Links on which this version is queued.
    pub(crate) pending: LinkSet,
    /// The parent in the reachability tree.
    pub(crate) parent: u32,
}

/// The local view of another member's health.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Health {
    pub(crate) incarnation: Incarnation,
    pub(crate) state: MemberState,
    pub(crate) since: Instant,
    announced: bool,
}

impl MemberEntry {
    /// Returns the key from the member's manifest or link.
    pub(crate) fn public_key(&self) -> Option<PublicKey> {
        let proven = self.replica.as_ref().map(|replica| replica.manifest.origin);
        proven.or_else(|| self.key.as_deref().copied())
    }
}

/// The member table.
#[derive(Debug)]
pub(crate) struct Members {
    pub(crate) list: Vec<MemberEntry>,
    /// This node's entries, including unsigned changes.
    pub(crate) draft: Block,
    pub(crate) reach: Reachability,
    trie: Trie,
    held: usize,
    /// Number of live members.
    alive: usize,
    /// When each suspect member became unreachable.
    suspects: BTreeMap<u32, Instant>,
    /// The rows of forgotten members, oldest first.
    forgotten: VecDeque<u32>,
    /// If set, only these origins are added once the table is half full.
    reserved_for: Option<Arc<BTreeSet<PeerId>>>,
}

impl Leaves for Vec<MemberEntry> {
    fn id(&self, leaf: u32) -> PeerId {
        self.get(leaf as usize).map_or(PeerId([0; 16]), |known| known.id)
    }

    fn hash(&self, leaf: u32) -> ShortHash {
        self.get(leaf as usize).and_then(|known| known.replica.as_ref()).map_or(EMPTY_SUBTREE, |replica| replica.leaf)
    }
}

impl Members {
    pub(crate) fn new(own: PeerId) -> Self {
        let mut members = Self {
            list: Vec::new(),
            draft: Block::default(),
            reach: Reachability::default(),
            trie: Trie::new(),
            held: 0,
            alive: 0,
            suspects: BTreeMap::new(),
            forgotten: VecDeque::new(),
            reserved_for: None,
        };
        members.add(own, None, None);
        if let Some(own) = members.list.first_mut() {
            own.parent = SELF;
        }
        members
    }

    fn add(&mut self, id: PeerId, health: Option<Health>, key: Option<Box<PublicKey>>) -> u32 {
        let number = self.take_spare_row().unwrap_or(u32::try_from(self.list.len()).unwrap_or(NO_PARENT));
        let (informed, pending) = (LinkSet::default(), LinkSet::default());
        let entry = MemberEntry { id, replica: None, health, key, informed, pending, parent: NO_PARENT };
        if let Some(row) = self.get_mut(number) {
            *row = entry;
        } else {
            grow_slowly(&mut self.list);
            self.list.push(entry);
        }
        self.trie.insert(number, &self.list);
        number
    }

    pub(crate) fn find(&self, id: PeerId) -> Option<u32> {
        self.trie.find(id, &self.list)
    }

    pub(crate) fn get(&self, number: u32) -> Option<&MemberEntry> {
        self.list.get(number as usize)
    }

    pub(crate) fn get_mut(&mut self, number: u32) -> Option<&mut MemberEntry> {
        self.list.get_mut(number as usize)
    }

    /// Returns an origin's replica.
    pub(crate) fn of(&self, origin: PeerId) -> Option<&Arc<Replica>> {
        self.get(self.find(origin)?)?.replica.as_ref()
    }

    pub(crate) fn public_key(&self, peer: PeerId) -> Option<PublicKey> {
        self.get(self.find(peer)?)?.public_key()
    }

    /// Returns the number of replicas, including the local one.
    pub(crate) const fn held(&self) -> usize {
        self.held
    }

    /// Returns the number of reachable peers.
    pub(crate) const fn alive(&self) -> usize {
        self.alive
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.held >= MAX_MEMBERS
    }

    /// Returns a member's entries. For this node they include unsigned changes.
    pub(crate) fn block(&self, number: u32) -> Option<&Block> {
        if number == SELF { Some(&self.draft) } else { Some(&self.get(number)?.replica.as_ref()?.block) }
    }

    /// Returns all origins with their entries, in ID order.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = (PeerId, &Block)> {
        let numbers = self.trie.below(&[], &self.list);
        numbers.into_iter().filter_map(|number| Some((self.get(number)?.id, self.block(number)?)))
    }

    /// Returns all member indices, in ID order.
    pub(crate) fn all(&self) -> impl Iterator<Item = u32> {
        let is_present =
            |number: &u32| *number == SELF || self.get(*number).is_some_and(|known| known.health.is_some());
        self.trie.below(&[], &self.list).into_iter().filter(is_present)
    }

    /// Returns all members except this node, in ID order.
    pub(crate) fn others(&self) -> impl Iterator<Item = (u32, &MemberEntry)> {
        self.all().filter(|number| *number != SELF).filter_map(|number| Some((number, self.get(number)?)))
    }

    /// Returns the indices of members that have a replica and whose IDs start with `path`.
    pub(crate) fn below(&self, path: &[u8]) -> Vec<u32> {
        let mut numbers = self.trie.below(path, &self.list);
        numbers.retain(|number| self.get(*number).is_some_and(|known| known.replica.is_some()));
        numbers
    }

    pub(crate) fn hashes_below(&mut self, path: &[u8]) -> [SubtreeHash; 16] {
        self.trie.hashes_below(path, &self.list)
    }

    /// Returns the Merkle root of all replicas.
    pub(crate) fn digest(&mut self) -> ShortHash {
        self.trie.root(&self.list)
    }

    /// Replaces a member's replica.
    pub(crate) fn install(&mut self, number: u32, replica: Arc<Replica>) {
        let Some(known) = self.list.get_mut(number as usize) else { return };
        self.held += usize::from(known.replica.is_none());
        known.replica = Some(replica);
        known.key = None;
        self.trie.touch(known.id);
    }

    /// Records `peer` and its incarnation. Returns its index, and an event if it restarted.
    pub(crate) fn learn(
        &mut self,
        now: Instant,
        peer: PeerId,
        public_key: PublicKey,
        incarnation: Incarnation,
    ) -> (u32, Option<Event>) {
        let health = Health { incarnation, state: MemberState::Suspect, since: now, announced: false };
        let Some(number) = self.find(peer) else {
            let number = self.add(peer, Some(health), Some(Box::new(public_key)));
            self.appeared(number);
            return (number, None);
        };
        if let Some(known) = self.get_mut(number).filter(|known| number != SELF && known.health.is_none()) {
            (known.health, known.key) = (Some(health), Some(Box::new(public_key)));
            self.forgotten.retain(|row| *row != number);
            self.appeared(number);
        }
        let Some(health) = self.get_mut(number).and_then(|known| known.health.as_mut()) else {
            return (number, None);
        };
        let before = health.incarnation;
        health.incarnation = before.max(incarnation);
        // A member known only from its link has not reported an incarnation yet.
        let restarted = before < incarnation && before > Incarnation(0);
        (number, restarted.then_some(Event::Restarted { peer, incarnation }))
    }

    /// Updates the members whose reachability changed. `is_silent` reports timed-out direct links.
    pub(crate) fn update(&mut self, now: Instant, is_silent: impl Fn(PeerId) -> bool) -> Vec<Event> {
        let mut events = Vec::new();
        for number in self.reach.take_moved() {
            let Some(known) = self.list.get_mut(number as usize) else { continue };
            let (reachable, peer) = (known.parent != NO_PARENT, known.id);
            let Some(health) = known.health.as_mut() else { continue };
            let (state, reason) = match (reachable, health.state) {
                (true, _) => (MemberState::Alive, "reachable through the mesh"),
                (false, MemberState::Dead) => (MemberState::Dead, "still unreachable"),
                (false, _) if is_silent(peer) => {
                    (MemberState::Suspect, "heartbeat timed out after 3 s, and no reachable member has a link to it")
                }
                (false, _) => (MemberState::Suspect, "no reachable member has a link to it"),
            };
            let was = usize::from(health.state == MemberState::Alive);
            let Some(event) = health.transition(now, peer, state, reason) else { continue };
            self.alive = self.alive + usize::from(state == MemberState::Alive) - was;
            if state == MemberState::Suspect {
                self.suspects.insert(number, now)
            } else {
                self.suspects.remove(&number)
            };
            events.push(event);
        }
        events
    }

    /// Declares suspects dead after [`SUSPECT_TIMEOUT`].
    pub(crate) fn expire_suspects(&mut self, now: Instant) -> Vec<Event> {
        let due: Vec<u32> = self
            .suspects
            .iter()
            .filter(|(_, since)| now >= **since + SUSPECT_TIMEOUT)
            .map(|(number, _)| *number)
            .collect();
        let mut events = Vec::new();
        for number in due {
            self.suspects.remove(&number);
            let Some(known) = self.get_mut(number) else { continue };
            let peer = known.id;
            let health = known.health.as_mut();
            let reason = "unreachable for 30 s";
            events.extend(health.and_then(|health| health.transition(now, peer, MemberState::Dead, reason)));
        }
        events
    }

    /// Extends the suspicion timeouts by a local stall.
    pub(crate) fn discount_stall(&mut self, stall: Duration) {
        self.suspects.values_mut().for_each(|since| *since += stall);
    }

    pub(crate) fn timeout(&self) -> Option<Instant> {
        self.suspects.values().min().map(|since| *since + SUSPECT_TIMEOUT)
    }
}

/// Grows capacity by an eighth. These tables are large and long-lived, so doubling would waste memory.
pub(crate) fn grow_slowly<T>(list: &mut Vec<T>) {
    if list.len() == list.capacity() {
        list.reserve_exact(list.len() / 8 + 8);
    }
}

impl Health {
    fn transition(&mut self, now: Instant, peer: PeerId, state: MemberState, reason: &str) -> Option<Event> {
        if self.announced && self.state == state {
            return None;
        }
        *self = Self { state, since: now, announced: true, ..*self };
        Some(Event::Member { peer, state, incarnation: self.incarnation, reason: reason.to_owned() })
    }
}
