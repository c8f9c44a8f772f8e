//! Feeds the catalog from the cluster watch.

use futures_util::future::LocalBoxFuture;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use meshwork_kubernetes::{Churn, DiskCache, Listener, Mirror, ObjectKey, Watch, WatchEvent, decoded};
use serde_json::Value;

use super::catalog::Catalog;
use super::objects::{self, EXCLUDING_LABELS, NODE_FIELDS, SERVICE_FIELDS, SLICE_FIELDS};
use super::{Shared, cache_directory, lock};
use crate::cluster_watch::{Consumer, Inbox};
use crate::config::Config;

/// Changes wait here while the worker holds the catalog.
#[derive(Default)]
pub(super) struct Inboxes {
    services: Inbox<objects::Service>,
    slices: Inbox<objects::Slice>,
    node: Inbox<objects::NodeObject>,
}

impl Consumer for Shared {
    fn mirror<'a>(&'a self, config: &'a Config) -> LocalBoxFuture<'a, Option<Mirror<'a>>> {
        Box::pin(async move {
            let (Self { monitor, inboxes, .. }, connection) = (self, self.monitor.connect(&self.config.server).await);
            let client = || connection.client.clone();
            let mut mirror = Mirror::new(monitor, Some(DiskCache::new(cache_directory(config), &connection)));
            if self.has_inherited_rules {
                mirror.forbid_rollback();
            }
            let services = selected(decoded("services", monitor, inboxes.services.listener(|it| it.metadata.key())));
            mirror.add(Watch::new(Api::<Service>::all(client())).fields(SERVICE_FIELDS), Churn::Low, services);
            let slices = selected(decoded("endpointslices", monitor, inboxes.slices.listener(|it| it.metadata.key())));
            mirror.add(Watch::new(Api::<EndpointSlice>::all(client())).fields(SLICE_FIELDS), Churn::High, slices);
            let node = Watch::new(Api::<Node>::all(client())).object(&config.nickname).fields(NODE_FIELDS).heartbeat();
            mirror.add(node, Churn::Low, decoded("nodes", monitor, inboxes.node.listener(|it| it.metadata.key())));
            Some(mirror)
        })
    }
}

/// Reports an excluded object as deleted, as a label selector would. Other consumers need it, so the server cannot do that.
fn selected(mut listener: impl Listener<Value>) -> impl Listener<Value> {
    let is_excluded = |object: &Value| EXCLUDING_LABELS.iter().any(|it| object["metadata"]["labels"].get(it).is_some());
    move |event: WatchEvent<Value>| match event {
        WatchEvent::Put(object) if is_excluded(&object) => listener(WatchEvent::Gone(ObjectKey::of_json(&object))),
        event => listener(event),
    }
}

/// Never returns.
pub(super) async fn run(shared: &Shared) {
    loop {
        tokio::select! {
            events = shared.inboxes.services.take() => apply(shared, events, Catalog::on_service),
            events = shared.inboxes.slices.take() => apply(shared, events, Catalog::on_slice),
            events = shared.inboxes.node.take() => apply(shared, events, Catalog::on_node),
        }
        shared.wake.ring();
        // A stream of changes must not starve the health checks on this thread.
        tokio::task::yield_now().await;
    }
}

fn apply<E>(shared: &Shared, events: impl Iterator<Item = E>, handle: fn(&mut Catalog, E)) {
    let mut catalog = lock(&shared.catalog);
    events.for_each(|event| handle(&mut catalog, event));
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use super::*;

    #[test]
    fn an_object_with_an_excluding_label_counts_as_deleted() {
        for label in EXCLUDING_LABELS.into_iter().chain(["app"]) {
            let is_excluding = label != "app";
            assert_eq!(SERVICE_FIELDS.contains(&format!("metadata.labels.{label}").as_str()), is_excluding);
            let mut listener = selected(|event: WatchEvent<Value>| {
                assert_eq!(matches!(event, WatchEvent::Gone(_)), is_excluding);
                ControlFlow::Break(())
            });
            assert!(
                listener(WatchEvent::Put(serde_json::json!({ "metadata": { "labels": { label: "" } } }))).is_break()
            );
        }
    }
}
