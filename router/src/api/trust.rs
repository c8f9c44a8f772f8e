//! Routes for locked meshes.

use axum::Json;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use meshwork_api::model::Done;
use meshwork_api::trust::{
    ChangePlan, ChangeRequest, Documents, Role, RootChoice, SignedDocument, Subject, TrustChange, TrustReport,
};
use meshwork_credentials::trust::{Registry, Source, TrustError};

use super::context::Context;
use super::errors::{ApiError, Body, Reply};
use crate::connections::profile::host_networks;
use crate::membership::Privilege;
use crate::node::{NodeGone, NodeHandle};

pub(super) async fn status(State(context): State<Context>) -> Reply<TrustReport> {
    Ok(Json(context.services.node.trust_report().await?))
}

pub(super) async fn change(State(context): State<Context>, Body(request): Body<ChangeRequest>) -> Reply<ChangePlan> {
    let (node, is_plan, mut networks) = (&context.services.node, request.signer.is_some(), Vec::new());
    if matches!(request.change, TrustChange::Enable { .. } | TrustChange::EdgeRange { .. }) {
        let failed = |error| {
            ApiError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "kernel",
                format!("cannot read the host's routes: {error}"),
                "try again",
            )
        };
        let of_host = tokio::task::spawn_blocking(host_networks).await.map_err(|_| NodeGone)?.map_err(failed)?;
        networks = node.used_networks(of_host).await?;
    }
    let plan = node.change_registry(|signer, mesh| signer.change(mesh, request, networks)).await??;
    if !is_plan {
        save(&context).await?;
    }
    Ok(Json(plan))
}

pub(super) async fn submit(State(context): State<Context>, Body(request): Body<Documents>) -> Reply<Done> {
    apply(&context, |registry| request.documents.into_iter().try_for_each(|it| registry.insert(it, Source::Operator)))
        .await
}

pub(super) async fn chain(State(context): State<Context>, Body(request): Body<Subject>) -> Reply<Documents> {
    let subject = context.services.node.find_subject(request.peer).await??;
    Ok(Json(context.services.node.registry(move |registry| registry.chain(subject)).await?.into()))
}

pub(super) async fn request(State(context): State<Context>, Body(request): Body<Subject>) -> Reply<SignedDocument> {
    let issuer = context.services.node.find_subject(request.peer).await??;
    Ok(Json(context.services.node.request_certificate(issuer).await?))
}

pub(super) async fn accept(State(context): State<Context>, Body(request): Body<RootChoice>) -> Reply<Done> {
    apply(&context, move |registry| request.root.parse().map(|root| registry.accept(root))).await
}

pub(super) async fn reset(State(context): State<Context>) -> Reply<Done> {
    apply(&context, |registry| {
        registry.reset();
        Ok(())
    })
    .await
}

/// Refuses the changes that other nodes would ignore, and that would only cut this node off. It does not protect them.
pub(super) async fn require_privilege(
    State(context): State<Context>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let required = match request.uri().path().trim_start_matches("/v1/") {
        _ if request.method() != Method::POST => None,
        "secret/rotate"
        | "clusters/remove"
        | "clusters/admit"
        | "clusters/offer"
        | "clusters/connect"
        | "clusters/disconnect" => Some((Privilege::Administrator, "is not an administrator")),
        "pools" | "pools/remove" => Some((Privilege::Role(Role::Pools), "lacks the role `pools`")),
        _ => None,
    };
    match required {
        Some((privilege, cause)) if !context.services.node.has_privilege(privilege).await? => Err(forbidden(cause)),
        _ => Ok(next.run(request).await),
    }
}

pub(super) async fn require_namespace(node: &NodeHandle, name: &str) -> Result<(), ApiError> {
    let name = if name.is_empty() { "default" } else { name };
    node.may_use_namespace(name.to_owned())
        .await?
        .then_some(())
        .ok_or_else(|| forbidden(&format!("is not certified for the namespace {name}")))
}

pub(super) fn forbidden(cause: &str) -> ApiError {
    let remedy = "`meshctl trust status` shows the administrators and what each node may do";
    ApiError::new(StatusCode::FORBIDDEN, "not_certified", format!("the mesh is locked, and this node {cause}"), remedy)
}

async fn apply(
    context: &Context,
    change: impl FnOnce(&mut Registry) -> Result<(), TrustError> + Send + 'static,
) -> Reply<Done> {
    context.services.node.change_registry(|_, mesh| change(mesh.registry_mut())).await??;
    save(context).await.map(|()| Json(Done {}))
}

async fn save(context: &Context) -> Result<(), ApiError> {
    let hint = "the change is in effect, but only other nodes have stored it; free some space";
    let saved = context.credentials()?.registry().save().await?;
    saved.map_err(|error| ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "storage", error.to_string(), hint))
}

impl From<TrustError> for ApiError {
    fn from(error: TrustError) -> Self {
        let (status, code) = match error {
            TrustError::Malformed | TrustError::Invalid(..) => (StatusCode::BAD_REQUEST, "bad_request"),
            TrustError::Unknown(_) => (StatusCode::NOT_FOUND, "unknown_peer"),
            TrustError::NotAdministrator(_)
            | TrustError::NotIssuer(_)
            | TrustError::Exceeds(_)
            | TrustError::NotSubject(_) => (StatusCode::FORBIDDEN, "not_certified"),
            _ => (StatusCode::CONFLICT, "trust_conflict"),
        };
        Self::new(status, code, error.to_string(), "")
    }
}
