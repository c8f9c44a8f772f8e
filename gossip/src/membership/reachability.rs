//! Reachability, maintained incrementally as a spanning tree of advertised links.
//!
//! A member is reachable if there is a path to it on which each link is advertised by its near end. Stale
//! advertisements of dead nodes therefore keep no member alive. A member's parent is the first reachable member found
//! to advertise it. Adding a link, or removing one outside the tree, is a local operation. A member that loses its
//! parent is reattached through its own links if possible. Otherwise the tree is rebuilt, at most once per
//! [`REACHABILITY_INTERVAL`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use meshwork_wire::PeerId;

use crate::limits::{MAX_CLAIMS, REACHABILITY_INTERVAL};
use crate::membership::{Members, SELF};
use crate::store::block::Block;
use crate::store::replica::{claims_link, peers_in};

/// The parent of an unreachable member.
pub(crate) const NO_PARENT: u32 = u32::MAX;

/// Pending reachability work.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    /// Members whose reachability may have changed.
    moved: Vec<u32>,
    /// Unknown peers, each with a reachable member that advertises a link to it.
    claimed: BTreeMap<PeerId, u32>,
    /// A member lost its parent, so the tree must be rebuilt.
    broken: bool,
    repaired: Option<Instant>,
}

impl Reachability {
    pub(crate) fn take_moved(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.moved)
    }

    /// Returns when the next rebuild is due. The first runs immediately and needs no timer.
    pub(crate) fn timeout(&self) -> Option<Instant> {
        self.repaired.filter(|_| self.broken).map(|repaired| repaired + REACHABILITY_INTERVAL)
    }

    fn is_due(&self, now: Instant) -> bool {
        self.broken && self.repaired.is_none_or(|repaired| now >= repaired + REACHABILITY_INTERVAL)
    }
}

impl Members {
    pub(crate) fn is_reachable(&self, number: u32) -> bool {
        self.get(number).is_some_and(|known| known.parent != NO_PARENT)
    }

    fn links_of(&self, number: u32) -> Vec<PeerId> {
        self.block(number).into_iter().flat_map(peers_in).collect()
    }

    fn claims(&self, number: u32, peer: PeerId) -> bool {
        match number {
            SELF => claims_link(&self.draft, peer),
            _ => {
                self.get(number).and_then(|known| known.replica.as_ref()).is_some_and(|replica| replica.has_link(peer))
            }
        }
    }

    /// Attaches a newly discovered member if a link to it was advertised.
    pub(crate) fn appeared(&mut self, number: u32) {
        self.reach.moved.push(number);
        let Some(id) = self.get(number).map(|known| known.id) else { return };
        let parent = self.reach.claimed.remove(&id);
        if let Some(parent) = parent.filter(|parent| self.is_reachable(*parent) && self.claims(*parent, id)) {
            self.grow(number, parent);
        }
    }

    /// Updates the tree after a member's advertised links changed.
    pub(crate) fn links_changed(&mut self, number: u32, before: &Block) {
        let (before, after): (Vec<PeerId>, _) = (peers_in(before).collect(), self.links_of(number));
        if !self.is_reachable(number) {
            self.reattach(number, &after);
            return;
        }
        for peer in after.iter().filter(|peer| before.binary_search(peer).is_err()) {
            self.claim(number, *peer);
        }
        for peer in before.iter().filter(|peer| after.binary_search(peer).is_err()) {
            let lost = self.find(*peer).filter(|lost| self.get(*lost).is_some_and(|known| known.parent == number));
            if let Some(lost) = lost {
                let links = self.links_of(lost);
                self.reach.broken |= !self.reattach(lost, &links);
            }
        }
    }

    /// Returns whether a reachable member advertises a link to this unknown peer.
    pub(crate) fn is_expected(&self, peer: PeerId) -> bool {
        self.reach.claimed.contains_key(&peer)
    }

    /// Handles a link advertised by a reachable member.
    fn claim(&mut self, number: u32, peer: PeerId) {
        match self.find(peer) {
            Some(far) if !self.is_reachable(far) => self.grow(far, number),
            None if self.reach.claimed.len() < MAX_CLAIMS => drop(self.reach.claimed.insert(peer, number)),
            _ => {}
        }
    }

    /// Attaches a member and all members behind it. Breadth-first order keeps the tree shallow, so that one failure
    /// detaches few members.
    fn grow(&mut self, number: u32, parent: u32) {
        let mut open = VecDeque::from([(number, parent)]);
        while let Some((number, parent)) = open.pop_front() {
            if self.is_reachable(number) {
                continue;
            }
            let Some(known) = self.get_mut(number) else { continue };
            known.parent = parent;
            self.reach.moved.push(number);
            for peer in self.links_of(number) {
                match self.find(peer) {
                    Some(far) if self.is_reachable(far) => {}
                    Some(far) => open.push_back((far, number)),
                    None => self.claim(number, peer),
                }
            }
        }
    }

    /// Looks for a new parent among a member's own links. Returns whether one was found.
    fn reattach(&mut self, number: u32, links: &[PeerId]) -> bool {
        let Some(id) = self.get(number).map(|known| known.id) else { return false };
        let holds = |peer: &PeerId| {
            let near = self.find(*peer)?;
            (self.reaches_root(near, number) && self.claims(near, id)).then_some(near)
        };
        let Some(parent) = links.iter().find_map(holds) else { return false };
        if self.is_reachable(number) {
            if let Some(known) = self.get_mut(number) {
                known.parent = parent;
            }
        } else {
            self.grow(number, parent);
        }
        true
    }

    /// Returns whether at least `paths` of a member's neighbours are reachable without it. This needs a search, because
    /// the tree may reach them all through that member.
    pub(crate) fn has_paths_around(&self, number: u32, paths: usize) -> bool {
        let Some(id) = self.get(number).map(|known| known.id) else { return false };
        let near: Vec<u32> = self.links_of(number).into_iter().filter_map(|peer| self.find(peer)).collect();
        let (mut found, mut open, mut seen) = (0, vec![SELF], BTreeSet::from([SELF, number]));
        while let Some(next) = open.pop() {
            let links = self.links_of(next).into_iter().filter_map(|peer| self.find(peer));
            for far in links.filter(|far| seen.insert(*far)) {
                found += usize::from(near.contains(&far) && self.claims(far, id));
                open.push(far);
            }
            if found >= paths {
                return true;
            }
        }
        false
    }

    /// Returns whether the tree path from a member to this node is intact and avoids `without`.
    fn reaches_root(&self, mut number: u32, without: u32) -> bool {
        for _ in 0..self.list.len() {
            match self.get(number).map(|known| known.parent) {
                _ if number == without => return false,
                _ if number == SELF => return true,
                None | Some(NO_PARENT) => return false,
                Some(parent) => number = parent,
            }
        }
        false
    }

    /// Rebuilds the tree if a rebuild is due.
    pub(crate) fn repair(&mut self, now: Instant) {
        if !self.reach.is_due(now) {
            return;
        }
        self.reach.broken = false;
        self.reach.repaired = Some(now);
        self.reach.claimed.clear();
        let before: Vec<bool> = self.list.iter().map(|known| known.parent != NO_PARENT).collect();
        let moved = std::mem::take(&mut self.reach.moved);
        self.list.iter_mut().for_each(|known| known.parent = NO_PARENT);
        self.grow(SELF, SELF);
        let after = self.list.iter().map(|known| known.parent != NO_PARENT);
        let changed = (0..).zip(before.iter().zip(after)).filter(|(_, (before, after))| *before != after);
        self.reach.moved = moved.into_iter().chain(changed.map(|(number, _)| number)).collect();
    }
}
