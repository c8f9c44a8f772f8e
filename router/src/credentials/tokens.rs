//! Issues, lists, revokes and redeems join tokens.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use meshwork_api::credentials::{NewToken, SharedSecret, TokenInfo, TokenOptions, TokenReport, TokenRequest};
use meshwork_api::trust::TrustMode;
use meshwork_credentials::grant::{Grant, JoinSettings, Tenure};
use meshwork_credentials::ledger::{Claim, Ledger, LedgerError, MAX_TTL_S, MAX_USES, TokenRecord};
use meshwork_credentials::message::{JoinReply, MAX_HELLO};
use meshwork_credentials::token::{Token, TokenError, TokenId, derive_key};
use meshwork_credentials::trust::{Registry, TrustError};
use meshwork_identity::admission::Acceptor;
use meshwork_identity::{KeyId, Secret, Secrets};
use meshwork_wire::{PeerId, frame};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use zeroize::Zeroizing;

use super::files;
use crate::config::Target;
use crate::membership::tokens::ListedToken;
use crate::node::{NodeGone, NodeHandle};
use crate::peering::control::{Exchange, LinkError};
use crate::rpc::{Method, RpcError, repeat};

/// In the state directory.
const LEDGER_FILE: &str = "tokens";

/// The most tokens with the most claims.
const MAX_LEDGER_BYTES: usize = 16 << 20;

const MAX_JOIN_REQUEST: usize = 1024;
pub(super) const ISSUER_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a joiner may take to send its claim, and to close after the reply. An expired token gets this far.
pub(super) const JOINER_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks a token's issuer to check or count a use. No secret is involved.
pub(crate) struct RedeemToken;

impl Method for RedeemToken {
    const NAME: &'static str = "token.redeem";
    type Request = (TokenId, Claim, Step);
    /// The error is the issuer's refusal.
    type Response = Result<Tenure<Redemption>, String>;
}

/// A member checks first, so that a join which it then refuses costs no use.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    Check,
    Count,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Redemption {
    pub(super) settings: JoinSettings,
    cluster_key_id: Option<KeyId>,
}

/// Asks a token's issuer to delete it.
pub(crate) struct RevokeToken;

impl Method for RevokeToken {
    const NAME: &'static str = "token.revoke";
    type Request = TokenId;
    type Response = ();
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenFailure {
    #[error("{0}")]
    Invalid(String),
    #[error("unknown token {0}; `meshctl token list` shows the valid ones")]
    Unknown(TokenId),
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error("cannot revoke the token, because only its issuer can ({0}); rotating the secret invalidates all tokens")]
    Issuer(RpcError),
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error(transparent)]
    Storage(#[from] io::Error),
    #[error(transparent)]
    Gone(#[from] NodeGone),
}

impl From<TokenError> for TokenFailure {
    fn from(error: TokenError) -> Self {
        Self::Invalid(error.to_string())
    }
}

/// In all methods, `secrets` are this node's newest secrets, the primary first.
pub(crate) struct Tokens {
    pub(super) node: NodeHandle,
    pub(super) me: PeerId,
    /// The ledger is read for every change, so that a takeover cannot lose a use.
    ledger: Mutex<PathBuf>,
}

impl Tokens {
    pub(crate) fn new(node: NodeHandle, me: PeerId, state_dir: &Path) -> Self {
        Self { node, me, ledger: Mutex::new(state_dir.join(LEDGER_FILE)) }
    }

    pub(super) async fn publish_saved(&self) {
        if let Err(error) = self.change(|_| Ok(())).await {
            tracing::warn!(%error, "failed to load the join tokens");
        }
    }

    pub(crate) async fn create(
        &self,
        secrets: &[SharedSecret],
        TokenOptions { request, ephemeral, limits, .. }: TokenOptions,
    ) -> Result<NewToken, TokenFailure> {
        validate(&request).map_err(TokenFailure::Invalid)?;
        let TokenRequest { ttl_s, uses, cluster, addresses } = request;
        let settings = self.node.join_settings(cluster.clone()).await?.map_err(TokenFailure::Invalid)?;
        let limits = match limits {
            Some(limits) if ephemeral && limits.prefix_length.is_some() => {
                return Err(TokenFailure::Invalid("an ephemeral host cannot have its own range, which nobody would reclaim; omit one of the two options".to_owned()));
            }
            Some(limits) => Some(self.complete(limits, settings).await?),
            None => None,
        };
        let (secret, id) = (primary(secrets), TokenId(crate::support::random::number().to_be_bytes()));
        let (mut token, mut key) = (Token::new(&secret, self.me, id, addresses)?, [0; 32]);
        if limits.is_some() {
            crate::support::random::fill(&mut key);
            token = token.with_issuer_key(&key);
        }
        let cluster_key_id =
            secrets.iter().find(|shared| cluster.is_some() && shared.cluster == cluster).and_then(key_id);
        // Rounded up, so that the token lasts at least as long as requested.
        let expires_s = unix_time() + u64::from(ttl_s) + 1;
        let record =
            TokenRecord { key_id: secret.key_id(), expires_s, max_uses: uses, uses: 0, cluster, cluster_key_id };
        self.change(|ledger| {
            ledger.issue(unix_time(), id, record.clone())?;
            if ephemeral {
                ledger.mark_ephemeral(id);
            }
            if let Some(limits) = &limits {
                ledger.set_limits(id, key, limits.clone());
            }
            Ok(())
        })
        .await?;
        tracing::info!(%id, ttl_s, ?uses, ephemeral, "created a join token");
        let nickname = self.node.nicknames(vec![self.me]).await?.concat();
        let issuer = meshwork_api::model::PeerName { id: self.me, nickname };
        let mut report = describe((issuer, id, record, ephemeral));
        report.limits = limits;
        Ok(NewToken::new(token.to_text().to_string(), report))
    }

    pub(crate) async fn list(&self, secrets: &[SharedSecret]) -> Result<Vec<TokenReport>, NodeGone> {
        let (primary, now_s) = (primary(secrets).key_id(), unix_time());
        let is_current = |wanted: &KeyId| secrets.iter().any(|shared| key_id(shared) == Some(*wanted));
        let mut tokens = self.node.tokens().await?;
        tokens.retain(|(_, _, record, _)| {
            record.key_id == primary && record.cluster_key_id.iter().all(is_current) && now_s < record.expires_s
        });
        tokens.sort_by_key(|(_, id, record, _)| (record.expires_s, *id));
        self.with_limits(tokens.into_iter().map(|token| (token.1, describe(token)))).await
    }

    /// Revokes a token of any issuer.
    pub(crate) async fn revoke(&self, id: &str) -> Result<(), TokenFailure> {
        let id: TokenId = id.parse()?;
        match self.revoke_own(id).await {
            Err(TokenFailure::Ledger(LedgerError::Unknown)) => {}
            result => return result,
        }
        let tokens = self.node.tokens().await?;
        let issuers: Vec<PeerId> = tokens.iter().filter(|token| token.1 == id).map(|token| token.0.id).collect();
        for issuer in &issuers {
            self.node.call::<RevokeToken>(*issuer, id, ISSUER_TIMEOUT).await.map_err(TokenFailure::Issuer)?;
        }
        if issuers.is_empty() { Err(TokenFailure::Unknown(id)) } else { Ok(()) }
    }

    pub(crate) async fn revoke_own(&self, id: TokenId) -> Result<(), TokenFailure> {
        self.change(|ledger| ledger.revoke(id)).await?;
        tracing::info!(%id, "revoked a join token");
        Ok(())
    }

    /// The issuer's side of [`RedeemToken`]. Every member can derive the key that it relies on, so it gives no certificate.
    pub(crate) async fn confirm_use(
        &self,
        secrets: &[SharedSecret],
        request: (TokenId, Claim, Step),
    ) -> Result<Result<Tenure<Redemption>, String>, TokenFailure> {
        match self.limits(request.0).await? {
            Some(_) => Ok(Err("the token is for a locked mesh; use it with `meshctl join`".to_owned())),
            None => self.redeem(secrets, request).await,
        }
    }

    pub(super) async fn redeem(
        &self,
        secrets: &[SharedSecret],
        (id, claim, step): (TokenId, Claim, Step),
    ) -> Result<Result<Tenure<Redemption>, String>, TokenFailure> {
        let key_id = primary(secrets).key_id();
        let redeem = |ledger: &mut Ledger| {
            let record = match step {
                Step::Check => ledger.clone().redeem(unix_time(), key_id, id, claim),
                Step::Count => ledger.redeem(unix_time(), key_id, id, claim),
            };
            Ok((record?, ledger.ephemeral().contains(&id)))
        };
        let (record, is_ephemeral) = match self.change(redeem).await {
            Err(TokenFailure::Ledger(refusal)) => return Ok(Err(refusal.to_string())),
            record => record?,
        };
        if step == Step::Count {
            tracing::info!(%id, uses = record.uses, "a join token was used");
        }
        let settings = self.node.join_settings(record.cluster).await?;
        Ok(settings
            .map(|settings| Tenure::new(Redemption { settings, cluster_key_id: record.cluster_key_id }, is_ephemeral)))
    }

    pub(super) async fn ask_issuer(
        &self,
        (issuer, id): (PeerId, TokenId),
        claim: Claim,
        step: Step,
        deadline: Instant,
    ) -> Result<Tenure<Redemption>, JoinReply> {
        // The issuer counts a claim only once.
        let call = |remaining| self.node.call::<RedeemToken>(issuer, (id, claim, step), remaining);
        match repeat::until_answered(deadline, call).await {
            Ok(confirmed) => confirmed.map_err(JoinReply::Refused),
            Err(error) => Err(JoinReply::Failed(format!("the token's issuer must confirm each use: {error}"))),
        }
    }

    /// Answers a joiner that has proved its token's key.
    pub(super) async fn serve_join(
        &self,
        mut exchange: Exchange,
        secrets: Vec<SharedSecret>,
        token: (PeerId, TokenId),
    ) -> Result<(), LinkError> {
        let request =
            timeout(JOINER_TIMEOUT, exchange.receive(MAX_JOIN_REQUEST)).await.unwrap_or(Err(LinkError::Slow))?;
        let reply = match frame::decode(&request, MAX_HELLO) {
            Ok(_) if self.node.registry(Registry::mode).await? == TrustMode::Enforce => JoinReply::Refused(
                "the mesh was locked after the token was created; create another with `meshctl token create`"
                    .to_owned(),
            ),
            Ok(claim) => self.relay_claim(secrets, token, claim).await,
            Err(_) => {
                let request =
                    frame::decode(&request, MAX_JOIN_REQUEST).map_err(|_| LinkError::Misbehaved("malformed claim"))?;
                self.relay_request(secrets, token.0, request).await
            }
        };
        let reply = Zeroizing::new(frame::encode(&reply));
        timeout(JOINER_TIMEOUT, exchange.finish(&reply)).await.unwrap_or(Err(LinkError::Slow))
    }

    async fn relay_claim(&self, secrets: Vec<SharedSecret>, token: (PeerId, TokenId), claim: Claim) -> JoinReply {
        // Both calls share it, so that the reply leaves before the exchange times out.
        let deadline = Instant::now() + ISSUER_TIMEOUT;
        let ask = |step| self.ask_issuer(token, claim, step, deadline);
        match ask(Step::Check).await.map(|redemption| grant(secrets, redemption)) {
            Ok(granted @ JoinReply::Granted(_)) => ask(Step::Count).await.err().unwrap_or(granted),
            Ok(refusal) | Err(refusal) => refusal,
        }
    }

    /// Applies a change to the ledger, saves it and publishes the result.
    pub(super) async fn change<T>(
        &self,
        change: impl FnOnce(&mut Ledger) -> Result<T, LedgerError>,
    ) -> Result<T, TokenFailure> {
        let guard = self.ledger.lock().await;
        let path = guard.clone();
        let before = tokio::task::spawn_blocking(move || load(&path)).await.map_err(io::Error::other)??;
        let mut ledger = before.clone();
        let result = change(&mut ledger)?;
        if ledger != before {
            files::replace(guard.clone(), Zeroizing::new(ledger.to_saved())).await?;
        }
        let records = ledger.records().into_iter().map(|(id, record)| (id, record, ledger.ephemeral().contains(&id)));
        self.node.publish_tokens(records.collect()).await?;
        Ok(result)
    }
}

/// What a token is for.
pub(super) enum Purpose {
    Join,
    Connect,
}

/// Authenticates the holder of a token by its key.
pub(super) async fn authenticate(
    mut exchange: Exchange,
    (secrets, for_connections): (&[SharedSecret], Secret),
    (issuer, id): (PeerId, TokenId),
    opening: &[u8],
) -> Result<(Exchange, Purpose), LinkError> {
    let accept = |secret: &Secret, purpose| {
        let key =
            Secrets::new(vec![Secret::generate(*derive_key(secret, issuer, id))]).expect("one secret is a valid list");
        Acceptor::new(&key, exchange.channel())?.receive(opening).map(|(answer, _)| (answer, purpose))
    };
    let secret = primary(secrets);
    match accept(&secret, Purpose::Join).or_else(|_| accept(&for_connections, Purpose::Connect)) {
        Ok((answer, purpose)) => exchange.send(&answer).await.map(|()| (exchange, purpose)),
        Err(refused) => {
            exchange.refuse(&refused).await;
            Err(refused.into())
        }
    }
}

fn load(path: &Path) -> io::Result<Ledger> {
    let Some(content) = files::read(path, MAX_LEDGER_BYTES)? else { return Ok(Ledger::default()) };
    Ledger::from_saved(&content, MAX_LEDGER_BYTES).map_err(|error| {
        io::Error::other(format!(
            "cannot read {}: {error}; delete it, which revokes this node's tokens",
            path.display()
        ))
    })
}

fn validate(request: &TokenRequest) -> Result<(), String> {
    let is_name =
        |name: &String| (1..=253).contains(&name.len()) && !name.chars().any(|c| c.is_control() || c.is_whitespace());
    if !(1..=MAX_TTL_S).contains(&request.ttl_s) {
        Err("invalid token lifetime; use 1 second to 365 days".to_owned())
    } else if request.uses.is_some_and(|uses| !(1..=MAX_USES).contains(&uses)) {
        Err(format!("invalid number of uses; use 1 to {MAX_USES}"))
    } else if !request.cluster.iter().all(is_name) {
        Err("invalid cluster name; use 1 to 253 bytes without whitespace".to_owned())
    } else {
        request.addresses.iter().try_for_each(|address| validate_address(address))
    }
}

/// Refuses an address that no joiner could dial, which would otherwise show only on the other host.
fn validate_address(text: &str) -> Result<(), String> {
    let Target { host, .. } = Target::parse(text)?;
    let is_usable = match host.parse::<IpAddr>() {
        Ok(address) => !address.is_unspecified() && !address.is_multicast(),
        Err(_) => !host.chars().all(|c| c.is_ascii_digit() || c == '.'),
    };
    is_usable
        .then_some(())
        .ok_or_else(|| format!("invalid address {text:?}; give the name or address at which joiners reach a member"))
}

pub(super) fn grant(secrets: Vec<SharedSecret>, redemption: Tenure<Redemption>) -> JoinReply {
    let (Redemption { settings, cluster_key_id }, is_ephemeral) = redemption.into_parts();
    let is_restricted = cluster_key_id.is_some();
    let is_of_cluster = |shared: &SharedSecret| shared.cluster.is_some() && shared.cluster == settings.cluster;
    if !is_restricted && secrets.iter().any(is_of_cluster) {
        let reason = "the token would grant the mesh secret to a cluster that has its own; revoke it, and create another \
                      on a node with that cluster's `--cluster-secret`";
        return JoinReply::Refused(reason.to_owned());
    }
    let is_granted =
        |shared: &&SharedSecret| !is_restricted || is_of_cluster(shared) && key_id(shared) == cluster_key_id;
    let Some(secret) = secrets.iter().find(is_granted) else {
        let reason = "the secret of the token's cluster was rotated or is missing here; create another token";
        return JoinReply::Failed(reason.to_owned());
    };
    let secret = SharedSecret { cluster: None, ..secret.clone() };
    let cluster_secrets = secrets.into_iter().filter(|shared| !is_restricted && shared.cluster.is_some()).collect();
    let grant = Tenure::new(Grant { secret, cluster_secrets, settings }, is_ephemeral);
    JoinReply::Granted(serde_json::to_vec(&grant).expect("a grant is valid JSON"))
}

fn describe((issuer, id, record, is_ephemeral): ListedToken) -> TokenReport {
    let info = TokenInfo {
        id: id.to_string(),
        issuer: issuer.id,
        issuer_nickname: issuer.nickname,
        expires_in_s: record.expires_s.saturating_sub(unix_time() + 1),
        uses: record.uses,
        max_uses: record.max_uses,
        cluster: record.cluster,
        restricted: record.cluster_key_id.is_some(),
    };
    TokenReport::new(info, is_ephemeral)
}

pub(super) fn primary(secrets: &[SharedSecret]) -> Secret {
    secrets.first().and_then(|shared| Secret::parse_hex(&shared.secret).ok()).expect("a node has a primary secret")
}

fn key_id(shared: &SharedSecret) -> Option<KeyId> {
    Secret::parse_hex(&shared.secret).ok().map(|secret| secret.key_id())
}

pub(super) fn unix_time() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_with_its_own_secret_is_granted_no_other() {
        let shared = |cluster: Option<&str>, byte| SharedSecret {
            cluster: cluster.map(str::to_owned),
            secret: Secret::generate([byte; 32]).to_hex().to_string(),
            replaces: Vec::new(),
        };
        let secrets = [shared(None, 1), shared(Some("b"), 2), shared(Some("c"), 3)];
        let granted = |cluster: &str, cluster_key_id| {
            let settings = JoinSettings { cluster: Some(cluster.to_owned()), ..JoinSettings::default() };
            match grant(secrets.to_vec(), Tenure::new(Redemption { settings, cluster_key_id }, false)) {
                JoinReply::Granted(json) => Some(Grant::parse(&json).unwrap().secret),
                _ => None,
            }
        };
        assert_eq!(granted("a", None), Some(shared(None, 1)));
        assert_eq!(granted("b", key_id(&secrets[1])), Some(shared(None, 2)));
        assert_eq!(granted("b", None), None, "the issuer lacks the cluster's secret");
        assert_eq!(granted("b", key_id(&secrets[2])), None, "another cluster has that key id");
    }
}
