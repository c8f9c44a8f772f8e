//! The page's data: the responses of a fixed list of API routes, in one JSON object.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use meshwork_api::client::{Client, ClientError};
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::sync::Mutex;

/// Size limit of a snapshot. One of 1,000 nodes has about 2 MB.
pub(crate) const MAX_SNAPSHOT_BYTES: usize = 64 << 20;

/// Routes below `/v1` without which there is nothing to show.
const REQUIRED: [&str; 2] = ["status", "peers"];

/// Routes whose failure the page reports beside the other data. An older daemon lacks some of them.
const OPTIONAL: [&str; 6] = ["health", "links", "paths", "ipam", "services", "events"];

#[derive(Default, Serialize)]
struct Snapshot {
    sections: BTreeMap<&'static str, Box<RawValue>>,
    errors: Vec<String>,
}

/// Reads the routes one after another, so that the daemon's event loop is never busy for long.
pub(super) fn take(client: &Client) -> anyhow::Result<String> {
    let mut snapshot = Snapshot::default();
    for route in REQUIRED.into_iter().chain(OPTIONAL) {
        match client.get(&format!("/v1/{route}")) {
            Ok(section) => drop(snapshot.sections.insert(route, section)),
            Err(error) if REQUIRED.contains(&route) || matches!(error, ClientError::Unreachable { .. }) => {
                return Err(error.into());
            }
            Err(error) => snapshot.errors.push(format!("cannot show {route}: {error}")),
        }
    }
    let text = serde_json::to_string(&snapshot)?;
    ensure!(text.len() < MAX_SNAPSHOT_BYTES, "cannot show the mesh: its data exceeds {} MiB", MAX_SNAPSHOT_BYTES >> 20);
    Ok(text)
}

/// Takes one snapshot at a time and shares it for a while, so that more tabs cause no more load.
pub(crate) struct Cache(Arc<Mutex<Entry>>);

struct Entry {
    take: Box<dyn FnMut() -> anyhow::Result<String> + Send>,
    lifetime: Duration,
    taken_at: Option<Instant>,
    result: Result<String, String>,
}

impl Cache {
    /// Takes the first snapshot, so that a wrong socket or cluster is reported on the command line.
    pub(crate) fn new(
        lifetime: Duration,
        mut take: impl FnMut() -> anyhow::Result<String> + Send + 'static,
    ) -> anyhow::Result<Self> {
        let result = Ok(take()?);
        let taken_at = Some(Instant::now());
        Ok(Self(Arc::new(Mutex::new(Entry { take: Box::new(take), lifetime, taken_at, result }))))
    }

    /// Takes no snapshot until one is requested.
    pub(crate) fn lazy(lifetime: Duration, take: impl FnMut() -> anyhow::Result<String> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Entry { take: Box::new(take), lifetime, taken_at: None, result: Ok(String::new()) })))
    }

    /// A recent snapshot, or the message of the error that prevented it.
    pub(super) async fn get(&self) -> Result<String, String> {
        // The thread owns the lock, so a cancelled request cannot start a second snapshot.
        let mut entry = Arc::clone(&self.0).lock_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            if entry.taken_at.is_none_or(|taken_at| taken_at.elapsed() >= entry.lifetime) {
                entry.result = (entry.take)().map_err(|error| format!("{error:#}"));
                entry.taken_at = Some(Instant::now());
            }
            entry.result.clone()
        });
        task.await.unwrap_or_else(|error| Err(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_snapshot_is_shared_until_it_expires() {
        for (lifetime, expected) in [(Duration::MAX, ["0", "0"]), (Duration::ZERO, ["1", "2"])] {
            let mut numbers = 0..;
            let cache = Cache::new(lifetime, move || Ok(numbers.next().unwrap().to_string())).unwrap();
            assert_eq!([cache.get().await.unwrap(), cache.get().await.unwrap()], expected);
        }
    }
}
