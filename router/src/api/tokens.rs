//! Routes and peer requests for join tokens.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meshwork_api::credentials::{NewToken, TokenList, TokenOptions, TokenRevocation};
use meshwork_api::model::Done;

use super::context::Context;
use super::errors::{ApiError, Body, Reply};
use crate::credentials::{CertifyJoiner, ReadLimits, RedeemToken, RevokeToken, TokenFailure};
use crate::rpc::{Call, Outcome, Refusal};

pub(super) async fn create(State(context): State<Context>, Body(mut request): Body<TokenOptions>) -> Reply<NewToken> {
    if context.services.node.registry(|registry| registry.root().is_some()).await? {
        request.limits.get_or_insert_default();
    }
    if let Some(cluster) = &request.request.cluster {
        super::connections::ensure_unconnected(&context, cluster).await?;
    }
    let credentials = context.credentials()?;
    Ok(Json(credentials.tokens().create(&credentials.secrets().await, request).await?))
}

pub(super) async fn list(State(context): State<Context>) -> Reply<TokenList> {
    let credentials = context.credentials()?;
    Ok(Json(credentials.tokens().list(&credentials.secrets().await).await?.into()))
}

pub(super) async fn revoke(State(context): State<Context>, Body(request): Body<TokenRevocation>) -> Reply<Done> {
    context.credentials()?.tokens().revoke(&request.id).await?;
    Ok(Json(Done {}))
}

pub(super) async fn serve_redeem(context: Context, call: Call) -> Outcome {
    let credentials = context.credentials().map_err(|_| Refusal::UnknownMethod)?;
    call.serve::<RedeemToken, _>(|_, request| async move {
        let secrets = credentials.secrets().await;
        credentials.tokens().confirm_use(&secrets, request).await.map_err(|error| error.to_string())
    })
    .await
}

pub(super) async fn serve_certify(context: Context, call: Call) -> Outcome {
    let credentials = context.credentials().map_err(|_| Refusal::UnknownMethod)?;
    call.serve::<CertifyJoiner, _>(|_, (request, step)| async move {
        Ok(credentials.certify(request, step).await.map_err(|error| error.to_string()))
    })
    .await
}

pub(super) async fn serve_limits(context: Context, call: Call) -> Outcome {
    let tokens = context.credentials().map_err(|_| Refusal::UnknownMethod)?.tokens();
    call.serve::<ReadLimits, _>(|_, id| async move {
        Ok(tokens.limits(id).await.map_err(|error| error.to_string())?.map(|(_, limits)| limits))
    })
    .await
}

pub(super) async fn serve_revoke(context: Context, call: Call) -> Outcome {
    let tokens = context.credentials().map_err(|_| Refusal::UnknownMethod)?.tokens();
    call.serve::<RevokeToken, _>(|_, id| async move { tokens.revoke_own(id).await.map_err(|error| error.to_string()) })
        .await
}

impl From<TokenFailure> for ApiError {
    fn from(error: TokenFailure) -> Self {
        let (status, code) = match error {
            TokenFailure::Gone(gone) => return gone.into(),
            TokenFailure::Trust(error) => return error.into(),
            TokenFailure::Invalid(_) => (StatusCode::BAD_REQUEST, "bad_request"),
            TokenFailure::Unknown(_) => (StatusCode::NOT_FOUND, "unknown_token"),
            TokenFailure::Ledger(_) => (StatusCode::CONFLICT, "too_many_tokens"),
            TokenFailure::Issuer(_) => (StatusCode::BAD_GATEWAY, "peer_unreachable"),
            TokenFailure::Storage(_) => (StatusCode::INSUFFICIENT_STORAGE, "storage"),
        };
        Self::new(status, code, error.to_string(), "")
    }
}
