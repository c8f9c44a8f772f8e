//! Connects two meshes with a token, for administrators who have no access to each other's nodes.
//!
//! The token is issued, counted and revoked like a join token, but its key is derived differently, so it cannot admit a node.

use meshwork_api::connection::{PlanOptions, Profile, Terms, plan};
use meshwork_api::credentials::{TokenOptions, TokenRequest};
use meshwork_credentials::message::JoinReply;
use meshwork_credentials::token::{Token, TokenId};
use meshwork_identity::Secret;
use meshwork_wire::{PeerId, frame};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use zeroize::Zeroizing;

use super::{ConnectionError, Table};
use crate::credentials::tokens::{ISSUER_TIMEOUT, JOINER_TIMEOUT, Step, primary};
use crate::credentials::{Credentials, joiner};
use crate::membership::Privilege;
use crate::node::NodeGone;
use crate::peering::control::{Exchange, LinkError};

/// The prefixes differ, so that a token of the wrong kind is rejected before it is sent.
const PREFIX: &str = "meshwork+connect+";
const JOIN_PREFIX: &str = "meshwork+token+";

const MAX_REQUEST_BYTES: usize = 16 << 10;

/// Follows the proof of the token's key, as JSON. The reply is the issuing mesh's profile.
#[derive(Serialize, Deserialize)]
struct Request {
    /// The connection's secret. A request with the same secret does not count as another use.
    secret: String,
    /// The connection to add, from the view of the issuing mesh.
    terms: Option<Terms>,
}

impl Credentials {
    /// Stands in for the mesh secret in the derivation of a token's key. In a locked mesh, no other node can derive it.
    pub(in crate::credentials) async fn token_secret(&self) -> Result<Secret, NodeGone> {
        let label = [&b"connection tokens v1"[..], &self.tokens.node.token_salt().await?].concat();
        Ok(Secret::generate(*primary(&self.secrets().await).derive(&label)))
    }

    pub(crate) async fn offer(&self, request: TokenRequest) -> Result<String, ConnectionError> {
        let secrets = self.secrets().await;
        let join = self.tokens.create(&secrets, TokenOptions::new(request, false)).await?;
        let secret = self.token_secret().await?;
        let token =
            Token::parse(&join.token).and_then(|it| Token::new(&secret, it.issuer(), it.id(), it.addresses().to_vec()));
        Ok(token.map_err(|_| ConnectionError::InvalidToken)?.to_text().replacen(JOIN_PREFIX, PREFIX, 1))
    }

    /// Returns the profile of a token's mesh, without using up the token.
    pub(crate) async fn inspect(&self, text: &str) -> Result<Profile, ConnectionError> {
        let (token, secret) = self.read_token(text).await?;
        request(&token, &secret, None).await
    }

    /// Adds the connection to the token's mesh, and then to this one.
    pub(crate) async fn accept(&self, text: &str, terms: Terms) -> Result<(), ConnectionError> {
        let ((token, secret), theirs) = (self.read_token(text).await?, terms.mirrored());
        self.rotator.connect(terms, &secret, async { request(&token, &secret, Some(theirs)).await.map(drop) }).await
    }

    /// The connection's secret is derived, so that any node can resume an interrupted attempt.
    async fn read_token(&self, text: &str) -> Result<(Token, Secret), ConnectionError> {
        let token = parse(text).ok_or(ConnectionError::InvalidToken)?;
        let label = [&b"connection secret v1"[..], &token.key().mesh_id()].concat();
        Ok((token, Secret::generate(*primary(&self.secrets().await).derive(&label))))
    }

    /// Answers a caller that has proved the key of a connection token.
    pub(in crate::credentials) async fn serve_offer(
        &self,
        mut exchange: Exchange,
        token: (PeerId, TokenId),
    ) -> Result<(), LinkError> {
        let json =
            timeout(JOINER_TIMEOUT, exchange.receive(MAX_REQUEST_BYTES)).await.unwrap_or(Err(LinkError::Slow))?;
        let request = serde_json::from_slice::<Request>(&Zeroizing::new(json)).ok();
        let request = request.and_then(|it| Some((Secret::parse_hex(&it.secret).ok()?, it.terms)));
        let (secret, terms) = request.ok_or(LinkError::Misbehaved("malformed connection request"))?;
        let reply = match self.answer_request(token, &secret, terms).await {
            Ok(profile) => JoinReply::Granted(serde_json::to_vec(&profile).expect("a profile is valid JSON")),
            Err(refusal) => refusal,
        };
        timeout(JOINER_TIMEOUT, exchange.finish(&frame::encode(&reply))).await.unwrap_or(Err(LinkError::Slow))
    }

    async fn answer_request(
        &self,
        token: (PeerId, TokenId),
        secret: &Secret,
        terms: Option<Terms>,
    ) -> Result<Profile, JoinReply> {
        if self.tokens.node.has_privilege(Privilege::Administrator).await != Ok(true) {
            return Err(JoinReply::Refused(
                "the token's issuer is no longer an administrator; create another".to_owned(),
            ));
        }
        let deadline = Instant::now() + ISSUER_TIMEOUT;
        let ask = |step| self.tokens.ask_issuer(token, secret.mesh_id(), step, deadline);
        let settings = ask(Step::Check).await?.into_parts().0.settings;
        let mut profile = self.rotator.profile().await.map_err(|error| JoinReply::Failed(error.to_string()))?;
        if settings.ranges != profile.ranges {
            return Err(JoinReply::Failed("this node has another pod range than the token's issuer".to_owned()));
        }
        if let Some(terms) = terms {
            if let Some(name) = settings.cluster.as_ref().filter(|name| **name != terms.remote.name) {
                return Err(JoinReply::Refused(format!("the token is valid only for the cluster name {name}")));
            }
            let count = async { ask(Step::Count).await.map(drop).map_err(|_| ConnectionError::Uncounted) };
            self.rotator.connect(terms, secret, count).await.map_err(|error| JoinReply::Refused(error.to_string()))?;
        }
        profile.remote_name = settings.cluster;
        Ok(profile)
    }
}

fn parse(text: &str) -> Option<Token> {
    let joined = Zeroizing::new(text.trim_start_matches('\u{feff}').split_whitespace().collect::<String>());
    Token::parse(&Zeroizing::new([JOIN_PREFIX, joined.strip_prefix(PREFIX)?].concat())).ok()
}

async fn request(token: &Token, secret: &Secret, terms: Option<Terms>) -> Result<Profile, ConnectionError> {
    let request =
        serde_json::to_vec(&Request { secret: secret.to_hex().to_string(), terms }).expect("a request is valid JSON");
    let (json, _) =
        joiner::present(token, request).await.map_err(|error| ConnectionError::Remote(for_connections(&error)))?;
    let invalid =
        |_| ConnectionError::Remote("its reply is invalid; install the same version on both sides".to_owned());
    let mut profile: Profile = serde_json::from_slice(&json).map_err(invalid)?;
    profile.addresses = token.addresses().to_vec();
    Ok(profile)
}

/// The remedies of the shared exchange name the commands for join tokens.
fn for_connections(error: &str) -> String {
    error
        .replace("`meshctl join --token-file FILE ADDRESS` or ", "")
        .replace("meshctl token create", "meshctl cluster offer")
}

/// Parses arbitrary bytes as each input of a connection, and plans with the profiles among them. For fuzzing.
pub fn read_connection_input(bytes: &[u8]) {
    let _ = (
        parse(&String::from_utf8_lossy(bytes)),
        serde_json::from_slice::<Request>(bytes),
        serde_json::from_slice::<Table>(bytes),
    );
    if let Ok([local, remote]) = serde_json::from_slice::<[Profile; 2]>(bytes)
        && let Ok(terms) = plan(&local, &remote, &PlanOptions::default())
        && local.connection_to(&remote).is_none()
    {
        let mut pairs = terms.routed_ranges().flat_map(|routed| local.networks.iter().map(move |used| (routed, *used)));
        assert!(!pairs.any(|(routed, used)| crate::datapath::prefixes::intersects(routed, used)));
    }
}
