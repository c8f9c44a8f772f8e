//! Publishes this node's exports to the daemon.

use std::time::{Duration, Instant};

use meshwork_api::client::{Client as Daemon, ClientError};
use meshwork_api::quota::{Overflow, divide};
use meshwork_api::service::{ExportsRequest, ServiceExports};
use meshwork_wire::service::{ServiceKey, ServiceRecord};
use meshwork_wire::service_properties::ServiceProperties;
use serde_json::Value;

use super::WatchCache;
use super::daemon_client::DaemonClient;
use crate::overflows::{Overflows, Source};

/// The source under which the daemon stores these exports.
const SOURCE: &str = "kubernetes";

/// Unchanged exports are republished, because the daemon skips unallocated addresses and may have lost its state.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(30);

/// The daemon refuses exports as a whole if they take 1 MiB in its database, or four times that as JSON. This is more than it
/// can publish.
const MAX_REQUEST_BYTES: usize = 960 << 10;

type Exported = (ServiceKey, ServiceRecord, Option<ServiceProperties>);

pub(super) struct ExportPublisher {
    overflows: Overflows,
    meshd: DaemonClient,
    /// The last published exports, with their time.
    published: Option<(ExportsRequest, Instant)>,
    last_error: String,
}

impl ExportPublisher {
    pub(super) const fn new(daemon: Daemon, overflows: Overflows) -> Self {
        Self { overflows, meshd: DaemonClient::new(daemon), published: None, last_error: String::new() }
    }

    /// Runs one pass, and logs an error unless it repeats the last one.
    pub(super) async fn publish(&mut self, cache: &WatchCache) {
        let last_error = self.offer(cache).await.err().map(|error| error.to_string()).unwrap_or_default();
        if !last_error.is_empty() && last_error != self.last_error {
            tracing::warn!(error = last_error, "failed to publish exported Services to meshd; retrying");
        }
        self.last_error = last_error;
    }

    async fn offer(&mut self, cache: &WatchCache) -> Result<(), ClientError> {
        let Some(is_used) = cache.facts().is_used() else { return Ok(()) };
        let is_leader = is_used && self.meshd.is_leader().await?;
        let (services, overflows) = {
            let exports = &cache.facts().exports;
            let records = exports.offer(is_leader).into_iter();
            within_request(records.map(|(key, record)| (key.clone(), record, exports.properties(&key))).collect())
        };
        self.overflows.set(Source::Exports, overflows);
        let properties = services.iter().filter_map(|(key, _, it)| Some((key.clone(), it.clone()?))).collect();
        let services = services.into_iter().map(|(key, record, _)| (key, record)).collect();
        let offer = ExportsRequest::new(ServiceExports { source: SOURCE.to_owned(), services }, properties);
        let is_current = self
            .published
            .as_ref()
            .is_some_and(|(published, at)| *published == offer && (!is_used || at.elapsed() < REPUBLISH_INTERVAL));
        if !is_current {
            let published = offer.clone();
            self.meshd.call(move |daemon| daemon.post::<_, Value>("/v1/services/offer", &offer)).await?;
            self.published = Some((published, Instant::now()));
        }
        Ok(())
    }
}

/// Divides one request among the namespaces, in the order in which the daemon publishes.
fn within_request(mut services: Vec<Exported>) -> (Vec<Exported>, Vec<Overflow>) {
    services.sort_by_key(|(_, record, _)| (record.endpoints.is_empty(), record.since_s));
    let size = |(key, record, properties): &Exported| {
        let sent = ((key, record), properties.as_ref().map(|properties| (key, properties)));
        meshwork_wire::frame::length(&sent).max(serde_json::json!(sent).to_string().len() / 4 + 1)
    };
    let sized = services.into_iter().map(|service| (size(&service), service));
    let (granted, refused) =
        divide(&mut { MAX_REQUEST_BYTES }, sized, |(size, (key, ..))| (key.namespace.as_str(), *size));
    let refused = refused.iter().map(|(_, (key, ..))| (key.namespace.as_str(), key.name.as_str()));
    let message = "not exported from a node, because its namespace's exports are far larger than the node can \
                   publish; export fewer Services, ports or endpoints";
    (granted.into_iter().map(|(_, service)| service).collect(), Overflow::of_node("Service", refused, message))
}

#[cfg(test)]
mod tests {
    use meshwork_wire::service::ServicePort;

    use super::*;

    #[test]
    fn one_namespace_cannot_make_the_daemon_refuse_the_request() {
        for port_name in ["", "a-name-of-15-ch"] {
            let service = |namespace: &str, number: usize| {
                let ports = vec![ServicePort { name: port_name.to_owned(), protocol: 6, port: 1 }; 64];
                let key = ServiceKey { namespace: namespace.to_owned(), name: number.to_string() };
                (key, ServiceRecord { since_s: 1, is_headless: false, ports, endpoints: Vec::new() }, None)
            };
            let (sent, overflows) =
                within_request((0..2000).map(|it| service("greedy", it)).chain([service("shop", 0)]).collect());
            assert!(sent.contains(&service("shop", 0)) && !overflows.is_empty());
            assert!(
                meshwork_wire::frame::length(&sent) < 1 << 20 && serde_json::to_vec(&sent).unwrap().len() < 4 << 20
            );
        }
    }
}
