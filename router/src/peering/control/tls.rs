//! TLS of control links: 1.3 only, raw public keys on both sides (RFC 7250), no resumption and no early data.
//!
//! The handshake only proves possession of an identity key, so any key is accepted. The subsequent proof of the secret
//! establishes mesh membership.

use std::sync::Arc;
use std::time::Duration;

use meshwork_identity::{Identity, PublicKey};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{AckFrequencyConfig, ClientConfig, EndpointConfig, IdleTimeout, ServerConfig, TransportConfig, VarInt};
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::reset;

/// The ALPN identifier. Other QUIC protocols and versions fail in the handshake.
const PROTOCOL_NAME: &[u8] = b"meshwork/1";

/// The ALPN identifier of credential exchanges.
pub(crate) const EXCHANGE_PROTOCOL: &[u8] = b"meshwork-credentials/1";

/// QUIC idle timeout. Gossip closes a silent link earlier: after 10 s, or up to 25 s under overload.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The first retransmission follows after three times this. With the default of 333 ms, nodes that start together would
/// wait a full second for one that is slightly late.
const INITIAL_RTT: Duration = Duration::from_millis(50);

/// Packets per ACK, within the default 25 ms delay. With QUIC's default of two, ACKs dominate while a mesh forms.
const ACK_THRESHOLD: VarInt = VarInt::from_u32(8);

/// Receive window before authentication, whose largest frame is 1 KB.
const UNAUTHENTICATED_WINDOW: VarInt = VarInt::from_u32(2048);

/// Receive window after authentication. Bounds memory per peer.
const RECEIVE_WINDOW: u32 = 1 << 20;

/// [`RECEIVE_WINDOW`] as a QUIC integer.
pub(super) const ADMITTED_WINDOW: VarInt = VarInt::from_u32(RECEIVE_WINDOW);

/// Required by the TLS API, but unused with raw public keys.
pub(super) const SERVER_NAME: &str = "meshwork";

/// Configuration of the endpoint and of both roles.
pub(super) struct QuicConfigs {
    pub(super) endpoint: EndpointConfig,
    pub(super) server: ServerConfig,
    pub(super) client: ClientConfig,
    /// The client of credential exchanges.
    pub(super) exchange: ClientConfig,
}

/// Builds the TLS configuration of both roles for the ALPN identifier `protocol`.
pub(crate) fn tls_configs(
    identity: &Identity,
    protocol: &[u8],
) -> Result<(rustls::ServerConfig, rustls::ClientConfig), TlsError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = certified_key(identity, &provider)?;
    let verifier = Arc::new(AnyRawKey { algorithms: provider.signature_verification_algorithms });

    let mut server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::clone(&verifier) as Arc<dyn ClientCertVerifier>)
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&key))));
    server.alpn_protocols = vec![protocol.to_vec()];
    server.send_tls13_tickets = 0;

    let mut client = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(key)));
    client.alpn_protocols = vec![protocol.to_vec()];
    client.resumption = rustls::client::Resumption::disabled();
    client.enable_sni = false;
    Ok((server, client))
}

/// Builds the QUIC configuration from the node's identity.
pub(super) fn quic_configs(identity: &Identity, reset_key: &[u8; 32]) -> Result<QuicConfigs, TlsError> {
    let (mut server, client) = tls_configs(identity, PROTOCOL_NAME)?;
    server.alpn_protocols.push(EXCHANGE_PROTOCOL.to_vec());
    let mut exchange = client.clone();
    exchange.alpn_protocols = vec![EXCHANGE_PROTOCOL.to_vec()];
    let transport = Arc::new(transport());
    let mut server = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(server)?));
    server.transport_config(Arc::clone(&transport)).migration(true);
    let mut client = ClientConfig::new(Arc::new(QuicClientConfig::try_from(client)?));
    client.transport_config(Arc::clone(&transport));
    let mut exchange = ClientConfig::new(Arc::new(QuicClientConfig::try_from(exchange)?));
    exchange.transport_config(transport);
    let mut endpoint = reset::endpoint(reset_key);
    // The port is shared with data whose first byte is below 0x40, so the fixed bit must stay set.
    endpoint.grease_quic_bit(false);
    Ok(QuicConfigs { endpoint, server, client, exchange })
}

fn transport() -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(ADMITTED_WINDOW)
        .receive_window(UNAUTHENTICATED_WINDOW)
        .send_window(u64::from(RECEIVE_WINDOW))
        .datagram_receive_buffer_size(Some(64 * 1024))
        .datagram_send_buffer_size(64 * 1024)
        // The probes would cost as many packets as the handshake, and most frames are small.
        .mtu_discovery_config(None)
        .initial_rtt(INITIAL_RTT)
        .ack_frequency_config(Some(acknowledgements()))
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_TIMEOUT.as_millis() as u32))));
    transport
}

fn acknowledgements() -> AckFrequencyConfig {
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements.ack_eliciting_threshold(ACK_THRESHOLD);
    acknowledgements
}

fn certified_key(identity: &Identity, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, TlsError> {
    let private = PrivateKeyDer::Pkcs8(identity.pkcs8_der().to_vec().into());
    let key = provider.key_provider.load_private_key(private)?;
    let public = CertificateDer::from(identity.public_key().spki_der().to_vec());
    Ok(Arc::new(CertifiedKey::new(vec![public], key)))
}

/// The peer's authenticated public key.
pub(super) fn peer_key(connection: &quinn::Connection) -> Option<PublicKey> {
    let identity = connection.peer_identity()?;
    let chain = identity.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    match chain.as_slice() {
        [key] => PublicKey::from_spki(key).ok(),
        _ => None,
    }
}

/// The TLS library rejected our configuration, which indicates a faulty build.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// An unsupported key or protocol version.
    #[error("cannot set up TLS: {0}")]
    Tls(#[from] Error),
    /// The cipher suite for QUIC Initial packets is missing.
    #[error("cannot set up QUIC: {0}")]
    Quic(#[from] quinn::crypto::rustls::NoInitialCipherSuite),
}

/// Accepts any well-formed Ed25519 raw public key that signed the handshake.
#[derive(Debug)]
struct AnyRawKey {
    algorithms: WebPkiSupportedAlgorithms,
}

impl AnyRawKey {
    fn check(end_entity: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        match PublicKey::from_spki(end_entity) {
            Ok(_) if intermediates.is_empty() => Ok(()),
            _ => Err(CertificateError::BadEncoding.into()),
        }
    }

    fn verify(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(key.as_ref());
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }
}

impl ServerCertVerifier for AnyRawKey {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Self::check(end_entity, intermediates).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for AnyRawKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Self::check(end_entity, intermediates).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
