//! Dials and accepts control links.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use meshwork_gossip::neighbours::ConnectionRequest;
use meshwork_identity::admission::Refused;
use meshwork_identity::{Identity, KeyId, Secrets};
use meshwork_sys::udp::UdpSocket;
use meshwork_tunnel::is_stream_address;
use meshwork_wire::PeerId;
use quinn::{ClientConfig, ConnectError, ConnectionError, Endpoint, Incoming};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::dialer::TargetKey;
use super::duplicate::Run;
use super::exchange::{Exchange, ExchangeDialer, ExchangeEvent};
use super::link::{self, ADMISSION_TIMEOUT, Direction, Initiator, LinkError, LinkEvent, LinkId, Local};
use super::rejections::{RejectedConnection, RejectionLog};
use super::runtime::QuicRuntime;
use super::socket::{ControlQueue, SharedSocket};
use super::tls::{SERVER_NAME, TlsError, quic_configs};
use super::transport;
use crate::support::timers::Timers;

/// Pending handshakes at which clients must validate their address (QUIC Retry).
const RETRY_ABOVE: usize = 16;

/// Pending handshakes at which new connections are refused.
const REFUSE_ABOVE: usize = 64;

/// Replaces [`REFUSE_ABOVE`] on a node that is short of CPU. More handshakes would only time out together.
const REFUSE_ABOVE_OVERLOADED: usize = 24;

/// Allows a retransmission or two on a slow, lossy path, and keeps a stalling endpoint from delaying the peer's other
/// endpoints longer than a dead one would.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// After a peer has restarted, the endpoint can take 30 s to become idle, which must not delay a shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Credential exchanges that wait for their task. Further ones are closed.
const QUEUED_EXCHANGES: usize = 64;

/// The QUIC endpoint on the shared socket.
pub struct ControlEndpoint {
    endpoint: Endpoint,
    client: ClientConfig,
    exchange_client: ClientConfig,
    shared: Arc<Shared>,
    timers: Timers,
}

struct Shared {
    local: Local,
    events: mpsc::Sender<LinkEvent>,
    next_link: AtomicU64,
    in_admission: AtomicUsize,
    is_overloaded: AtomicBool,
    refused: RejectionCounters,
    callers: Mutex<RejectionLog>,
    exchanges: OnceLock<mpsc::Sender<ExchangeEvent>>,
}

/// Counters of rejected links.
#[derive(Debug, Default)]
struct RejectionCounters {
    secret: AtomicU64,
    other: AtomicU64,
}

impl ControlEndpoint {
    /// Starts listening. `reset_key` must be secret and stable across restarts.
    ///
    /// # Errors
    /// The TLS library rejects our keys ([`TlsError`]), or the runtime reports an I/O error.
    pub fn start(
        identity: &Identity,
        run: Run,
        secrets: Secrets,
        reset_key: &[u8; 32],
        socket: Arc<UdpSocket>,
        queue: Arc<ControlQueue>,
        events: mpsc::Sender<LinkEvent>,
    ) -> Result<Self, EndpointError> {
        let configs = quic_configs(identity, reset_key)?;
        let socket = Arc::new(SharedSocket::new(socket, queue));
        let timers = Timers::start()?;
        let runtime = Arc::new(QuicRuntime(timers.clone()));
        let endpoint = Endpoint::new_with_abstract_socket(configs.endpoint, Some(configs.server), socket, runtime)?;
        let shared = Arc::new(Shared::new(identity, run, secrets, events));
        meshwork_supervisor::spawn("QUIC listener", accept(endpoint.clone(), Arc::clone(&shared)));
        Ok(Self { endpoint, client: configs.client, exchange_client: configs.exchange, shared, timers })
    }

    /// The timers that QUIC uses, for the event loop to share.
    pub(crate) const fn timers(&self) -> &Timers {
        &self.timers
    }

    /// Starts accepting credential exchanges. Only the first caller receives them.
    pub(crate) fn accept_exchanges(&self) -> mpsc::Receiver<ExchangeEvent> {
        let (sender, events) = mpsc::channel(QUEUED_EXCHANGES);
        self.shared.exchanges.get_or_init(|| sender);
        events
    }

    /// Where the TCP fallback reports its exchanges, once [`Self::accept_exchanges`] was called.
    pub(crate) fn exchange_events(&self) -> Option<mpsc::Sender<ExchangeEvent>> {
        self.shared.exchanges.get().cloned()
    }

    /// Opens credential exchanges from this node's identity and port.
    pub(crate) fn exchange_dialer(&self) -> ExchangeDialer {
        ExchangeDialer {
            endpoint: self.endpoint.clone(),
            client: self.exchange_client.clone(),
            key: self.shared.local.key,
        }
    }

    /// Dials in the background and sends `caller` in the greeting. The result arrives as a [`LinkEvent`].
    pub fn dial(&self, target: TargetKey, caller: ConnectionRequest) {
        let (endpoint, client, shared) = (self.endpoint.clone(), self.client.clone(), Arc::clone(&self.shared));
        tokio::spawn(async move {
            match dial(&endpoint, client, &shared.local, &target, caller).await {
                Ok(admission) => {
                    let id = shared.next_link();
                    transport::run(
                        id,
                        Direction::Outbound,
                        Some(target),
                        admission,
                        &shared.local,
                        shared.events.clone(),
                    )
                    .await;
                }
                Err(error) => {
                    shared.count(&error);
                    if matches!(error, LinkError::Rejected(Refused::WrongSecret)) {
                        shared.report_exchange(ExchangeEvent::SecretMismatch(target.clone()));
                    }
                    // Sending fails only during shutdown.
                    let _ = shared.events.send(LinkEvent::DialFailed(target, error)).await;
                }
            }
        });
    }

    /// Replaces the secrets used to authenticate new links.
    pub fn set_secrets(&self, secrets: Secrets) {
        self.shared.local.secrets.store(Arc::new(secrets));
    }

    /// Replaces the identities whose inbound connections are refused.
    pub(crate) fn set_revoked(&self, revoked: BTreeSet<PeerId>) {
        self.shared.local.revoked.store(Arc::new(revoked));
    }

    pub(crate) fn set_certified(&self, certified: Option<Arc<BTreeSet<PeerId>>>) {
        self.shared.local.certified.store(certified);
    }

    /// Whether an identity that has proved a secret needs no certificate or has one.
    pub(crate) fn is_certified(&self, peer: PeerId, key_id: KeyId) -> bool {
        self.shared.local.is_certified(peer, key_id)
    }

    /// Starts or stops shedding inbound handshakes.
    pub(crate) fn set_overloaded(&self, is_overloaded: bool) {
        self.shared.is_overloaded.store(is_overloaded, Ordering::Relaxed);
    }

    /// Whether this secret is still accepted.
    #[must_use]
    pub fn accepts(&self, key_id: KeyId) -> bool {
        self.shared.local.secrets.load().by_key_id(key_id).is_some()
    }

    /// The number of links rejected for a wrong secret, and for other reasons.
    pub fn refused(&self) -> (u64, u64) {
        let refused = &self.shared.refused;
        (refused.secret.load(Ordering::Relaxed), refused.other.load(Ordering::Relaxed))
    }

    /// Recently rejected inbound connections.
    pub fn refused_callers(&self) -> Vec<RejectedConnection> {
        self.shared.callers().recent(Instant::now())
    }

    /// Records the rejection of a link that had already authenticated.
    pub fn note_refused(&self, address: SocketAddr, reason: String) {
        self.shared.refused.other.fetch_add(1, Ordering::Relaxed);
        self.shared.callers().refused(Instant::now(), address, reason);
    }

    /// Closes all links and waits until the peers have been notified, or for [`CLOSE_TIMEOUT`].
    pub async fn close(&self) {
        self.endpoint.close(0u32.into(), b"");
        let _ = timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await;
    }
}

/// Why the endpoint could not start.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// TLS setup failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The runtime reported an I/O error.
    #[error("cannot start QUIC: {0}")]
    Io(#[from] std::io::Error),
}

impl Shared {
    fn new(identity: &Identity, run: Run, secrets: Secrets, events: mpsc::Sender<LinkEvent>) -> Self {
        let secrets = arc_swap::ArcSwap::from_pointee(secrets);
        let local = Local {
            key: identity.public_key(),
            run,
            secrets,
            revoked: Default::default(),
            certified: Default::default(),
            limiters: Mutex::default(),
        };
        Self {
            local,
            events,
            next_link: AtomicU64::new(1),
            in_admission: AtomicUsize::new(0),
            is_overloaded: AtomicBool::new(false),
            refused: RejectionCounters::default(),
            callers: Mutex::default(),
            exchanges: OnceLock::new(),
        }
    }

    fn next_link(&self) -> LinkId {
        LinkId(self.next_link.fetch_add(1, Ordering::Relaxed))
    }

    fn report_exchange(&self, event: ExchangeEvent) {
        if let Some(exchanges) = self.exchanges.get() {
            // The other end retries.
            let _ = exchanges.try_send(event);
        }
    }

    fn count(&self, error: &LinkError) {
        match error {
            LinkError::Refused(Refused::WrongSecret) | LinkError::Rejected(Refused::WrongSecret) => {
                &self.refused.secret
            }
            LinkError::Elsewhere { .. } => return,
            _ => &self.refused.other,
        }
        .fetch_add(1, Ordering::Relaxed);
    }

    /// Records a rejection for diagnostics. Incomplete handshakes are only counted: their source may be spoofed.
    fn note_refused(&self, address: SocketAddr, error: &LinkError) {
        let itself = matches!(error, LinkError::Refused(Refused::OwnIdentity));
        if !itself && !matches!(error, LinkError::Connection(_) | LinkError::Slow) {
            self.callers().refused(Instant::now(), address, error.to_string());
        }
    }

    /// The timeout for handshake and authentication together. It shrinks under load, so that slow unauthenticated
    /// clients cannot hold the slots.
    fn admission_timeout(&self) -> Duration {
        let crowded = self.in_admission.load(Ordering::Relaxed) >= RETRY_ABOVE;
        if crowded { self.proof_timeout() } else { HANDSHAKE_TIMEOUT }
    }

    /// The timeout for authentication. A node that is short of CPU causes the delay itself, and a timeout would only make
    /// it repeat the handshake.
    fn proof_timeout(&self) -> Duration {
        if self.is_overloaded.load(Ordering::Relaxed) { HANDSHAKE_TIMEOUT } else { ADMISSION_TIMEOUT }
    }

    fn callers(&self) -> MutexGuard<'_, RejectionLog> {
        // Every update leaves the list consistent.
        self.callers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn dial(
    endpoint: &Endpoint,
    client: ClientConfig,
    local: &Local,
    target: &TargetKey,
    caller: ConnectionRequest,
) -> Result<link::Admission, LinkError> {
    let mut last = LinkError::Unresolved(target.to_string());
    let is_ipv4_only = endpoint.local_addr().is_ok_and(|local| link::canonical(local).is_ipv4());
    for address in resolve(target).await? {
        if is_ipv4_only && address.is_ipv6() && !is_stream_address(address) {
            last = ConnectError::InvalidRemoteAddress(address).into();
            continue;
        }
        let connection = match endpoint.connect_with(client.clone(), address, SERVER_NAME) {
            Ok(connecting) => timeout(HANDSHAKE_TIMEOUT, connecting)
                .await
                .unwrap_or(Err(ConnectionError::TimedOut))
                .map_err(LinkError::from),
            Err(error) => Err(error.into()),
        };
        match connection {
            Ok(connection) => return link::establish_outbound(connection, local, caller).await,
            Err(error) => last = error,
        }
    }
    Err(last)
}

pub(super) async fn resolve(target: &TargetKey) -> Result<Vec<SocketAddr>, LinkError> {
    match target {
        TargetKey::Endpoint(_, address) => Ok(vec![*address]),
        TargetKey::Named(target) => crate::bypass::resolve(&target.host, target.port)
            .await
            .map_err(|_| LinkError::Unresolved(target.to_string())),
    }
}

async fn accept(endpoint: Endpoint, shared: Arc<Shared>) {
    while let Some(incoming) = endpoint.accept().await {
        let waiting = shared.in_admission.load(Ordering::Relaxed);
        let limit = if shared.is_overloaded.load(Ordering::Relaxed) { REFUSE_ABOVE_OVERLOADED } else { REFUSE_ABOVE };
        if waiting >= limit {
            incoming.refuse();
        } else if waiting >= RETRY_ABOVE && incoming.may_retry() && !incoming.remote_address_validated() {
            // Fails only if the address is already validated.
            let _ = incoming.retry();
        } else {
            shared.in_admission.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(admit(incoming, Arc::clone(&shared)));
        }
    }
}

async fn admit(incoming: Incoming, shared: Arc<Shared>) {
    let address = link::canonical(incoming.remote_address());
    let proof = async {
        let connection = incoming.await?;
        let proof = async {
            if Exchange::is_negotiated(&connection) {
                shared.report_exchange(Exchange::accept(connection, shared.local.key).await?);
                return Ok(None);
            }
            link::authenticate_inbound(connection, &shared.local).await.map(Some)
        };
        timeout(shared.proof_timeout(), proof).await.unwrap_or(Err(LinkError::Slow))
    };
    let proof = timeout(shared.admission_timeout(), proof).await.unwrap_or(Err(LinkError::Slow));
    shared.in_admission.fetch_sub(1, Ordering::Relaxed);
    let admission = match proof {
        Ok(None) => return,
        Ok(Some(Initiator::Member(member))) => link::accept_or_redirect(*member, &shared.local, &shared.events).await,
        Ok(Some(Initiator::SameIdentity(connection, verdict))) => {
            // The initiator closes after reading our greeting. The verdict holds even if that is late or lost.
            let _ = timeout(ADMISSION_TIMEOUT, connection.closed()).await;
            Err(verdict)
        }
        Err(error) => Err(error),
    };
    match admission {
        Ok(admission) => {
            shared.callers().admitted(address);
            let id = shared.next_link();
            transport::run(id, Direction::Inbound, None, admission, &shared.local, shared.events.clone()).await;
        }
        Err(LinkError::Full) => shared.callers().admitted(address),
        Err(error) => {
            shared.count(&error);
            shared.note_refused(address, &error);
            tracing::debug!(%address, %error, "refused a control link");
            let event = match error {
                LinkError::IdentityInUse(address) => LinkEvent::IdentityInUse(address),
                LinkError::Copied(address) => LinkEvent::Copied(address),
                _ => return,
            };
            // Sending fails only during shutdown.
            let _ = shared.events.send(event).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use meshwork_identity::Secret;
    use meshwork_wire::{Incarnation, frame};

    use super::super::framing::write_frame;
    use super::*;

    #[tokio::test]
    async fn the_newer_duplicate_learns_of_the_older_one_that_never_closes() {
        let (identity, loopback) = (Identity::from_seed([1; 32]), SocketAddr::from(([127, 0, 0, 1], 0)));
        let newer = Run::begin(Incarnation(1));
        let older = Run { started: newer.started - Duration::from_secs(60), number: newer.number ^ 1, ..newer };
        let configs = quic_configs(&identity, &[1; 32]).unwrap();
        let (server, client) =
            (Endpoint::server(configs.server, loopback).unwrap(), Endpoint::client(loopback).unwrap());
        let connecting = client.connect_with(configs.client, server.local_addr().unwrap(), SERVER_NAME).unwrap();
        let (sender, mut events) = mpsc::channel(1);
        let secrets = Secrets::new(vec![Secret::generate([1; 32])]).unwrap();
        tokio::spawn(accept(server, Arc::new(Shared::new(&identity, newer, secrets, sender))));

        let connection = connecting.await.unwrap();
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        write_frame(&mut send, &frame::encode(&older.greeting(ConnectionRequest::default()))).await.unwrap();
        let event = timeout(Duration::from_secs(20), events.recv()).await;
        assert!(matches!(event, Ok(Some(LinkEvent::IdentityInUse(_)))), "{event:?}");
    }
}
