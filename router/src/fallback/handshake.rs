//! TLS and the proof of the mesh secret, both as on control links.
//!
//! Each of the two admission messages has a length prefix of two bytes. The second begins with a status byte: zero, or
//! the code of a refusal.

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
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::error::TcpError;
use crate::config::Target;
use crate::peering::control::{TlsError, tls_configs};

const PROTOCOL_NAME: &[u8] = b"meshwork-tcp/1";

/// rustls alone would read 4 KB per system call.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// Keeps the backlog out of the socket and in the send queue, which can drop.
const MAX_UNSENT_BYTES: u32 = 128 << 10;

const ADMITTED: u8 = 0;

pub(super) type Connection = TlsStream<BufReader<TcpStream>>;

/// A connection on which the peer has proved its identity, but not yet the secret.
pub(super) struct Identified {
    connection: Connection,
    channel: Channel,
}

impl Identified {
    pub(super) fn peer(&self) -> PeerId {
        self.channel.theirs.peer_id()
    }
}

/// A connection to a member.
pub(super) struct Authenticated {
    pub(super) connection: Connection,
    pub(super) peer: PeerId,
    pub(super) key_id: KeyId,
}

pub(super) struct Handshaker {
    key: PublicKey,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    secrets: ArcSwap<Secrets>,
}

impl Handshaker {
    pub(super) fn new(identity: &Identity, secrets: Secrets) -> Result<Self, TlsError> {
        let (server, mut client) = tls_configs(identity, PROTOCOL_NAME)?;
        // Firewalls and load balancers select by server name.
        client.enable_sni = true;
        let (acceptor, connector) = (Arc::new(server).into(), Arc::new(client).into());
        Ok(Self { key: identity.public_key(), acceptor, connector, secrets: ArcSwap::from_pointee(secrets) })
    }

    pub(super) fn set_secrets(&self, secrets: Secrets) {
        self.secrets.store(Arc::new(secrets));
    }

    /// Runs the client's TLS handshake.
    pub(super) async fn identify(&self, socket: TcpStream, target: &Target) -> Result<Identified, TcpError> {
        // An address is not sent as a server name.
        let name =
            ServerName::try_from(target.host.clone()).or(socket.peer_addr().map(|address| address.ip().into()))?;
        let connection = self.connector.connect(name, prepare(socket)?).await;
        let connection = connection.map_err(|error| TcpError::Tls(target.clone(), error))?;
        Ok(Identified { channel: self.channel(connection.get_ref().1)?, connection: connection.into() })
    }

    /// Proves the secret as the client.
    pub(super) async fn authenticate(&self, identified: Identified) -> Result<Authenticated, TcpError> {
        let (peer, Identified { mut connection, channel }) = (identified.peer(), identified);
        let (dialler, opening) = Dialler::new(&self.secrets.load_full(), &channel)?;
        write_message(&mut connection, &opening).await?;
        let admitted = dialler.receive(parse_reply(&read_message(&mut connection).await?)?)?;
        Ok(Authenticated { connection, peer, key_id: admitted.key_id })
    }

    /// Runs both steps as the server.
    pub(super) async fn accept(&self, socket: TcpStream) -> Result<Authenticated, TcpError> {
        let mut connection = self.acceptor.accept(prepare(socket)?).await?;
        let channel = self.channel(connection.get_ref().1)?;
        let acceptor = Acceptor::new(&self.secrets.load_full(), &channel)?;
        match acceptor.receive(&read_message(&mut connection).await?) {
            Ok((answer, admitted)) => {
                write_message(&mut connection, &[&[ADMITTED][..], &answer].concat()).await?;
                let peer = channel.theirs.peer_id();
                Ok(Authenticated { connection: connection.into(), peer, key_id: admitted.key_id })
            }
            Err(refused) => {
                write_message(&mut connection, &[refused.code().try_into().unwrap_or(u8::MAX)]).await?;
                Err(refused.into())
            }
        }
    }

    fn channel<Side>(&self, tls: &ConnectionCommon<Side>) -> Result<Channel, TcpError> {
        if tls.alpn_protocol() != Some(PROTOCOL_NAME) {
            return Err(Refused::Version.into());
        }
        let theirs = tls.peer_certificates().and_then(|chain| PublicKey::from_spki(chain.first()?).ok());
        let theirs = theirs.ok_or(TcpError::Misbehaved("missing Ed25519 raw public key"))?;
        let exporter = tls.export_keying_material([0; 32], EXPORTER_LABEL, None).map_err(io::Error::other)?;
        Ok(Channel { exporter, ours: self.key, theirs })
    }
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
