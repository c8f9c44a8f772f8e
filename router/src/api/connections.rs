//! Routes and peer requests for connections to other meshes.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meshwork_api::connection::{ConnectRequest, DisconnectRequest, Offer, Profile};
use meshwork_api::credentials::TokenRequest;
use meshwork_api::model::Done;
use meshwork_identity::Secret;

use super::Context;
use super::errors::{ApiError, Body, Reply};
use crate::credentials::{ConnectionError, FetchConnection};
use crate::node::{NodeGone, NodeHandle};
use crate::rpc::{Call, Outcome, Refusal};

pub(super) async fn profile(State(context): State<Context>) -> Reply<Profile> {
    Ok(Json(context.credentials()?.rotator().profile().await?))
}

pub(super) async fn offer(State(context): State<Context>, Body(request): Body<TokenRequest>) -> Reply<Offer> {
    let mut offer = Offer::default();
    offer.token = context.credentials()?.offer(request).await?;
    Ok(Json(offer))
}

pub(super) async fn inspect(State(context): State<Context>, Body(offer): Body<Offer>) -> Reply<Profile> {
    Ok(Json(context.credentials()?.inspect(&offer.token).await?))
}

pub(super) async fn connect(State(context): State<Context>, Body(request): Body<ConnectRequest>) -> Reply<Done> {
    uninterrupted(async move {
        let credentials = context.credentials()?;
        match (request.token, request.secret.as_deref().map(Secret::parse_hex)) {
            (Some(token), None) => Ok(credentials.accept(&token, request.terms).await?),
            (None, Some(Ok(secret))) => {
                Ok(credentials.rotator().connect(request.terms, &secret, async { Ok(()) }).await?)
            }
            _ => Err(ApiError::bad_request(
                "missing or invalid credentials",
                "set either `token` or a `secret` of 64 hex digits",
            )),
        }
    })
    .await
}

pub(super) async fn disconnect(State(context): State<Context>, Body(request): Body<DisconnectRequest>) -> Reply<Done> {
    uninterrupted(async move { Ok(context.credentials()?.rotator().disconnect(&request.name, request.release).await?) })
        .await
}

/// A client that closes its socket must not stop a change between saving and applying it.
async fn uninterrupted(change: impl Future<Output = Result<(), ApiError>> + Send + 'static) -> Reply<Done> {
    tokio::spawn(change).await.map_err(|_| NodeGone)?.map(|()| Json(Done {}))
}

/// Gives a node that has just joined the time to fetch its mesh's connections, or at least to block their ranges.
pub(super) async fn before_first_packet(node: &NodeHandle) -> Result<(), NodeGone> {
    let deadline = Instant::now() + Duration::from_secs(3);
    while !node.has_fetched_connections().await? && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Refuses a command that is meant for the clusters of this mesh.
pub(super) async fn ensure_unconnected(context: &Context, cluster: &str) -> Result<(), ApiError> {
    let connections = context.services.node.profile(Vec::new()).await?.connections;
    connections.iter().find(|it| it.terms.remote.includes(cluster)).map_or(Ok(()), |it| {
        let name = &it.terms.remote.name;
        let remedy = format!("to end the connection, run `meshctl cluster disconnect {name}`");
        Err(ApiError::new(
            StatusCode::CONFLICT,
            "connected_cluster",
            format!("cluster {cluster} belongs to a connected mesh"),
            remedy,
        ))
    })
}

pub(super) async fn serve_fetch(context: Context, call: Call) -> Outcome {
    let rotator = context.credentials().map_err(|_| Refusal::UnknownMethod)?.rotator();
    let missing = || "the connection has ended, or this node has not proved the newest mesh secret yet".to_owned();
    call.serve::<FetchConnection, _>(
        |caller, id| async move { rotator.share(caller.peer, id).await.ok_or_else(missing) },
    )
    .await
}

impl From<ConnectionError> for ApiError {
    fn from(error: ConnectionError) -> Self {
        let (status, code) = match error {
            ConnectionError::Gone(gone) => return gone.into(),
            ConnectionError::Token(error) => return error.into(),
            ConnectionError::Plan(_) | ConnectionError::Exists(_) | ConnectionError::Reused => {
                (StatusCode::CONFLICT, "connection_conflict")
            }
            ConnectionError::Unknown(_) => (StatusCode::NOT_FOUND, "unknown_cluster"),
            ConnectionError::InvalidToken => (StatusCode::BAD_REQUEST, "bad_request"),
            ConnectionError::Remote(_) | ConnectionError::Uncounted => (StatusCode::BAD_GATEWAY, "peer_failed"),
            ConnectionError::Host(_) => (StatusCode::INTERNAL_SERVER_ERROR, "kernel"),
            ConnectionError::Storage(_) => (StatusCode::INSUFFICIENT_STORAGE, "storage"),
        };
        Self::new(status, code, error.to_string(), "")
    }
}
