//! Metrics of the eBPF flow cache.

use meshwork_api::model::FlowCacheSummary;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

pub(super) fn register(registry: &mut Registry, cache: &FlowCacheSummary) {
    let (enabled, connections) = (ConstGauge::new(i64::from(cache.enabled)), ConstGauge::new(cache.connections as i64));
    registry.register("flow_cache_enabled", "Whether eBPF forwards busy connections", enabled);
    registry.register("flow_cache_connections", "Connections in the flow cache", connections);
    let packets = ConstCounter::new(cache.packets);
    registry.register("flow_cache_packets", "Packets and GSO batches that the flow cache has forwarded", packets);
}
