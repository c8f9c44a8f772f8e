//! A bounded feed with any number of watchers.
//!
//! [`history`] is the only buffer, so a slow [`Watcher`] costs no memory. It and the [`Feed`] live on the main thread,
//! so their lock is never contended.

pub mod history;
pub mod transfers;

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::watch;

pub use crate::compat::event_names::*;
use history::{History, Since};

/// Maximum entries per read.
const MAX_BATCH: usize = 64;

/// The writer's end. Watchers end when it is dropped.
#[derive(Debug)]
pub struct Feed<T> {
    history: Arc<Mutex<History<T>>>,
    changed: watch::Sender<()>,
}

/// A reader and its position.
#[derive(Debug)]
pub struct Watcher<T> {
    history: Arc<Mutex<History<T>>>,
    changed: watch::Receiver<()>,
    place: u64,
}

impl<T: Clone> Feed<T> {
    /// Creates a feed with the given capacity.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self::going_on(History::new(limit))
    }

    /// Continues an existing history.
    #[must_use]
    pub fn going_on(history: History<T>) -> Self {
        Self { history: Arc::new(Mutex::new(history)), changed: watch::Sender::new(()) }
    }

    /// Adds an entry; `make` gets its number.
    pub fn push(&self, make: impl FnOnce(u64) -> T) {
        self.history.lock().unwrap_or_else(PoisonError::into_inner).push(make);
        self.changed.send_replace(());
    }

    /// The retained entries, oldest first.
    #[must_use]
    pub fn kept(&self) -> Vec<T> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner).kept().cloned().collect()
    }

    /// Watches retained and new entries.
    #[must_use]
    pub fn watch_kept(&self) -> Watcher<T> {
        self.watch(History::first)
    }

    /// Watches new entries.
    #[must_use]
    pub fn watch_new(&self) -> Watcher<T> {
        self.watch(History::next)
    }

    fn watch(&self, place: fn(&History<T>) -> u64) -> Watcher<T> {
        let place = place(&self.history.lock().unwrap_or_else(PoisonError::into_inner));
        Watcher { history: Arc::clone(&self.history), changed: self.changed.subscribe(), place }
    }
}

impl<T> Watcher<T> {
    /// Number of the entry that comes next.
    #[must_use]
    pub fn place(&self) -> u64 {
        self.place
    }
}

impl<T: Clone> Watcher<T> {
    /// Waits for the next entries. Returns `None` when the feed has ended.
    pub async fn next(&mut self) -> Option<Since<T>> {
        loop {
            // Before the read, so that no wakeup is lost.
            self.changed.mark_unchanged();
            let since = self.history.lock().unwrap_or_else(PoisonError::into_inner).since(self.place, MAX_BATCH);
            let taken = match &since {
                Since::Entries(entries) => entries.len() as u64,
                Since::Missed(missed) => *missed,
            };
            if taken > 0 {
                self.place += taken;
                return Some(since);
            }
            self.changed.changed().await.ok()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_watcher_sees_everything_in_order_and_then_the_end() {
        let feed = Feed::new(200);
        (0..100).for_each(|_| feed.push(|number| number));
        let (mut whole, mut new) = (feed.watch_kept(), feed.watch_new());
        feed.push(|number| number);
        let mut seen = Vec::new();
        while seen.len() < 101 {
            let Some(Since::Entries(entries)) = whole.next().await else { panic!("entries") };
            assert!(entries.len() <= MAX_BATCH);
            seen.extend(entries);
        }
        assert!(seen.iter().copied().eq(0..=100));
        assert_eq!(new.next().await, Some(Since::Entries(vec![100])));
        feed.push(|number| number);
        drop(feed);
        assert_eq!(new.next().await, Some(Since::Entries(vec![101])), "events from before the shutdown are delivered");
        assert_eq!(new.next().await, None);
    }

    #[tokio::test]
    async fn a_lagging_watcher_gets_the_missed_count() {
        let feed = Feed::new(4);
        let mut watcher = feed.watch_new();
        (0..10).for_each(|_| feed.push(|number| number));
        assert_eq!(watcher.next().await, Some(Since::Missed(6)));
        assert_eq!(watcher.next().await, Some(Since::Entries(vec![6, 7, 8, 9])));
    }

    #[tokio::test]
    async fn a_waiting_watcher_is_woken() {
        let feed = Feed::new(4);
        let mut watcher = feed.watch_new();
        let waiting = tokio::spawn(async move { watcher.next().await });
        tokio::task::yield_now().await;
        feed.push(|number| number);
        assert_eq!(waiting.await.expect("it ends"), Some(Since::Entries(vec![0])));
    }
}
