//! Turns an encoded query into an encoded response.
//!
//! Cache hits are written immediately, without allocation. Misses go to the [`Handler`], and the result is cached. A stale
//! answer is served if its refresh fails or is slow.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::FutureExt;
use hickory_server::net::NetError;
use hickory_server::net::runtime::TokioTime;
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{Message, ResponseCode};
use hickory_server::proto::rr::Record;
use hickory_server::proto::serialize::binary::BinEncoder;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponse;
use tokio::time::timeout;

use crate::access::Access;
use crate::answer::{Answer, RenderOptions, Ttl};
use crate::cache::{Cache, Freshness};
use crate::concurrency_limit::ConcurrencyLimit;
use crate::handler::Handler;
use crate::metrics::Metrics;
use crate::question::{Fault, Key, Question, refuse};
use crate::tenants::Tenants;
use crate::upstream::MAX_QUERIES;
use crate::zones::ZoneName;

/// Time to wait for an upstream server before serving a stale answer (RFC 8767, 5).
const STALE_AFTER: Duration = Duration::from_millis(1800);

/// Limits on pending queries, total and per client. They exceed a node's normal load within one upstream timeout.
const MAX_PENDING: usize = 1024;
const MAX_PENDING_PER_CLIENT: usize = 128;

/// Maximum message size over TCP.
const MAX_TCP_MESSAGE: usize = u16::MAX as usize;

/// Answers queries, and owns the cache.
pub(crate) struct Responder {
    pub(crate) handler: Handler,
    pub(crate) access: Access,
    pub(crate) tenants: Arc<Tenants>,
    pub(crate) metrics: Metrics,
    cache: Mutex<Cache>,
    rotation: AtomicU64,
    waiting: Arc<ConcurrencyLimit>,
}

/// The transport of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientTransport {
    Datagram,
    Connection,
}

/// The result of handling a query.
pub(crate) enum Outcome {
    /// The response has been written.
    Written,
    /// The query is dropped.
    Nothing,
    /// The response awaits an upstream server.
    Later(Pin<Box<dyn Future<Output = Vec<u8>> + Send>>),
}

/// Captures the handler's encoded response.
#[derive(Clone, Default)]
struct Written(Arc<Mutex<Vec<u8>>>);

#[async_trait]
impl ResponseHandler for Written {
    async fn send_response<'a>(
        &mut self,
        response: MessageResponse<
            '_,
            'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
        >,
    ) -> Result<ResponseInfo, NetError> {
        let mut bytes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(response.destructive_emit(&mut BinEncoder::new(&mut bytes))?)
    }
}

/// Fibonacci hashing of the query counter (Knuth, 6.4). Clients alternate A and AAAA queries, so a plain counter could always
/// put the same address first.
const fn fibonacci_hash(number: u64) -> usize {
    (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as usize
}

impl Responder {
    pub(crate) fn new(handler: Handler) -> Self {
        let (access, metrics, cache) = (Access::default(), Metrics::default(), Mutex::default());
        let tenants = Arc::<Tenants>::default();
        // Further lookups queue for an upstream socket, where one namespace would delay the others.
        let waiting = ConcurrencyLimit::new(MAX_PENDING, MAX_PENDING_PER_CLIENT, MAX_QUERIES, Arc::clone(&tenants));
        Self { handler, access, tenants, metrics, cache, rotation: AtomicU64::new(0), waiting }
    }

    /// Appends the response to `out`, or returns a future for it.
    pub(crate) fn answer(
        self: &Arc<Self>,
        message: &[u8],
        from: IpAddr,
        transport: ClientTransport,
        now: Instant,
        out: &mut Vec<u8>,
    ) -> Outcome {
        let question = match Question::read(message) {
            Ok(question) if self.access.allows(from) => question,
            Ok(_) => return self.refuse(message, ResponseCode::Refused, out),
            Err(Fault::Ignore) => {
                self.metrics.refused();
                return Outcome::Nothing;
            }
            Err(Fault::Refused(code)) => return self.refuse(message, code, out),
        };
        if self.access.is_local_only(from) && self.handler.book.find(question.key.name(), question.key.kind()).is_none()
        {
            return self.refuse(message, ResponseCode::Refused, out);
        }
        let rotation = fibonacci_hash(self.rotation.fetch_add(1, Relaxed));
        let limit = if transport == ClientTransport::Datagram { question.datagram_limit() } else { MAX_TCP_MESSAGE };
        let form = |ttl| RenderOptions { limit, ttl, rotation };
        let mut stale = None;
        {
            let generation = self.handler.book.generation();
            let mut cache = self.cache();
            if let Some((slot, freshness)) = cache.lookup(question.key.as_bytes(), now, generation) {
                let answer = Arc::clone(&slot.answer);
                let (Freshness::Fresh(ttl) | Freshness::Prefetch(ttl) | Freshness::Stale(ttl)) = freshness;
                if let Freshness::Stale(_) = freshness {
                    stale = Some((answer, slot.zone));
                } else {
                    answer.write(&question, form(ttl), out);
                    self.metrics.cache_hit();
                    self.metrics.question(slot.zone, question.key.kind(), answer.code, answer.is_empty());
                    drop(cache);
                    if let Freshness::Prefetch(_) = freshness {
                        tokio::spawn(Arc::clone(self).find(question.key));
                    }
                    return Outcome::Written;
                }
            }
        }
        let mut found = Box::pin(Arc::clone(self).find(question.key.clone()));
        // Lookups in local zones complete immediately.
        if let Some((answer, zone)) = (&mut found).now_or_never() {
            answer.write(&question, form(Ttl::Since(0)), out);
            self.metrics.question(zone, question.key.kind(), answer.code, answer.is_empty());
            return Outcome::Written;
        }
        let Some(permit) = self.waiting.take(from) else {
            let Some((answer, zone)) = stale else { return self.refuse(message, ResponseCode::ServFail, out) };
            answer.write(&question, form(Ttl::Fixed(crate::cache::STALE_TTL)), out);
            self.metrics.stale();
            self.metrics.question(zone, question.key.kind(), answer.code, answer.is_empty());
            return Outcome::Written;
        };
        let (message, responder) = (message.to_vec(), Arc::clone(self));
        Outcome::Later(Box::pin(async move {
            let _permit = permit;
            let ((answer, zone), ttl) = responder.fresh_or_stale(found, stale).await;
            responder.metrics.record_latency(now.elapsed(), 1);
            let mut out = Vec::with_capacity(512);
            if let Ok(question) = Question::read(&message) {
                responder.metrics.question(zone, question.key.kind(), answer.code, answer.is_empty());
                answer.write(&question, RenderOptions { limit, ttl, rotation }, &mut out);
            }
            out
        }))
    }

    /// Awaits a lookup, and falls back to the stale answer on failure or timeout.
    async fn fresh_or_stale(
        &self,
        found: impl Future<Output = (Arc<Answer>, ZoneName)> + Send + 'static,
        stale: Option<(Arc<Answer>, ZoneName)>,
    ) -> ((Arc<Answer>, ZoneName), Ttl) {
        let Some(stale) = stale else { return (found.await, Ttl::Since(0)) };
        // Spawned so that it still fills the cache after the timeout.
        match timeout(STALE_AFTER, tokio::spawn(found)).await {
            Ok(Ok(found)) if !found.0.is_failure() => (found, Ttl::Since(0)),
            _ => {
                self.metrics.stale();
                (stale, Ttl::Fixed(crate::cache::STALE_TTL))
            }
        }
    }

    /// Resolves a query and caches the answer.
    async fn find(self: Arc<Self>, key: Key) -> (Arc<Answer>, ZoneName) {
        let (zone, pinned, generation) = {
            let book = &self.handler.book;
            (book.zone_of(key.name()), book.pinned(key.name(), key.kind()), book.generation())
        };
        let (message, written) = (key.to_message(), Written::default());
        let section = key.name().len() + 4;
        let client = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        if let Ok(request) = Request::from_bytes(message, client, Protocol::Tcp) {
            self.handler.handle_request::<_, TokioTime>(&request, written.clone()).await;
        }
        let bytes = std::mem::take(&mut *written.0.lock().unwrap_or_else(PoisonError::into_inner));
        // Re-encode the message, because hickory's server does not compress names against the question.
        let message = Message::from_vec(&bytes).ok().and_then(|message| message.to_vec().ok());
        let answer = message.and_then(|message| Answer::read(&message, section, pinned));
        let answer = Arc::new(answer.unwrap_or_else(Answer::failure));
        tracing::debug!(question = ?key, code = %answer.code, "answered");
        self.cache().store(key.as_bytes(), &answer, zone, Instant::now(), generation);
        (answer, zone)
    }

    fn refuse(&self, message: &[u8], code: ResponseCode, out: &mut Vec<u8>) -> Outcome {
        self.metrics.refused();
        refuse(message, code, out);
        Outcome::Written
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Empties the cache. New upstream servers, such as those of a VPN, may answer differently.
    pub(crate) fn flush(&self) {
        *self.cache() = Cache::default();
    }

    /// The number of cache entries.
    pub(crate) fn cache_len(&self) -> usize {
        self.cache().len()
    }
}
