//! Feeds the catalog from the API server, or from the disk cache during an outage.

use std::ops::ControlFlow;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use meshwork_kubernetes::{Churn, DiskCache, Listener, Mirror, Watch, WatchEvent, decoded};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::catalog::Catalog;
use super::objects::{NODE_FIELDS, SELECTOR, SERVICE_FIELDS, SLICE_FIELDS};
use super::{Shared, lock};

/// Never returns.
pub(super) async fn run(shared: &Shared, node_name: &str, cache: PathBuf, has_inherited_rules: bool) {
    let connection = shared.monitor.connect(&shared.config.server).await;
    let client = || connection.client.clone();
    let mut mirror = Mirror::new(&shared.monitor, Some(DiskCache::new(cache, &connection)));
    if has_inherited_rules {
        mirror.forbid_rollback();
    }
    let services = Watch::new(Api::<Service>::all(client())).labels(SELECTOR).fields(SERVICE_FIELDS);
    mirror.add(services, Churn::Low, listener(shared, "services", Catalog::on_service));
    let slices = Watch::new(Api::<EndpointSlice>::all(client())).labels(SELECTOR).fields(SLICE_FIELDS);
    mirror.add(slices, Churn::High, listener(shared, "endpointslices", Catalog::on_slice));
    let node = Watch::new(Api::<Node>::all(client())).object(node_name).fields(NODE_FIELDS).heartbeat();
    mirror.add(node, Churn::Low, listener(shared, "nodes", Catalog::on_node));
    mirror.run().await;
}

fn listener<K: DeserializeOwned>(
    shared: &Shared,
    kind: &str,
    apply: fn(&mut Catalog, WatchEvent<K>),
) -> impl Listener<Value> {
    decoded(kind, &shared.monitor, move |event: WatchEvent<K>| {
        apply(&mut lock(&shared.catalog), event);
        shared.wake.ring();
        ControlFlow::Continue(())
    })
}
