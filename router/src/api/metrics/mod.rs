//! Serves Prometheus metrics and the liveness and readiness endpoints.

mod dns;
mod flow_cache;
mod native;
mod service_proxy;
mod tcp;
mod vpc;

use std::net::SocketAddr;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use meshwork_api::fault::code;
use meshwork_api::model::{Path, Paths, Status};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::slots::Slots;
use super::subnet_routes;
use crate::node::NodeHandle;
use crate::observe::work::Work;
use crate::support::listener::{ListenerState, Pausable, closed};

/// Maximum concurrent connections: a few scrapers and probes, plus manual requests.
const CONNECTIONS: usize = 64;

/// Serves `/metrics`, `/healthz` and `/readyz` until the listener is closed.
pub async fn serve(
    listener: TcpListener,
    node: NodeHandle,
    listener_state: watch::Receiver<ListenerState>,
) -> std::io::Result<()> {
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .with_state(node);
    let listener = Slots::new(Pausable { listener, listener_state: listener_state.clone() }, CONNECTIONS);
    axum::serve(listener, router).with_graceful_shutdown(closed(listener_state)).await
}

/// Binds the metrics address.
///
/// # Errors
/// The address is in use or unavailable.
pub async fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    TcpListener::bind(address).await
}

/// Liveness: the node's event loop responds.
async fn healthz(State(node): State<NodeHandle>) -> Response {
    match node.ping().await {
        Ok(()) => (StatusCode::OK, "alive\n").into_response(),
        Err(gone) => (StatusCode::SERVICE_UNAVAILABLE, format!("{gone}\n")).into_response(),
    }
}

/// Readiness: kernel objects are installed, addresses can be allocated and Kubernetes watches have worked. Otherwise the
/// body lists the reasons.
async fn readyz(State(node): State<NodeHandle>) -> Response {
    match node.readiness().await {
        Ok((Status { ready: true, .. }, blocks_rollout)) if !blocks_rollout => {
            (StatusCode::OK, "ready\n").into_response()
        }
        Ok((status, _)) => {
            let reasons: String = status.reasons.into_iter().map(|reason| reason + "\n").collect();
            (StatusCode::SERVICE_UNAVAILABLE, format!("not ready\n{reasons}")).into_response()
        }
        Err(gone) => (StatusCode::SERVICE_UNAVAILABLE, format!("{gone}\n")).into_response(),
    }
}

async fn metrics(State(node): State<NodeHandle>) -> Response {
    let Ok((report, paths, names, work)) = node.metrics().await else {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };
    let mut text = String::new();
    let mut registry = registry(&report.status, &paths.paths);
    let count = |code| report.faults.iter().filter(|fault| fault.is(code)).count() as u64;
    let faults = gauges("code", code::ALL.iter().map(|code| (code.name.to_owned(), count(*code))));
    registry.register("faults", "Reasons why this node is unhealthy by code", faults);
    tcp::register(&mut registry, &report.tcp_fallback.unwrap_or_default(), &paths);
    flow_cache::register(&mut registry, &report.flow_cache.unwrap_or_default());
    native::register(&mut registry, &paths);
    vpc::register(&mut registry, &report.vpc_routes.unwrap_or_default());
    register_work(&mut registry, work);
    if let Some(names) = names {
        dns::register(&mut registry, names);
    }
    subnet_routes::register(&mut registry, node.subnet_metrics().await.ok().flatten());
    service_proxy::register(&mut registry, report.service_proxy);
    super::bgp::register(&mut registry, &node.bgp().await.unwrap_or_default());
    match encode(&mut text, &registry) {
        Ok(()) => {
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            ([(header::CONTENT_TYPE, kind)], text).into_response()
        }
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// Converts a snapshot of the node's counters to metrics.
fn registry(status: &Status, paths: &Paths) -> Registry {
    let mut registry = Registry::with_prefix("meshwork");

    let build = gauges("version", [(status.version.clone(), 1)]);
    registry.register("build_info", "Always 1, labelled with the meshd version", build);

    let peers = gauges("state", status.peers.iter().map(|(state, count)| (variant_name(state), *count as u64)));
    registry.register("peers", "Mesh members by state, including this node", peers);

    let connections =
        gauges("state", status.connections.iter().map(|(state, count)| (variant_name(state), *count as u64)));
    registry.register("connections", "Control links and unconnected dial targets by state", connections);

    let drops = Family::<[(&str, String); 1], Counter>::default();
    for (reason, count) in &status.drops {
        drops.get_or_create(&[("reason", reason.clone())]).inc_by(*count);
    }
    registry.register("drops", "Dropped packets, frames and connections by reason", drops);

    let bytes = Family::<[(&str, &str); 2], Counter>::default();
    let total = |bytes: fn(&Path) -> u64| paths.paths.iter().map(bytes).sum::<u64>();
    for (kind, direction, count) in [
        ("direct", "sent", total(|path| path.sent_bytes)),
        ("direct", "received", total(|path| path.received_bytes)),
        ("vxlan", "sent", paths.clear.sent_bytes),
        ("vxlan", "received", paths.clear.received_bytes),
    ] {
        bytes.get_or_create(&[("kind", kind), ("direction", direction)]).inc_by(count);
    }
    registry.register("path_bytes", "Bytes of pod traffic by path kind and direction", bytes);

    let relayed = ConstCounter::new(paths.relayed.bytes);
    registry.register("relayed_bytes", "Bytes of encrypted traffic relayed for other nodes", relayed);

    let blocked = ConstCounter::new(status.clear_blocked_packets);
    registry.register("clear_blocked_packets", "Overlay packets dropped to prevent unencrypted transit", blocked);

    let addresses = [("owned".to_owned(), status.ipam.owned), ("allocated".to_owned(), status.ipam.allocated)];
    registry.register("ipam_addresses", "IPv4 addresses of this node by state", gauges("state", addresses));
    registry
}

fn register_work(registry: &mut Registry, work: Work) {
    for (name, help, count) in [
        ("gossip_frames", "Gossip frames received", work.gossip_frames),
        ("gossip_signature_checks", "Signatures checked on gossip updates and messages", work.signature_checks),
        ("reconciliations", "Passes that updated the allocator or the datapath", work.reconciliations),
        ("tunnel_peer_updates", "Tunnel peers added, changed or removed", work.peer_updates),
    ] {
        registry.register(name, help, ConstCounter::new(count));
    }
    let lag = ConstGauge::new(work.lag.as_secs_f64());
    registry.register("event_loop_lag_seconds", "Smoothed lateness of timers, which rises under overload", lag);
}

/// One gauge for each value of `label`.
pub(super) fn gauges(
    label: &str,
    counts: impl IntoIterator<Item = (String, u64)>,
) -> Family<[(&str, String); 1], Gauge> {
    let family = Family::<_, Gauge>::default();
    for (value, count) in counts {
        family.get_or_create(&[(label, value)]).set(i64::try_from(count).unwrap_or(i64::MAX));
    }
    family
}

/// The JSON spelling of a state.
pub(super) fn variant_name<T: serde::Serialize>(state: &T) -> String {
    match serde_json::to_value(state) {
        Ok(serde_json::Value::String(name)) => name,
        _ => "unknown".to_owned(),
    }
}
