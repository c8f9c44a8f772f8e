//! Counts the dropped packets that the rate-limited log omitted, by comparing it with the firewall's drop counter.

/// With fewer recent entries than this, the log's rate limit was not reached.
const MIN_BUSY_ENTRIES: u64 = 20;

/// The log's burst and one second of its rate, in both directions.
const MAX_IN_TRANSIT: u64 = 2 * (50 + 20);

/// The comparison since the counter was first read.
#[derive(Debug, Default)]
pub(super) struct DropLosses {
    /// The counter at the previous poll.
    counter: Option<u64>,
    counted: u64,
    logged: u64,
    lost: u64,
    earlier: u64,
}

impl DropLosses {
    /// Takes the counter, if it could be read, and the number of new log entries.
    pub(super) fn update(&mut self, counter: Option<u64>, logged: usize) {
        self.logged += logged as u64;
        let Some(counter) = counter else { return };
        let Some(previous) = self.counter.replace(counter) else {
            let logged = std::mem::take(&mut self.logged);
            self.earlier = if logged < MIN_BUSY_ENTRIES { 0 } else { counter.saturating_sub(logged) };
            return;
        };
        // The counter restarts when the rules are reinstalled.
        let new = counter.checked_sub(previous).unwrap_or(counter);
        self.counted += new;
        // The kernel batches log entries, so some packets that were counted since the previous poll may still arrive.
        self.lost = self.lost.max(self.counted.saturating_sub(self.logged + new.min(MAX_IN_TRANSIT)));
    }

    pub(super) fn total(&self) -> u64 {
        self.lost
    }

    /// The drops before collection that it cannot show, or 0 if none of them can be recent. The counter does not tell their age.
    pub(super) fn earlier(&self) -> u64 {
        self.earlier
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The losses during and before collection, after these polls.
    fn after(polls: &[(Option<u64>, usize)]) -> (u64, u64) {
        let mut losses = DropLosses::default();
        polls.iter().for_each(|(counter, logged)| losses.update(*counter, *logged));
        (losses.total(), losses.earlier())
    }

    #[test]
    fn late_entries_are_no_loss_but_missing_ones_are() {
        let mut losses = DropLosses::default();
        for (counter, logged, lost) in [(500, 9, 0), (503, 1, 0), (503, 2, 0), (603, 50, 0), (7, 7, 43), (7, 0, 50)] {
            losses.update(Some(counter), logged);
            assert_eq!(losses.total(), lost, "at {counter}");
        }
    }

    #[test]
    fn a_flood_shows_in_the_first_listing_after_it() {
        assert_eq!(after(&[(Some(10_000), 50)]), (0, 9950));
        assert_eq!(after(&[(Some(2000), 1024)]), (0, 976), "the controller's buffer overflowed");
        assert_eq!(after(&[(Some(10_000), 3)]), (0, 0), "the others are old");
        assert_eq!(after(&[(Some(0), 0), (Some(10_000), 50)]), (9950 - MAX_IN_TRANSIT, 0));
    }

    #[test]
    fn an_unreadable_counter_is_no_loss() {
        assert_eq!(after(&[(Some(500), 0), (None, 2), (Some(502), 0), (Some(502), 0)]), (0, 0));
        assert_eq!(after(&[(None, 2), (Some(500), 0), (Some(510), 4), (Some(510), 0)]), (6, 0));
    }
}
