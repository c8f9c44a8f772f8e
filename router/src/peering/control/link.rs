//! Control link types and link establishment.
//!
//! The initiator opens the only stream. It carries the proof of the secret, one greeting in each direction, and then
//! gossip frames. The initiator greets first, so that the responder can redirect it ([`LinkRequest`]). Unreliable frames use
//! QUIC datagrams. A client that does not authenticate within [`ADMISSION_TIMEOUT`] of its handshake is disconnected.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use meshwork_gossip::neighbours::ConnectionRequest;
use meshwork_identity::admission::{self, Acceptor, Admitted, Channel, Dialler, EXPORTER_LABEL, Refused};
use meshwork_identity::{KeyId, PublicKey, Secrets};
use meshwork_wire::{PeerId, frame};
use quinn::{Connection, ConnectionError, RecvStream, SendStream, TransportErrorCode, VarInt};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::timeout;

use super::dialer::TargetKey;
use super::duplicate::{self, Evidence, Greeting, Run, Tag};
use super::framing::{FramingError, read_frame, write_frame};
use super::rate_limit::RateLimiters;
use super::redirect::Redirect;
use super::tls::peer_key;
use crate::membership::connected::is_scope;

/// The TLS alert `no_application_protocol` (RFC 7301, 3.2; RFC 9001, 4.8).
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// Timeout for the proof of the secret.
pub(super) const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);

/// Longer than the proof's timeout, because an authenticated peer may be busy with many connections.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// The most that a timeout grows with the round-trip time, which the other end can inflate.
const MAX_EXTENSION: Duration = Duration::from_secs(12);

/// Capacity of the send queue. Further frames are dropped, and anti-entropy recovers their content.
pub(super) const OUTGOING_FRAMES: usize = 1024;

/// Capacity of the send queue in bytes. A full snapshot of a large mesh fits.
const OUTGOING_BYTES: usize = 4 * 1024 * 1024;

/// Close code for a link that neither end needs.
const NOT_NEEDED: u32 = 0x22;

/// A greeting is a few integers.
pub(super) const GREETING_LIMIT: usize = 64;

/// Identifies a link within this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// Which end initiated a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// The peer.
    Inbound,
    /// This node.
    Outbound,
}

/// A link event for the node's event loop.
#[derive(Debug)]
pub enum LinkEvent {
    /// An authenticated peer requests a link.
    Knock(LinkRequest),
    /// A link was established.
    Up(Box<LinkSender>),
    /// A gossip frame arrived.
    Frame(LinkId, Vec<u8>),
    /// A link closed.
    Down(LinkId, LinkError),
    /// A connection attempt failed.
    DialFailed(TargetKey, LinkError),
    /// An older process with this node's identity connected.
    IdentityInUse(SocketAddr),
    /// A newer process with this node's identity connected.
    Copied(SocketAddr),
}

/// A connection request from an authenticated peer.
#[derive(Debug)]
pub struct LinkRequest {
    /// The initiator.
    pub peer: PeerId,
    /// Its underlay address.
    pub address: SocketAddr,
    /// Its stated reasons for needing the link.
    pub caller: ConnectionRequest,
    /// Receives the decision.
    pub reply: oneshot::Sender<Answer>,
}

/// The decision on a connection request.
#[derive(Debug)]
pub enum Answer {
    /// Accept the link.
    Welcome,
    /// Redirect to peers with spare capacity.
    Elsewhere(Redirect),
}

/// A frame to send.
#[derive(Debug)]
pub struct Outgoing {
    /// The frame.
    pub frame: Vec<u8>,
    /// Whether it needs reliable delivery.
    pub reliable: bool,
}

/// The event loop's handle of an established link.
#[derive(Debug)]
pub struct LinkSender {
    /// The link's id.
    pub id: LinkId,
    /// The remote peer.
    pub peer: PeerId,
    /// The peer's authenticated public key.
    pub key: PublicKey,
    /// The secret that authenticated the link.
    pub key_id: KeyId,
    /// The peer's process.
    pub run: Run,
    /// Which end initiated the link.
    pub direction: Direction,
    /// The peer's underlay address.
    pub address: SocketAddr,
    /// The dial target, for outbound links.
    pub target: Option<TargetKey>,
    /// The initiator's stated reasons for needing the link.
    pub caller: ConnectionRequest,
    /// The channel binding, known only to the two ends.
    pub tag: Tag,
    pub(super) begin: Arc<Notify>,
    pub(super) outgoing: mpsc::Sender<Vec<u8>>,
    pub(super) waiting: Arc<AtomicUsize>,
    pub(super) connection: Connection,
}

/// Why a link closed or could not be established.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The name of a target does not resolve.
    #[error("cannot resolve {0}: check the name and the resolver of this host")]
    Unresolved(String),
    /// QUIC could not start.
    #[error("cannot dial: {0}")]
    Connect(#[from] quinn::ConnectError),
    /// The QUIC connection closed.
    #[error("{}", explain(.0))]
    Connection(ConnectionError),
    /// The stream closed or carried an oversized frame.
    #[error("{0}")]
    Framing(#[from] FramingError),
    /// This node rejected the peer.
    #[error("refused: {0}")]
    Refused(#[from] Refused),
    /// The peer rejected this node. The stated reason is unauthenticated.
    #[error("refused: {0}")]
    Rejected(Refused),
    /// The peer did not authenticate in time.
    #[error("authentication timed out; check that the peer runs meshd")]
    Slow,
    /// The connection has no key, no exporter or a malformed greeting.
    #[error("protocol violation by the peer: {0}")]
    Misbehaved(&'static str),
    /// The peer is at its connection limit.
    #[error("{} is at its connection limit and redirected to {} other peers", .by.short(), .referral.0.len())]
    Elsewhere {
        /// The redirecting peer.
        by: PeerId,
        /// The suggested alternatives.
        referral: Redirect,
    },
    /// This node is at its connection limit.
    #[error("redirected: this node is at its connection limit")]
    Full,
    /// The peer no longer needs the link.
    #[error("closed by the peer: both nodes have enough other links")]
    GivenUp,
    /// A second link to the same peer was kept instead.
    #[error("replaced by another link to the same peer")]
    Duplicate,
    /// An older process uses this node's identity.
    #[error("identity in use at {0}")]
    IdentityInUse(SocketAddr),
    /// A newer process uses this node's identity.
    #[error("rejected a duplicate of this node at {0}; give it its own state directory")]
    Copied(SocketAddr),
    /// The liveness timeout expired.
    #[error("the peer stopped responding")]
    Silent,
    /// This node closed the link.
    #[error("closed by this node: {0}")]
    Closed(&'static str),
}

/// Decodes close codes, so that the peer's rejections are counted and shown locally.
impl From<ConnectionError> for LinkError {
    fn from(error: ConnectionError) -> Self {
        let code = match &error {
            ConnectionError::ApplicationClosed(close) => u32::try_from(close.error_code.into_inner()).ok(),
            ConnectionError::ConnectionClosed(close)
                if close.error_code == TransportErrorCode::crypto(NO_APPLICATION_PROTOCOL) =>
            {
                return Self::Rejected(Refused::Version);
            }
            _ => None,
        };
        if code == Some(NOT_NEEDED) {
            return Self::GivenUp;
        }
        code.and_then(Refused::from_code).map_or(Self::Connection(error), Self::Rejected)
    }
}

fn explain(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ApplicationClosed(_) => "the peer closed the link".to_owned(),
        ConnectionError::TimedOut => "no answer: check that meshd is running there and its UDP port is open".to_owned(),
        ConnectionError::Reset => "the peer restarted".to_owned(),
        other => other.to_string(),
    }
}

/// Local credentials and rate limiters, shared by all links.
#[derive(Debug)]
pub(super) struct Local {
    pub(super) key: PublicKey,
    pub(super) run: Run,
    pub(super) secrets: arc_swap::ArcSwap<Secrets>,
    /// Identities that are refused whatever secret they prove.
    pub(super) revoked: arc_swap::ArcSwap<BTreeSet<PeerId>>,
    /// If set, other identities are accepted only with the secret of a connected mesh.
    pub(super) certified: arc_swap::ArcSwapOption<BTreeSet<PeerId>>,
    pub(super) limiters: Mutex<RateLimiters>,
}

impl Local {
    pub(super) fn is_certified(&self, peer: PeerId, key_id: KeyId) -> bool {
        self.certified.load().as_ref().is_none_or(|all| all.contains(&peer))
            || self.secrets.load().limit(key_id).is_some_and(is_scope)
    }
}

/// An accepted link and its streams.
pub(super) struct Admission {
    pub(super) connection: Connection,
    pub(super) send: SendStream,
    pub(super) receive: RecvStream,
    pub(super) key: PublicKey,
    pub(super) key_id: KeyId,
    pub(super) run: Run,
    pub(super) caller: ConnectionRequest,
    pub(super) tag: Tag,
}

/// What the authentication of an inbound connection has shown.
pub(super) enum Initiator {
    Member(Box<Authenticated>),
    /// The initiator holds this node's key. The connection is still open, because closing could discard our greeting.
    SameIdentity(Connection, LinkError),
}

/// An inbound connection that has proved the secret.
pub(super) struct Authenticated {
    connection: Connection,
    channel: Channel,
    send: SendStream,
    receive: RecvStream,
    admitted: Admitted,
}

impl LinkSender {
    /// Queues a frame. Returns false if it was dropped, normally because the queue is full.
    pub fn send(&self, Outgoing { frame, reliable }: Outgoing) -> bool {
        if !reliable && self.connection.max_datagram_size().is_some_and(|room| frame.len() <= room) {
            // Datagrams spare heartbeats from head-of-line blocking behind a state transfer.
            return self.connection.send_datagram(frame.into()).is_ok();
        }
        let length = frame.len();
        if self.waiting.load(Ordering::Relaxed) + length > OUTGOING_BYTES {
            return false;
        }
        self.waiting.fetch_add(length, Ordering::Relaxed);
        let sent = self.outgoing.try_send(frame).is_ok();
        if !sent {
            self.waiting.fetch_sub(length, Ordering::Relaxed);
        }
        sent
    }

    /// Whether to keep this link rather than `other`, which leads to the same process. The lower initiator id wins,
    /// then the lower tag, so both ends agree even if they saw the links in a different order.
    pub fn outranks(&self, other: &Self, me: PeerId) -> bool {
        let rank = |link: &Self| (if link.direction == Direction::Outbound { me } else { link.peer }, link.tag);
        rank(self) < rank(other)
    }

    /// Starts reading. Until then flow control holds the frames, so none is lost while the link is being checked.
    pub fn begin(&self) {
        self.begin.notify_one();
    }

    /// Closes the link because an older process uses the peer's identity.
    pub fn refuse(&self, evidence: &Evidence) {
        self.connection.close(VarInt::from_u32(duplicate::IN_USE), &evidence.to_bytes());
    }

    /// Closes the link because neither end needs it.
    pub fn give_up(&self) {
        self.close(NOT_NEEDED);
    }

    /// Closes the link. Its task then reports [`LinkEvent::Down`].
    pub fn close(&self, code: u32) {
        self.connection.close(VarInt::from_u32(code), b"");
    }

    /// QUIC's smoothed round-trip time.
    pub fn rtt(&self) -> Duration {
        self.connection.rtt()
    }

    /// Extends a timeout by what this link's round-trip time needs.
    pub(crate) fn allow(&self, limit: Duration) -> Duration {
        extend(limit, &self.connection)
    }

    /// The lowest round-trip time so far, which is least distorted by load.
    pub(crate) fn min_rtt(&self) -> Duration {
        self.connection.stats().path.min_rtt
    }

    /// The number of received QUIC frames that show the peer to be alive.
    pub fn heard(&self) -> u64 {
        let received = self.connection.stats().frame_rx;
        received.acks + received.datagram + received.stream + received.ping
    }
}

/// Authenticates an outbound connection and requests a link.
pub(super) async fn establish_outbound(
    connection: Connection,
    local: &Local,
    caller: ConnectionRequest,
) -> Result<Admission, LinkError> {
    let (channel, secrets) = channel(&connection, local)?;
    let exchange = async {
        let (mut send, mut receive) = connection.open_bi().await?;
        if channel.theirs == local.key {
            let ours = local.run.greeting(caller);
            write_frame(&mut send, &frame::encode(&ours)).await?;
            return Err(duplicate::classify(&ours, &read_greeting(&mut receive).await?, &connection));
        }
        let (dialler, opening) = Dialler::new(&secrets, &channel)?;
        write_frame(&mut send, &opening).await?;
        let answer = read_frame(&mut receive, admission::MAX_FRAME).await?;
        let admitted = dialler.receive(&answer)?;
        write_frame(&mut send, &frame::encode(&local.run.greeting(caller))).await?;
        Ok::<_, LinkError>((send, receive, admitted))
    };
    let (send, mut receive, admitted) = with_timeout(ADMISSION_TIMEOUT, &connection, exchange).await?;
    let greeting = async {
        let greeting = read_greeting(&mut receive).await;
        greeting.map_err(|error| redirect_error(&connection, &channel).unwrap_or(error))
    };
    let greeting = with_timeout(GREETING_TIMEOUT, &connection, greeting).await?;
    Ok(Admission {
        connection,
        send,
        receive,
        key: channel.theirs,
        key_id: admitted.key_id,
        run: greeting.run(),
        caller,
        tag: channel.exporter,
    })
}

/// The redirect with which the peer closed the connection, if any.
fn redirect_error(connection: &Connection, channel: &Channel) -> Option<LinkError> {
    let referral = Redirect::of(&connection.close_reason()?)?;
    Some(LinkError::Elsewhere { by: channel.theirs.peer_id(), referral })
}

/// Authenticates an inbound connection.
pub(super) async fn authenticate_inbound(connection: Connection, local: &Local) -> Result<Initiator, LinkError> {
    let (channel, secrets) = channel(&connection, local)?;
    if channel.theirs == local.key {
        let comparison = async {
            let (mut send, mut receive) = connection.accept_bi().await?;
            let (ours, theirs) = (local.run.greeting(ConnectionRequest::default()), read_greeting(&mut receive).await?);
            write_frame(&mut send, &frame::encode(&ours)).await?;
            Ok(duplicate::classify(&ours, &theirs, &connection))
        };
        let verdict = with_timeout(ADMISSION_TIMEOUT, &connection, comparison).await?;
        return Ok(Initiator::SameIdentity(connection, verdict));
    }
    let exchange = async {
        let (mut send, mut receive) = connection.accept_bi().await?;
        if local.revoked.load().contains(&channel.theirs.peer_id()) {
            return Err(Refused::WrongSecret.into());
        }
        let acceptor = Acceptor::new(&secrets, &channel)?;
        let opening = read_frame(&mut receive, admission::MAX_FRAME).await?;
        let (answer, admitted) = acceptor.receive(&opening)?;
        if !local.is_certified(channel.theirs.peer_id(), admitted.key_id) {
            return Err(Refused::WrongSecret.into());
        }
        write_frame(&mut send, &answer).await?;
        Ok::<_, LinkError>((send, receive, admitted))
    };
    let (send, receive, admitted) = with_timeout(ADMISSION_TIMEOUT, &connection, exchange).await?;
    Ok(Initiator::Member(Box::new(Authenticated { connection, channel, send, receive, admitted })))
}

/// Accepts or redirects an authenticated connection, as the event loop decides.
pub(super) async fn accept_or_redirect(
    authenticated: Authenticated,
    local: &Local,
    events: &mpsc::Sender<LinkEvent>,
) -> Result<Admission, LinkError> {
    let Authenticated { connection, channel, mut send, mut receive, admitted } = authenticated;
    let greeted = async {
        let greeting = read_greeting(&mut receive).await?;
        let (reply, answer) = oneshot::channel();
        let (peer, address) = (channel.theirs.peer_id(), canonical(connection.remote_address()));
        let knock = LinkRequest { peer, address, caller: greeting.caller(), reply };
        // Sending fails only during shutdown.
        let _ = events.send(LinkEvent::Knock(knock)).await;
        match answer.await {
            Ok(Answer::Welcome) => {
                write_frame(&mut send, &frame::encode(&local.run.greeting(ConnectionRequest::default()))).await?;
                Ok(greeting)
            }
            Ok(Answer::Elsewhere(referral)) => {
                referral.close(&connection);
                Err(LinkError::Full)
            }
            Err(_) => Err(LinkError::Closed("shutting down")),
        }
    };
    let greeting = with_timeout(GREETING_TIMEOUT, &connection, greeted).await?;
    Ok(Admission {
        connection,
        send,
        receive,
        key: channel.theirs,
        key_id: admitted.key_id,
        run: greeting.run(),
        caller: greeting.caller(),
        tag: channel.exporter,
    })
}

fn channel(connection: &Connection, local: &Local) -> Result<(Channel, Arc<Secrets>), LinkError> {
    Ok((channel_binding(connection, local.key)?, local.secrets.load_full()))
}

pub(super) fn channel_binding(connection: &Connection, ours: PublicKey) -> Result<Channel, LinkError> {
    let theirs = peer_key(connection).ok_or(LinkError::Misbehaved("missing Ed25519 raw public key"))?;
    let mut exporter = [0; 32];
    connection
        .export_keying_material(&mut exporter, EXPORTER_LABEL, b"")
        .map_err(|_| LinkError::Misbehaved("no TLS keying material exporter"))?;
    Ok(Channel { exporter, ours, theirs })
}

/// Adds three round trips: one for the exchange, and two to detect and repair a loss.
fn extend(limit: Duration, connection: &Connection) -> Duration {
    limit + connection.rtt().saturating_mul(3).min(MAX_EXTENSION)
}

/// Runs a step with a timeout. On failure, closes the connection with the rejection's code, if any.
async fn with_timeout<T>(
    limit: Duration,
    connection: &Connection,
    step: impl Future<Output = Result<T, LinkError>>,
) -> Result<T, LinkError> {
    let result = timeout(extend(limit, connection), step).await.unwrap_or(Err(LinkError::Slow));
    result.map_err(|error| {
        let error = with_close_reason(connection, error);
        let code = if let LinkError::Refused(refused) = &error { refused.code() } else { 0 };
        connection.close(VarInt::from_u32(code), b"");
        error
    })
}

async fn read_greeting(stream: &mut RecvStream) -> Result<Greeting, LinkError> {
    let greeting = read_frame(stream, GREETING_LIMIT).await?;
    frame::decode(&greeting, GREETING_LIMIT).map_err(|_| LinkError::Misbehaved("malformed greeting"))
}

/// Replaces a stream error with the more specific close reason. Call it before closing locally, which hides the reason.
pub(super) fn with_close_reason(connection: &Connection, error: LinkError) -> LinkError {
    match (error, connection.close_reason()) {
        (LinkError::Framing(_), Some(reason)) => reason.into(),
        (error, _) => error,
    }
}

/// Converts the IPv4-mapped addresses of the dual-stack socket to IPv4.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
