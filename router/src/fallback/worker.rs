//! The thread that runs the listener and all connections, so that their traffic cannot delay the event loop.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use meshwork_api::model::Direction;
use meshwork_identity::Secrets;
use meshwork_identity::admission::Refused;
use meshwork_tunnel::StreamInput;
use meshwork_wire::PeerId;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle};
use tokio::sync::mpsc::Sender;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::accept::{Handshakes, bind};
use super::connect::{connect, reach};
use super::error::TcpError;
use super::handshake::{Accepted, Authenticated, Handshaker};
use super::planner::Key;
use super::streams::{Stream, Streams};
use crate::bypass;
use crate::config::{Proxy, Target, TcpConfig};
use crate::peering::control::ExchangeEvent;

/// For an inbound connection to authenticate, or to send the first frame of a credential exchange.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits the CPU time that strangers can take from established connections.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(5);

/// A predecessor releases the port just after a takeover, so binding is at first retried quickly and silently.
const BIND_GRACE: Duration = Duration::from_secs(2);
const QUICK_RETRY: Duration = Duration::from_millis(10);
const SLOW_RETRY: Duration = Duration::from_secs(1);

/// What the thread tells the event loop.
pub(super) enum Report {
    Dialled(Key, Result<PeerId, TcpError>),
    /// The listener is bound, or why not.
    Listening(Result<(), String>),
}

struct Shared {
    handshaker: Handshaker,
    proxy: Option<Proxy>,
    streams: Arc<Streams>,
    input: StreamInput,
    /// Bounded by the number of dials that the event loop starts.
    reports: Mutex<Vec<Report>>,
    changed: Arc<Notify>,
    exchanges: Option<Sender<ExchangeEvent>>,
    rejected: AtomicU64,
}

/// Dropping it closes the listener and all connections.
pub(super) struct Worker {
    shared: Arc<Shared>,
    runtime: Handle,
    _running: oneshot::Sender<()>,
}

impl Worker {
    /// `changed` is notified of every report and of every change to `streams`.
    pub(super) fn start(
        config: &TcpConfig,
        handshaker: Handshaker,
        (streams, input): (Arc<Streams>, StreamInput),
        changed: Arc<Notify>,
        exchanges: Option<Sender<ExchangeEvent>>,
    ) -> io::Result<Self> {
        let ((running, stopped), (started, handle)) = (oneshot::channel(), mpsc::channel());
        meshwork_supervisor::spawn_thread("tcp-fallback", move || {
            let runtime = Builder::new_current_thread().enable_all().build();
            let _ = started.send(runtime.as_ref().map(|runtime| runtime.handle().clone()).map_err(ToString::to_string));
            if let Ok(runtime) = runtime {
                let _ = runtime.block_on(stopped);
                // Does not wait for name lookups.
                runtime.shutdown_background();
            }
        })?;
        let runtime = handle.recv().map_err(io::Error::other)?.map_err(io::Error::other)?;
        let (proxy, (reports, rejected)) = (config.proxy.clone(), Default::default());
        let shared = Arc::new(Shared { handshaker, proxy, streams, input, reports, changed, exchanges, rejected });
        if let Some(address) = config.listen {
            let _context = runtime.enter();
            meshwork_supervisor::spawn("TCP listener", Arc::clone(&shared).listen(address));
        }
        Ok(Self { shared, runtime, _running: running })
    }

    /// The result arrives as [`Report::Dialled`].
    pub(super) fn dial(&self, key: Key, targets: Vec<Target>) {
        let shared = Arc::clone(&self.shared);
        self.runtime.spawn(async move {
            let connected = connect(&shared.handshaker, shared.proxy.as_ref(), targets.clone(), key.member()).await;
            if matches!(connected, Err(TcpError::Rejected(Refused::WrongSecret))) {
                // Before the report, so that the planner's backoff also limits these connections.
                shared.open_exchange(targets, key.member()).await;
            }
            let result = connected.and_then(|connection| shared.establish(connection, Direction::Outbound));
            shared.report(Report::Dialled(key, result));
        });
    }

    pub(super) fn take_reports(&self) -> Vec<Report> {
        std::mem::take(&mut self.shared.reports())
    }

    pub(super) fn set_secrets(&self, secrets: Secrets) {
        self.shared.handshaker.set_secrets(secrets);
    }

    /// Inbound connections that were closed without authentication, except credential exchanges.
    pub(super) fn rejected(&self) -> u64 {
        self.shared.rejected.load(Relaxed)
    }
}

impl Shared {
    fn reports(&self) -> MutexGuard<'_, Vec<Report>> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn report(&self, report: Report) {
        self.reports().push(report);
        self.changed.notify_one();
    }

    /// Lets the node that has missed a rotation catch up, whether it is this one or the listener.
    async fn open_exchange(&self, targets: Vec<Target>, member: Option<PeerId>) {
        match reach(&self.handshaker.exchange_client, self.proxy.as_ref(), targets, member).await {
            Ok(identified) => {
                self.report_exchange(ExchangeEvent::TcpSecretMismatch(Box::new(identified.into_exchange())));
            }
            Err(error) => tracing::debug!(%error, "failed to open a credential exchange over TCP"),
        }
    }

    /// The credentials task limits and serves exchanges. This thread only drives their sockets.
    fn report_exchange(&self, event: ExchangeEvent) {
        if let Some(exchanges) = &self.exchanges {
            // If the queue is full, the client retries.
            let _ = exchanges.try_send(event);
        }
    }

    /// Registers the connection and starts its task, unless it is surplus.
    fn establish(self: &Arc<Self>, authenticated: Authenticated, direction: Direction) -> Result<PeerId, TcpError> {
        let Authenticated { connection, peer, key_id } = authenticated;
        let remote = connection.get_ref().0.get_ref().peer_addr()?;
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
        let (shared, stream) = (Arc::clone(self), Stream::new(peer, remote, direction, key_id));
        if self.streams.insert(&stream) {
            tracing::info!(peer = %peer.short(), %remote, ?direction, "TCP connection established");
            self.changed.notify_one();
            tokio::spawn(async move {
                let reason = shared.streams.carry(&stream, connection, &shared.input).await;
                tracing::info!(peer = %peer.short(), %remote, %reason, "TCP connection closed");
                shared.streams.remove(&stream);
                shared.changed.notify_one();
            });
        }
        Ok(peer)
    }

    async fn listen(self: Arc<Self>, address: SocketAddr) {
        let (listener, mut handshakes) = (self.bind(address).await, Handshakes::default());
        loop {
            let spawn = |socket, from| tokio::spawn(Arc::clone(&self).admit(socket, from)).abort_handle();
            let is_rejected = handshakes.accept(&listener, spawn, || sleep(ACCEPT_INTERVAL)).await;
            self.rejected.fetch_add(is_rejected.into(), Relaxed);
        }
    }

    async fn bind(&self, address: SocketAddr) -> TcpListener {
        let (started, mut is_reported) = (Instant::now(), false);
        loop {
            match bind(address) {
                Ok(listener) => {
                    bypass::exempt(&listener);
                    tracing::info!(%address, "listening for the TCP fallback");
                    self.report(Report::Listening(Ok(())));
                    return listener;
                }
                Err(error) if !is_reported && started.elapsed() >= BIND_GRACE => {
                    let fault =
                        format!("cannot listen on TCP {address}: {error}; free the port or change --tcp-listen");
                    tracing::error!("{fault}");
                    self.report(Report::Listening(Err(fault)));
                    is_reported = true;
                }
                Err(_) => {}
            }
            sleep(if is_reported { SLOW_RETRY } else { QUICK_RETRY }).await;
        }
    }

    async fn admit(self: Arc<Self>, socket: TcpStream, from: SocketAddr) {
        let accepted =
            timeout(HANDSHAKE_TIMEOUT, self.handshaker.accept(socket)).await.unwrap_or(Err(TcpError::Silent));
        let served = accepted.and_then(|accepted| match accepted {
            Accepted::Member(connection) => self.establish(*connection, Direction::Inbound).map(drop),
            Accepted::Exchange(event) => {
                self.report_exchange(event);
                Ok(())
            }
        });
        if let Err(error) = served {
            self.rejected.fetch_add(1, Relaxed);
            tracing::debug!(%from, %error, "rejected a TCP connection");
        }
    }
}
