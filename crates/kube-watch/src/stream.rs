//! The list and watch requests for one collection. Unlike kube-runtime's watcher, they decode one object at a time and signal
//! when a watch is established.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Duration;

use flate2::bufread::GzDecoder;
use futures_util::{AsyncBufReadExt, AsyncReadExt, StreamExt};
use kube::Client;
use kube::api::{ListParams, WatchParams};
use kube::core::Request;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use crate::ObjectKey;
use crate::fields::Fields;

const PAGE_SIZE: u32 = 500;

/// A full page of the largest objects that etcd accepts by default, 1.5 MiB, fits.
const MAX_PAGE_BYTES: u64 = 1 << 30;

/// Starts a gzip stream (RFC 1952) and no JSON text. The server compresses only large responses.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The API server's own limit is 60 s.
const PAGE_TIMEOUT: Duration = Duration::from_secs(65);

/// Timeout for responses that take the server no work.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// How late the server may end a watch before the connection counts as dead.
const RENEWAL_MARGIN: Duration = Duration::from_secs(4);

/// The server reports some errors as the first event of a successful response, so success is assumed only after this time.
pub(crate) const SETTLE_TIME: Duration = Duration::from_millis(500);

pub(crate) const FORBIDDEN: u16 = 403;
pub(crate) const NOT_FOUND: u16 = 404;
const GONE: u16 = 410;
/// Sent for a resource version from the future, as after etcd was restored.
const GATEWAY_TIMEOUT: u16 = 504;

pub(crate) enum Event {
    Put(ObjectKey, Value),
    Gone(ObjectKey),
    /// A list is complete, and only these objects exist.
    Listed(BTreeSet<ObjectKey>),
    /// Changes are being received.
    Established,
    /// A request failed and will be retried.
    Failed,
    /// An optional kind cannot be listed, and the other kinds should not wait for it.
    Skipped,
}

pub(crate) trait Sink: FnMut(Event) -> ControlFlow<()> {
    fn send(&mut self, event: Event) -> Result<(), Failure> {
        self(event).continue_value().ok_or(Failure::Stopped)
    }
}

impl<F: FnMut(Event) -> ControlFlow<()>> Sink for F {}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("the API server responded with {0} ({1:.300})")]
    Status(u16, String),
    #[error("the API server is unreachable ({0})")]
    Unreachable(String),
    #[error("the API server does not respond")]
    Timeout,
    #[error("the API server's response is invalid ({0})")]
    Invalid(#[from] serde_json::Error),
    #[error("the API server serves no supported version of this kind")]
    NotServed,
    #[error("the listener has stopped")]
    Stopped,
}

impl Failure {
    /// Keeps only the root cause: the layers above it add nothing that an operator can act on.
    fn unreachable(mut error: &dyn Error) -> Self {
        while let Some(source) = error.source() {
            error = source;
        }
        Self::Unreachable(error.to_string())
    }

    /// Whether the watch cannot resume from its resource version.
    pub(crate) const fn needs_list(&self) -> bool {
        matches!(self, Self::Status(GONE | GATEWAY_TIMEOUT | NOT_FOUND, _) | Self::Invalid(_))
    }
}

impl From<kube::Error> for Failure {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => Self::Status(status.code, status.message),
            other => Self::unreachable(&other),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::unreachable(&error)
    }
}

impl From<Elapsed> for Failure {
    fn from(_: Elapsed) -> Self {
        Self::Timeout
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    resource_version: String,
    r#continue: String,
}

#[derive(Deserialize)]
struct Page<'a> {
    metadata: Metadata,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

#[derive(Deserialize)]
struct Change<'a> {
    r#type: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

#[derive(Deserialize)]
struct Versioned {
    metadata: Metadata,
}

/// Where a watch resumes.
pub(crate) struct Position {
    collection: Request,
    resource_version: String,
}

/// Which responses contain whole objects. The others have only metadata.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WholeObjects {
    Always,
    InLists,
    Never,
}

/// What to request and decode.
#[derive(Clone)]
pub(crate) struct Query {
    pub(crate) client: Client,
    pub(crate) fields: Fields,
    pub(crate) labels: Option<String>,
    pub(crate) field_selector: Option<String>,
    pub(crate) whole_objects: WholeObjects,
    /// Seconds after which the server ends a watch.
    pub(crate) renewal_s: u32,
}

impl Query {
    pub(crate) async fn list(&self, path: &str, sink: &mut impl Sink) -> Result<Position, Failure> {
        let (collection, mut keys) = (Request::new(path), BTreeSet::new());
        let (label_selector, field_selector) = (self.labels.clone(), self.field_selector.clone());
        let mut params = ListParams { label_selector, field_selector, ..ListParams::default() }.limit(PAGE_SIZE);
        // One buffer for all pages, so that they leave no holes in the heap.
        let mut json = Vec::new();
        loop {
            timeout(PAGE_TIMEOUT, self.read_page(&collection, &params, &mut json)).await??;
            let Page { metadata, items } = serde_json::from_slice(&json)?;
            for item in items.unwrap_or_default() {
                let object = self.fields.select(item);
                let key = ObjectKey::of_json(&object);
                keys.insert(key.clone());
                sink.send(Event::Put(key, object))?;
            }
            if metadata.r#continue.is_empty() {
                sink.send(Event::Listed(keys))?;
                return Ok(Position { collection, resource_version: metadata.resource_version });
            }
            params.continue_token = Some(metadata.r#continue);
        }
    }

    async fn read_page(&self, collection: &Request, params: &ListParams, json: &mut Vec<u8>) -> Result<(), Failure> {
        let build = if self.whole_objects == WholeObjects::Never { Request::list_metadata } else { Request::list };
        let mut request = build(collection, params).map_err(kube::Error::BuildRequest)?;
        request.headers_mut().insert("accept-encoding", "gzip".parse().expect("a valid header value"));
        let mut body = Vec::new();
        pin!(self.client.request_stream(request).await?).take(MAX_PAGE_BYTES).read_to_end(&mut body).await?;
        if body.starts_with(&GZIP_MAGIC) {
            json.clear();
            // Unlike `read_to_end`, this leaves spare capacity untouched, and therefore not resident.
            let mut decoder = GzDecoder::new(body.as_slice()).take(MAX_PAGE_BYTES);
            io::copy(&mut decoder, json as &mut dyn io::Write)?;
        } else {
            *json = body;
        }
        Ok(())
    }

    /// Reports changes until the server ends the watch.
    pub(crate) async fn watch(&self, position: &mut Position, sink: &mut impl Sink) -> Result<(), Failure> {
        let (label_selector, field_selector) = (self.labels.clone(), self.field_selector.clone());
        let params = WatchParams { label_selector, field_selector, ..WatchParams::default() }.timeout(self.renewal_s);
        let build = if self.whole_objects == WholeObjects::Always { Request::watch } else { Request::watch_metadata };
        let request =
            build(&position.collection, &params, &position.resource_version).map_err(kube::Error::BuildRequest)?;
        let mut lines = pin!(timeout(RESPONSE_TIMEOUT, self.client.request_stream(request)).await??.lines());
        let (idle_timeout, mut established) = (self.idle_timeout(), false);
        loop {
            match timeout(if established { idle_timeout } else { SETTLE_TIME }, lines.next()).await {
                Ok(Some(line)) => {
                    position.resource_version = self.apply(&line?, sink)?;
                }
                Ok(None) if established => return Ok(()),
                Ok(None) => return Err(Failure::Unreachable("the watch was closed immediately".to_owned())),
                Err(_) if established => return Err(Failure::Timeout),
                Err(_) => {}
            }
            if !std::mem::replace(&mut established, true) {
                sink.send(Event::Established)?;
            }
        }
    }

    /// How long an established watch may be silent.
    pub(crate) fn idle_timeout(&self) -> Duration {
        Duration::from_secs(self.renewal_s.into()) + RENEWAL_MARGIN
    }

    /// Handles one line of a watch and returns its resource version.
    fn apply(&self, line: &str, sink: &mut impl Sink) -> Result<String, Failure> {
        let Change { r#type, object } = serde_json::from_str(line)?;
        let selected = self.fields.select(object);
        match r#type {
            "ADDED" | "MODIFIED" => sink.send(Event::Put(ObjectKey::of_json(&selected), selected))?,
            "DELETED" => sink.send(Event::Gone(ObjectKey::of_json(&selected)))?,
            "ERROR" => return Err(kube::Error::Api(serde_json::from_str(object.get())?).into()),
            _ => {}
        }
        Ok(serde_json::from_str::<Versioned>(object.get())?.metadata.resource_version)
    }
}
