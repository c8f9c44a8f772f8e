//! Serves the policy API on a Unix socket, proxied by the daemon, and metrics and health checks on TCP.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{Query, State as Extract};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::stream::unfold;
use meshwork_api::client::Client;
use meshwork_api::connectivity::TestPolicies;
use meshwork_api::flows::controller::{ControllerQuery, ControllerReport};
use meshwork_api::model::{ErrorBody, ErrorDetail, Path, Paths, Status};
use meshwork_api::policy::{
    MulticastExemption, MulticastQueries, MulticastQuery, MulticastVerdicts, PolicyList, controller_socket,
};
use meshwork_api::quota::Overflow;
use meshwork_api::socket;
use meshwork_api::trace::{PacketQuery, PacketVerdicts, PolicyVerdict};
use meshwork_npc::packet::protocol;
use meshwork_npc::policy::Direction;
use meshwork_npc::{Answer, Connection, EvaluationMode, PolicyQuery, PolicyQueryError, decide};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::broadcast::error::RecvError;

use super::drops::Drops;
use super::{ControllerError, DAEMON_TIMEOUT, Flags, Shared, flows, report};

#[derive(Clone)]
struct Services {
    shared: Shared,
    drops: Drops,
    daemon: PathBuf,
}

/// Binds both listeners and serves them on a dedicated thread.
pub(super) fn start(flags: &Flags, shared: Shared, drops: Drops) -> Result<(), ControllerError> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(ControllerError::Thread)?;
    let address = flags.metrics_listen;
    let (api, metrics) = runtime.block_on(async {
        let api = socket::bind(&controller_socket(&flags.socket)).await?;
        let metrics = TcpListener::bind(address).await;
        Ok::<_, ControllerError>((api, metrics.map_err(|source| ControllerError::Metrics { address, source })?))
    })?;
    let services = Services { shared, drops, daemon: flags.socket.clone() };
    let answer = move || {
        if let Err(error) = runtime.block_on(serve(api, metrics, services)) {
            tracing::error!(%error, "the policy API and metrics server failed");
        }
    };
    meshwork_supervisor::spawn_thread("server", answer).map_err(ControllerError::Thread)
}

async fn serve(api: UnixListener, metrics: TcpListener, services: Services) -> std::io::Result<()> {
    let questions = Router::new()
        .route("/v1/policy", get(list))
        .route("/v1/policy/explain", get(explain))
        .route("/v1/policy/packet", get(explain_packet))
        .route("/v1/policy/drops", get(watch_drops))
        .route("/v1/policy/groups", post(evaluate_multicast))
        .route("/v1/policy/connectivity", get(test_policies))
        .route("/v1/policy/flows", post(describe_flows))
        .route("/v1/policy/overflows", get(overflows))
        .route("/readyz", get(healthy))
        .with_state(services.clone());
    let health = Router::new()
        .route("/metrics", get(serve_metrics))
        .route("/healthz", get(|| async { "alive\n" }))
        .route("/readyz", get(ready))
        .with_state(services);
    let answered =
        tokio::try_join!(axum::serve(api, questions).into_future(), axum::serve(metrics, health).into_future());
    answered.map(|_| ())
}

async fn list(Extract(services): Extract<Services>) -> Json<PolicyList> {
    let counters = report::counters();
    Json(report::list(&services.shared.lock(), &counters))
}

/// The daemon adds these to its status.
async fn overflows(Extract(services): Extract<Services>) -> Json<Vec<Overflow>> {
    Json(services.shared.lock().sources.world().label_overflows())
}

async fn explain(
    Extract(services): Extract<Services>,
    Query(asked): Query<HashMap<String, String>>,
) -> Result<Json<Answer>, Refused> {
    let word = |name: &str| asked.get(name).map_or("", String::as_str);
    let question = PolicyQuery::parse(word("from"), word("to"), word("port"))?;
    let question = question.by_group(asked.get("group").map(String::as_str))?;
    let staged = asked.get("staged").is_some_and(|staged| !["0", "false", "no"].contains(&staged.as_str()));
    let mode = if staged { EvaluationMode::Staged } else { EvaluationMode::InForce };
    let (mut answer, node) = {
        let state = services.shared.lock();
        let world = state.sources.world();
        let question = question.within(&world.cluster);
        let node = world.place_of(&question.to).and_then(|(_, node)| node.map(str::to_owned));
        (report::explain(&state, &question, mode)?, node)
    };
    answer.explanation.path = tokio::task::spawn_blocking(move || path(services.daemon, &node?)).await.ok().flatten();
    Ok(Json(answer))
}

async fn test_policies(Extract(services): Extract<Services>) -> Json<TestPolicies> {
    let state = services.shared.lock();
    let mut links = state.ready_links();
    links.retain(|link| state.links.get(link).is_some_and(|pod| pod.name.is_test_endpoint()));
    let has_other_policies = !state.sources.world().policies.is_empty();
    Json(TestPolicies { links: links.into_iter().collect(), has_other_policies })
}

/// Unlike [`explain`], this takes any addresses and protocol, as a trace needs.
async fn explain_packet(
    Extract(services): Extract<Services>,
    Query(packet): Query<PacketQuery>,
) -> Json<PacketVerdicts> {
    let service = protocol(packet.protocol).map(|protocol| (protocol, packet.port));
    let connection = Connection { from: packet.from, to: packet.to, service };
    let decision = decide(services.shared.lock().sources.world(), &connection, EvaluationMode::InForce);
    let [egress, ingress] = [decision.egress, decision.ingress]
        .map(|verdict| PolicyVerdict { allowed: verdict.allows(), reason: verdict.to_string() });
    Json(PacketVerdicts { egress, ingress })
}

/// Describes the data path to a node.
fn path(daemon: PathBuf, node: &str) -> Option<String> {
    let client = Client::new(daemon).with_timeout(DAEMON_TIMEOUT);
    let paths: Paths = client.get("/v1/paths").ok()?;
    match paths.paths.into_iter().find(|path| path.nickname == node) {
        Some(Path { encrypted, reason, .. }) => {
            Some(format!("to {node}, {}: {reason}", if encrypted { "encrypted" } else { "unencrypted" }))
        }
        None if client.get::<Status>("/v1/status").ok()?.peer.nickname == node => {
            Some(format!("the destination is on this node ({node})"))
        }
        None => Some(format!("no path to {node}; see `meshctl peer list`")),
    }
}

/// Evaluates multicast against the installed rules. The peer is the group for egress and the sender for ingress.
async fn evaluate_multicast(
    Extract(services): Extract<Services>,
    Json(MulticastQueries { links, questions }): Json<MulticastQueries>,
) -> Json<MulticastVerdicts> {
    let (installed, revision) = {
        let state = services.shared.lock();
        (Arc::clone(&state.installed), state.revision)
    };
    let links = links.into_iter().filter_map(|link| {
        let rules = installed.links.get(&link)?;
        let is_free = |direction| rules.chain(direction).is_none();
        Some(MulticastExemption { sends: is_free(Direction::Egress), hears: is_free(Direction::Ingress), link })
    });
    let links = links.collect();
    let allowed = questions.into_iter().map(|question| {
        let MulticastQuery { link, receives, source, group, .. } = question;
        let service = question.protocol.and_then(protocol).zip(question.port);
        let direction = if receives { Direction::Ingress } else { Direction::Egress };
        installed.allows(&link, direction, &Connection { from: source, to: group, service })
    });
    Json(MulticastVerdicts { revision, links, allowed: allowed.collect() })
}

async fn describe_flows(
    Extract(services): Extract<Services>,
    Json(query): Json<ControllerQuery>,
) -> Result<Json<ControllerReport>, StatusCode> {
    let report = tokio::task::spawn_blocking(move || flows::describe(&services.shared, &query)).await;
    report.map(Json).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

/// Streams drops as newline-delimited JSON until the client disconnects.
async fn watch_drops(Extract(services): Extract<Services>) -> Response {
    let stream = unfold(services.drops.subscribe(), |mut drops| async move {
        loop {
            match drops.recv().await {
                Ok(dropped) => {
                    // Cannot fail: the model has only string keys.
                    let mut line = serde_json::to_vec(&dropped).unwrap_or_default();
                    line.push(b'\n');
                    return Some((Ok::<_, Infallible>(Bytes::from(line)), drops));
                }
                // The log is sampled anyway.
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return None,
            }
        }
    });
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(stream)).into_response()
}

/// For `meshctl status`. The kubelet's probe ignores input errors, because one bad manifest would stall every rollout.
async fn healthy(Extract(services): Extract<Services>, uri: Uri) -> (StatusCode, String) {
    if uri.query() == Some("scope=rules") {
        return (rules_are_current(&services).await, String::new());
    }
    let error = report::first_error(&services.shared.lock());
    match error {
        Some(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error:.2000}\n")),
        None => ready(Extract(services)).await,
    }
}

/// Waits until the updates received so far are installed, which happens despite invalid input and on cached objects.
async fn rules_are_current(services: &Services) -> StatusCode {
    // The pass that is running may have begun before the last update.
    let sufficient = services.shared.lock().passes + 2;
    let verdict = || {
        let state = services.shared.lock();
        match state.has_installed && state.install_error.is_none() {
            true => (!state.outdated || state.passes >= sufficient).then_some(StatusCode::OK),
            false => Some(StatusCode::SERVICE_UNAVAILABLE),
        }
    };
    loop {
        match verdict() {
            Some(status) => return status,
            None => tokio::time::sleep(std::time::Duration::from_millis(20)).await,
        }
    }
}

async fn ready(Extract(services): Extract<Services>) -> (StatusCode, String) {
    let state = services.shared.lock();
    let watches = state.watch_health();
    match (&state.install_error, state.has_installed && !watches.blocks_rollout) {
        (None, true) => (StatusCode::OK, "ready\n".to_owned()),
        (None, false) if !watches.faults.is_empty() => {
            (StatusCode::SERVICE_UNAVAILABLE, watches.faults.join("\n") + "\n")
        }
        (None, false) => {
            (StatusCode::SERVICE_UNAVAILABLE, "waiting for the initial sync of pods and policies\n".to_owned())
        }
        (Some(install_error), _) => (StatusCode::SERVICE_UNAVAILABLE, format!("{install_error}\n")),
    }
}

async fn serve_metrics(Extract(services): Extract<Services>) -> Response {
    let counters = report::counters();
    let mut registry = Registry::with_prefix("meshwork_npc");
    let drops = Family::<[(&str, String); 1], Counter>::default();
    for (direction, packets) in report::dropped(&counters) {
        drops.get_or_create(&[("direction", direction)]).inc_by(packets);
    }
    registry.register("drops", "Packets dropped by policies since the rules were installed", drops);
    let state = services.shared.lock();
    let world = state.sources.world();
    for (name, help, count) in [
        ("policies", "Loaded network policies of all kinds", world.policies.len()),
        ("pods", "Pods that policies can select", world.pods.len()),
        ("links", "Local pod interfaces with installed rules", state.installed.links.len()),
        (
            "node_egress_restricted",
            "1 if egress policy applies in full to a pod's own node, otherwise 0",
            usize::from(world.restricts_node_egress()),
        ),
        ("faults", "Errors and warnings in policy sources", report::input_faults(&state).count()),
        (
            "refused",
            "1 if the last attempt to install rules failed, otherwise 0",
            usize::from(state.install_error.is_some()),
        ),
    ] {
        let gauge: Gauge = Gauge::default();
        gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        registry.register(name, help, gauge);
    }
    drop(state);
    let mut text = String::new();
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    match encode(&mut text, &registry) {
        Ok(()) => ([(header::CONTENT_TYPE, kind)], text).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// The error response for an invalid query.
struct Refused(PolicyQueryError);

impl From<PolicyQueryError> for Refused {
    fn from(error: PolicyQueryError) -> Self {
        Self(error)
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let (status, code) = match &self.0 {
            PolicyQueryError::Pod(_) | PolicyQueryError::Port(_) | PolicyQueryError::Group(_) => {
                (StatusCode::BAD_REQUEST, "bad_request")
            }
            PolicyQueryError::Unknown(_) => (StatusCode::NOT_FOUND, "unknown_pod"),
            PolicyQueryError::Apart(..) => (StatusCode::CONFLICT, "apart"),
            PolicyQueryError::Shared(..) => (StatusCode::CONFLICT, "shared"),
        };
        let hint = "run `meshctl ps` on each node to list its pods".to_owned();
        let error = ErrorDetail { code: code.to_owned(), message: self.0.to_string(), hint };
        (status, Json(ErrorBody { error })).into_response()
    }
}
