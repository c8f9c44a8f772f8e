//! Routes of the control API.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use meshwork_api::health::ProbeReport;
use meshwork_api::model::{
    API_VERSION, ClusterName, Clusters, Connections, Done, Drain, Drained, Exposure, ForceEncryption, Ipam, LogFilter,
    MeshLinks, Multicast, PathsReport, PeerState, PeersReport, Removal, RemovalReport, Removed, RevokedCluster,
    StatusReport, Target as TargetModel, VersionInfo,
};
use meshwork_identity::admission;
use meshwork_ipam::{Input, RemovalError};
use meshwork_state::Switch;
use tokio::net::UnixListener;
use tokio::sync::watch;

use super::context::Context;
use super::errors::{ApiError, Body, Reply};
use super::{
    Services, connectivity, dns, flows, leases, netcheck, ping, pods, policy, remote, rotation, services, streams,
    takeover, tokens,
};
use crate::config::Target;
use crate::store::Update;
use crate::support::listener::{ListenerState, Pausable, closed};

/// Largest request body: the exports or the requested labels of a node that is at its quota.
const BODY_LIMIT: usize = 4 << 20;

/// The longest timeout that a client may request, as in `meshctl`.
const MAX_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Serves the socket until the daemon stops.
pub(crate) async fn serve_control(
    listener: UnixListener,
    context: Context,
    listener_state: watch::Receiver<ListenerState>,
) -> std::io::Result<()> {
    let listener = Pausable { listener, listener_state: listener_state.clone() };
    meshwork_supervisor::spawn("peer request server", remote::serve(context.clone()));
    axum::serve(listener, router(context)).with_graceful_shutdown(closed(listener_state)).await
}

/// Sidecars get only the routes that [`meshwork_api::sidecar::Sidecar::routes`] lists.
pub(super) fn router(context: Context) -> Router {
    Router::new()
        .route("/v1/status", get(status))
        .route("/v1/health", get(health))
        .route("/v1/peers", get(peers))
        .route("/v1/peers/remove", post(remove_peer))
        .route("/v1/connections", get(connections))
        .route("/v1/clusters", get(clusters))
        .route("/v1/clusters/remove", post(revoke_cluster))
        .route("/v1/clusters/admit", post(admit))
        .route("/v1/clusters/profile", get(super::connections::profile))
        .route("/v1/clusters/offer", post(super::connections::offer))
        .route("/v1/clusters/inspect", post(super::connections::inspect))
        .route("/v1/clusters/connect", post(super::connections::connect))
        .route("/v1/clusters/disconnect", post(super::connections::disconnect))
        .route("/v1/trust", get(super::trust::status))
        .route("/v1/trust/change", post(super::trust::change))
        .route("/v1/trust/documents", post(super::trust::submit))
        .route("/v1/trust/chain", post(super::trust::chain))
        .route("/v1/trust/request", post(super::trust::request))
        .route("/v1/trust/accept", post(super::trust::accept))
        .route("/v1/trust/reset", post(super::trust::reset))
        .route("/v1/tokens", get(tokens::list).post(tokens::create))
        .route("/v1/tokens/revoke", post(tokens::revoke))
        .route("/v1/secret", get(rotation::status))
        .route("/v1/secret/rotate", post(rotation::rotate))
        .route("/v1/secret/export", post(rotation::export))
        .route("/v1/links", get(links))
        .route("/v1/paths", get(paths))
        .route("/v1/ping", post(ping::ping))
        .route("/v1/netcheck", post(netcheck::netcheck))
        .route("/v1/trace", post(super::trace::run))
        .route("/v1/routes", get(super::subnet_routes::list))
        .route("/v1/bgp", get(super::bgp::show))
        .route("/v1/floating", get(super::floating::list))
        .route("/v1/multicast", get(multicast))
        .route("/v1/connectivity", post(connectivity::forward))
        .route("/v1/flows", post(flows::page))
        .route("/v1/flows/map", post(flows::map))
        .route("/v1/ipam", get(ipam))
        .route("/v1/ipam/trust", post(trust))
        .route("/v1/ipam/adopt", post(adopt))
        .route("/v1/ipam/check", get(leases::check))
        .route("/v1/ipam/reservations", post(leases::reserve))
        .route("/v1/ipam/reclaim", post(leases::reclaim))
        .route("/v1/pools", get(super::pools::list).post(super::pools::create))
        .route("/v1/pools/remove", post(super::pools::remove))
        .route("/v1/drain", post(drain))
        .route("/v1/drain/cancel", post(cancel_drain))
        .route("/v1/version", get(version))
        .route("/v1/events", get(streams::events))
        .route("/v1/connect", post(connect))
        .route("/v1/forget", post(forget))
        .route("/v1/seal", post(force_encryption))
        .route("/v1/log", post(log))
        .route(crate::takeover::PATH, post(takeover::takeover))
        .route("/v1/expose", post(expose))
        .route("/v1/hide", post(hide))
        .route("/v1/pods", get(streams::pods).post(pods::lease))
        .route("/v1/pods/mesh", get(streams::mesh_pods))
        .route("/v1/pods/external", post(super::external::replace))
        .route("/v1/pods/confirm", post(pods::confirm))
        .route("/v1/pods/release", post(pods::release))
        .route("/v1/dns", get(dns::list))
        .route("/v1/dns/lookup", get(dns::lookup))
        .route("/v1/dns/add", post(dns::add))
        .route("/v1/dns/remove", post(dns::remove))
        .route("/v1/services", get(services::list))
        .route("/v1/services/offer", post(services::export))
        .route("/v1/services/host", post(services::export_from_host))
        .route("/v1/policy", get(policy::proxy))
        .route("/v1/policy/explain", get(policy::proxy))
        .route("/v1/policy/drops", get(policy::proxy))
        .route("/v1/policy/links", post(policy::links))
        .route("/v1/policy/labels", get(policy::labels))
        .fallback(unknown)
        .method_not_allowed_fallback(wrong_method)
        .layer(axum::middleware::from_fn_with_state(context.clone(), super::trust::require_privilege))
        .layer(axum::extract::DefaultBodyLimit::max(BODY_LIMIT))
        .with_state(context)
}

async fn status(State(context): State<Context>) -> Reply<StatusReport> {
    let mut report = context.services.node.status_report().await?;
    report.warnings.extend(super::sidecars::warnings(&context));
    Ok(Json(report))
}

async fn health(State(services): State<Services>) -> Reply<ProbeReport> {
    Ok(Json(services.node.health().await?))
}

async fn peers(State(services): State<Services>) -> Reply<PeersReport> {
    Ok(Json(services.node.peers_report().await?))
}

async fn remove_peer(State(services): State<Services>, Body(request): Body<Removal>) -> Reply<RemovalReport> {
    let Removal { peer, force, patience_s } = request;
    let timeout = timeout(patience_s)?;
    let peer = services.node.removal_target(peer, force).await??;
    if !services.node.may_remove(peer.id).await? {
        return Err(super::trust::forbidden("removes only the peers of its own range"));
    }
    let peers = services.node.peers().await?.peers;
    let already_removed = peers.iter().any(|known| known.id == peer.id && known.state == PeerState::Removed);
    // Repeated nevertheless, because the first remover may have left blocks behind.
    match services.allocator.remove(peer.id, force, timeout).await {
        Ok(addresses) => Ok(Json(RemovalReport::new(Removed { peer, addresses }, already_removed))),
        // After a forced removal, the peer has not yet been unreachable for long enough to repeat it.
        Err(RemovalError::Alive(_)) if already_removed => {
            Ok(Json(RemovalReport::new(Removed { peer, addresses: 0 }, true)))
        }
        Err(error) => {
            let message = services.node.with_nicknames(error.to_string()).await?;
            Err(ApiError::of_removal(&error, message))
        }
    }
}

/// Validates a client's timeout.
fn timeout(seconds: f64) -> Result<Duration, ApiError> {
    let timeout = Duration::try_from_secs_f64(seconds).ok().filter(|timeout| *timeout <= MAX_TIMEOUT);
    let wrong = || ApiError::bad_request(format!("invalid timeout {seconds} s"), "use 0 to 86400 seconds");
    timeout.ok_or_else(wrong)
}

async fn connections(State(services): State<Services>) -> Reply<Connections> {
    Ok(Json(services.node.connections().await?))
}

async fn clusters(State(services): State<Services>) -> Reply<Clusters> {
    Ok(Json(services.node.clusters().await?))
}

async fn revoke_cluster(State(context): State<Context>, Body(request): Body<ClusterName>) -> Reply<RevokedCluster> {
    super::connections::ensure_unconnected(&context, &request.name).await?;
    Ok(Json(context.services.node.revoke_cluster(request.name).await??))
}

async fn admit(State(services): State<Services>, Body(request): Body<ClusterName>) -> Reply<Done> {
    services.node.admit_cluster(request.name).await??;
    Ok(Json(Done {}))
}

async fn links(State(services): State<Services>) -> Reply<MeshLinks> {
    Ok(Json(services.node.mesh_links().await?))
}

async fn paths(State(services): State<Services>) -> Reply<PathsReport> {
    let mut report = services.node.paths().await?;
    report.bgp = services.node.bgp().await?.summary();
    Ok(Json(report))
}

async fn multicast(State(services): State<Services>) -> Reply<Multicast> {
    Ok(Json(services.node.multicast().await?))
}

async fn ipam(State(services): State<Services>) -> Reply<Ipam> {
    Ok(Json(services.node.ipam().await?))
}

async fn trust(State(services): State<Services>) -> Reply<Done> {
    ensure_queued(services.allocator.input(Input::Trust))?;
    services.node.disk_trusted().await?;
    Ok(Json(Done {}))
}

async fn adopt(State(services): State<Services>) -> Reply<Done> {
    let cause = "cannot adopt addresses: this node reports none without an owner, or has no room for more blocks";
    let remedy = "nothing is needed if `meshctl ipam` accounts for the whole range; otherwise remove the dead peers in \
                  `meshctl peer list`, and wait for the warning about addresses without an owner";
    let refusal = || ApiError::new(StatusCode::CONFLICT, "nothing_to_adopt", cause, remedy);
    let outcome = services.allocator.adopt_unowned().await;
    outcome.map_err(|error| ApiError::of_lease(&error, error.to_string()))?.then_some(Json(Done {})).ok_or_else(refusal)
}

fn ensure_queued(is_queued: bool) -> Result<(), ApiError> {
    let busy = || ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "busy", "the allocator is busy", "try again");
    is_queued.then_some(()).ok_or_else(busy)
}

async fn cancel_drain(State(services): State<Services>) -> Reply<Done> {
    // In this order, so that a waiting drain request sees why it failed.
    services.node.cancel_drain().await?;
    ensure_queued(services.allocator.cancel_drain())?;
    Ok(Json(Done {}))
}

async fn drain(State(services): State<Services>, Body(request): Body<Drain>) -> Reply<Drained> {
    let timeout = timeout(request.patience_s)?;
    services.node.drain().await?;
    let left = services.allocator.leave(timeout).await.err();
    if !services.node.is_draining().await? {
        let (message, remedy) = ("the drain was cancelled", "repeat it if this node is still to leave");
        return Err(ApiError::new(StatusCode::CONFLICT, "cancelled", message, remedy));
    }
    let pods = services.node.leases().await?;
    let (drained, addresses) = (left.is_none(), left.as_ref().map_or(0, |left| left.addresses));
    let reason = services.node.with_nicknames(left.map(|left| left.reason).unwrap_or_default()).await?;
    Ok(Json(Drained { drained, addresses, reason, pods }))
}

async fn version() -> Json<VersionInfo> {
    Json(VersionInfo {
        api: API_VERSION,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        protocol: u32::from(admission::PROTOCOL),
    })
}

async fn connect(State(services): State<Services>, Body(given): Body<TargetModel>) -> Reply<TargetModel> {
    let target = target(&given)?;
    let address = target.to_string();
    services.node.connect(target).await?;
    if given.passing {
        return Ok(Json(TargetModel { address, passing: true }));
    }
    services
        .save(
            Update::Target { target: address.clone(), keep: true },
            "the target is dialled, but will be lost on restart",
        )
        .await?;
    Ok(Json(TargetModel { address, passing: false }))
}

async fn forget(State(services): State<Services>, Body(given): Body<TargetModel>) -> Reply<Done> {
    let target = target(&given)?;
    let name = target.to_string();
    let known = services.node.forget(target).await?;
    services
        .save(Update::Target { target: name.clone(), keep: false }, "the target may reappear after a restart")
        .await?;
    if known {
        Ok(Json(Done {}))
    } else {
        Err(ApiError::not_found(
            "unknown_target",
            format!("unknown target {name}"),
            "`meshctl peer connections` lists the targets",
        ))
    }
}

async fn force_encryption(State(services): State<Services>, Body(request): Body<ForceEncryption>) -> Reply<Done> {
    services.node.force_encryption(request.peer, request.sealed).await??;
    Ok(Json(Done {}))
}

async fn expose(State(services): State<Services>) -> Reply<Exposure> {
    set_exposed(&services, true).await
}

async fn hide(State(services): State<Services>) -> Reply<Exposure> {
    set_exposed(&services, false).await
}

/// Responds after the kernel is updated, so that the client can connect at once.
async fn set_exposed(services: &Services, exposed: bool) -> Reply<Exposure> {
    // Saved first, because a restart would silently undo an unsaved change.
    services.save(Update::Switch(Switch::Exposed, exposed), "nothing was changed; try again").await?;
    let addresses = services.node.set_exposed(exposed).await??;
    Ok(Json(Exposure { exposed, addresses }))
}

async fn log(State(services): State<Services>, Body(request): Body<LogFilter>) -> Reply<Done> {
    let LogFilter { filter } = request;
    services
        .log
        .set(&filter)
        .map_err(|message| ApiError::bad_request(message, "use error, warn, info, debug, trace or module=level,…"))?;
    tracing::info!(filter, "log filter changed");
    Ok(Json(Done {}))
}

fn target(target: &TargetModel) -> Result<Target, ApiError> {
    Target::parse(&target.address)
        .map_err(|message| ApiError::bad_request(message, "use HOST, HOST:PORT or [IPV6]:PORT"))
}

async fn unknown() -> ApiError {
    ApiError::not_found("unknown_noun", "no such API route", "see docs/reference/api.md")
}

async fn wrong_method() -> ApiError {
    ApiError::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "wrong_method",
        "this route does not support the method",
        "use GET to read and POST to change",
    )
}
