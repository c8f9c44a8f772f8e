//! Counts the dropped packets that the rate-limited log omitted, by comparing it with the firewall's drop counter.

/// The comparison since the first poll.
#[derive(Debug, Default)]
pub(super) struct DropLosses {
    /// The counter at the previous poll.
    counter: Option<u64>,
    counted: u64,
    logged: u64,
    lost: u64,
}

impl DropLosses {
    /// Takes the counter, and the number of new log entries.
    pub(super) fn update(&mut self, counter: u64, logged: usize) {
        let Some(previous) = self.counter.replace(counter) else { return };
        self.logged += logged as u64;
        // The kernel batches log entries, so packets that were counted since the previous poll may still arrive.
        self.lost = self.lost.max(self.counted.saturating_sub(self.logged));
        // The counter restarts when the rules are reinstalled.
        self.counted += counter.checked_sub(previous).unwrap_or(counter);
    }

    pub(super) fn total(&self) -> u64 {
        self.lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_entries_are_no_loss_but_missing_ones_are() {
        let mut losses = DropLosses::default();
        for (counter, logged, lost) in [(500, 9, 0), (503, 1, 0), (503, 2, 0), (603, 50, 0), (7, 7, 43), (7, 0, 50)] {
            losses.update(counter, logged);
            assert_eq!(losses.total(), lost, "at {counter}");
        }
    }
}
