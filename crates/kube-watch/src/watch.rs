//! Keeps one kind listed and watched: renewal, retries with backoff, and kinds that the server may not have.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use backon::{BackoffBuilder, ExponentialBuilder};
use futures_util::future::select_all;
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::events::tracked;
use crate::fields::Fields;
use crate::health::Registration;
use crate::stream::{Event, FORBIDDEN, Failure, NOT_FOUND, Position, Query, RESPONSE_TIMEOUT, Sink, WholeObjects};
use crate::{Definitions, Listener, Monitor, decoded};

/// Jitter adds up to 100% to these delays. The maximum is low because new pods wait until their node has seen them.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(4);

/// For failures that last until an operator acts.
pub(crate) const MAX_REFUSED_BACKOFF: Duration = Duration::from_secs(15);

/// Only a watch that lasts this long resets the backoff.
const STABLE_TIME: Duration = Duration::from_secs(10);

/// A server that is being replaced can briefly deny that it has a kind, so known objects are kept for this long.
const ABSENCE_GRACE: Duration = Duration::from_secs(5);

const RENEWAL_S: u32 = 290;
const HEARTBEAT_RENEWAL_S: u32 = 15;

/// Why [`Watch::list_once`] failed.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ListError(Failure);

/// The settings of a watch.
#[must_use]
#[derive(Clone)]
pub struct Watch {
    /// Names the kind in messages and in the cache.
    pub(crate) name: String,
    /// The collection's path in each supported API version, in order of preference.
    pub(crate) paths: Vec<String>,
    pub(crate) query: Query,
    /// Set for optional kinds.
    definitions: Option<Definitions>,
    skip_if_forbidden: bool,
    pub(crate) max_refused_backoff: Duration,
    /// If set, a single 404 at startup does not prove that the kind is gone.
    pub(crate) has_cached_objects: bool,
    pub(crate) monitor: Monitor,
    /// Those of the watches that were merged into this one.
    merged_monitors: Vec<Monitor>,
}

impl Watch {
    /// Watches every field of every object in a collection.
    pub fn new<K: Resource>(api: Api<K>) -> Self {
        let (path, client) = (api.resource_url().to_owned(), api.into_client());
        Self {
            name: plural(&path).to_owned(),
            paths: vec![path],
            query: Query {
                client,
                fields: Fields::default(),
                labels: None,
                field_selector: None,
                whole_objects: if K::metadata_api() { WholeObjects::Never } else { WholeObjects::Always },
                renewal_s: RENEWAL_S,
            },
            definitions: None,
            skip_if_forbidden: false,
            max_refused_backoff: MAX_REFUSED_BACKOFF,
            has_cached_objects: false,
            monitor: Monitor::default(),
            merged_monitors: Vec::new(),
        }
    }

    pub(crate) fn named(self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self }
    }

    /// Decodes only the name, the namespace and these dotted paths. A path applies to each item of a list.
    pub fn fields(mut self, paths: &[&'static str]) -> Self {
        self.query.fields = Fields::new(paths);
        if paths.iter().all(|path| path.starts_with("metadata.")) {
            self.query.whole_objects = WholeObjects::Never;
        }
        self
    }

    /// Watches only the objects that match a label selector.
    pub fn labels(mut self, selector: &str) -> Self {
        self.query.labels = Some(selector.to_owned());
        self
    }

    /// Watches only the objects that match a field selector. An object that stops matching is reported as deleted.
    pub fn field_selector(mut self, selector: &str) -> Self {
        self.query.field_selector = Some(selector.to_owned());
        self
    }

    /// Watches only the object with this name.
    pub fn object(self, name: &str) -> Self {
        self.field_selector(&format!("metadata.name={name}"))
    }

    /// Treats the kind as empty while the server does not serve it.
    pub fn optional(self, definitions: &Definitions) -> Self {
        Self { definitions: Some(definitions.clone()), ..self }
    }

    /// Falls back on another API version with the same schema.
    pub fn or_version<K: Resource>(mut self, api: &Api<K>) -> Self {
        self.paths.push(api.resource_url().to_owned());
        self
    }

    /// Reports the list as complete if the role does not cover the kind. The watch still counts as failing.
    pub fn skip_if_forbidden(self) -> Self {
        Self { skip_if_forbidden: true, ..self }
    }

    /// Renews this watch often, and reconnects all watches of its monitor if a renewal is overdue. This detects what TCP
    /// keepalive cannot: a hung server, or a dead one behind a proxy.
    pub fn heartbeat(mut self) -> Self {
        self.query.renewal_s = HEARTBEAT_RENEWAL_S;
        self
    }

    /// Reports failures to `monitor`.
    pub fn monitored(self, monitor: &Monitor) -> Self {
        Self { monitor: monitor.clone(), ..self }
    }

    /// Makes this watch do the work of another one too.
    pub(crate) fn merge(&mut self, other: &Self) {
        let scope = |it: &Self| {
            (it.paths.clone(), it.query.labels.clone(), it.query.field_selector.clone(), it.definitions.is_some())
        };
        assert_eq!(scope(self), scope(other), "the watches of one kind must select the same objects");
        self.query.fields.merge(&other.query.fields);
        if self.query.whole_objects != other.query.whole_objects {
            self.query.whole_objects = WholeObjects::Always;
        }
        self.query.renewal_s = self.query.renewal_s.min(other.query.renewal_s);
        self.skip_if_forbidden |= other.skip_if_forbidden;
        self.merged_monitors.extend(other.monitors().cloned());
    }

    /// Whether its listener can do without a list.
    pub(crate) const fn may_skip(&self) -> bool {
        self.skip_if_forbidden || self.definitions.is_some()
    }

    fn monitors(&self) -> impl Iterator<Item = &Monitor> {
        std::iter::once(&self.monitor).chain(&self.merged_monitors)
    }

    /// Reports all objects, then every change, until the listener breaks.
    pub async fn run<K: DeserializeOwned>(self, listener: impl Listener<K>) {
        let listener = decoded(&self.name, &self.monitor, listener);
        self.feed(tracked(listener)).await;
    }

    /// Returns the current objects instead of watching them.
    ///
    /// # Errors
    /// A request failed. It is not retried.
    pub async fn list_once(self) -> Result<Vec<Value>, ListError> {
        self.collect().await.map_err(ListError)
    }

    pub(crate) async fn collect(&self) -> Result<Vec<Value>, Failure> {
        let mut objects = Vec::new();
        let mut sink = |event| {
            if let Event::Put(_, object) = event {
                objects.push(object);
            }
            ControlFlow::Continue(())
        };
        self.list(&mut sink).await?;
        Ok(objects)
    }

    pub(crate) async fn feed(self, mut sink: impl Sink) {
        let health = Vec::from_iter(self.monitors().map(|monitor| monitor.register(&self.name)));
        // The only error that is not retried is a stopped listener.
        let _ = self.retry(&health, &mut sink).await;
    }

    async fn retry(&self, health: &[Registration], sink: &mut impl Sink) -> Result<Infallible, Failure> {
        let delays = || (backoff(MAX_BACKOFF), backoff(self.max_refused_backoff));
        let ((mut transient, mut refused), mut position, mut trust_absence) =
            (delays(), None, !self.has_cached_objects);
        loop {
            // A starting API server forbids everything until it has loaded the roles.
            let roles_are_loaded = self.monitor.is_connected();
            let (resumed, mut established) = (position.is_some(), None);
            let mut observed = |event| {
                if matches!(event, Event::Established) {
                    established = Some(Instant::now());
                    health.iter().for_each(Registration::succeed);
                }
                sink(event)
            };
            let result = self.attempt(&mut position, &mut observed).await;
            let was_stable = established.is_some_and(|since| since.elapsed() >= STABLE_TIME);
            if was_stable {
                (transient, refused) = delays();
            }
            if result.as_ref().is_err_and(Failure::needs_list) {
                position = None;
            }
            let absence_is_confirmed = std::mem::take(&mut trust_absence);
            let undefined = self.definitions.as_ref().filter(|known| !known.contains(&self.definition()));
            let delay = match (result, undefined) {
                (Err(Failure::Stopped), _) => return Err(Failure::Stopped),
                (Ok(()), _) if was_stable => continue,
                (Ok(()), _) => transient.next(),
                // Resource versions expire routinely.
                (Err(_), _) if resumed && position.is_none() => continue,
                (Err(Failure::NotServed), Some(definitions)) => {
                    trust_absence = true;
                    health.iter().for_each(Registration::succeed);
                    if absence_is_confirmed {
                        sink.send(Event::Listed(BTreeSet::new()))?;
                        definitions.wait_for(&self.definition()).await;
                        continue;
                    }
                    sink.send(Event::Skipped)?;
                    Some(ABSENCE_GRACE)
                }
                (Err(failure), _) => {
                    health.iter().for_each(|health| health.fail(&failure));
                    // Optional kinds have few objects, so lists can stand in for a watch that the role lacks.
                    if self.definitions.is_some() && matches!(failure, Failure::Status(FORBIDDEN, _)) {
                        position = None;
                    }
                    let (skip, delay) = match failure {
                        Failure::NotServed => (self.definitions.is_some(), refused.next()),
                        Failure::Status(FORBIDDEN, _) => (self.skip_if_forbidden && roles_are_loaded, refused.next()),
                        _ => (false, transient.next()),
                    };
                    sink.send(if skip { Event::Skipped } else { Event::Failed })?;
                    delay
                }
            };
            sleep(delay.unwrap_or(MAX_BACKOFF)).await;
        }
    }

    /// Lists if necessary, then runs one watch request.
    async fn attempt(&self, position: &mut Option<Position>, sink: &mut impl Sink) -> Result<(), Failure> {
        let position = match position {
            Some(position) => position,
            None => position.insert(self.list(sink).await?),
        };
        let stalled = Vec::from_iter(self.monitors().map(|monitor| Box::pin(monitor.stalled.notified())));
        let result = tokio::select! {
            result = self.query.watch(position, sink) => result,
            _ = select_all(stalled) => return Err(Failure::Timeout),
        };
        if self.query.renewal_s == HEARTBEAT_RENEWAL_S && matches!(result, Err(Failure::Timeout)) {
            self.monitors().for_each(|monitor| monitor.stalled.notify_waiters());
        }
        result
    }

    /// Lists the first version that the server has.
    async fn list(&self, sink: &mut impl Sink) -> Result<Position, Failure> {
        for path in &self.paths {
            let result = self.query.list(path, sink).await;
            let is_served = match &result {
                Err(Failure::Status(NOT_FOUND, _)) => false,
                // Authorization comes first, so a kind that does not exist is forbidden too.
                Err(Failure::Status(FORBIDDEN, _)) if self.definitions.is_some() => self.discover(path).await?,
                _ => true,
            };
            if is_served {
                return result;
            }
        }
        Err(Failure::NotServed)
    }

    /// Whether API discovery lists the collection `/apis/GROUP/VERSION/…/PLURAL`.
    async fn discover(&self, path: &str) -> Result<bool, Failure> {
        let version = path.split('/').skip(2).take(2).collect::<Vec<_>>().join("/");
        match timeout(RESPONSE_TIMEOUT, self.query.client.list_api_group_resources(&version)).await? {
            Err(kube::Error::Api(status)) if status.code == NOT_FOUND => Ok(false),
            served => Ok(served?.resources.iter().any(|resource| resource.name == plural(path))),
        }
    }

    /// The name of the kind's CustomResourceDefinition.
    fn definition(&self) -> String {
        let path = &self.paths[0];
        format!("{}.{}", plural(path), path.split('/').nth(2).unwrap_or_default())
    }
}

fn plural(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

pub(crate) fn backoff(max: Duration) -> impl Iterator<Item = Duration> {
    ExponentialBuilder::new().with_min_delay(MIN_BACKOFF).with_max_delay(max).with_jitter().without_max_times().build()
}
