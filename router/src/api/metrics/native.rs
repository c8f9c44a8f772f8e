//! Metrics of native routing.

use meshwork_api::model::PathsReport;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub(super) fn register(registry: &mut Registry, paths: &PathsReport) {
    let native = paths.native.clone().unwrap_or_default();
    let [peers, prefixes] = [(); 2].map(|()| Family::<[(&str, &str); 1], Gauge>::default());
    let (routed, encapsulated) = ([("state", "routed")], [("state", "encapsulated")]);
    for state in [&routed, &encapsulated] {
        peers.get_or_create(state).set(0);
        prefixes.get_or_create(state).set(0);
    }
    for peer in &native.peers {
        peers.get_or_create(if peer.routed.is_empty() { &encapsulated } else { &routed }).inc();
        prefixes.get_or_create(&routed).inc_by(peer.routed.len() as i64);
        prefixes.get_or_create(&encapsulated).inc_by(peer.encapsulated.len() as i64);
    }
    registry.register("native_peers", "Peers that are eligible for native routing, by whether it is in use", peers);
    registry.register("native_prefixes", "Prefixes of those peers, by whether they are routed natively", prefixes);

    let bytes = Family::<[(&str, &str); 1], Counter>::default();
    for (direction, count) in [("sent", native.sent_bytes), ("received", native.received_bytes)] {
        bytes.get_or_create(&[("direction", direction)]).inc_by(count);
    }
    registry.register("native_bytes", "Bytes of natively routed pod traffic by direction", bytes);

    let failovers = ConstCounter::new(native.failovers);
    registry.register("native_failovers", "Prefixes that left a native path because their probes failed", failovers);
}
