//! Link slots, and sets of them.
//!
//! Every member has two sets, so the first 64 slots are stored inline. Only a hub allocates memory for more.

/// Slots per word.
const WORD: usize = u64::BITS as usize;

/// A link's index among this node's links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slot(usize);

impl Slot {
    const fn word(self) -> usize {
        self.0 / WORD
    }

    const fn mask(self) -> u64 {
        1 << (self.0 % WORD)
    }
}

/// A bit set of links, indexed by slot.
#[derive(Debug, Clone, Default)]
pub(crate) struct LinkSet {
    first: u64,
    rest: Box<[u64]>,
}

impl LinkSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.words().all(|word| word == 0)
    }

    pub(crate) fn has(&self, slot: Slot) -> bool {
        let word = slot.word().checked_sub(1).map_or(Some(&self.first), |index| self.rest.get(index));
        word.is_some_and(|word| word & slot.mask() != 0)
    }

    /// Returns whether the set has a link other than `slot`.
    pub(crate) fn has_other_than(&self, slot: Slot) -> bool {
        self.words().map(u64::count_ones).sum::<u32>() > u32::from(self.has(slot))
    }

    pub(crate) fn insert(&mut self, slot: Slot) {
        self.grow(slot.word());
        if let Some(word) = self.word_mut(slot) {
            *word |= slot.mask();
        }
    }

    pub(crate) fn remove(&mut self, slot: Slot) {
        if let Some(word) = self.word_mut(slot) {
            *word &= !slot.mask();
        }
    }

    /// Adds all links of `other`.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.grow(other.rest.len());
        self.first |= other.first;
        self.rest.iter_mut().zip(&other.rest).for_each(|(word, more)| *word |= more);
    }

    /// Adds and returns the lowest slot that is not in the set.
    pub(crate) fn allocate(&mut self) -> Slot {
        let full = self.words().take_while(|word| *word == u64::MAX).count();
        let slot = Slot(full * WORD + self.words().nth(full).unwrap_or(0).trailing_ones() as usize);
        self.insert(slot);
        slot
    }

    fn words(&self) -> impl Iterator<Item = u64> {
        std::iter::once(self.first).chain(self.rest.iter().copied())
    }

    fn word_mut(&mut self, slot: Slot) -> Option<&mut u64> {
        slot.word().checked_sub(1).map_or(Some(&mut self.first), |index| self.rest.get_mut(index))
    }

    fn grow(&mut self, rest: usize) {
        if self.rest.len() < rest {
            self.rest = self.rest.iter().copied().chain(std::iter::repeat(0)).take(rest).collect();
        }
    }
}

impl FromIterator<Slot> for LinkSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> Self {
        let mut set = Self::default();
        slots.into_iter().for_each(|slot| set.insert(slot));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_free_slot_is_allocated_in_any_word() {
        let mut used = LinkSet::default();
        assert!((0..1000).all(|index| used.allocate() == Slot(index)));
        [700, 64, 63].into_iter().for_each(|index| used.remove(Slot(index)));
        assert!(used.has(Slot(65)) && !used.has(Slot(64)) && !used.has(Slot(5000)));
        assert_eq!([(); 4].map(|()| used.allocate()), [63, 64, 700, 1000].map(Slot));
    }

    #[test]
    fn sets_of_different_lengths_merge() {
        let (mut short, long) = (LinkSet::from_iter([Slot(1)]), LinkSet::from_iter([Slot(200)]));
        assert!(!long.has_other_than(Slot(200)) && long.has_other_than(Slot(1)));
        short.merge(&long);
        assert!(short.has(Slot(1)) && short.has(Slot(200)) && short.has_other_than(Slot(200)));
        [1, 200].into_iter().for_each(|index| short.remove(Slot(index)));
        assert!(short.is_empty());
    }
}
