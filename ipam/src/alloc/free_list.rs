//! The free list of one address family, with addresses represented as numbers.
//!
//! Fresh addresses are allocated first, upwards from the node's own address, which keeps large blocks intact. Recently
//! freed ones follow in FIFO order, so that stale traffic does not reach a new pod. Reclaimed blocks come last and are
//! used from the top, because a removed peer that runs again leases from the bottom.

use std::collections::BTreeMap;

use crate::ring::interval::IntervalSet;

/// Limit on the reuse queue. At one pod per second it delays reuse by over an hour, in less than 200 KB.
const MAX_QUEUED: usize = 4096;

/// The previous use of a free address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Usage {
    /// No known use.
    Fresh,
    /// Recently freed.
    Freed,
    /// A removed peer may still use it.
    Reclaimed,
}

impl Usage {
    /// In order of preference.
    pub(crate) const ALL: [Self; 3] = [Self::Fresh, Self::Freed, Self::Reclaimed];
}

/// A subset of the addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Those outside pools.
    Common,
    /// An inclusive span, regardless of pools.
    Between(u32, u32),
}

impl Scope {
    pub(crate) const ALL: Self = Self::Between(0, u32::MAX);
}

/// Free addresses, with one section per pool and one for the rest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FreeList {
    common: Section,
    pools: Vec<((u32, u32), Section)>,
    /// Numbers that count as reclaimed whenever they are free and not queued.
    from_removed: IntervalSet,
    /// Fresh numbers outside pools and below this one are used after those above it.
    start: u32,
}

/// Free addresses with a common allocation order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Section {
    fresh: IntervalSet,
    reclaimed: IntervalSet,
    queue: BTreeMap<u64, u32>,
    positions: BTreeMap<u32, u64>,
}

impl FreeList {
    /// A list in which all of `spans` is free. The spans in `pools` must be disjoint.
    pub(crate) fn new(
        spans: impl IntoIterator<Item = (u32, u32)>,
        from_removed: IntervalSet,
        pools: impl IntoIterator<Item = (u32, u32)>,
    ) -> Self {
        let mut common = Section::default();
        spans.into_iter().for_each(|(first, last)| common.fresh.insert(first, last));
        from_removed.spans().for_each(|(first, last)| common.fresh.move_span(first, last, &mut common.reclaimed));
        let mut section = |(first, last): (u32, u32)| {
            let mut section = Section::default();
            common.fresh.move_span(first, last, &mut section.fresh);
            common.reclaimed.move_span(first, last, &mut section.reclaimed);
            ((first, last), section)
        };
        let pools = pools.into_iter().map(&mut section).collect();
        Self { common, pools, from_removed, start: 0 }
    }

    pub(crate) fn start_at(&mut self, number: u32) {
        self.start = number;
    }

    /// The number of free addresses outside pools.
    pub(crate) fn free(&self) -> u64 {
        self.common.free()
    }

    /// The number of free addresses including pools.
    pub(crate) fn free_total(&self) -> u64 {
        self.sections().map(Section::free).sum()
    }

    /// Whether this number is free.
    pub(crate) fn is_free(&self, number: u32) -> bool {
        let section = self.section(number);
        section.fresh.contains(number) || section.reclaimed.contains(number) || section.positions.contains_key(&number)
    }

    /// The next number to allocate, from the pool with this span or from the common section.
    pub(crate) fn next(&self, pool: Option<(u32, u32)>) -> Option<u32> {
        match pool {
            None => {
                let above = self.common.fresh.overlapping(self.start, u32::MAX).next();
                above.map(|(first, _)| first.max(self.start)).or_else(|| self.common.next(&self.from_removed))
            }
            Some(span) => self.pools.iter().find(|(of, _)| *of == span)?.1.next(&self.from_removed),
        }
    }

    /// A number's position in the reuse queue.
    pub(crate) fn position(&self, number: u32) -> Option<u64> {
        self.section(number).positions.get(&number).copied()
    }

    /// The queue positions to evict to make room for `adding`.
    pub(crate) fn evictions(&self, adding: &[u32]) -> Vec<u64> {
        let excess = |section: &Section| {
            let coming = adding.iter().filter(|number| std::ptr::eq(self.section(**number), section)).count();
            if coming > 0 { (section.queue.len() + coming).saturating_sub(MAX_QUEUED) } else { 0 }
        };
        self.sections().flat_map(|section| section.queue.keys().take(excess(section)).copied()).collect()
    }

    /// The free numbers in a scope with at most the given usage.
    pub(crate) fn matching(&self, scope: Scope, max_usage: Usage) -> IntervalSet {
        let mut free = IntervalSet::default();
        match scope {
            Scope::Common => self.common.add_to(&mut free, max_usage),
            Scope::Between(first, last) => {
                self.sections().for_each(|section| section.add_to(&mut free, max_usage));
                let mut within = IntervalSet::default();
                free.move_span(first, last, &mut within);
                free = within;
            }
        }
        free
    }

    /// Whether a number, free or not, is in the scope.
    pub(crate) fn is_in(&self, scope: Scope, number: u32) -> bool {
        match scope {
            Scope::Common => std::ptr::eq(self.section(number), &self.common),
            Scope::Between(first, last) => (first..=last).contains(&number),
        }
    }

    /// The queued numbers with their positions.
    pub(crate) fn queued(&self) -> impl Iterator<Item = (u64, u32)> + '_ {
        self.sections().flat_map(|section| section.queue.iter().map(|(sequence, number)| (*sequence, *number)))
    }

    /// Marks a number as used.
    pub(crate) fn take(&mut self, number: u32) {
        let section = self.section_mut(number);
        section.fresh.remove(number, number);
        section.reclaimed.remove(number, number);
        if let Some(sequence) = section.positions.remove(&number) {
            section.queue.remove(&sequence);
        }
    }

    /// Frees a number into the reuse queue.
    pub(crate) fn enqueue(&mut self, sequence: u64, number: u32) {
        self.take(number);
        let section = self.section_mut(number);
        section.queue.insert(sequence, number);
        section.positions.insert(number, sequence);
    }

    /// Moves a queued number back to the fresh or reclaimed set.
    pub(crate) fn dequeue(&mut self, sequence: u64) {
        let sections = std::iter::once(&mut self.common).chain(self.pools.iter_mut().map(|(_, section)| section));
        for section in sections {
            let Some(number) = section.queue.remove(&sequence) else { continue };
            section.positions.remove(&number);
            let reclaimed = self.from_removed.contains(number);
            let kind = if reclaimed { &mut section.reclaimed } else { &mut section.fresh };
            return kind.insert(number, number);
        }
    }

    fn sections(&self) -> impl Iterator<Item = &Section> {
        std::iter::once(&self.common).chain(self.pools.iter().map(|(_, section)| section))
    }

    fn section(&self, number: u32) -> &Section {
        let pools = self.pools.iter().find(|((first, last), _)| (*first..=*last).contains(&number));
        pools.map_or(&self.common, |(_, section)| section)
    }

    fn section_mut(&mut self, number: u32) -> &mut Section {
        let pools = self.pools.iter_mut().find(|((first, last), _)| (*first..=*last).contains(&number));
        pools.map_or(&mut self.common, |(_, section)| section)
    }
}

impl Section {
    fn free(&self) -> u64 {
        self.fresh.len() + self.reclaimed.len() + self.queue.len() as u64
    }

    fn next(&self, from_removed: &IntervalSet) -> Option<u32> {
        let freed = || self.queue.values().copied();
        let own = self.fresh.first().or_else(|| freed().find(|number| !from_removed.contains(*number)));
        own.or_else(|| self.reclaimed.spans().last().map(|(_, last)| last)).or_else(|| freed().next())
    }

    fn add_to(&self, free: &mut IntervalSet, max_usage: Usage) {
        self.fresh.spans().for_each(|(first, last)| free.insert(first, last));
        if max_usage >= Usage::Reclaimed {
            self.reclaimed.spans().for_each(|(first, last)| free.insert(first, last));
        }
        if max_usage >= Usage::Freed {
            self.queue.values().for_each(|number| free.insert(*number, *number));
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn fresh_numbers_come_lowest_first_then_freed_ones_in_their_order() {
        let mut list = FreeList::new([(5, 6)], IntervalSet::default(), []);
        for (sequence, number) in [(1, 9), (2, 3)] {
            list.enqueue(sequence, number);
        }
        let mut taken = Vec::new();
        while let Some(number) = list.next(None) {
            assert!(list.is_free(number));
            list.take(number);
            assert!(!list.is_free(number));
            taken.push(number);
        }
        assert_eq!(taken, [5, 6, 9, 3]);
    }

    #[test]
    fn reclaimed_numbers_come_last_and_highest_first() {
        let mut from_removed = IntervalSet::default();
        from_removed.insert(1, 3);
        let mut list = FreeList::new([(2, 5)], from_removed, []);
        list.enqueue(1, 5);
        assert_eq!(
            [Usage::Fresh, Usage::Reclaimed, Usage::Freed]
                .map(|max_usage| list.matching(Scope::Common, max_usage).len()),
            [1, 4, 2]
        );
        list.take(2);
        list.enqueue(2, 2);
        list.dequeue(2);
        let taken = std::iter::from_fn(|| list.next(None).inspect(|number| list.take(*number)));
        assert_eq!(taken.collect::<Vec<_>>(), [4, 5, 3, 2]);
    }

    #[test]
    fn pools_are_allocated_only_on_request() {
        let mut list = FreeList::new([(1, 10)], IntervalSet::default(), [(1, 4), (20, 30)]);
        assert_eq!((list.free(), list.free_total()), (6, 10));
        assert_eq!([None, Some((1, 4)), Some((20, 30))].map(|pools| list.next(pools)), [Some(5), Some(1), None]);
        list.enqueue(7, 2);
        assert_eq!((list.is_free(2), list.position(2)), (true, Some(7)));
        let within = |max_usage| list.matching(Scope::Between(2, 6), max_usage).spans().collect::<Vec<_>>();
        assert_eq!((within(Usage::Fresh), within(Usage::Freed)), (vec![(3, 6)], vec![(2, 6)]));
        assert_eq!(list.matching(Scope::Common, Usage::Freed).spans().collect::<Vec<_>>(), [(5, 10)]);
        list.dequeue(7);
        (1..=4).for_each(|number| list.take(number));
        assert_eq!([None, Some((1, 4))].map(|pools| list.next(pools)), [Some(5), None]);
    }

    #[test]
    fn a_number_that_is_freed_twice_counts_once() {
        let mut list = FreeList::new([(1, 10)], IntervalSet::default(), []);
        list.enqueue(1, 4);
        list.enqueue(2, 4);
        assert_eq!(list.free(), 10);
        assert_eq!(list.position(4), Some(2));
        list.dequeue(2);
        assert_eq!((list.free(), list.position(4)), (10, None));
    }

    #[test]
    fn the_queue_is_bounded_by_its_oldest_becoming_fresh() {
        let mut list = FreeList::default();
        for number in 0..MAX_QUEUED as u32 {
            assert!(list.evictions(&[9999]).is_empty());
            list.enqueue(u64::from(number), number);
        }
        assert_eq!(list.evictions(&[9998, 9999]), [0, 1]);
        list.dequeue(0);
        assert_eq!((list.evictions(&[9999]), list.next(None)), (vec![], Some(0)));
    }
}
