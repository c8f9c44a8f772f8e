//! Routes that check leases, reclaim orphaned ones and reserve addresses.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meshwork_api::check::{Check, OrphanedLease, Reclaim, Reclaimed};
use meshwork_api::model::{API_VERSION, Done, Reservations};

use super::Services;
use super::errors::{ApiError, Body, Reply};
use crate::node::describe_lease;
use crate::tasks::check::CheckError;
use crate::tasks::{check as findings, sandboxes};

pub(super) async fn check(State(services): State<Services>) -> Reply<Check> {
    let findings = findings::check(&services.allocator, &services.node).await.map_err(|error| match error {
        CheckError::Kernel(error) => kernel_error(&error),
        CheckError::Gone(gone) => gone.into(),
    })?;
    Ok(Json(Check { api: API_VERSION, findings }))
}

pub(super) async fn reclaim(State(services): State<Services>, Body(request): Body<Reclaim>) -> Reply<Reclaimed> {
    let Reclaim { dry_run } = request;
    let gone = sandboxes::reclaim(&services.allocator, &services.node, dry_run).await;
    let gone = gone.map_err(|error| kernel_error(&error))?;
    let leases = gone.into_iter().map(|(lease, reason)| OrphanedLease {
        sandbox: lease.name.sandbox.clone(),
        interface: lease.name.interface.clone(),
        who: describe_lease(&lease),
        addresses: lease.pod.addresses.clone(),
        reason: reason.to_string(),
    });
    Ok(Json(Reclaimed { dry_run, leases: leases.collect() }))
}

pub(super) async fn reserve(State(services): State<Services>, Body(request): Body<Reservations>) -> Reply<Done> {
    let queued = services.allocator.reserve(request.addresses);
    queued.map(|()| Json(Done {})).map_err(|error| ApiError::of_lease(&error, error.to_string()))
}

fn kernel_error(error: &meshwork_sys::Error) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "kernel", error.to_string(), "see the daemon's log")
}
