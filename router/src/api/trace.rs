//! `POST /v1/trace`

use axum::Json;
use axum::extract::State;
use meshwork_api::trace::{TraceReport, TraceRequest};

use super::Context;
use super::errors::{ApiError, Body, Reply};
use crate::diagnostics::trace::{self, TraceError};

pub(super) async fn run(State(context): State<Context>, Body(request): Body<TraceRequest>) -> Reply<TraceReport> {
    let Context { services, service_proxy, .. } = context;
    trace::run(&services.node, services.dns.as_deref(), service_proxy.as_ref(), &request).await.map(Json).map_err(
        |error| match error {
            TraceError::Gone(gone) => gone.into(),
            _ => ApiError::bad_request(error.to_string(), "see `meshctl trace --help`"),
        },
    )
}
