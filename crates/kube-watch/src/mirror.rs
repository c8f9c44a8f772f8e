//! Watches several kinds and saves them to disk, so that a process can start during an API server outage.
//!
//! The server is tried first. A kind is restored from the cache only if its list fails or is slow, and the first list then
//! removes what was deleted meanwhile. A snapshot is saved only when every kind is complete.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use futures_util::future::select_all;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::object_map::ObjectMap;
use crate::stream::Event;
use crate::{CacheError, DiskCache, Listener, Monitor, ObjectKey, Watch, WatchEvent};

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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Pending,
    Cache,
    Server,
}

struct Kind<'a> {
    name: String,
    churn: Churn,
    origin: Origin,
    objects: ObjectMap,
    listener: Box<dyn Listener<Value> + 'a>,
}

/// A set of watches with a shared cache.
pub struct Mirror<'a> {
    watches: Vec<Watch>,
    store: Store<'a>,
}

impl<'a> Mirror<'a> {
    /// Creates a mirror without kinds.
    #[must_use]
    pub fn new(monitor: &Monitor, cache: Option<DiskCache>) -> Self {
        Self { watches: Vec::new(), store: Store { monitor: monitor.clone(), cache, ..Store::default() } }
    }

    /// Refuses a cache that lacks changes which the previous process applied. Use this if their effect has outlived it.
    pub fn forbid_rollback(&mut self) {
        self.store.forbid_rollback = true;
    }

    /// Adds a kind. Cached objects reach the listener like a list. Updates that change no selected field are left out.
    pub fn add(&mut self, watch: Watch, churn: Churn, listener: impl Listener<Value> + 'a) {
        self.store.add(&watch.name, churn, listener);
        self.watches.push(watch.monitored(&self.store.monitor));
    }

    /// Like [`Self::add`], for a kind that the caches of earlier releases lack. There it counts as empty.
    pub fn add_recent(&mut self, watch: Watch, churn: Churn, listener: impl Listener<Value> + 'a) {
        self.store.recent.push(watch.name.clone());
        self.add(watch, churn, listener);
    }

    /// Runs until a listener breaks.
    ///
    /// # Panics
    /// No kind has been added.
    pub async fn run(mut self) {
        self.store.load();
        for watch in &mut self.watches {
            watch.has_cached_objects = self.store.loaded.get(&watch.name).is_some_and(|objects| !objects.is_empty());
        }
        let (store, changed) = (&RefCell::new(self.store), &Notify::new());
        let watches = self.watches.into_iter().enumerate().map(|(index, watch)| {
            Box::pin(watch.feed(move |event| {
                changed.notify_one();
                store.borrow_mut().handle(index, event)
            }))
        });
        let restore = async {
            sleep(RESTORE_DELAY).await;
            changed.notify_one();
            let mut store = store.borrow_mut();
            (0..store.kinds.len()).try_for_each(|index| store.restore(index))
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
    let Some(cache) = store.borrow().cache.clone() else { return std::future::pending().await };
    loop {
        let Some(snapshot) = store.borrow_mut().take_snapshot() else {
            changed.notified().await;
            continue;
        };
        let bytes: usize = snapshot.values().map(ObjectMap::json_bytes).sum();
        let cache = cache.clone();
        let saved = spawn_blocking(move || cache.save(&snapshot)).await;
        store.borrow_mut().finish_save(saved.unwrap_or_else(|error| Err(CacheError::Io(error.into()))));
        let interval = MIN_SAVE_INTERVAL.max(Duration::from_secs((bytes / SAVED_BYTES_PER_SECOND) as u64));
        let saved_at = Instant::now();
        sleep(interval / URGENT_SPEEDUP).await;
        while let Some(remaining) = interval.checked_sub(saved_at.elapsed()).filter(|_| !store.borrow().is_urgent) {
            let _ = timeout(remaining, changed.notified()).await;
        }
    }
}

type Snapshot = BTreeMap<String, ObjectMap>;

/// The objects of all kinds, and how they relate to the cache.
#[derive(Default)]
struct Store<'a> {
    kinds: Vec<Kind<'a>>,
    monitor: Monitor,
    cache: Option<DiskCache>,
    forbid_rollback: bool,
    /// The kinds that a cache may lack.
    recent: Vec<String>,
    /// Cached objects of the kinds that are still pending.
    loaded: BTreeMap<String, Vec<Box<RawValue>>>,
    has_unsaved: bool,
    is_urgent: bool,
    is_marked_outdated: bool,
}

impl<'a> Store<'a> {
    fn add(&mut self, name: &str, churn: Churn, listener: impl Listener<Value> + 'a) {
        let (name, listener) = (name.to_owned(), Box::new(listener));
        self.kinds.push(Kind { name, churn, origin: Origin::Pending, objects: ObjectMap::new(), listener });
    }

    fn load(&mut self) {
        let Some(cache) = &self.cache else { return };
        let completed = |kinds: BTreeMap<_, _>| {
            BTreeMap::from_iter(self.recent.iter().map(|name| (name.clone(), Vec::new())).chain(kinds))
        };
        let error = match cache.load().map(|kinds| kinds.map(completed)) {
            Ok(None) => return,
            Ok(Some(_)) if self.forbid_rollback && cache.is_outdated() => CacheError::Outdated,
            Ok(Some(kinds)) if self.kinds.iter().all(|kind| kinds.contains_key(&kind.name)) => {
                cache.set_outdated(false);
                self.loaded = kinds;
                return;
            }
            Ok(Some(_)) => CacheError::Incompatible,
            Err(error) => error,
        };
        self.monitor.set_cache_fault(Some(format!(
            "cannot use the cache {}: {error}; it is rebuilt as soon as the API server is reachable",
            cache.path().display()
        )));
    }

    fn handle(&mut self, index: usize, event: Event) -> ControlFlow<()> {
        let kind = &mut self.kinds[index];
        match event {
            Event::Put(key, object) => {
                if kind.objects.insert(key, to_raw_value(&object).expect("a JSON value is serializable")) {
                    self.deliver_change(index, WatchEvent::Put(object))?;
                }
            }
            Event::Gone(key) => {
                kind.objects.remove(&key);
                self.deliver_change(index, WatchEvent::Gone(key))?;
            }
            Event::Listed(keys) => {
                let gone: Vec<ObjectKey> =
                    kind.objects.iter().map(|(key, _)| key).filter(|key| !keys.contains(key)).collect();
                self.has_unsaved |= kind.origin == Origin::Pending;
                gone.into_iter().try_for_each(|key| self.handle(index, Event::Gone(key)))?;
                self.complete(index, Origin::Server)?;
            }
            Event::Failed => {
                // An outage may be starting, so deferred changes are saved now.
                self.is_urgent |= kind.churn == Churn::High;
                self.restore(index)?;
            }
            Event::Skipped => {
                self.restore(index)?;
                if self.kinds[index].origin == Origin::Pending {
                    self.complete(index, Origin::Server)?;
                }
            }
            Event::Established => {}
        }
        ControlFlow::Continue(())
    }

    fn deliver_change(&mut self, index: usize, event: WatchEvent<Value>) -> ControlFlow<()> {
        self.has_unsaved = true;
        self.is_urgent |= self.kinds[index].churn == Churn::Low;
        self.deliver(index, event)
    }

    /// Marks the cache as outdated before the listener can act on anything newer.
    fn deliver(&mut self, index: usize, event: WatchEvent<Value>) -> ControlFlow<()> {
        if self.needs_save() && !std::mem::replace(&mut self.is_marked_outdated, true) {
            self.cache.iter().for_each(|cache| cache.set_outdated(true));
        }
        (self.kinds[index].listener)(event)
    }

    /// Completes a pending kind from the cache. Objects from a partial list are newer and are kept.
    fn restore(&mut self, index: usize) -> ControlFlow<()> {
        let kind = &mut self.kinds[index];
        let Some(cached) = self.loaded.remove(&kind.name) else { return ControlFlow::Continue(()) };
        tracing::info!(
            kind = kind.name,
            objects = cached.len(),
            "using cached objects until the API server lists them"
        );
        for json in cached {
            // The kind stays pending rather than being used in part.
            let Ok(object) = serde_json::from_str(json.get()) else { return ControlFlow::Continue(()) };
            let key = ObjectKey::of_json(&object);
            if !kind.objects.contains(&key) {
                kind.objects.insert(key, json);
                (kind.listener)(WatchEvent::Put(object))?;
            }
        }
        self.complete(index, Origin::Cache)
    }

    fn complete(&mut self, index: usize, origin: Origin) -> ControlFlow<()> {
        self.kinds[index].origin = origin;
        self.loaded.remove(&self.kinds[index].name);
        self.monitor.set_uses_cache(self.kinds.iter().any(|kind| kind.origin == Origin::Cache));
        self.deliver(index, WatchEvent::Listed)
    }

    fn needs_save(&self) -> bool {
        self.has_unsaved && self.kinds.iter().all(|kind| kind.origin != Origin::Pending)
    }

    fn take_snapshot(&mut self) -> Option<Snapshot> {
        self.needs_save().then(|| {
            (self.has_unsaved, self.is_urgent) = (false, false);
            self.kinds.iter().map(|kind| (kind.name.clone(), kind.objects.clone())).collect()
        })
    }

    fn finish_save(&mut self, result: Result<(), CacheError>) {
        let Some(cache) = &self.cache else { return };
        self.has_unsaved |= result.is_err();
        if !self.has_unsaved {
            self.is_marked_outdated = false;
            cache.set_outdated(false);
        }
        self.monitor.set_cache_fault(result.err().map(|error| {
            format!(
                "cannot write the cache {}: {error}; a restart needs the API server until the directory is writable and has space",
                cache.path().display()
            )
        }));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A store of two kinds, whose events are appended to `log`.
    fn start<'a>(cache: &DiskCache, forbid_rollback: bool, log: &'a RefCell<String>) -> Store<'a> {
        log.take();
        let mut store = Store { cache: Some(cache.clone()), forbid_rollback, ..Store::default() };
        for name in ["policies", "pods"] {
            store.add(name, Churn::Low, |event| {
                log.borrow_mut().push_str(&match event {
                    WatchEvent::Put(object) => format!("+{}", ObjectKey::of_json(&object).name),
                    WatchEvent::Gone(key) => format!("-{}", key.name),
                    WatchEvent::Listed => ".".to_owned(),
                });
                ControlFlow::Continue(())
            });
        }
        store.load();
        store
    }

    fn list(store: &mut Store<'_>, index: usize, names: &[&str]) {
        let objects = names.iter().map(|name| json!({ "metadata": { "name": name } }));
        let listed = Event::Listed(objects.clone().map(|object| ObjectKey::of_json(&object)).collect());
        for event in objects.map(|object| Event::Put(ObjectKey::of_json(&object), object)).chain([listed]) {
            assert!(store.handle(index, event).is_continue());
        }
    }

    #[test]
    fn a_cache_may_lack_only_recent_kinds() {
        let (directory, log) = (tempfile::tempdir().unwrap(), RefCell::default());
        let cache = DiskCache::for_test(directory.path(), "a");
        cache.save(&json!({ "policies": [{ "metadata": { "name": "a" } }] })).unwrap();
        let mut store = start(&cache, false, &log);
        assert!(store.loaded.is_empty());
        store.recent = vec!["policies".to_owned(), "pods".to_owned()];
        store.load();
        (0..2).for_each(|index| assert!(store.handle(index, Event::Failed).is_continue()));
        assert_eq!(log.take(), "+a..");
    }

    #[test]
    fn the_cache_replaces_a_failed_list_but_never_newer_state() {
        let (directory, log) = (tempfile::tempdir().unwrap(), RefCell::default());
        let cache = DiskCache::for_test(directory.path(), "a");
        let mut store = start(&cache, false, &log);
        list(&mut store, 0, &["a", "b"]);
        assert!(store.take_snapshot().is_none(), "one kind is still pending");
        list(&mut store, 1, &["p"]);
        let saved = cache.save(&store.take_snapshot().unwrap());
        store.finish_save(saved);
        list(&mut store, 1, &["p"]);
        assert!(store.take_snapshot().is_none(), "nothing has changed");

        let start_in_outage = |forbid_rollback| {
            let mut store = start(&cache, forbid_rollback, &log);
            (0..2).for_each(|index| assert!(store.handle(index, Event::Failed).is_continue()));
            store
        };
        list(&mut start_in_outage(true), 0, &["b", "c"]);
        assert_eq!(log.take(), "+a+b.+p.+c-a.");
        assert!(start_in_outage(true).monitor.health().faults[0].contains("older than the installed state"));
        assert_eq!(log.take(), "", "the last list was applied but not saved");
        start_in_outage(false);
        assert_eq!(log.take(), "+a+b.+p.");

        let mut store = start(&cache, false, &log);
        list(&mut store, 0, &[]);
        assert!(store.handle(0, Event::Failed).is_continue());
        assert_eq!(log.take(), ".", "a listed kind is not restored");
    }
}
