//! Selects flows.

use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{AddressOwner, Flow, FlowState, Verdict};

/// A flow must match every field that is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct FlowFilter {
    /// `[[CLUSTER/]NAMESPACE/]POD` at either end. A final `*` matches any rest of the name.
    pub pod: Option<String>,
    /// Namespace at either end. With `pod`, both apply to the same end.
    pub namespace: Option<String>,
    /// CIDR that contains either end or the Service address.
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub address: Option<IpNet>,
    /// Port of either end or of the Service.
    pub port: Option<u16>,
    /// Protocol, spelt as in a flow.
    pub protocol: Option<String>,
    /// Verdict.
    pub verdict: Option<Verdict>,
}

impl FlowFilter {
    /// Whether the filter selects a flow.
    #[must_use]
    pub fn matches(&self, flow: &Flow) -> bool {
        self.verdict.is_none_or(|verdict| verdict == flow.verdict)
            && self.matches_address_and_port(flow)
            && self.matches_protocol_and_names(flow)
    }

    /// Whether one node's view is needed to filter the merged flow. A drop overrides the unanswered attempt that the source's
    /// node allowed, and only that node knows the Service.
    #[must_use]
    pub fn matches_before_merge(&self, flow: &Flow) -> bool {
        match (flow.verdict, flow.state) {
            (Verdict::Dropped, _) => self.matches_protocol_and_names(flow),
            (_, Some(FlowState::NoReply)) => {
                self.matches_address_and_port(flow) && self.matches_protocol_and_names(flow)
            }
            _ => self.matches(flow),
        }
    }

    fn matches_address_and_port(&self, flow: &Flow) -> bool {
        let ends = [&flow.source, &flow.destination];
        let mut addresses = ends.iter().map(|end| end.address).chain(flow.service.as_ref().map(SocketAddr::ip));
        let mut ports = ends.iter().filter_map(|end| end.port).chain(flow.service.as_ref().map(SocketAddr::port));
        self.port.is_none_or(|wanted| ports.any(|port| port == wanted))
            && self.address.is_none_or(|network| addresses.any(|address| network.contains(&address)))
    }

    fn matches_protocol_and_names(&self, flow: &Flow) -> bool {
        self.protocol.as_ref().is_none_or(|protocol| *protocol == flow.protocol)
            && [&flow.source, &flow.destination].iter().any(|end| self.matches_owner(&end.owner))
    }

    fn matches_owner(&self, owner: &AddressOwner) -> bool {
        let matches_pod = |pattern: &String| {
            let mut parts = pattern.rsplitn(3, '/');
            let name = parts.next().unwrap_or_default();
            !owner.pod.is_empty()
                && name.strip_suffix('*').map_or(owner.pod == name, |prefix| owner.pod.starts_with(prefix))
                && parts.zip([&owner.namespace, &owner.cluster]).all(|(wanted, actual)| wanted == actual)
        };
        self.namespace.as_ref().is_none_or(|namespace| *namespace == owner.namespace)
            && self.pod.as_ref().is_none_or(matches_pod)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn each_field_selects_and_excludes() {
        let flow: Flow = from_value(json!({
            "id": 1, "unix_s": 0, "verdict": "allowed", "protocol": "tcp", "service": "10.96.0.1:80",
            "source": {"address": "10.32.0.2", "port": 40000, "pod": "web-1", "namespace": "shop", "cluster": "east"},
            "destination": {"address": "10.32.0.3", "port": 8080, "pod": "db", "namespace": "data", "cluster": "west"},
        }))
        .unwrap();
        for (field, selecting, excluding) in [
            ("pod", json!("db"), json!("web")),
            ("pod", json!("shop/web*"), json!("data/web*")),
            ("pod", json!("west/data/db"), json!("east/data/db")),
            ("namespace", json!("data"), json!("other")),
            ("address", json!("10.96.0.0/16"), json!("::/0")),
            ("port", json!(80), json!(81)),
            ("protocol", json!("tcp"), json!("udp")),
            ("verdict", json!("allowed"), json!("dropped")),
        ] {
            let matches = |value| from_value::<FlowFilter>(json!({ field: value })).unwrap().matches(&flow);
            assert!(matches(&selecting) && !matches(&excluding), "{field} {selecting}");
        }
        assert!(!from_value::<FlowFilter>(json!({"pod": "db", "namespace": "shop"})).unwrap().matches(&flow));
    }
}
