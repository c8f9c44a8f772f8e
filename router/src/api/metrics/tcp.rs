//! Metrics of the TCP fallback.

use meshwork_api::model::{Direction, PathsReport, TcpFallback};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

pub(super) fn register(registry: &mut Registry, fallback: &TcpFallback, paths: &PathsReport) {
    let connections = Family::<[(&str, &str); 1], Gauge>::default();
    for (name, direction) in [("inbound", Direction::Inbound), ("outbound", Direction::Outbound)] {
        let count = fallback.connections.iter().filter(|connection| connection.direction == direction).count();
        connections.get_or_create(&[("direction", name)]).set(count as i64);
    }
    registry.register("tcp_fallback_connections", "Authenticated TCP connections by direction", connections);

    let count = paths.paths.paths.iter().filter(|path| path.up && paths.tcp.contains(&path.peer)).count();
    registry.register("tcp_fallback_paths", "Working paths whose first hop is TCP", ConstGauge::new(count as i64));

    let bytes = Family::<[(&str, &str); 1], Counter>::default();
    for (direction, count) in [("sent", fallback.sent_bytes), ("received", fallback.received_bytes)] {
        bytes.get_or_create(&[("direction", direction)]).inc_by(count);
    }
    registry.register("tcp_fallback_bytes", "Bytes of control, pod and relayed traffic on TCP connections", bytes);

    let rejected = ConstCounter::new(fallback.rejected);
    registry.register(
        "tcp_fallback_rejected",
        "Inbound TCP connections closed without authentication, except credential exchanges",
        rejected,
    );
}
