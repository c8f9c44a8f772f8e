//! Publishes warning events. A warning that recurs is counted in its first event, so that it cannot fill etcd.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::json;

use crate::error::has_code;

/// A warning that was absent for this long starts a new event.
const SERIES_GAP: Duration = Duration::from_secs(360);

/// The API server rejects an event with a longer note or instance name.
const MAX_NOTE_BYTES: usize = 1024;
const MAX_INSTANCE_BYTES: usize = 128;

/// The reason, the object's UID, and the note without its digits, because durations and counts change while the problem stays
/// the same. Notes that differ only in an address therefore share an event too.
type Warning = (&'static str, Option<String>, String);

struct Series {
    event: String,
    count: u32,
    last_seen: Instant,
}

pub(crate) struct Recorder {
    client: Client,
    node: String,
    recent: BTreeMap<Warning, Series>,
}

impl Recorder {
    pub(crate) fn new(client: Client, node: &str) -> Self {
        Self { client, node: node[..node.floor_char_boundary(MAX_INSTANCE_BYTES)].to_owned(), recent: BTreeMap::new() }
    }

    pub(crate) async fn warn(&mut self, reason: &'static str, note: &str, about: &ObjectReference) -> kube::Result<()> {
        let events = Api::<Event>::namespaced(self.client.clone(), about.namespace.as_deref().unwrap_or("default"));
        let (now, last_seen) = (MicroTime(Timestamp::now()), Instant::now());
        let warning = (reason, about.uid.clone(), note.replace(|it: char| it.is_ascii_digit(), ""));
        self.recent.retain(|_, series| series.last_seen.elapsed() < SERIES_GAP);
        if let Some(series) = self.recent.get_mut(&warning) {
            (series.count, series.last_seen) = (series.count + 1, last_seen);
            let patch = Patch::Merge(json!({ "series": { "count": series.count, "lastObservedTime": now } }));
            match events.patch(&series.event, &PatchParams::default(), &patch).await {
                // The event has expired.
                Err(error) if has_code(&error, 404) => {}
                patched => return patched.map(drop),
            }
        }
        let event = Event {
            metadata: ObjectMeta { generate_name: Some("meshwork-".to_owned()), ..ObjectMeta::default() },
            event_time: Some(now),
            type_: Some("Warning".to_owned()),
            reason: Some(reason.to_owned()),
            action: Some("Watch".to_owned()),
            note: Some(note[..note.floor_char_boundary(MAX_NOTE_BYTES)].to_owned()),
            regarding: Some(about.clone()),
            reporting_controller: Some("meshwork".to_owned()),
            reporting_instance: Some(self.node.clone()),
            ..Event::default()
        };
        let event = events.create(&PostParams::default(), &event).await?.metadata.name.unwrap_or_default();
        self.recent.insert(warning, Series { event, count: 1, last_seen });
        Ok(())
    }
}
