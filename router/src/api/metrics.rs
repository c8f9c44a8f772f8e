//! Serves Prometheus metrics and the liveness and readiness endpoints.

use std::fmt::Write;
use std::net::SocketAddr;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use meshwork_api::model::{Path, Paths, Status};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::dns_metrics;
use super::slots::Slots;
use crate::listener::{ListenerState, Pausable, closed};
use crate::node::NodeHandle;
use crate::observe::work::Work;

/// Maximum concurrent connections: a few scrapers and probes, plus manual requests.
const CONNECTIONS: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabel {
    state: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PathLabel {
    kind: &'static str,
    direction: &'static str,
}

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
            let mut body = String::from("not ready\n");
            for reason in status.reasons {
                writeln!(body, "{reason}").expect("writing to a string cannot fail");
            }
            (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
        }
        Err(gone) => (StatusCode::SERVICE_UNAVAILABLE, format!("{gone}\n")).into_response(),
    }
}

async fn metrics(State(node): State<NodeHandle>) -> Response {
    let Ok((status, paths, names, work)) = node.metrics().await else {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };
    let mut text = String::new();
    let mut registry = registry(&status, &paths);
    register_work(&mut registry, work);
    if let Some(names) = names {
        dns_metrics::register(&mut registry, names);
    }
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

    let build: Family<[(&str, String); 1], Gauge> = Family::default();
    build.get_or_create(&[("version", status.version.clone())]).set(1);
    registry.register("build_info", "Always 1, labelled with the meshd version", build);

    let peers = Family::<StateLabel, Gauge>::default();
    for (state, count) in &status.peers {
        peers.get_or_create(&StateLabel { state: word(state) }).set(gauge(*count as u64));
    }
    registry.register("peers", "Mesh members by state, including this node", peers);

    let connections = Family::<StateLabel, Gauge>::default();
    for (state, count) in &status.connections {
        connections.get_or_create(&StateLabel { state: word(state) }).set(gauge(*count as u64));
    }
    registry.register("connections", "Control links and unconnected dial targets by state", connections);

    let drops = Family::<ReasonLabel, Counter>::default();
    for (reason, count) in &status.drops {
        drops.get_or_create(&ReasonLabel { reason: reason.clone() }).inc_by(*count);
    }
    registry.register("drops", "Dropped packets, frames and connections by reason", drops);

    let bytes = Family::<PathLabel, Counter>::default();
    let total = |bytes: fn(&Path) -> u64| paths.paths.iter().map(bytes).sum::<u64>();
    for (kind, direction, count) in [
        ("direct", "sent", total(|path| path.sent_bytes)),
        ("direct", "received", total(|path| path.received_bytes)),
        ("vxlan", "sent", paths.clear.sent_bytes),
        ("vxlan", "received", paths.clear.received_bytes),
    ] {
        bytes.get_or_create(&PathLabel { kind, direction }).inc_by(count);
    }
    registry.register("path_bytes", "Bytes of pod traffic by path kind and direction", bytes);

    let relayed: Counter = Counter::default();
    relayed.inc_by(paths.relayed.bytes);
    registry.register("relayed_bytes", "Bytes of encrypted traffic relayed for other nodes", relayed);

    let blocked: Counter = Counter::default();
    blocked.inc_by(status.clear_blocked_packets);
    registry.register("clear_blocked_packets", "Overlay packets dropped to prevent unencrypted transit", blocked);

    let addresses = Family::<StateLabel, Gauge>::default();
    for (state, count) in [("owned", status.ipam.owned), ("allocated", status.ipam.allocated)] {
        addresses.get_or_create(&StateLabel { state: state.to_owned() }).set(gauge(count));
    }
    registry.register("ipam_addresses", "IPv4 addresses of this node by state", addresses);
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

fn gauge(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// The JSON spelling of a state.
fn word<T: serde::Serialize>(state: &T) -> String {
    match serde_json::to_value(state) {
        Ok(serde_json::Value::String(word)) => word,
        _ => "unknown".to_owned(),
    }
}
