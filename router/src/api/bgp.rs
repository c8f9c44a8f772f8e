//! BGP in the control API and in metrics.

use axum::Json;
use axum::extract::State;
use meshwork_api::model::{API_VERSION, Bgp, BgpPrefixKind, BgpState};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;

use super::Services;
use super::errors::Reply;
use super::metrics::{gauges, variant_name};

pub(super) async fn show(State(services): State<Services>) -> Reply<Bgp> {
    let mut report = Bgp::clone(&*services.node.bgp().await?);
    report.api = API_VERSION;
    Ok(Json(report))
}

/// All values are zero while BGP is off.
pub(super) fn register(registry: &mut Registry, report: &Bgp) {
    let states = [BgpState::Waiting, BgpState::Connecting, BgpState::Established, BgpState::Retrying];
    let sessions = |state| report.sessions.iter().filter(|session| session.state == state).count() as u64;
    let by_state = gauges("state", states.map(|state| (variant_name(&state), sessions(state))));
    registry.register("bgp_sessions", "BGP sessions by state", by_state);

    let kinds = [BgpPrefixKind::Pods, BgpPrefixKind::ClusterIp, BgpPrefixKind::ExternalIp, BgpPrefixKind::LoadBalancer];
    let prefixes = |kind| report.prefixes.iter().filter(|prefix| prefix.kind == kind).count() as u64;
    let by_kind = gauges("kind", kinds.map(|kind| (variant_name(&kind), prefixes(kind))));
    registry.register("bgp_prefixes", "Prefixes that this node announces by kind", by_kind);

    let failures = ConstCounter::new(report.sessions.iter().map(|session| session.failures).sum::<u64>());
    registry.register("bgp_session_failures", "Failed connection attempts and lost BGP sessions", failures);
}
