//! Watches several kinds and saves them to disk, so that a process can start during an API server outage.
//!
//! Mirrors can be merged. Each is then a consumer of the result, which watches, holds and writes every kind once.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use futures_util::future::select_all;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::object_map::ObjectMap;
use crate::store::{Consumer, Snapshot, Store, Subscription};
use crate::{DiskCache, Listener, Monitor, Watch};

/// How long to wait for a server that neither answers nor fails.
const RESTORE_DELAY: Duration = Duration::from_secs(5);

/// The interval between writes grows with the snapshot, to limit disk wear.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(10);
const SAVED_BYTES_PER_SECOND: usize = 100_000;

/// How much sooner urgent changes are saved.
const URGENT_SPEEDUP: u32 = 10;

/// How often a kind changes, which determines how soon a change is saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Churn {
    /// It is configuration, and is saved promptly.
    Low,
    /// It changes whenever a pod or node does.
    High,
}

/// A set of watches with a shared cache.
pub struct Mirror<'a> {
    watches: Vec<Watch>,
    own: Consumer<'a>,
    merged: Vec<Consumer<'a>>,
}

impl<'a> Mirror<'a> {
    /// Creates a mirror without kinds.
    #[must_use]
    pub fn new(monitor: &Monitor, cache: Option<DiskCache>) -> Self {
        Self { watches: Vec::new(), own: Consumer::new(monitor.clone(), cache), merged: Vec::new() }
    }

    /// Refuses a cache that lacks changes which the previous process applied. Use this if their effect has outlived it.
    pub fn forbid_rollback(&mut self) {
        self.own.forbid_rollback = true;
    }

    /// Adds a kind. Cached objects reach the listener like a list. Updates that change no selected field are left out.
    pub fn add(&mut self, watch: Watch, churn: Churn, listener: impl Listener<Value> + 'a) {
        let subscription = Subscription::new(watch.query.fields.clone(), churn, watch.may_skip(), listener);
        self.own.subscriptions.insert(self.watches.len(), subscription);
        self.watches.push(watch.monitored(&self.own.monitor));
    }

    /// Like [`Self::add`], for a kind that the caches of earlier releases lack. There it counts as empty.
    pub fn add_recent(&mut self, watch: Watch, churn: Churn, listener: impl Listener<Value> + 'a) {
        self.own.recent.push(watch.name.clone());
        self.add(watch, churn, listener);
    }

    /// Takes on the listeners of another mirror of the same cluster. They keep their fields, monitor and cache directory, and
    /// also get the updates of each other's fields. All listeners run in one task, so none may block.
    ///
    /// # Panics
    /// The mirrors select different objects of one kind.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        let mut indices = Vec::new();
        for watch in other.watches {
            let index = self.watches.iter().position(|known| known.name == watch.name);
            indices.push(index.unwrap_or(self.watches.len()));
            match index {
                Some(index) => self.watches[index].merge(&watch),
                None => self.watches.push(watch),
            }
        }
        for mut consumer in [other.own].into_iter().chain(other.merged) {
            consumer.subscriptions = consumer.subscriptions.into_iter().map(|(kind, it)| (indices[kind], it)).collect();
            self.merged.push(consumer);
        }
        self
    }

    /// Runs until a listener breaks.
    ///
    /// # Panics
    /// No kind has been added.
    pub async fn run(self) {
        let (count, names) = (self.watches.len(), self.watches.iter().map(|watch| watch.name.clone()));
        let store = Store::load(names, [self.own].into_iter().chain(self.merged).collect());
        let (store, changed) = (&RefCell::new(store), &Notify::new());
        let watches = self.watches.into_iter().enumerate().map(|(kind, mut watch)| {
            watch.has_cached_objects = store.borrow().has_cached_objects(kind);
            Box::pin(watch.feed(move |event| {
                changed.notify_one();
                store.borrow_mut().handle(kind, event)
            }))
        });
        let restore = async {
            sleep(RESTORE_DELAY).await;
            changed.notify_one();
            (0..count).try_for_each(|kind| store.borrow_mut().restore(kind))
        };
        tokio::select! {
            _ = select_all(watches) => {}
            ControlFlow::Break(()) = restore => {}
            () = save_changes(store, changed) => {}
        }
    }
}

/// Writes snapshots at a limited rate. Never returns.
async fn save_changes(store: &RefCell<Store<'_>>, changed: &Notify) {
    loop {
        let Some(snapshots) = store.borrow_mut().take_snapshot() else {
            changed.notified().await;
            continue;
        };
        let bytes: usize = snapshots.iter().flat_map(|it| it.kinds.values()).map(ObjectMap::json_bytes).sum();
        let saved = spawn_blocking(move || snapshots.iter().flat_map(Snapshot::save).collect()).await;
        store.borrow_mut().finish_save(saved.unwrap_or_default());
        let interval = MIN_SAVE_INTERVAL.max(Duration::from_secs((bytes / SAVED_BYTES_PER_SECOND) as u64));
        let saved_at = Instant::now();
        sleep(interval / URGENT_SPEEDUP).await;
        while let Some(remaining) = interval.checked_sub(saved_at.elapsed()).filter(|_| !store.borrow().is_urgent) {
            let _ = timeout(remaining, changed.notified()).await;
        }
    }
}
