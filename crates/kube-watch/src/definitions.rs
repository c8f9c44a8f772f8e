//! Watches the names of CustomResourceDefinitions, so that a missing kind needs no polling.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::stream::Event;
use crate::{Monitor, Watch};

/// How often a missing kind is tried while the definitions are unknown, as with a role written for release 0.1.0.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Such a role is not a fault and may never change.
const MAX_REFUSED_BACKOFF: Duration = Duration::from_secs(300);

/// The names of the cluster's CustomResourceDefinitions. They are unknown unless [`Self::maintain`] is succeeding.
#[derive(Clone, Default)]
pub struct Definitions(watch::Sender<Option<BTreeSet<String>>>);

impl Definitions {
    /// Tracks the relevant names forever. Failures are only logged, because polling takes over.
    pub async fn maintain(&self, client: Client, monitor: &Monitor, is_relevant: impl Fn(&str) -> bool) {
        let kind = GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
        let mut watch = Watch::new(Api::<DynamicObject>::all_with(client, &ApiResource::from_gvk(&kind)));
        watch.max_refused_backoff = MAX_REFUSED_BACKOFF;
        let (mut keys, mut is_current) = (BTreeSet::new(), false);
        let sink = |event| {
            match event {
                Event::Put(key, _) => keys.extend(is_relevant(&key.name).then_some(key)),
                Event::Gone(key) => _ = keys.remove(&key),
                Event::Listed(listed) => keys.retain(|key| listed.contains(key)),
                Event::Established => is_current = true,
                Event::Failed | Event::Skipped => is_current = false,
            }
            let names = is_current.then(|| keys.iter().map(|key| key.name.clone()).collect());
            if *self.0.borrow() != names {
                self.0.send_replace(names);
            }
            ControlFlow::Continue(())
        };
        watch.fields(&[]).monitored(&monitor.unreported()).feed(sink).await;
    }

    /// Subscribes to the names; `None` while they are unknown.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Option<BTreeSet<String>>> {
        self.0.subscribe()
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.borrow().as_ref().is_some_and(|names| names.contains(name))
    }

    /// Returns when a missing kind is worth trying again.
    pub(crate) async fn wait_for(&self, name: &str) {
        let mut names = self.subscribe();
        while !self.contains(name) {
            if timeout(POLL_INTERVAL, names.changed()).await.is_err() && names.borrow().is_none() {
                return;
            }
        }
    }
}
