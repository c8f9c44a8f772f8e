//! Keeps this node's copy of one object current, and restores the object from it.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kube::api::DynamicObject;
use kube::{Api, Client};
use meshwork_identity::Secret;
use meshwork_kubernetes::{Monitor, Watch, WatchEvent};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Contents, DELAY_WITH_OLD_COPY, IN_USE, Object};
use crate::error::ClusterError;
use crate::flags::FollowArgs;
use crate::secret::USED;

/// The fields that a keeper needs of its object.
pub(crate) const FIELDS: &[&str] = &["data", "metadata.labels", "metadata.annotations"];

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A refusal lasts until an operator acts, which the watch usually shows.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Nodes wait for a random part of this, so that most of them see the first one's write and send none.
const MAX_JITTER_MS: u64 = 1500;

/// An uninstallation deletes the roles just after the objects, and a replacement creates them again at once.
const DELETION_DELAY: Duration = Duration::from_secs(2);

/// The watched state of an object.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) enum Observed {
    #[default]
    Unknown,
    Absent,
    Present(Contents),
}

/// Carries the events of an object's watch to its keeper.
#[derive(Clone, Default)]
pub(crate) struct Feed {
    pub(crate) observed: watch::Sender<Observed>,
    /// The newest version of the ledger that was in use, until the keeper takes it. The keeper polls, and would otherwise
    /// miss the last changes before an emptying.
    last_in_use: watch::Sender<Option<Contents>>,
}

impl Feed {
    /// Wakes the receivers if the event changes anything.
    pub(crate) fn update(&self, event: &WatchEvent<Value>) {
        self.observed.send_if_modified(|observed| {
            let next = match event {
                WatchEvent::Put(object) => Observed::Present(Contents::of(object)),
                WatchEvent::Listed if *observed != Observed::Unknown => return false,
                WatchEvent::Gone(_) | WatchEvent::Listed => Observed::Absent,
            };
            if let Observed::Present(found) = &next
                && found.data.contains_key(IN_USE)
            {
                self.last_in_use.send_replace(Some(found.clone()));
            }
            std::mem::replace(observed, next) != *observed
        });
    }
}

/// What the daemon last reported.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct DaemonState {
    pub(crate) is_ready: bool,
    /// The IDs of its secrets, which every rotation changes.
    pub(crate) key_ids: Vec<String>,
}

pub(crate) struct Keeper {
    object: Object,
    api: Api<DynamicObject>,
    monitor: Monitor,
    copies: Option<PathBuf>,
    copy: Contents,
    /// Whether this process has seen the object as in its copy.
    is_current: bool,
    /// Whether the Secret has lacked its secret since the copy was made. Any node may add keys to it then.
    was_empty: Arc<AtomicBool>,
    pub(crate) feed: Feed,
    /// Why the object cannot be copied or restored.
    pub(crate) fault: watch::Sender<Option<String>>,
}

impl Keeper {
    pub(crate) fn new(object: Object, client: &Client, monitor: &Monitor, args: &FollowArgs) -> Self {
        let (api, copies) = (object.api(client, &args.place.namespace), args.copies_dir.clone());
        let copy = copies.as_deref().map(|copies| object.load(copies)).unwrap_or_default();
        let (is_current, was_empty, feed, fault) = Default::default();
        Self { object, api, monitor: monitor.clone(), copies, copy, is_current, was_empty, feed, fault }
    }

    /// Starts a watch that feeds [`Self::feed`].
    pub(crate) fn watch(&self) {
        let (feed, was_empty) = (self.feed.clone(), Arc::clone(&self.was_empty));
        let watch = Watch::new(self.api.clone()).object(self.object.name()).fields(FIELDS).monitored(&self.monitor);
        let listener = move |event| {
            feed.update(&event);
            let has_secret =
                matches!(&*feed.observed.borrow(), Observed::Present(found) if found.data.contains_key(USED));
            was_empty.fetch_or(!has_secret, Ordering::Relaxed);
            ControlFlow::Continue(())
        };
        meshwork_supervisor::spawn("mesh object watch", watch.run(listener));
    }

    /// Never returns.
    pub(crate) async fn run(mut self, daemon: watch::Receiver<DaemonState>) {
        let (mut observed, mut was_disconnected, mut is_settled) = (self.feed.observed.subscribe(), false, false);
        loop {
            sleep(POLL_INTERVAL).await;
            // A watch that resumes after etcd was restored may wait for a revision that no longer exists.
            if !self.monitor.is_connected() {
                was_disconnected = true;
                continue;
            }
            if was_disconnected {
                was_disconnected = !self.refresh().await;
            }
            if is_settled && !observed.has_changed().unwrap_or_default() {
                continue;
            }
            let current = observed.borrow_and_update().clone();
            if let Some(in_use) = self.feed.last_in_use.send_replace(None).filter(|_| self.object == Object::Addresses)
            {
                let is_replaced = !matches!(&current, Observed::Present(found) if *found == in_use);
                (self.copy, self.is_current) = (in_use, true);
                // This process may end before the ledger is restored.
                if let Some(copies) = self.copies.as_ref().filter(|_| is_replaced)
                    && let Err(error) = self.object.save(copies, &self.copy)
                {
                    tracing::warn!(%error, "cannot save this node's copy of the ledger; free space in the state directory");
                }
            }
            let (found, delay) = match current {
                Observed::Unknown => continue,
                Observed::Absent => (Contents::default(), DELETION_DELAY),
                Observed::Present(found) => (found, Duration::ZERO),
            };
            if self.object.restored(&found, &self.copy).is_none() {
                let foreign =
                    self.object.foreign_key(&found, &self.copy).filter(|_| self.was_empty.load(Ordering::Relaxed));
                let daemon = daemon.borrow().clone();
                let remembered = if foreign.is_some() { Ok(true) } else { self.remember(&found, &daemon) };
                is_settled = matches!(remembered, Ok(true));
                let unsaved = remembered.err().map(|error| {
                    format!(
                        "cannot save this node's copy of {}: {error}; free space in the state directory",
                        self.object.name()
                    )
                });
                self.fault.send_replace(foreign.map(|key| {
                    format!(
                        "the Secret meshwork was emptied and then filled with a different `{key}`; if you did that, restart the \
                         DaemonSet, and otherwise delete that key and the key `secret`, and look for a compromised node"
                    )
                }).or(unsaved));
                continue;
            }
            is_settled = false;
            let delay = if self.is_current && !self.copy.data.is_empty() { delay } else { DELAY_WITH_OLD_COPY };
            if timeout(delay + Duration::from_millis(fastrand::u64(..MAX_JITTER_MS)), observed.changed()).await.is_err()
            {
                self.restore().await;
            }
        }
    }

    /// Reads the object without the watch. Returns whether that worked.
    async fn refresh(&self) -> bool {
        let Ok(Ok(found)) = timeout(REQUEST_TIMEOUT, self.object.fetch(&self.api)).await else { return false };
        self.feed
            .observed
            .send_replace(found.map_or(Observed::Absent, |found| Observed::Present(Contents::of(&json!(found)))));
        true
    }

    /// Saves a copy once the daemon shows that the contents are those of its mesh. Returns false until then.
    fn remember(&mut self, found: &Contents, daemon: &DaemonState) -> Result<bool, ClusterError> {
        let is_confirmed = match self.object {
            Object::Secret => {
                let used = found.decoded(USED).and_then(|text| Secret::parse_hex(text.trim()).ok());
                used.is_some_and(|used| daemon.key_ids.contains(&format!("{:08x}", u32::from_be_bytes(used.key_id()))))
            }
            Object::Ring => daemon.is_ready,
            Object::Addresses => true,
        };
        if is_confirmed {
            (self.copy, self.is_current) = (self.object.copy_of(found), true);
            self.was_empty.store(false, Ordering::Relaxed);
            self.copies.iter().try_for_each(|copies| self.object.save(copies, &self.copy))?;
        }
        Ok(is_confirmed)
    }

    async fn restore(&self) {
        let mut observed = self.feed.observed.subscribe();
        match timeout(REQUEST_TIMEOUT, self.object.restore(&self.api, &self.copy)).await {
            Ok(Ok(())) => _ = self.refresh().await,
            Ok(Err(error)) if !error.is_outage() => {
                if self.fault.send_replace(Some(error.to_string())).is_none() {
                    tracing::error!("{error}");
                }
                let _ = timeout(RETRY_INTERVAL, observed.changed()).await;
            }
            // The watches report an outage.
            _ => {}
        }
    }
}
