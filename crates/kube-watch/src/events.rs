//! Delivers typed objects to a listener.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::ControlFlow;

use kube::{Api, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::stream::{Event, Sink};
use crate::{Definitions, Monitor, Watch};

/// Identifies an object within its kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectKey {
    /// `None` for cluster-scoped objects.
    pub namespace: Option<String>,
    /// Its name.
    pub name: String,
}

impl ObjectKey {
    /// The key of `object`.
    pub fn of(object: &impl Resource) -> Self {
        Self { namespace: object.namespace(), name: object.name_any() }
    }

    /// The key of an object in JSON form.
    #[must_use]
    pub fn of_json(object: &Value) -> Self {
        let text = |field: &str| object["metadata"][field].as_str().map(str::to_owned);
        Self { namespace: text("namespace"), name: text("name").unwrap_or_default() }
    }
}

/// An event from a watch.
#[derive(Debug)]
pub enum WatchEvent<K> {
    /// The object was added or modified.
    Put(K),
    /// The object was deleted.
    Gone(ObjectKey),
    /// A list is complete: all existing objects have been reported.
    Listed,
}

/// An event callback. Returning `Break` ends the watch.
pub trait Listener<K>: FnMut(WatchEvent<K>) -> ControlFlow<()> {}

impl<K, F: FnMut(WatchEvent<K>) -> ControlFlow<()>> Listener<K> for F {}

/// Reports all objects of a kind, then every change, until the listener breaks. With `optional`, a kind that the server does
/// not serve is treated as empty.
pub async fn watch_all<K>(api: Api<K>, kind: &str, optional: bool, listener: impl Listener<K>)
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let watch = Watch::new(api).named(kind);
    let watch = if optional { watch.optional(&Definitions::default()) } else { watch };
    watch.run(listener).await;
}

/// Watches the objects that match a label selector.
pub async fn watch_labelled<K>(api: Api<K>, kind: &str, selector: &str, listener: impl Listener<K>)
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    Watch::new(api).named(kind).labels(selector).run(listener).await;
}

/// Adapts a listener to JSON objects. An object that cannot be decoded is a fault in `monitor` until it is corrected or
/// deleted, and its previous version stays in use. It does not block a rollout, because any tenant could have written it.
pub fn decoded<K: DeserializeOwned, L: Listener<K>>(
    kind: &str,
    monitor: &Monitor,
    mut listener: L,
) -> impl Listener<Value> + use<K, L> {
    let errors = monitor.decode_errors(kind);
    move |event: WatchEvent<Value>| match event {
        WatchEvent::Put(json) => match K::deserialize(&json) {
            Ok(object) => {
                errors.remove(ObjectKey::of_json(&json));
                listener(WatchEvent::Put(object))
            }
            Err(error) => {
                errors.insert(ObjectKey::of_json(&json), &error);
                ControlFlow::Continue(())
            }
        },
        WatchEvent::Gone(key) => {
            errors.remove(key.clone());
            listener(WatchEvent::Gone(key))
        }
        WatchEvent::Listed => listener(WatchEvent::Listed),
    }
}

/// Detects objects that were deleted between two lists.
pub(crate) fn tracked(mut listener: impl Listener<Value>) -> impl Sink {
    let mut known = BTreeSet::new();
    move |event| match event {
        Event::Put(key, object) => {
            known.insert(key);
            listener(WatchEvent::Put(object))
        }
        Event::Gone(key) => {
            known.remove(&key);
            listener(WatchEvent::Gone(key))
        }
        Event::Listed(keys) => {
            known.extract_if(.., |key| !keys.contains(key)).try_for_each(|key| listener(WatchEvent::Gone(key)))?;
            listener(WatchEvent::Listed)
        }
        Event::Skipped => listener(WatchEvent::Listed),
        Event::Established | Event::Failed => ControlFlow::Continue(()),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Namespace;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_list_removes_deleted_objects_and_skips_undecodable_ones() {
        let mut seen = Vec::new();
        let mut sink = tracked(decoded("namespaces", &Monitor::default(), |event: WatchEvent<Namespace>| {
            seen.push(match event {
                WatchEvent::Put(object) => format!("put {}", object.name_any()),
                WatchEvent::Gone(key) => format!("gone {}", key.name),
                WatchEvent::Listed => "listed".to_owned(),
            });
            ControlFlow::Continue(())
        }));
        let object = |name: &str| json!({ "metadata": { "name": name } });
        let bad = json!({ "metadata": { "name": "two" }, "spec": 7 });
        for list in [[object("one"), object("two")], [bad, object("three")]] {
            for object in &list {
                sink.send(Event::Put(ObjectKey::of_json(object), object.clone())).unwrap();
            }
            sink.send(Event::Listed(list.iter().map(ObjectKey::of_json).collect())).unwrap();
        }
        drop(sink);
        assert_eq!(seen, ["put one", "put two", "listed", "put three", "gone one", "listed"]);
    }

    #[test]
    fn an_undecodable_object_is_a_fault_that_does_not_block_a_rollout() {
        let monitor = Monitor::default();
        monitor.register("namespaces").succeed();
        let mut listener = decoded("namespaces", &monitor, |_: WatchEvent<Namespace>| ControlFlow::Continue(()));
        let good = json!({ "metadata": { "name": "shop" } });
        let bad = || WatchEvent::Put(json!({ "metadata": { "name": "shop" }, "spec": "x".repeat(100_000) }));
        for repair in [WatchEvent::Gone(ObjectKey::of_json(&good)), WatchEvent::Put(good)] {
            assert!(listener(bad()).is_continue());
            let health = monitor.health();
            assert!(!health.blocks_rollout);
            assert!(health.faults[0].contains("namespaces shop") && health.faults[0].len() < 1000, "{health:?}");
            assert!(listener(repair).is_continue() && monitor.health().faults.is_empty());
        }
        assert!(listener(bad()).is_continue());
        drop(listener);
        assert!(monitor.health().faults.is_empty());
    }
}
