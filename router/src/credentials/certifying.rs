//! The join tokens of a locked mesh, which give their hosts certificates: the issuer's and the relaying member's sides.

use std::time::Duration;

use meshwork_api::credentials::{SharedSecret, TokenReport};
use meshwork_api::trust::{SignedDocument, TokenLimits, TrustMode};
use meshwork_credentials::grant::{JoinSettings, Tenure};
use meshwork_credentials::ledger::LedgerError;
use meshwork_credentials::message::JoinReply;
use meshwork_credentials::token::TokenId;
use meshwork_credentials::trust::{JoinRequest, Registry};
use meshwork_wire::{PeerId, frame};
use tokio::time::Instant;

use super::Credentials;
use super::tokens::{ISSUER_TIMEOUT, Redemption, Step, TokenFailure, Tokens, grant};
use crate::node::NodeGone;
use crate::rpc::{Method, repeat};

/// How long `token list` waits for an issuer before it shows a token without its limits.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Passes a joiner's request to its token's issuer.
pub(crate) struct CertifyJoiner;

impl Method for CertifyJoiner {
    const NAME: &'static str = "token.certify";
    type Request = (JoinRequest, Step);
    /// What the member needs for the grant, and the answer to the joiner.
    type Response = Result<(Tenure<Redemption>, SignedDocument), String>;
}

/// Asks an issuer for a token's limits, which are too large for gossip.
pub(crate) struct ReadLimits;

impl Method for ReadLimits {
    const NAME: &'static str = "token.limits";
    type Request = TokenId;
    type Response = Option<TokenLimits>;
}

impl Tokens {
    /// Fixes the cluster and ranges of a new token, and checks that this node may issue it.
    pub(super) async fn complete(
        &self,
        mut limits: TokenLimits,
        settings: JoinSettings,
    ) -> Result<TokenLimits, TokenFailure> {
        limits.claims.cluster = settings.cluster.or(settings.host_cluster).unwrap_or_else(|| "default".to_owned());
        limits.claims.ranges = settings.ranges;
        self.node.check_token(limits.clone()).await??;
        Ok(limits)
    }

    /// The key and the limits of one of this node's tokens.
    pub(crate) async fn limits(&self, id: TokenId) -> Result<Option<([u8; 32], TokenLimits)>, TokenFailure> {
        self.change(|ledger| Ok(ledger.limits(id).map(|(key, limits)| (*key, limits.clone())))).await
    }

    pub(super) async fn with_limits(
        &self,
        tokens: impl Iterator<Item = (TokenId, TokenReport)>,
    ) -> Result<Vec<TokenReport>, NodeGone> {
        let (is_locked, mut reports, mut failed) =
            (self.node.registry(Registry::mode).await? != TrustMode::Open, Vec::new(), Vec::new());
        for (id, mut report) in tokens {
            if is_locked && !failed.contains(&report.info.issuer) {
                match self.node.call::<ReadLimits>(report.info.issuer, id, LIST_TIMEOUT).await {
                    Ok(limits) => report.limits = limits,
                    Err(_) => failed.push(report.info.issuer),
                }
            }
            reports.push(report);
        }
        Ok(reports)
    }

    pub(super) async fn relay_request(
        &self,
        secrets: Vec<SharedSecret>,
        issuer: PeerId,
        request: JoinRequest,
    ) -> JoinReply {
        let deadline = Instant::now() + ISSUER_TIMEOUT;
        let mut granted = Vec::new();
        for step in [Step::Check, Step::Count] {
            let call = |remaining| self.node.call::<CertifyJoiner>(issuer, (request.clone(), step), remaining);
            match repeat::until_answered(deadline, call).await {
                Ok(Ok((redemption, welcome))) => match grant(secrets.clone(), redemption) {
                    JoinReply::Granted(json) => granted = frame::encode(&(json, welcome)),
                    refusal => return refusal,
                },
                Ok(Err(reason)) => return JoinReply::Refused(reason),
                Err(error) => return JoinReply::Failed(format!("the token's issuer must certify each host: {error}")),
            }
        }
        JoinReply::Granted(granted)
    }
}

impl Credentials {
    /// The issuer's side of [`CertifyJoiner`]. A use is counted by identity, so that a retry is free.
    pub(crate) async fn certify(
        &self,
        request: JoinRequest,
        step: Step,
    ) -> Result<(Tenure<Redemption>, SignedDocument), TokenFailure> {
        let (key, limits) = self.tokens.limits(request.token).await?.ok_or(LedgerError::Unknown)?;
        let subject = request.verify(self.tokens.me, &key)?;
        let redemption = self.tokens.redeem(&self.secrets().await, (request.token, subject.0, step)).await?;
        let redemption = redemption.map_err(TokenFailure::Invalid)?;
        let ((Redemption { settings, .. }, is_ephemeral), joiner) =
            (redemption.clone().into_parts(), (subject, request, limits));
        let admitted = self.tokens.node.change_registry(move |signer, mesh| {
            signer.admit(mesh, &joiner, (settings, is_ephemeral), step == Step::Check)
        });
        let welcome = admitted.await??;
        if step == Step::Count {
            self.registry.save().await??;
            tracing::info!(%subject, "certified a host");
        }
        Ok((redemption, welcome))
    }
}
