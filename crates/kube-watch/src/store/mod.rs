//! The objects of a mirror, and how they relate to each consumer's cache.
//!
//! The server is tried first. A kind is restored from a cache only if its list fails or is slow, and the first list then
//! removes what was deleted meanwhile. A consumer reads only its own directory, and a snapshot is put there only when all of
//! that consumer's kinds are complete. It therefore never gets objects that lack its fields.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::{io, mem};

use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use crate::fields::Fields;
use crate::object_map::ObjectMap;
use crate::stream::Event;
use crate::{CacheError, Churn, DiskCache, Listener, Monitor, ObjectKey, WatchEvent};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Pending,
    Cache,
    Server,
}

struct Kind {
    name: String,
    objects: ObjectMap,
    /// Whether it has several consumers. Their caches may differ in age and fields, so those stay out of `objects`.
    is_shared: bool,
}

/// One consumer's use of one kind.
pub(crate) struct Subscription<'a> {
    fields: Fields,
    churn: Churn,
    may_skip: bool,
    origin: Origin,
    /// Kept while the origin is pending.
    cached: Option<Vec<Box<RawValue>>>,
    /// The cached objects of a shared kind, until it is listed.
    restored: Option<ObjectMap>,
    listener: Box<dyn Listener<Value> + 'a>,
}

impl<'a> Subscription<'a> {
    pub(crate) fn new(fields: Fields, churn: Churn, may_skip: bool, listener: impl Listener<Value> + 'a) -> Self {
        Self {
            fields,
            churn,
            may_skip,
            origin: Origin::Pending,
            cached: None,
            restored: None,
            listener: Box::new(listener),
        }
    }

    /// What the listener has been given. Objects from a partial list are newer than restored ones.
    fn objects(&self, kind: &Kind) -> ObjectMap {
        let Some(mut all) = self.restored.clone() else { return kind.objects.clone() };
        for (key, json) in kind.objects.iter() {
            all.insert(key, json);
        }
        all
    }

    /// A malformed field that only another consumer uses must not make an object undecodable.
    fn send(&mut self, mut event: WatchEvent<Value>) -> ControlFlow<()> {
        if let WatchEvent::Put(object) = &mut event {
            self.fields.retain(object);
        }
        (self.listener)(event)
    }
}

#[derive(Default)]
pub(crate) struct Consumer<'a> {
    /// By the index of the kind.
    pub(crate) subscriptions: BTreeMap<usize, Subscription<'a>>,
    pub(crate) monitor: Monitor,
    pub(crate) forbid_rollback: bool,
    /// The kinds that a cache may lack.
    pub(crate) recent: Vec<String>,
    cache: Option<DiskCache>,
    has_unsaved: bool,
    is_saving: bool,
    is_marked_outdated: bool,
}

impl<'a> Consumer<'a> {
    pub(crate) fn new(monitor: Monitor, cache: Option<DiskCache>) -> Self {
        Self { monitor, cache, ..Self::default() }
    }

    fn load(&mut self, kinds: &[Kind]) {
        let Some(cache) = &self.cache else { return };
        let completed = |loaded: BTreeMap<_, _>| {
            BTreeMap::from_iter(self.recent.iter().map(|name| (name.clone(), Vec::new())).chain(loaded))
        };
        let error = match cache.load().map(|loaded| loaded.map(completed)) {
            Ok(None) => return,
            Ok(Some(_)) if self.forbid_rollback && cache.is_outdated() => CacheError::Outdated,
            Ok(Some(mut loaded)) if self.subscriptions.keys().all(|index| loaded.contains_key(&kinds[*index].name)) => {
                cache.set_outdated(false);
                self.subscriptions.iter_mut().for_each(|(index, it)| it.cached = loaded.remove(&kinds[*index].name));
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

    fn subscription(&mut self, index: usize) -> &mut Subscription<'a> {
        self.subscriptions.get_mut(&index).expect("only subscribers get a kind's events")
    }

    /// Marks the cache as outdated before the listener can act on anything newer.
    fn deliver(&mut self, index: usize, event: WatchEvent<Value>) -> ControlFlow<()> {
        if self.needs_save() && !mem::replace(&mut self.is_marked_outdated, true) {
            self.cache.iter().for_each(|cache| cache.set_outdated(true));
        }
        self.subscription(index).send(event)
    }

    /// Completes a pending kind from the cache. Objects from a partial list are newer and are kept.
    fn restore(&mut self, index: usize, kind: &mut Kind) -> ControlFlow<()> {
        let Some(cached) = self.subscription(index).cached.take() else { return ControlFlow::Continue(()) };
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
                let own = &mut self.subscription(index).restored;
                if kind.is_shared {
                    own.get_or_insert_with(ObjectMap::new).insert(key, json);
                } else {
                    kind.objects.insert(key, json);
                }
                self.subscription(index).send(WatchEvent::Put(object))?;
            }
        }
        self.complete(index, Origin::Cache)
    }

    fn complete(&mut self, index: usize, origin: Origin) -> ControlFlow<()> {
        let subscription = self.subscription(index);
        (subscription.origin, subscription.cached) = (origin, None);
        self.monitor.set_uses_cache(self.subscriptions.values().any(|it| it.origin == Origin::Cache));
        self.deliver(index, WatchEvent::Listed)
    }

    fn needs_save(&self) -> bool {
        self.has_unsaved && self.subscriptions.values().all(|it| it.origin != Origin::Pending)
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

/// The objects of each kind, and the caches that are to share them.
#[derive(Default)]
pub(crate) struct Snapshot {
    pub(crate) caches: Vec<DiskCache>,
    pub(crate) kinds: BTreeMap<String, ObjectMap>,
}

impl Snapshot {
    pub(crate) fn save(&self) -> Vec<Result<(), CacheError>> {
        DiskCache::save_all(&self.caches, &self.kinds)
    }
}

pub(crate) struct Store<'a> {
    kinds: Vec<Kind>,
    consumers: Vec<Consumer<'a>>,
    pub(crate) is_urgent: bool,
}

impl<'a> Store<'a> {
    pub(crate) fn load(names: impl Iterator<Item = String>, mut consumers: Vec<Consumer<'a>>) -> Self {
        let kinds = Vec::from_iter(names.enumerate().map(|(index, name)| {
            let is_shared = subscribers(&mut consumers, index).count() > 1;
            Kind { name, objects: ObjectMap::new(), is_shared }
        }));
        consumers.iter_mut().for_each(|consumer| consumer.load(&kinds));
        Self { kinds, consumers, is_urgent: false }
    }

    pub(crate) fn has_cached_objects(&self, index: usize) -> bool {
        let mut cached = self.consumers.iter().filter_map(|it| it.subscriptions.get(&index)?.cached.as_ref());
        cached.any(|objects| !objects.is_empty())
    }

    pub(crate) fn handle(&mut self, index: usize, event: Event) -> ControlFlow<()> {
        let kind = &mut self.kinds[index];
        match event {
            Event::Put(key, object) => {
                if kind.objects.insert(key, to_raw_value(&object).expect("a JSON value is serializable")) {
                    self.deliver_change(index, object, WatchEvent::Put)?;
                }
            }
            Event::Gone(key) => {
                kind.objects.remove(&key);
                self.deliver_change(index, key, WatchEvent::Gone)?;
            }
            Event::Listed(keys) => {
                let consumers = subscribers(&mut self.consumers, index);
                let restored = Vec::from_iter(consumers.filter_map(|it| it.subscription(index).restored.take()));
                let known = restored.iter().chain([&kind.objects]).flat_map(ObjectMap::iter).map(|(key, _)| key);
                let gone: BTreeSet<ObjectKey> = known.filter(|key| !keys.contains(key)).collect();
                gone.into_iter().try_for_each(|key| self.handle(index, Event::Gone(key)))?;
                for consumer in subscribers(&mut self.consumers, index) {
                    let origin = consumer.subscription(index).origin;
                    consumer.has_unsaved |= origin == Origin::Pending;
                    // A save for another consumer may just have started the interval.
                    self.is_urgent |= origin != Origin::Server;
                    consumer.complete(index, Origin::Server)?;
                }
            }
            Event::Failed => {
                // An outage may be starting, so deferred changes are saved now.
                self.is_urgent |=
                    subscribers(&mut self.consumers, index).any(|it| it.subscription(index).churn == Churn::High);
                self.restore(index)?;
            }
            Event::Skipped => {
                self.restore(index)?;
                for consumer in subscribers(&mut self.consumers, index) {
                    if matches!(
                        consumer.subscription(index),
                        Subscription { may_skip: true, origin: Origin::Pending, .. }
                    ) {
                        consumer.complete(index, Origin::Server)?;
                    }
                }
            }
            Event::Established => {}
        }
        ControlFlow::Continue(())
    }

    fn deliver_change<T: Clone>(
        &mut self,
        index: usize,
        value: T,
        event: fn(T) -> WatchEvent<Value>,
    ) -> ControlFlow<()> {
        // The last subscriber gets the original.
        let copies = std::iter::repeat_n(value, subscribers(&mut self.consumers, index).count());
        subscribers(&mut self.consumers, index).zip(copies).try_for_each(|(consumer, value)| {
            consumer.has_unsaved = true;
            self.is_urgent |= consumer.subscription(index).churn == Churn::Low;
            consumer.deliver(index, event(value))
        })
    }

    pub(crate) fn restore(&mut self, index: usize) -> ControlFlow<()> {
        subscribers(&mut self.consumers, index).try_for_each(|it| it.restore(index, &mut self.kinds[index]))
    }

    /// The snapshots that are due: one for all consumers, or one for each while any has restored objects of its own.
    pub(crate) fn take_snapshot(&mut self) -> Option<Vec<Snapshot>> {
        let differ = self.consumers.iter().flat_map(|it| it.subscriptions.values()).any(|it| it.restored.is_some());
        let mut snapshots = Vec::<Snapshot>::new();
        for consumer in &mut self.consumers {
            consumer.is_saving = consumer.needs_save() && consumer.cache.is_some();
            if consumer.is_saving {
                (consumer.has_unsaved, self.is_urgent) = (false, false);
                let mut snapshot = snapshots.pop_if(|_| !differ).unwrap_or_default();
                snapshot.caches.extend(consumer.cache.clone());
                for (index, subscription) in &consumer.subscriptions {
                    let kind = &self.kinds[*index];
                    snapshot.kinds.insert(kind.name.clone(), subscription.objects(kind));
                }
                snapshots.push(snapshot);
            }
        }
        (!snapshots.is_empty()).then_some(snapshots)
    }

    /// Takes one result per cache of the last snapshots. A missing result is a failure.
    pub(crate) fn finish_save(&mut self, results: Vec<Result<(), CacheError>>) {
        let mut results = results.into_iter();
        for consumer in self.consumers.iter_mut().filter(|consumer| consumer.is_saving) {
            consumer.finish_save(results.next().unwrap_or_else(|| Err(io::Error::other("the writer stopped").into())));
        }
    }
}

fn subscribers<'a, 'b>(consumers: &'b mut [Consumer<'a>], index: usize) -> impl Iterator<Item = &'b mut Consumer<'a>> {
    consumers.iter_mut().filter(move |consumer| consumer.subscriptions.contains_key(&index))
}
