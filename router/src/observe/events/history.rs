//! A ring buffer with consecutive sequence numbers.

use std::collections::VecDeque;

/// A bounded history in which each new entry evicts the oldest.
#[derive(Debug)]
pub struct History<T> {
    kept: VecDeque<T>,
    limit: usize,
    /// Number of the next entry.
    next: u64,
}

/// The result of reading from a position.
#[derive(Debug, PartialEq, Eq)]
pub enum Since<T> {
    /// The entries from that position, if any.
    Entries(Vec<T>),
    /// This many entries were already evicted.
    Missed(u64),
}

impl<T> History<T> {
    /// Creates a history with the given capacity.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { kept: VecDeque::new(), limit, next: 0 }
    }

    /// Continues another history from its entries and its next sequence number.
    #[must_use]
    pub fn after(limit: usize, kept: Vec<T>, next: u64) -> Self {
        let forgotten = kept.len().saturating_sub(limit);
        let kept: VecDeque<T> = kept.into_iter().skip(forgotten).collect();
        Self { limit, next: next.max(kept.len() as u64), kept }
    }

    /// Adds an entry; `make` gets its number.
    pub fn push(&mut self, make: impl FnOnce(u64) -> T) {
        if self.kept.len() >= self.limit {
            self.kept.pop_front();
        }
        self.kept.push_back(make(self.next));
        self.next += 1;
    }

    /// The retained entries, oldest first.
    pub fn kept(&self) -> impl Iterator<Item = &T> {
        self.kept.iter()
    }

    /// Number of the oldest entry that is kept.
    #[must_use]
    pub fn first(&self) -> u64 {
        self.next - self.kept.len() as u64
    }

    /// Number that the next entry gets.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.next
    }
}

impl<T: Clone> History<T> {
    /// Reads a bounded batch, starting at a sequence number.
    #[must_use]
    pub fn since(&self, place: u64, limit: usize) -> Since<T> {
        match place.checked_sub(self.first()) {
            Some(known) => {
                let known = usize::try_from(known).unwrap_or(usize::MAX);
                Since::Entries(self.kept.iter().skip(known).take(limit).cloned().collect())
            }
            None => Since::Missed(self.first() - place),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(entries: u64, limit: usize) -> History<u64> {
        let mut history = History::new(limit);
        (0..entries).for_each(|_| history.push(|number| number * 10));
        history
    }

    #[test]
    fn eviction_preserves_sequence_numbers() {
        let history = of(7, 3);
        assert!(history.kept().eq(&[40, 50, 60]));
        assert_eq!((history.first(), history.next()), (4, 7));
    }

    #[test]
    fn a_history_resumes_from_its_predecessor() {
        let former = of(7, 3);
        let mut history = History::after(3, former.kept().copied().collect(), former.next());
        history.push(|number| number * 10);
        assert!(history.kept().eq(&[50, 60, 70]));
        assert_eq!((history.first(), history.next()), (5, 8));
        assert_eq!(History::after(2, vec![1, 2, 3], 0).first(), 0, "an inconsistent number is corrected");
    }

    #[test]
    fn entries_after_a_cursor_are_paged() {
        let history = of(7, 5);
        assert_eq!(history.since(2, 2), Since::Entries(vec![20, 30]));
        assert_eq!(history.since(4, 9), Since::Entries(vec![40, 50, 60]));
        assert_eq!(history.since(7, 9), Since::Entries(vec![]));
        assert_eq!(history.since(9, 9), Since::Entries(vec![]), "a place that is still to come");
    }

    #[test]
    fn an_expired_cursor_reports_missed_entries() {
        assert_eq!(of(7, 3).since(1, 9), Since::Missed(3));
        assert_eq!(of(0, 3).since(0, 9), Since::Entries(vec![]));
    }
}
