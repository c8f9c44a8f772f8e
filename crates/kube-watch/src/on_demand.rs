//! Watches only the metadata of a kind, and fetches a changed object when its other fields are needed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::events::tracked;
use crate::stream::{Failure, RESPONSE_TIMEOUT, WholeObjects};
use crate::watch::{MAX_REFUSED_BACKOFF, backoff};
use crate::{Listener, ObjectKey, Watch, WatchEvent, decoded};

/// The objects that one [`Watch::run_on_demand`] keeps current.
#[derive(Clone, Default)]
pub struct Demand {
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
}

#[derive(Default)]
struct State {
    wanted: BTreeSet<ObjectKey>,
    /// Objects that changed after they were last delivered whole, with the sequence number of that change.
    stale: BTreeMap<ObjectKey, u64>,
    sequence: u64,
}

impl Demand {
    /// Replaces the set of objects.
    pub fn set(&self, wanted: BTreeSet<ObjectKey>) {
        lock(&self.state).wanted = wanted;
        self.changed.notify_one();
    }

    fn record(&self, event: &WatchEvent<Value>) {
        let State { stale, sequence, .. } = &mut *lock(&self.state);
        match event {
            WatchEvent::Put(object) if object.as_object().is_some_and(|fields| fields.keys().eq(["metadata"])) => {
                *sequence += 1;
                stale.insert(ObjectKey::of_json(object), *sequence);
                self.changed.notify_one();
            }
            WatchEvent::Put(object) => _ = stale.remove(&ObjectKey::of_json(object)),
            WatchEvent::Gone(key) => _ = stale.remove(key),
            WatchEvent::Listed => {}
        }
    }

    /// The oldest change comes first, so that a busy object cannot starve the others.
    fn next(&self) -> Option<(u64, ObjectKey)> {
        let state = lock(&self.state);
        state.wanted.iter().filter_map(|key| Some((*state.stale.get(key)?, key.clone()))).min()
    }

    /// Returns false if a list or a deletion has superseded the fetch. After a further change, the object stays stale.
    fn finish(&self, sequence: u64, key: &ObjectKey) -> bool {
        let stale = &mut lock(&self.state).stale;
        let latest = stale.get(key).copied();
        if latest == Some(sequence) {
            stale.remove(key);
        }
        latest.is_some()
    }
}

impl Watch {
    /// Like [`Self::run`], but a change is reported with only the object's metadata. The other [`Self::fields`] follow in a
    /// second event as soon as the object is in `demand`. The collection must span all namespaces.
    pub async fn run_on_demand<K: DeserializeOwned>(mut self, demand: Demand, listener: impl Listener<K>) {
        self.query.whole_objects = WholeObjects::InLists;
        let listener = Mutex::new(decoded(&self.name, &self.monitor, listener));
        let watch = self.clone().feed(tracked(|event| {
            demand.record(&event);
            lock(&listener)(event)
        }));
        tokio::select! {
            () = watch => {}
            _ = self.fetch_stale(&demand, |event| lock(&listener)(event)) => {}
        }
    }

    async fn fetch_stale(&self, demand: &Demand, mut listener: impl Listener<Value>) -> ControlFlow<()> {
        let mut failing = None;
        loop {
            let Some((sequence, key)) = demand.next() else {
                failing = None;
                demand.changed.notified().await;
                continue;
            };
            match self.fetch(&key).await {
                Ok(object) => {
                    failing = None;
                    // If the object is gone, the watch reports that.
                    if demand.finish(sequence, &key)
                        && let Some(object) = object
                    {
                        listener(WatchEvent::Put(object))?;
                    }
                }
                Err(failure) => {
                    let (health, delays) = failing.get_or_insert_with(|| {
                        (self.monitor.register(&format!("changed {}", self.name)), backoff(MAX_REFUSED_BACKOFF))
                    });
                    health.fail(&failure);
                    sleep(delays.next().unwrap_or(MAX_REFUSED_BACKOFF)).await;
                }
            }
        }
    }

    /// Uses a list of one object, which needs no `get` permission.
    async fn fetch(&self, key: &ObjectKey) -> Result<Option<Value>, Failure> {
        let mut single = self.clone().object(&key.name);
        for path in &mut single.paths {
            if let (Some(namespace), Some((prefix, plural))) = (&key.namespace, path.rsplit_once('/')) {
                *path = format!("{prefix}/namespaces/{namespace}/{plural}");
            }
        }
        Ok(timeout(RESPONSE_TIMEOUT, single.collect()).await??.pop())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_fetch_neither_hides_a_change_nor_revives_a_deleted_object() {
        let (demand, metadata) = (Demand::default(), json!({ "metadata": { "name": "web" } }));
        let (key, change) = (ObjectKey::of_json(&metadata), WatchEvent::Put(metadata));
        demand.record(&change);
        assert_eq!(demand.next(), None, "it is not wanted");
        demand.set([key.clone()].into());
        let (first, _) = demand.next().unwrap();
        demand.record(&change);
        assert!(demand.finish(first, &key));
        assert!(demand.finish(demand.next().unwrap().0, &key));
        assert_eq!(demand.next(), None);
        let listed = json!({ "metadata": { "name": "web" }, "spec": {} });
        for newer in [WatchEvent::Put(listed), WatchEvent::Gone(key.clone())] {
            demand.record(&change);
            let (sequence, _) = demand.next().unwrap();
            demand.record(&newer);
            assert!(!demand.finish(sequence, &key) && demand.next().is_none());
        }
    }
}
