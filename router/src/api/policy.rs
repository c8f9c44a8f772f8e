//! Policy routes. The controller reports which pods have rules, and queries are proxied to its socket.

use std::sync::atomic::Ordering::Relaxed;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json};
use meshwork_api::policy::{InstalledRules, PodsWait, SharedLabels};
use meshwork_api::sidecar::Sidecar;
use meshwork_state::Switch;

use super::Services;
use super::context::Context;
use super::errors::{ApiError, Body, Reply};
use crate::policy::NoRules;
use crate::policy::client::forward;
use crate::store::Update;

impl From<NoRules> for ApiError {
    fn from(error: NoRules) -> Self {
        let hint = "check that mesh-npc is running on this node and read its log; to run without policies, start meshd with --policy-wait none";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "no_rules", error.to_string(), hint)
    }
}

/// `POST /v1/policy/links`
pub(super) async fn links(
    State(context): State<Context>,
    sidecar: Option<Extension<Sidecar>>,
    Body(request): Body<InstalledRules>,
) -> Reply<PodsWait> {
    let (services, InstalledRules { links, leaves, labels }) = (context.services, request);
    context.has_unconfined_controller.store(sidecar.is_none() && !leaves, Relaxed);
    if services.policy.is_registered() == leaves {
        services.save(Update::Switch(Switch::PolicyController, !leaves), "nothing was changed; try again").await?;
    }
    services.policy.register(!leaves, links);
    services.kernel.protect_policy(services.policy.needs_interlock());
    services.node.exchange_labels(labels).await?;
    Ok(Json(PodsWait { wait: services.policy.wait() }))
}

/// `GET /v1/policy/labels`
pub(super) async fn labels(State(services): State<Services>) -> Reply<SharedLabels> {
    Ok(Json(services.node.shared_labels().await?))
}

/// Proxies a request to the policy controller.
pub(super) async fn proxy(State(services): State<Services>, request: Request) -> Result<Response, ApiError> {
    forward(&services.policy_controller, request).await.map_err(|error| {
        let hint = "start mesh-npc on this node, or use `meshctl policy explain --policies DIRECTORY` offline";
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "no_policy_controller", error.to_string(), hint)
    })
}
