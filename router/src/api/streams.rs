//! Events and leases, as a snapshot or, with `?watch`, as a stream of JSON lines.
//!
//! A stream buffers one batch and follows its reader's pace. A reader that falls behind the retained history gets a
//! notice and is disconnected. Each reader holds a slot.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream::unfold;
use meshwork_api::event::{Event, EventKind, Events, PodChange};
use meshwork_api::model::{API_VERSION, Leases};
use meshwork_api::policy::{MeshPods, MeshPodsChange};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use super::Services;
use super::errors::ApiError;
use crate::observe::events::Watcher;
use crate::observe::events::history::Since;

/// Enough for the policy controller, a DNS server and operators.
const MAX_READERS: usize = 32;

/// Every change repeats all pods of its node, so a burst on a large node is coalesced to this rate.
const POD_BYTES_PER_MILLISECOND: usize = 4096;

/// How often a new stream checks whether a starting node has synced.
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The media type of JSON lines.
const LINES: &str = "application/x-ndjson";

/// Limits concurrent stream readers.
#[derive(Clone)]
pub struct Slots(Arc<Semaphore>);

impl Default for Slots {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_READERS)))
    }
}

impl Slots {
    fn take(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        Arc::clone(&self.0).try_acquire_owned().map_err(|_| {
            ApiError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "too_many_watchers",
                format!("the limit of {MAX_READERS} watchers is reached"),
                "stop one of them, or omit `?watch`",
            )
        })
    }
}

/// `GET /v1/events`
pub(super) async fn events(State(services): State<Services>, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    if !watches(query.as_deref()) {
        let events = services.node.events().await?;
        return Ok(Json(Events { api: API_VERSION, events }).into_response());
    }
    let slot = services.streams.take()?;
    let (clock, watcher) = services.node.watch_events().await?;
    let missed = move |next, missed| -> Event {
        let reason = format!("missed {missed} events because the client read too slowly; reconnect");
        clock.event(next, EventKind::Missed { missed }, "this stream", &reason)
    };
    Ok(lines(Vec::new(), watcher, missed, slot))
}

/// `GET /v1/pods`
pub(super) async fn pods(State(services): State<Services>, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    if !watches(query.as_deref()) {
        let leases = services.node.leases().await?;
        return Ok(Json(Leases { api: API_VERSION, leases }).into_response());
    }
    let slot = services.streams.take()?;
    let (leases, watcher) = services.node.watch_pods().await?;
    let present = leases.into_iter().map(|lease| PodChange::Added { lease });
    let present = present.chain([PodChange::Synced]).collect();
    Ok(lines(present, watcher, |_, missed| PodChange::Missed { missed }, slot))
}

/// `GET /v1/pods/mesh`
pub(super) async fn mesh_pods(
    State(services): State<Services>,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    if !watches(query.as_deref()) {
        let nodes = services.node.all_node_pods().await?;
        return Ok(Json(MeshPods { api: API_VERSION, nodes }).into_response());
    }
    let slot = services.streams.take()?;
    while !services.node.has_synced_pods().await? {
        sleep(SYNC_POLL_INTERVAL).await;
    }
    let (nodes, watcher) = services.node.watch_node_pods().await?;
    let mut first: Vec<MeshPodsChange> = nodes.into_iter().map(for_controller).collect();
    first.push(MeshPodsChange::Synced);
    let state = (Some(first), Duration::ZERO, watcher, services.node, slot);
    let stream = unfold(state, |(first, pause, mut watcher, node, slot)| async move {
        let changes = match first {
            Some(first) => first,
            None => {
                if !pause.is_zero() {
                    sleep(pause).await;
                }
                let changed = watcher.next().await?;
                // Reads the current state, so a slow reader misses only outdated changes.
                let nodes = match changed {
                    Since::Entries(peers) => node.node_pods(BTreeSet::from_iter(peers)).await,
                    Since::Missed(_) => node.all_node_pods().await,
                };
                nodes.ok()?.into_iter().map(for_controller).collect()
            }
        };
        let lines = written(&changes);
        let pause = Duration::from_millis((lines.len() / changes.len().max(1) / POD_BYTES_PER_MILLISECOND) as u64);
        Some((Ok::<_, Infallible>(lines), (None, pause, watcher, node, slot)))
    });
    Ok(([(header::CONTENT_TYPE, LINES)], Body::from_stream(stream)).into_response())
}

/// A pod whose labels have yet to arrive is left out, or a selector for a missing label would admit it.
fn for_controller(mut node: meshwork_api::policy::NodePods) -> MeshPodsChange {
    node.pods.retain(|pod| !pod.pod.labels.contains_key(crate::ipam::pods::LABELS_WITHHELD));
    MeshPodsChange::Node(node)
}

/// Whether `?watch` is present and not false.
pub(super) fn watches(query: Option<&str>) -> bool {
    let asked = |pair: &str| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        key == "watch" && !matches!(value, "0" | "false" | "no")
    };
    query.unwrap_or_default().split('&').any(asked)
}

/// A stream that starts with `first`. `missed` builds a slow reader's last line from the next sequence number and the
/// number of lost entries.
fn lines<T: Clone + Serialize + Send + 'static>(
    first: Vec<T>,
    watcher: Watcher<T>,
    missed: impl Fn(u64, u64) -> T + Send + 'static,
    slot: OwnedSemaphorePermit,
) -> Response {
    let first = Some(first).filter(|first| !first.is_empty());
    let stream = unfold((first, Some(watcher), missed, slot), |(first, watcher, missed, slot)| async move {
        let mut watcher = watcher?;
        let (entries, continues) = match first {
            Some(first) => (first, true),
            None => match watcher.next().await? {
                Since::Entries(entries) => (entries, true),
                Since::Missed(count) => (vec![missed(watcher.place(), count)], false),
            },
        };
        let chunk = Ok::<_, Infallible>(written(&entries));
        Some((chunk, (None, continues.then_some(watcher), missed, slot)))
    });
    ([(header::CONTENT_TYPE, LINES)], Body::from_stream(stream)).into_response()
}

fn written<T: Serialize>(entries: &[T]) -> Bytes {
    let mut text = Vec::new();
    for entry in entries {
        // Cannot fail: all map keys are strings.
        if serde_json::to_writer(&mut text, entry).is_ok() {
            text.push(b'\n');
        }
    }
    text.into()
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;

    use super::*;
    use crate::observe::events::Feed;

    #[test]
    fn the_watch_parameter_is_true_unless_negated() {
        for query in ["watch", "watch=", "watch=true", "watch=1", "a=b&watch"] {
            assert!(watches(Some(query)), "{query}");
        }
        for query in [None, Some(""), Some("watch=false"), Some("watch=0"), Some("watchers"), Some("a=watch")] {
            assert!(!watches(query), "{query:?}");
        }
    }

    /// Reads a stream to its end.
    async fn read(first: Vec<u64>, watcher: Watcher<u64>) -> String {
        let slot = Slots::default().take().unwrap_or_else(|_| panic!("a slot"));
        let response = lines(first, watcher, |next, missed| next * 1000 + missed, slot);
        let body = to_bytes(response.into_body(), 1 << 20).await.expect("a body");
        String::from_utf8(body.to_vec()).expect("text")
    }

    #[tokio::test]
    async fn a_stream_starts_with_a_snapshot_and_ends_on_shutdown() {
        let feed = Feed::new(9);
        let watcher = feed.watch_new();
        (0..3).for_each(|_| feed.push(|number| number));
        drop(feed);
        assert_eq!(read(vec![7, 8], watcher).await, "7\n8\n0\n1\n2\n");
    }

    #[tokio::test]
    async fn a_slow_reader_gets_the_missed_count_and_is_disconnected() {
        let feed = Feed::new(3);
        let watcher = feed.watch_new();
        (0..10).for_each(|_| feed.push(|number| number));
        assert_eq!(read(vec![], watcher).await, "7007\n", "seven are gone, and number 7 is the next");
        println!("figure: slow reader notified of 7 of 7 missed events");
    }

    #[test]
    fn watchers_are_limited_and_slots_are_reused() {
        let slots = Slots::default();
        let mut taken: Vec<_> = (0..MAX_READERS).map(|_| slots.take().unwrap_or_else(|_| panic!("a slot"))).collect();
        assert!(slots.take().is_err());
        taken.pop();
        assert!(slots.take().is_ok());
    }
}
