//! Credential exchanges: short connections in which TLS authenticates both identities and no secret is proved.
//!
//! They run over QUIC or over the TCP fallback's TLS, have their own ALPN identifier and never carry gossip.
//! [`crate::credentials`] decides what the peer may learn.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use meshwork_credentials::message::MAX_HELLO;
use meshwork_identity::admission::{Channel, Refused};
use meshwork_identity::{Identity, PublicKey};
use meshwork_wire::PeerId;
use quinn::crypto::rustls::HandshakeData;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, RecvStream, SendStream, VarInt};
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsStream;

use super::dialer::TargetKey;
use super::framing::{read_frame, write_frame};
use super::link::{LinkError, channel_binding, with_close_reason};
use super::tls::{ADMITTED_WINDOW, EXCHANGE_PROTOCOL, SERVER_NAME, quic_configs};
use super::tls_frames;

/// Per address, as for control links.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the endpoint reports to the credentials task.
pub(crate) enum ExchangeEvent {
    /// A client connected and sent its first frame.
    Inbound(Box<Exchange>, Vec<u8>),
    /// A dialled node has no secret in common with this one. One of the two may have missed a rotation.
    SecretMismatch(TargetKey),
    /// The same for a TCP listener, to which the fallback has opened this exchange.
    TcpSecretMismatch(Box<Exchange>),
}

/// A connection of the TCP fallback.
pub(crate) type TlsConnection = TlsStream<BufReader<TcpStream>>;

enum Transport {
    Quic { connection: Connection, send: SendStream, receive: RecvStream },
    Tcp(Box<TlsConnection>),
}

/// One connection and its stream. Dropping it closes the connection.
pub(crate) struct Exchange {
    transport: Transport,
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
        Self { transport: Transport::Quic { connection, send, receive }, channel }.read_hello().await
    }

    /// `connection` has negotiated [`EXCHANGE_PROTOCOL`], and `channel` is its binding.
    pub(crate) fn over_tcp(connection: TlsConnection, channel: Channel) -> Self {
        Self { transport: Transport::Tcp(Box::new(connection)), channel }
    }

    /// Reads the first frame of an inbound exchange.
    pub(crate) async fn read_hello(mut self) -> Result<ExchangeEvent, LinkError> {
        let hello = self.receive(MAX_HELLO).await?;
        Ok(ExchangeEvent::Inbound(Box::new(self), hello))
    }

    pub(crate) const fn channel(&self) -> &Channel {
        &self.channel
    }

    pub(crate) async fn send(&mut self, frame: &[u8]) -> Result<(), LinkError> {
        match &mut self.transport {
            Transport::Quic { connection, send, .. } => {
                write_frame(send, frame).await.map_err(|error| with_close_reason(connection, error.into()))
            }
            Transport::Tcp(connection) => tls_frames::write(connection, frame).await,
        }
    }

    pub(crate) async fn receive(&mut self, limit: usize) -> Result<Vec<u8>, LinkError> {
        match &mut self.transport {
            Transport::Quic { connection, receive, .. } => {
                if limit > MAX_HELLO {
                    connection.set_receive_window(ADMITTED_WINDOW);
                }
                read_frame(receive, limit).await.map_err(|error| with_close_reason(connection, error.into()))
            }
            Transport::Tcp(connection) => tls_frames::read(connection, limit).await,
        }
    }

    /// Sends the last frame and waits for the peer to close. Closing first could discard the frame.
    pub(crate) async fn finish(mut self, frame: &[u8]) -> Result<(), LinkError> {
        self.send(frame).await?;
        match self.transport {
            Transport::Quic { ref connection, .. } => drop(connection.closed().await),
            Transport::Tcp(mut connection) => drop(connection.read_u8().await),
        }
        Ok(())
    }

    pub(crate) async fn refuse(mut self, reason: &Refused) {
        match &mut self.transport {
            Transport::Quic { connection, .. } => connection.close(VarInt::from_u32(reason.code()), b""),
            Transport::Tcp(connection) => tls_frames::refuse(connection, reason).await,
        }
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
    /// A dialer with its own socket, for a host that is not a member yet.
    pub(crate) fn standalone(identity: &Identity) -> io::Result<Self> {
        let mut reset_key = [0; 32];
        crate::support::random::fill(&mut reset_key);
        let client = quic_configs(identity, &reset_key).map_err(io::Error::other)?.exchange;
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
        Ok(Exchange { transport: Transport::Quic { connection, send, receive }, channel })
    }

    /// Waits until closed connections have told their peers.
    pub(crate) async fn wait_idle(&self) {
        self.endpoint.wait_idle().await;
    }
}
