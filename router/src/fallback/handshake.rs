//! TLS and the proof of the mesh secret, both as on control links.
//!
//! Each of the two admission messages has a length prefix of two bytes. The second begins with a status byte: zero, or
//! the code of a refusal. A client that negotiates the ALPN identifier of credential exchanges proves no secret, and gets
//! an [`Exchange`] and nothing else.

use std::io;
use std::sync::Arc;

use arc_swap::ArcSwap;
use meshwork_identity::admission::{Acceptor, Channel, Dialler, EXPORTER_LABEL, MAX_FRAME, Refused};
use meshwork_identity::{Identity, KeyId, PublicKey, Secrets};
use meshwork_wire::PeerId;
use rustls::ConnectionCommon;
use rustls::pki_types::ServerName;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::error::TcpError;
use crate::config::Target;
use crate::peering::control::{EXCHANGE_PROTOCOL, Exchange, ExchangeEvent, TlsConnection, TlsError, tls_configs};

const PROTOCOL_NAME: &[u8] = b"meshwork-tcp/1";

/// rustls alone would read 4 KB per system call.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// Keeps the backlog out of the socket and in the send queue, which can drop.
const MAX_UNSENT_BYTES: u32 = 128 << 10;

const ADMITTED: u8 = 0;

/// A connection on which the peer has proved its identity, but not yet the secret.
pub(super) struct Identified {
    connection: TlsConnection,
    channel: Channel,
}

impl Identified {
    pub(super) fn peer(&self) -> PeerId {
        self.channel.theirs.peer_id()
    }

    /// For a connection from a [`TlsClient`] with [`EXCHANGE_PROTOCOL`].
    pub(super) fn into_exchange(self) -> Exchange {
        Exchange::over_tcp(self.connection, self.channel)
    }
}

/// A connection to a member.
pub(super) struct Authenticated {
    pub(super) connection: TlsConnection,
    pub(super) peer: PeerId,
    pub(super) key_id: KeyId,
}

/// What a client of the listener came for.
pub(super) enum Accepted {
    Member(Box<Authenticated>),
    Exchange(ExchangeEvent),
}

/// The client's side of TLS, for one ALPN identifier.
#[derive(Clone)]
pub(super) struct TlsClient {
    key: PublicKey,
    connector: TlsConnector,
    protocol: &'static [u8],
}

impl TlsClient {
    pub(super) fn new(identity: &Identity, protocol: &'static [u8]) -> Result<Self, TlsError> {
        let (_, mut client) = tls_configs(identity, protocol)?;
        // Firewalls and load balancers select by server name.
        client.enable_sni = true;
        Ok(Self { key: identity.public_key(), connector: Arc::new(client).into(), protocol })
    }

    /// Runs the TLS handshake.
    pub(super) async fn identify(&self, socket: TcpStream, target: &Target) -> Result<Identified, TcpError> {
        // An address is not sent as a server name.
        let name =
            ServerName::try_from(target.host.clone()).or(socket.peer_addr().map(|address| address.ip().into()))?;
        let connection = self.connector.connect(name, prepare(socket)?).await;
        let connection = connection.map_err(|error| TcpError::Tls(target.clone(), error))?;
        let channel = channel(connection.get_ref().1, self.key, self.protocol)?;
        Ok(Identified { channel, connection: connection.into() })
    }
}

pub(super) struct Handshaker {
    pub(super) client: TlsClient,
    pub(super) exchange_client: TlsClient,
    acceptor: TlsAcceptor,
    secrets: ArcSwap<Secrets>,
}

impl Handshaker {
    pub(super) fn new(identity: &Identity, secrets: Secrets) -> Result<Self, TlsError> {
        let (mut server, _) = tls_configs(identity, PROTOCOL_NAME)?;
        server.alpn_protocols.push(EXCHANGE_PROTOCOL.to_vec());
        Ok(Self {
            client: TlsClient::new(identity, PROTOCOL_NAME)?,
            exchange_client: TlsClient::new(identity, EXCHANGE_PROTOCOL)?,
            acceptor: Arc::new(server).into(),
            secrets: ArcSwap::from_pointee(secrets),
        })
    }

    pub(super) fn set_secrets(&self, secrets: Secrets) {
        self.secrets.store(Arc::new(secrets));
    }

    /// Proves the secret as the client.
    pub(super) async fn authenticate(&self, identified: Identified) -> Result<Authenticated, TcpError> {
        let (peer, Identified { mut connection, channel }) = (identified.peer(), identified);
        let (dialler, opening) = Dialler::new(&self.secrets.load_full(), &channel)?;
        write_message(&mut connection, &opening).await?;
        let admitted = dialler.receive(parse_reply(&read_message(&mut connection).await?)?)?;
        Ok(Authenticated { connection, peer, key_id: admitted.key_id })
    }

    /// Runs TLS as the server, and then the proof of the secret or the first frame of an exchange.
    pub(super) async fn accept(&self, socket: TcpStream) -> Result<Accepted, TcpError> {
        let mut connection = self.acceptor.accept(prepare(socket)?).await?;
        let is_exchange = connection.get_ref().1.alpn_protocol() == Some(EXCHANGE_PROTOCOL);
        let protocol = if is_exchange { EXCHANGE_PROTOCOL } else { PROTOCOL_NAME };
        let channel = channel(connection.get_ref().1, self.client.key, protocol)?;
        if is_exchange {
            let event = Exchange::over_tcp(connection.into(), channel).read_hello().await;
            return event.map(Accepted::Exchange).map_err(|_| TcpError::Misbehaved("incomplete credential request"));
        }
        let acceptor = Acceptor::new(&self.secrets.load_full(), &channel)?;
        match acceptor.receive(&read_message(&mut connection).await?) {
            Ok((answer, admitted)) => {
                write_message(&mut connection, &[&[ADMITTED][..], &answer].concat()).await?;
                let (peer, key_id) = (channel.theirs.peer_id(), admitted.key_id);
                Ok(Accepted::Member(Box::new(Authenticated { connection: connection.into(), peer, key_id })))
            }
            Err(refused) => {
                write_message(&mut connection, &[refused.code().try_into().unwrap_or(u8::MAX)]).await?;
                Err(refused.into())
            }
        }
    }
}

fn channel<Side>(tls: &ConnectionCommon<Side>, ours: PublicKey, protocol: &[u8]) -> Result<Channel, TcpError> {
    if tls.alpn_protocol() != Some(protocol) {
        return Err(Refused::Version.into());
    }
    let theirs = tls.peer_certificates().and_then(|chain| PublicKey::from_spki(chain.first()?).ok());
    let theirs = theirs.ok_or(TcpError::Misbehaved("missing Ed25519 raw public key"))?;
    let exporter = tls.export_keying_material([0; 32], EXPORTER_LABEL, None).map_err(io::Error::other)?;
    Ok(Channel { exporter, ours, theirs })
}

fn prepare(socket: TcpStream) -> io::Result<BufReader<TcpStream>> {
    socket.set_nodelay(true)?;
    SockRef::from(&socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
    Ok(BufReader::with_capacity(READ_BUFFER_BYTES, socket))
}

/// Returns the acceptor's proof, or its refusal.
pub(super) fn parse_reply(reply: &[u8]) -> Result<&[u8], TcpError> {
    match reply.split_first() {
        Some((&ADMITTED, answer)) => Ok(answer),
        other => {
            let refused = other.and_then(|(code, _)| Refused::from_code((*code).into()));
            Err(refused.map_or(Refused::Malformed("unknown status").into(), TcpError::Rejected))
        }
    }
}

async fn read_message(connection: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, TcpError> {
    let length = usize::from(connection.read_u16().await?);
    if length > MAX_FRAME {
        return Err(Refused::Malformed("too long").into());
    }
    let mut message = vec![0; length];
    connection.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(connection: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    connection.write_all(&[&length.to_be_bytes()[..], message].concat()).await?;
    connection.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_reply_makes_a_target_count_as_this_node() {
        assert!((1..=u8::MAX).all(|status| !parse_reply(&[status]).unwrap_err().is_own_identity()));
        let claim = [Refused::OwnIdentity.code().try_into().unwrap()];
        assert!(matches!(parse_reply(&claim), Err(TcpError::Rejected(Refused::OwnIdentity))));
        assert!(TcpError::from(Refused::OwnIdentity).is_own_identity());
    }
}
