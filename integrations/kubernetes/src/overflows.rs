//! Publishes a warning event on each object that exceeds its namespace's share of a [quota](meshwork_api::quota).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client, Resource};
use meshwork_api::client::Client as Daemon;
use meshwork_api::quota::Overflow;
use tokio::time::{sleep, timeout};

use crate::events::Recorder;
use crate::services::DaemonClient;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause between events, since tenants decide their number.
const REQUEST_SPACING: Duration = Duration::from_millis(200);

const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The API server drops events after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1800);

/// The component that applies a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    Daemon,
    Exports,
    KeptAddresses,
    ReservedAddresses,
}

/// The current overflows of this node.
#[derive(Clone, Default)]
pub(crate) struct Overflows(Arc<Mutex<BTreeMap<Source, Vec<Overflow>>>>);

impl Overflows {
    pub(crate) fn set(&self, source: Source, overflows: Vec<Overflow>) {
        self.by_source().insert(source, overflows);
    }

    /// The lines that the daemon's status lacks.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let all = self.by_source();
        let own = all.iter().filter(|(source, _)| **source != Source::Daemon);
        own.flat_map(|(_, overflows)| Overflow::warnings(overflows)).collect()
    }

    /// Never returns.
    pub(crate) async fn publish(self, client: Client, node: String, daemon: Daemon) {
        let mut recorder = Recorder::new(client.clone(), &node);
        let (mut daemon, mut due_at) = (DaemonClient::new(daemon), BTreeMap::<Overflow, Instant>::new());
        loop {
            sleep(POLL_INTERVAL).await;
            let current: Vec<Overflow> = self.by_source().values().flatten().cloned().collect();
            due_at.retain(|overflow, at| *at > Instant::now() && current.contains(overflow));
            for overflow in current {
                // One node speaks for all, or a large cluster would send a thousand events.
                if due_at.contains_key(&overflow)
                    || (overflow.cluster_wide && !daemon.is_leader().await.unwrap_or(false))
                {
                    continue;
                }
                let sent = timeout(REQUEST_TIMEOUT, warn(&client, &mut recorder, &overflow)).await;
                if let Ok(Err(error)) = &sent {
                    tracing::debug!(%error, "failed to publish an event");
                }
                let wait = if matches!(sent, Ok(Ok(()))) { REPEAT_INTERVAL } else { RETRY_INTERVAL };
                due_at.insert(overflow, Instant::now() + wait);
                sleep(REQUEST_SPACING).await;
            }
        }
    }

    fn by_source(&self) -> MutexGuard<'_, BTreeMap<Source, Vec<Overflow>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Does nothing if the object is gone or belongs to another cluster.
async fn warn(client: &Client, recorder: &mut Recorder, overflow: &Overflow) -> kube::Result<()> {
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", &overflow.kind));
    let objects = match overflow.kind.as_str() {
        "Namespace" => Api::<DynamicObject>::all_with(client.clone(), &kind),
        _ => Api::namespaced_with(client.clone(), &overflow.namespace, &kind),
    };
    // Events are looked up by UID, and the role allows `list` but not `get`.
    let found =
        objects.list_metadata(&ListParams::default().fields(&format!("metadata.name={}", overflow.name))).await?;
    let Some(object) = found.items.first() else { return Ok(()) };
    recorder.warn("MeshworkQuotaExceeded", &overflow.message, &object.object_ref(&kind)).await
}
