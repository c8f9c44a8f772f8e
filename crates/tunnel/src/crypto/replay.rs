//! The anti-replay window (RFC 6479).

/// Window size. 8,192 full packets are 9 ms at 10 Gbit/s, well above the reordering on one path.
const WINDOW: u64 = 8192;
/// Ring size: a power of two for cheap indexing, and twice the window so that the head never overlaps the tail.
const WORDS: usize = 2 * WINDOW as usize / 64;

/// The replay window of one lane.
#[derive(Debug, Clone)]
pub(crate) struct ReplayWindow {
    /// The highest accepted counter, plus one.
    next: u64,
    seen: [u64; WORDS],
    /// Packets accepted by this process.
    received: u64,
}

impl ReplayWindow {
    pub(crate) const fn new() -> Self {
        Self { next: 0, seen: [0; WORDS], received: 0 }
    }

    /// Exports the window for [`Self::from_words`].
    pub(crate) fn words(&self) -> (u64, &[u64]) {
        (self.next, &self.seen)
    }

    /// Restores the result of [`Self::words`]. Returns `None` if the size differs.
    pub(crate) fn from_words(next: u64, seen: &[u64]) -> Option<Self> {
        Some(Self { next, seen: seen.try_into().ok()?, received: 0 })
    }

    /// Adds the counters of `other`. The result rejects every counter that either window rejected.
    pub(crate) fn merge(&mut self, other: &Self) {
        let next = self.next.max(other.next);
        let mut seen = [0; WORDS];
        for window in [&*self, other] {
            for number in next.saturating_sub(WINDOW) / 64..window.next.div_ceil(64) {
                seen[number as usize % WORDS] |= window.seen[number as usize % WORDS];
            }
        }
        (self.next, self.seen) = (next, seen);
    }

    /// The number of accepted packets, and the highest counter plus one.
    pub(crate) const fn progress(&self) -> (u64, u64) {
        (self.received, self.next)
    }

    /// Whether `counter` is new and within the window. Check this before decrypting.
    pub(crate) fn is_fresh(&self, counter: u64) -> bool {
        counter >= self.next || (self.next - counter <= WINDOW && self.seen[word(counter)] & bit(counter) == 0)
    }

    /// Records an authenticated, fresh counter and returns whether it is the highest.
    pub(crate) fn accept(&mut self, counter: u64) -> bool {
        let newest = counter >= self.next;
        if newest {
            let (first, last) = (self.next.div_ceil(64), counter / 64);
            let skipped = (last + 1).saturating_sub(first).min(WORDS as u64);
            for number in (last + 1 - skipped)..=last {
                self.seen[number as usize % WORDS] = 0;
            }
            self.next = counter.saturating_add(1);
        }
        self.seen[word(counter)] |= bit(counter);
        self.received += 1;
        newest
    }
}

const fn word(counter: u64) -> usize {
    (counter / 64) as usize % WORDS
}

const fn bit(counter: u64) -> u64 {
    1 << (counter % 64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn merged_windows_equal_one_shared_window(steps in prop::collection::vec((0_usize..3, 1_u64..3000), 1..60)) {
            let (mut lanes, mut shared) = ([const { ReplayWindow::new() }; 3], ReplayWindow::new());
            let mut counter = 0;
            for (lane, distance) in steps {
                counter += distance;
                lanes[lane].accept(counter);
                shared.accept(counter);
            }
            let mut merged = ReplayWindow::new();
            lanes.iter().for_each(|lane| merged.merge(lane));
            let mut near = counter.saturating_sub(WINDOW + 100)..counter + 100;
            prop_assert_eq!(near.find(|counter| merged.is_fresh(*counter) != shared.is_fresh(*counter)), None);
        }

        #[test]
        fn matches_reference_model(
            steps in prop::collection::vec((0_u8..4, 0_u64..20_000), 1..400),
            start in prop_oneof![Just(0_u64), Just((1 << 28) - 30_000)],
        ) {
            let (mut window, mut seen, mut next) = (ReplayWindow::new(), BTreeSet::new(), 0_u64);
            for (kind, distance) in steps {
                let counter = match kind {
                    0 => start + distance,
                    1 => next + distance % 100,
                    2 => next.saturating_sub(distance),
                    _ => next.saturating_sub(8185 + distance % 16),
                };
                let fresh = !seen.contains(&counter) && (counter >= next || next - counter <= WINDOW);
                prop_assert_eq!(window.is_fresh(counter), fresh, "counter {} next {}", counter, next);
                if fresh {
                    prop_assert_eq!(window.accept(counter), counter >= next);
                    seen.insert(counter);
                    next = next.max(counter + 1);
                }
            }
        }
    }
}
