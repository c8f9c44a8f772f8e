//! Join tokens and secrets: the I/O around [`meshwork_credentials`]. A client of the event loop.

mod certifying;
mod connections;
mod files;
mod introduction;
mod joiner;
mod pools;
mod registry_file;
mod rotation;
mod secret_files;
mod tokens;

use std::sync::Arc;
use std::time::Duration;

use meshwork_api::credentials::SharedSecret;
use meshwork_credentials::message::{Hello, MAX_HELLO};
use meshwork_wire::frame;
use tokio::sync::mpsc;
use tokio::time::timeout;

pub(crate) use self::certifying::{CertifyJoiner, ReadLimits};
pub use self::connections::read_connection_input;
pub(crate) use self::connections::{ConnectionError, FetchConnection};
pub use self::joiner::redeem_token;
use self::pools::{Kind, Pools};
pub(crate) use self::registry_file::RegistryFile;
pub(crate) use self::rotation::{RotationError, Rotator, Stored, load_keychain};
pub(crate) use self::tokens::{RedeemToken, RevokeToken, TokenFailure, Tokens};
use crate::peering::control::{Exchange, ExchangeEvent, LinkError};

/// Covers a request to a token's issuer.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// This node's tokens and secrets.
pub(crate) struct Credentials {
    rotator: Arc<Rotator>,
    tokens: Tokens,
    registry: RegistryFile,
}

impl Credentials {
    /// Starts serving exchanges and following rotations.
    pub(crate) fn start(rotator: Rotator, tokens: Tokens, events: mpsc::Receiver<ExchangeEvent>) -> Arc<Self> {
        let registry = RegistryFile::new(rotator.node.clone(), &rotator.config.state_dir);
        let credentials = Arc::new(Self { rotator: Arc::new(rotator), tokens, registry });
        let saver = Arc::clone(&credentials);
        meshwork_supervisor::spawn("saving of certificates", async move {
            let _ = saver.registry.follow().await;
        });
        let rotator = credentials.rotator();
        meshwork_supervisor::spawn("secret rotation", async move {
            let _ = rotator.run().await;
        });
        let rotator = credentials.rotator();
        meshwork_supervisor::spawn("replication of connections", async move {
            let _ = rotator.replicate_connections().await;
        });
        meshwork_supervisor::spawn("credential exchange server", Arc::clone(&credentials).serve(events));
        credentials
    }

    pub(crate) fn rotator(&self) -> Arc<Rotator> {
        Arc::clone(&self.rotator)
    }

    pub(crate) const fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    pub(crate) const fn registry(&self) -> &RegistryFile {
        &self.registry
    }

    /// The newest secrets, the primary first.
    pub(crate) async fn secrets(&self) -> Vec<SharedSecret> {
        self.rotator.newest().await
    }

    async fn serve(self: Arc<Self>, mut events: mpsc::Receiver<ExchangeEvent>) {
        self.tokens.publish_saved().await;
        let mut pools = Pools::default();
        while let Some(event) = events.recv().await {
            let kind = match &event {
                ExchangeEvent::Inbound(exchange, hello) => match frame::decode(hello, MAX_HELLO) {
                    Ok(Hello::Sync) => Kind::Sync(exchange.channel().theirs.peer_id()),
                    _ if introduction::is_hello(hello) => Kind::Sync(exchange.channel().theirs.peer_id()),
                    // A malformed request fails at once.
                    Ok(Hello::Join { .. }) | Err(_) => Kind::Join,
                },
                ExchangeEvent::SecretMismatch(_) | ExchangeEvent::TcpSecretMismatch(_) => Kind::Dial,
            };
            let Some(permit) = pools.acquire(kind) else { continue };
            let credentials = Arc::clone(&self);
            tokio::spawn(async move {
                let result = timeout(EXCHANGE_TIMEOUT, credentials.handle(event)).await;
                if let Err(error) = result.unwrap_or(Err(LinkError::Slow)) {
                    tracing::debug!(%error, "a credential exchange failed");
                }
                drop(permit);
            });
        }
    }

    async fn handle(&self, event: ExchangeEvent) -> Result<(), LinkError> {
        match event {
            ExchangeEvent::Inbound(exchange, hello) => self.answer(*exchange, &hello).await,
            ExchangeEvent::SecretMismatch(target) => self.rotator.dial(&target).await,
            ExchangeEvent::TcpSecretMismatch(exchange) => self.rotator.synchronize(*exchange).await,
        }
    }

    async fn answer(&self, mut exchange: Exchange, hello: &[u8]) -> Result<(), LinkError> {
        if introduction::is_hello(hello) {
            introduction::answer(&self.rotator.node, &mut exchange).await?;
            return self.rotator.answer(exchange).await;
        }
        match frame::decode(hello, MAX_HELLO).map_err(|_| LinkError::Misbehaved("malformed credential request"))? {
            Hello::Join { issuer, id, opening } => {
                let (secrets, token) = (self.secrets().await, (issuer, id));
                match tokens::authenticate(exchange, (&secrets, self.token_secret().await?), token, &opening).await? {
                    (exchange, tokens::Purpose::Join) => self.tokens.serve_join(exchange, secrets, token).await,
                    (exchange, tokens::Purpose::Connect) => self.serve_offer(exchange, token).await,
                }
            }
            Hello::Sync => self.rotator.answer(exchange).await,
        }
    }
}
