//! Renews the report's modification time while the driver works, so that `meshd` notices one that has stopped or hangs.

use std::fs::File;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use meshwork_api::docker::HEARTBEAT_INTERVAL;

use crate::driver::lock;

/// Longer than the timeouts of one reconciliation step.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Default)]
pub(crate) struct Heartbeat {
    /// When reconciliation last finished a step.
    progress: Mutex<Option<Instant>>,
}

impl Heartbeat {
    pub(crate) fn note_progress(&self) {
        *lock(&self.progress) = Some(Instant::now());
    }

    /// Runs on the thread that serves Docker and DNS, and therefore stops with it.
    pub(crate) async fn run(&self, report: &Path) {
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            if self.is_working(Instant::now()) {
                // There is no report without networks. meshd reports the effect of any other failure.
                let _ = File::open(report).and_then(|file| file.set_modified(SystemTime::now()));
            }
        }
    }

    fn is_working(&self, now: Instant) -> bool {
        lock(&self.progress).is_some_and(|at| now < at + STALL_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_reconciliation_stops_the_heartbeat() {
        let heartbeat = Heartbeat::default();
        assert!(!heartbeat.is_working(Instant::now()));
        heartbeat.note_progress();
        assert!(heartbeat.is_working(Instant::now()));
        assert!(!heartbeat.is_working(Instant::now() + STALL_TIMEOUT));
    }
}
