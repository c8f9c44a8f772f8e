//! Publishes this node's exports to the daemon.

use std::time::{Duration, Instant};

use meshwork_api::client::{Client as Daemon, ClientError};
use meshwork_api::service::ServiceExports;
use serde_json::Value;

use super::WatchCache;
use super::daemon_client::DaemonClient;

/// The source under which the daemon stores these exports.
const SOURCE: &str = "kubernetes";

/// Unchanged exports are republished, because the daemon skips unallocated addresses and may have lost its state.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct ExportPublisher {
    meshd: DaemonClient,
    /// The last published exports, with their time.
    published: Option<(ServiceExports, Instant)>,
    last_error: String,
}

impl ExportPublisher {
    pub(super) const fn new(daemon: Daemon) -> Self {
        Self { meshd: DaemonClient::new(daemon), published: None, last_error: String::new() }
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
        let offer = ServiceExports { source: SOURCE.to_owned(), services: cache.facts().exports.offer(is_leader) };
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
