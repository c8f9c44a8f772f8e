//! `POST /v1/trace`

use axum::Json;
use axum::extract::State;
use meshwork_api::trace::{TraceReport, TraceRequest};

use super::Services;
use super::errors::{ApiError, Body, Reply};
use crate::trace::{self, TraceError};

pub(super) async fn run(State(services): State<Services>, Body(request): Body<TraceRequest>) -> Reply<TraceReport> {
    trace::run(&services.node, services.dns.as_deref(), &request).await.map(Json).map_err(|error| match error {
        TraceError::Gone(gone) => gone.into(),
        _ => ApiError::bad_request(error.to_string(), "see `meshctl trace --help`"),
    })
}
