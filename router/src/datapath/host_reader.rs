//! Rereads the host's addresses and MTU on a blocking thread, one read at a time, so that a slow kernel or disk does not
//! delay heartbeats.

use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::kernel::underlay::Underlay;

/// Time between reads without a notification. Only the host's resolvers change without one.
const UNDERLAY_INTERVAL: Duration = Duration::from_secs(30);

/// Rate limit for reads after notifications, which come in bursts as pods start and stop.
const UNDERLAY_PAUSE: Duration = Duration::from_millis(500);

type Outcome = meshwork_sys::Result<Underlay>;

type Read = Box<dyn FnMut() -> Outcome + Send>;

/// A completed read.
pub(crate) struct Reading {
    read: Read,
    outcome: Outcome,
}

/// When to read, and whether a read is under way.
pub(crate) struct HostReader {
    /// `None` during a read.
    read: Option<Read>,
    begun: Instant,
    next: Instant,
    done: mpsc::Sender<Reading>,
}

impl HostReader {
    pub(crate) fn new(now: Instant, read: impl FnMut() -> Outcome + Send + 'static) -> (Self, mpsc::Receiver<Reading>) {
        let (done, readings) = mpsc::channel(1);
        (Self { read: Some(Box::new(read)), begun: now, next: now + UNDERLAY_INTERVAL, done }, readings)
    }

    /// `None` during a read, whose result wakes the event loop.
    pub(crate) fn timeout(&self) -> Option<Instant> {
        self.read.is_some().then_some(self.next)
    }

    /// The host changed: schedules a read, even if one is running.
    pub(crate) fn due(&mut self, now: Instant) {
        let soon = (self.begun + UNDERLAY_PAUSE).max(now);
        self.next = self.next.min(soon);
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        let Some(mut read) = self.read.take_if(|_| now >= self.next) else { return };
        self.begun = now;
        self.next = now + UNDERLAY_INTERVAL;
        let done = self.done.clone();
        spawn_blocking(move || {
            let outcome = read();
            // Fails only at shutdown.
            let _ = done.blocking_send(Reading { read, outcome });
        });
    }

    pub(crate) fn end(&mut self, reading: Reading) -> Outcome {
        self.read = Some(reading.read);
        reading.outcome
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    fn found(mtu: u32) -> Underlay {
        Underlay { addresses: Vec::new(), mtu, misnamed: Vec::new(), overlaps: Vec::new() }
    }

    /// A read that blocks until the test supplies its result.
    fn slow(answers: Receiver<u32>) -> impl FnMut() -> Outcome + Send {
        move || Ok(found(answers.recv().expect("the test tells an answer")))
    }

    #[tokio::test]
    async fn slow_kernel_reads_are_serialized_and_do_not_block() {
        let (answer, answers) = channel();
        let start = Instant::now();
        let (mut reader, mut readings) = HostReader::new(start, slow(answers));
        let later = start + UNDERLAY_INTERVAL;
        reader.handle_timeout(later);
        assert_eq!(reader.timeout(), None, "it is under way");

        reader.due(later);
        reader.handle_timeout(later + UNDERLAY_PAUSE);
        assert!(readings.try_recv().is_err(), "the caller did not block, and the second read waits");
        answer.send(1400).expect("it is asked");
        let reading = readings.recv().await.expect("it answers");
        assert_eq!(reader.end(reading).expect("it could"), found(1400));
        assert_eq!(reader.timeout(), Some(later + UNDERLAY_PAUSE), "what changed meanwhile is read now");

        reader.handle_timeout(later + UNDERLAY_PAUSE);
        answer.send(1300).expect("it is asked");
        let reading = readings.recv().await.expect("it answers");
        assert_eq!(reader.end(reading).expect("it could"), found(1300));
        assert_eq!(reader.timeout(), Some(later + UNDERLAY_PAUSE + UNDERLAY_INTERVAL));
    }

    #[tokio::test]
    async fn changes_in_a_burst_are_one_read() {
        let start = Instant::now();
        let (mut reader, _readings) = HostReader::new(start, || Ok(found(1500)));
        let burst = start + UNDERLAY_PAUSE / 2;
        reader.due(burst);
        reader.due(burst);
        assert_eq!(reader.timeout(), Some(start + UNDERLAY_PAUSE));
        reader.handle_timeout(burst);
        assert_eq!(reader.timeout(), Some(start + UNDERLAY_PAUSE), "not before it is due");
    }
}
