//! Routes for secret rotation and peer revocation.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meshwork_api::model::Done;
use meshwork_api::rotation::{ExportedSecrets, Rotation, RotationOptions, RotationReport};

use super::context::Context;
use super::errors::{ApiError, Body, Reply};
use crate::credentials::RotationError;

pub(super) async fn status(State(context): State<Context>) -> Reply<Rotation> {
    Ok(Json(context.credentials()?.rotator().status().await?))
}

pub(super) async fn rotate(
    State(context): State<Context>,
    Body(options): Body<RotationOptions>,
) -> Reply<RotationReport> {
    let rotator = context.credentials()?.rotator();
    // In its own task, so that a client that disconnects cannot interrupt it between saving and applying.
    let started = tokio::spawn(async move { rotator.rotate(options).await }).await;
    Ok(Json(started.map_err(|_| crate::node::NodeGone)??))
}

/// A POST, so that no tool that collects the GET routes can pick up a secret.
pub(super) async fn export(State(context): State<Context>, Body(Done {}): Body<Done>) -> Reply<ExportedSecrets> {
    Ok(Json(ExportedSecrets { secrets: context.credentials()?.secrets().await }))
}

impl From<RotationError> for ApiError {
    fn from(error: RotationError) -> Self {
        let (status, code) = match error {
            RotationError::Gone(gone) => return gone.into(),
            RotationError::Name(error) => return error.into(),
            RotationError::Oneself => (StatusCode::CONFLICT, "oneself"),
            RotationError::TooMany => (StatusCode::BAD_REQUEST, "bad_request"),
            RotationError::TooOld(_) => (StatusCode::CONFLICT, "peer_too_old"),
            RotationError::Storage(_) => (StatusCode::INSUFFICIENT_STORAGE, "storage"),
        };
        Self::new(status, code, error.to_string(), "")
    }
}
