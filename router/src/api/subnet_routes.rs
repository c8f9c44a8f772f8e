//! Subnet routes in the control API and in metrics.

use axum::Json;
use axum::extract::State;
use meshwork_api::model::{RouteState, SubnetRoutes};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::Services;
use super::errors::Reply;
use super::metrics::{gauges, variant_name};

pub(super) async fn list(State(services): State<Services>) -> Reply<SubnetRoutes> {
    Ok(Json(services.node.subnet_routes().await?))
}

/// All values are zero while the feature is off. No label holds a prefix, because peers choose those.
pub(super) fn register(registry: &mut Registry, report: Option<SubnetRoutes>) {
    let (routes, problems, failovers) =
        report.map(|report| (report.routes, report.problems.len(), report.failovers)).unwrap_or_default();
    let states = [RouteState::Up, RouteState::Down, RouteState::Advertised, RouteState::Unused];
    let count = |state| routes.iter().filter(|route| route.state == state).count() as u64;
    let by_state = gauges("state", states.map(|state| (variant_name(&state), count(state))));
    registry.register("subnet_routes", "Subnet routes by state", by_state);
    let problems = ConstGauge::new(i64::try_from(problems).unwrap_or(i64::MAX));
    registry.register("subnet_route_problems", "Overlaps and missing advertisers that status reports", problems);
    let failovers = ConstCounter::new(failovers);
    registry.register("subnet_route_failovers", "Moves of a subnet route to another advertiser", failovers);
}
