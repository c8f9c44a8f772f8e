//! Credential exchanges: short QUIC connections in which TLS authenticates both identities and no secret is proved.
//!
//! They have their own ALPN identifier and never carry gossip. [`crate::credentials`] decides what the peer may learn.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use meshwork_credentials::message::MAX_HELLO;
use meshwork_identity::admission::{Channel, Refused};
use meshwork_identity::{Identity, PublicKey};
use meshwork_wire::PeerId;
use quinn::crypto::rustls::HandshakeData;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, RecvStream, SendStream, VarInt};
use tokio::time::timeout;

use super::dialer::TargetKey;
use super::framing::{read_frame, write_frame};
use super::link::{LinkError, channel_binding, with_close_reason};
use super::tls::{ADMITTED_WINDOW, EXCHANGE_PROTOCOL, SERVER_NAME, quic_configs};

/// Per address, as for control links.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the endpoint reports to the credentials task.
pub(crate) enum ExchangeEvent {
    /// A client connected and sent its first frame.
    Inbound(Box<Exchange>, Vec<u8>),
    /// A dialled node has no secret in common with this one. One of the two may have missed a rotation.
    SecretMismatch(TargetKey),
}

/// One connection and its stream. Dropping it closes the connection.
pub(crate) struct Exchange {
    connection: Connection,
    send: SendStream,
    receive: RecvStream,
    channel: Channel,
}

impl Exchange {
    pub(super) fn is_negotiated(connection: &Connection) -> bool {
        let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
        data.is_some_and(|data| data.protocol.as_deref() == Some(EXCHANGE_PROTOCOL))
    }

    /// Accepts the stream and reads the first frame.
    pub(super) async fn accept(connection: Connection, ours: PublicKey) -> Result<ExchangeEvent, LinkError> {
        let (channel, (send, receive)) = (channel_binding(&connection, ours)?, connection.accept_bi().await?);
        let mut exchange = Self { connection, send, receive, channel };
        let hello = exchange.receive(MAX_HELLO).await?;
        Ok(ExchangeEvent::Inbound(Box::new(exchange), hello))
    }

    pub(crate) const fn channel(&self) -> &Channel {
        &self.channel
    }

    pub(crate) async fn send(&mut self, frame: &[u8]) -> Result<(), LinkError> {
        write_frame(&mut self.send, frame).await.map_err(|error| with_close_reason(&self.connection, error.into()))
    }

    pub(crate) async fn receive(&mut self, limit: usize) -> Result<Vec<u8>, LinkError> {
        if limit > MAX_HELLO {
            self.connection.set_receive_window(ADMITTED_WINDOW);
        }
        read_frame(&mut self.receive, limit).await.map_err(|error| with_close_reason(&self.connection, error.into()))
    }

    /// Sends the last frame and waits for the peer to close. Closing first could discard the frame.
    pub(crate) async fn finish(mut self, frame: &[u8]) -> Result<(), LinkError> {
        self.send(frame).await?;
        self.connection.closed().await;
        Ok(())
    }

    pub(crate) fn refuse(self, reason: &Refused) {
        self.connection.close(VarInt::from_u32(reason.code()), b"");
    }
}

/// Opens exchanges.
#[derive(Clone)]
pub(crate) struct ExchangeDialer {
    pub(super) endpoint: Endpoint,
    pub(super) client: ClientConfig,
    pub(super) key: PublicKey,
}

impl ExchangeDialer {
    /// A dialer with its own socket and a temporary identity, for a host that is not a member yet.
    pub(crate) fn standalone() -> io::Result<Self> {
        let mut seed = [0; 32];
        crate::random::fill(&mut seed);
        let identity = Identity::from_seed(seed);
        let client = quic_configs(&identity, &seed).map_err(io::Error::other)?.exchange;
        let endpoint = Endpoint::client(SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)))
            .or_else(|_| Endpoint::client(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))))?;
        Ok(Self { endpoint, client, key: identity.public_key() })
    }

    pub(crate) fn peer_id(&self) -> PeerId {
        self.key.peer_id()
    }

    /// Connects to the first address of `target` that answers.
    pub(crate) async fn connect(&self, target: &TargetKey) -> Result<Exchange, LinkError> {
        let mut result = Err(LinkError::Unresolved(target.to_string()));
        for address in super::endpoint::resolve(target).await? {
            result = self.connect_to(address).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn connect_to(&self, address: SocketAddr) -> Result<Exchange, LinkError> {
        let connecting = self.endpoint.connect_with(self.client.clone(), address, SERVER_NAME)?;
        let connection = timeout(HANDSHAKE_TIMEOUT, connecting).await.unwrap_or(Err(ConnectionError::TimedOut))?;
        let (channel, (send, receive)) = (channel_binding(&connection, self.key)?, connection.open_bi().await?);
        Ok(Exchange { connection, send, receive, channel })
    }

    /// Waits until closed connections have told their peers.
    pub(crate) async fn wait_idle(&self) {
        self.endpoint.wait_idle().await;
    }
}
