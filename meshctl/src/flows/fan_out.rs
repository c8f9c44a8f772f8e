//! Polls many nodes with a bounded number of concurrent requests.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

const MAX_CONCURRENT_REQUESTS: usize = 16;

/// Makes one request. Returns its result, and the pause before the next one unless the poller is done.
type Step<P, T> = fn(&mut P) -> (T, Option<Duration>);

/// Idle pollers, and when each is due.
type Queue<P> = Mutex<Vec<(Instant, P)>>;

/// Yields results until all pollers are done or the deadline passes. Dropping it stops the threads after their requests.
pub(super) struct Results<T> {
    received: Receiver<T>,
    deadline: Option<Instant>,
}

pub(super) fn start<P: Send + 'static, T: Send + 'static>(
    pollers: Vec<P>,
    deadline: Option<Instant>,
    step: Step<P, T>,
) -> io::Result<Results<T>> {
    let threads = pollers.len().min(MAX_CONCURRENT_REQUESTS);
    let queue = Arc::new(Mutex::new(pollers.into_iter().map(|poller| (Instant::now(), poller)).collect()));
    let (sender, received) = sync_channel(0);
    for _ in 0..threads {
        let (queue, sender) = (Arc::clone(&queue), sender.clone());
        thread::Builder::new().spawn(move || work(&queue, step, &sender))?;
    }
    Ok(Results { received, deadline })
}

/// Ends when the queue is empty, because each remaining poller then has a thread of its own.
fn work<P, T>(queue: &Queue<P>, step: Step<P, T>, results: &SyncSender<T>) {
    let lock = || queue.lock().unwrap_or_else(PoisonError::into_inner);
    let earliest = || {
        let mut idle = lock();
        let index = (0..idle.len()).min_by_key(|index| idle[*index].0)?;
        Some(idle.swap_remove(index))
    };
    while let Some((due, mut poller)) = earliest() {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let (result, pause) = step(&mut poller);
        if results.send(result).is_err() {
            return;
        }
        lock().extend(pause.map(|pause| (Instant::now() + pause, poller)));
    }
}

impl<T> Iterator for Results<T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        match self.deadline {
            Some(deadline) => self.received.recv_timeout(deadline.checked_duration_since(Instant::now())?).ok(),
            None => self.received.recv().ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn a_thousand_pollers_finish_on_a_few_threads() {
        let step = |left: &mut u8| {
            *left -= 1;
            (thread::current().id(), (*left > 0).then_some(Duration::ZERO))
        };
        let threads: Vec<_> = start(vec![3; 1000], None, step).unwrap().collect();
        assert_eq!(threads.len(), 3000);
        assert!(HashSet::<_>::from_iter(threads).len() <= MAX_CONCURRENT_REQUESTS);
    }
}
