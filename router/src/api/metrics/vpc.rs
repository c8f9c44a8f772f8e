//! The metrics of `mesh-aws`, from its report.

use meshwork_api::vpc::VpcRoutes;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::gauges;

/// All values are zero while `mesh-aws` is not in use.
pub(super) fn register(registry: &mut Registry, report: &VpcRoutes) {
    let states = [("installed", report.installed), ("over_quota", report.over_quota), ("blocked", report.blocked)];
    let by_state = gauges("state", states.map(|(state, count)| (state.to_owned(), count)));
    registry.register("vpc_routes", "This node's prefixes in AWS route tables by state", by_state);
    let problems = ConstGauge::new(i64::try_from(report.problems.len()).unwrap_or(i64::MAX));
    registry.register("vpc_route_problems", "Faults of mesh-aws that status reports", problems);
    let requests = Family::<[(&str, &str); 1], Counter>::default();
    for (result, count) in [
        ("success", report.successful_requests),
        ("throttled", report.throttled_requests),
        ("failure", report.failed_requests),
    ] {
        requests.get_or_create(&[("result", result)]).inc_by(count);
    }
    registry.register("vpc_requests", "Requests of mesh-aws to the EC2 API by result", requests);
}
