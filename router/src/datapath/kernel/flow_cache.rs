//! The daemon's handle of the eBPF flow cache.

use std::sync::Arc;

use meshwork_api::model::FlowCacheSummary;
use meshwork_flow_cache::Role;

use super::desired::{Features, Overlay};
use super::{TUN_NAME, is_pod_link, vxlan};

/// The default is a cache that is turned off.
#[derive(Clone, Default)]
pub(crate) struct FlowCache(Option<Arc<meshwork_flow_cache::FlowCache>>);

fn role(interface: &str) -> Option<Role> {
    let is_overlay = interface == TUN_NAME || vxlan::is_vxlan_link(interface);
    is_overlay.then_some(Role::Overlay).or_else(|| is_pod_link(interface).then_some(Role::Pod))
}

impl FlowCache {
    pub(crate) fn start(is_enabled: bool) -> meshwork_sys::Result<Self> {
        let cache = is_enabled.then(|| meshwork_flow_cache::FlowCache::start(role).map(Arc::new)).transpose();
        cache.map(Self).map_err(|source| meshwork_sys::Error::refused("start a thread", source))
    }

    pub(super) fn update(&self, overlay: &Overlay, features: &Features) {
        self.0.as_ref().inspect(|cache| cache.update(overlay.ranges().collect(), features.native.is_some()));
    }

    pub(super) fn stop(&self) {
        self.0.as_ref().inspect(|cache| cache.stop());
    }

    /// The natively routed bytes that nftables has not counted: sent, then received.
    pub(super) fn native_bytes(&self) -> [u64; 2] {
        let statistics = self.0.as_ref().map(|cache| cache.statistics()).unwrap_or_default();
        [statistics.native_sent_bytes, statistics.native_received_bytes]
    }

    /// Completes the byte counters of a conntrack entry.
    pub(crate) fn add_bytes(&self, conntrack_id: u32, [sent, received]: [u64; 2]) -> [u64; 2] {
        let cached = self.0.as_ref().map(|cache| cache.bytes(conntrack_id)).unwrap_or_default();
        [sent + cached[0], received + cached[1]]
    }

    pub(crate) fn summary(&self) -> FlowCacheSummary {
        let mut summary = FlowCacheSummary::default();
        let Some(statistics) = self.0.as_ref().map(|cache| cache.statistics()) else {
            summary.reason = Some("--flow-cache is off".to_owned());
            return summary;
        };
        (summary.enabled, summary.reason) = (statistics.failure.is_none(), statistics.failure);
        (summary.interfaces, summary.connections) = (statistics.interfaces, statistics.connections);
        summary.packets = statistics.packets;
        summary
    }
}
