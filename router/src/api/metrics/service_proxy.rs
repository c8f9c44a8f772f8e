//! Metrics of the service proxy.

use meshwork_api::service_proxy::ProxySummary;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

pub(super) fn register(registry: &mut Registry, summary: Option<ProxySummary>) {
    let Some(summary) = summary else { return };
    for (name, help, count) in [
        ("proxy_services", "Kubernetes Services that the service proxy handles", summary.services),
        ("proxy_frontends", "Addresses and ports of those Services", summary.frontends),
        ("proxy_backends", "Backends of those frontends", summary.backends),
    ] {
        registry.register(name, help, ConstGauge::new(count as i64));
    }
    for (name, help, count) in [
        ("proxy_updates", "Incremental updates of the service proxy's table", summary.updates),
        ("proxy_reloads", "Full loads of that table, at startup and as repairs", summary.reloads),
        ("proxy_failures", "Changes of that table that the kernel refused", summary.failures),
        ("proxy_removed_flows", "UDP flows that were reset because their backend was gone", summary.removed_flows),
    ] {
        registry.register(name, help, ConstCounter::new(count));
    }
    registry.register("proxy_busy_seconds", "Time spent on updates and reloads", ConstCounter::new(summary.busy_s));
}
