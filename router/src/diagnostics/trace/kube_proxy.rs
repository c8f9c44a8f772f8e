//! Explains drops in the chains of kube-proxy and of the service proxy. Both overwrite edits to them, so no remedy suggests
//! one. No I/O.

use std::net::IpAddr;

use meshwork_api::trace::{TraceCause as Cause, TraceStage as Stage, TraceStep as Step};

use crate::datapath::kernel::PROXY_TABLE;
use crate::datapath::kernel::balancer::{REFUSE, SOURCE_RANGES};
use crate::service_proxy::chains;
use crate::service_proxy::kube_proxy::TABLE;

/// Part of each step about a Service that exists.
pub(super) const NO_READY_ENDPOINT: &str = "no ready endpoint";

/// The end of a step about a `Local` traffic policy.
pub(super) const ON_THIS_NODE: &str = " on this node";

/// `None` if the chain is not a proxy's. Chain names decide, because `rule` is empty or lacks its comment if the
/// node cannot list it.
pub(super) fn explain(table: &str, chain: &str, rule: &str, address: IpAddr) -> Option<Step> {
    let step = |detail: String| Step::ok(Stage::Service, "", detail);
    let drops = rule.split(' ').any(|word| word.eq_ignore_ascii_case("drop"));
    let no_local_endpoints = || {
        step(format!("the Service address {address} has a Local traffic policy and {NO_READY_ENDPOINT}{ON_THIS_NODE}"))
            .failed(
                Cause::NoEndpoints,
                "run one of the Service's pods on that node, or set its internalTrafficPolicy or externalTrafficPolicy \
                 to Cluster",
            )
    };
    let source_ranges = || {
        step(format!("the Service address {address} does not admit this source"))
            .failed(Cause::Firewall, "add the source to the Service's loadBalancerSourceRanges")
    };
    let other = || {
        let mut step = Step::ok(Stage::Firewall, "", format!("dropped by kube-proxy's chain {chain}"));
        step.rule = (!rule.is_empty()).then(|| rule.to_owned());
        step.failed(Cause::Firewall, "check the Service and kube-proxy's configuration and log on that node")
    };
    let ports = "compare the address, port and protocol with `kubectl get services --all-namespaces`";
    Some(match (table, chain) {
        (PROXY_TABLE, REFUSE) => no_endpoints(address),
        (PROXY_TABLE, chains::NO_LOCAL_ENDPOINTS) => no_local_endpoints(),
        (PROXY_TABLE, _) if chain.starts_with(SOURCE_RANGES) => source_ranges(),
        (PROXY_TABLE, chains::UNALLOCATED) => {
            step(format!("no Service has the address {address}")).failed(Cause::NoEndpoints, ports)
        }
        (TABLE, "service-endpoints-check" | "nodeport-endpoints-check") => no_local_endpoints(),
        (_, "KUBE-SERVICES" | "KUBE-EXTERNAL-SERVICES") if drops => no_local_endpoints(),
        (TABLE, "reject-chain") | (_, "KUBE-SERVICES" | "KUBE-EXTERNAL-SERVICES") => no_endpoints(address),
        (TABLE, "cluster-ips-check") if drops => {
            step(format!("no Service has the address {address}")).failed(Cause::NoEndpoints, ports)
        }
        (TABLE, "cluster-ips-check") | (_, "KUBE-IPVS-FILTER") => {
            step(format!("the Service at {address} has no such port")).failed(Cause::NoEndpoints, ports)
        }
        (TABLE, _) if chain.starts_with("firewall-") => source_ranges(),
        (_, "KUBE-PROXY-FIREWALL" | "KUBE-SOURCE-RANGES-FIREWALL") => source_ranges(),
        (TABLE, _) | (_, "KUBE-FORWARD" | "KUBE-FIREWALL" | "KUBE-NODEPORTS" | "KUBE-IPVS-OUT-FILTER") => other(),
        _ => return None,
    })
}

/// Also describes Meshwork's own Services.
pub(super) fn no_endpoints(address: IpAddr) -> Step {
    let detail = format!("the Service address {address} has {NO_READY_ENDPOINT} for this port");
    let remedy = "check the port and protocol, and that the Service's pods are ready: `meshctl service list` or \
                  `kubectl get endpointslices`";
    Step::ok(Stage::Service, "", detail).failed(Cause::NoEndpoints, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_are_explained_in_every_mode() {
        let explain = |table, chain, rule| explain(table, chain, rule, [10, 96, 0, 7].into());
        for (table, chain, rule, cause, text) in [
            (TABLE, "reject-chain", "reject", Cause::NoEndpoints, "no ready endpoint for this port"),
            (TABLE, "cluster-ips-check", "ip daddr @cluster-ips reject", Cause::NoEndpoints, "no such port"),
            (TABLE, "cluster-ips-check", "ip daddr 10.96.0.0/16 drop", Cause::NoEndpoints, "no Service has"),
            (TABLE, "service-endpoints-check", "vmap @no-endpoint-services", Cause::NoEndpoints, "Local"),
            (TABLE, "firewall-ABCD-shop/db/tcp/", "", Cause::Firewall, "does not admit"),
            (TABLE, "future-chain", "drop", Cause::Firewall, "kube-proxy's chain"),
            ("filter", "KUBE-SERVICES", "handle 7", Cause::NoEndpoints, "no ready endpoint for this port"),
            ("filter", "KUBE-SERVICES", "-d 10.96.0.7/32 -j DROP", Cause::NoEndpoints, "Local"),
            ("filter", "KUBE-IPVS-FILTER", "-j REJECT", Cause::NoEndpoints, "no such port"),
            ("filter", "KUBE-FORWARD", "-j DROP", Cause::Firewall, "kube-proxy's chain"),
        ] {
            let step = explain(table, chain, rule).unwrap();
            assert!(step.cause == Some(cause) && step.detail.contains(text), "{chain}: {step:?}");
        }
        assert_eq!([explain("filter", "FORWARD", "-j DROP"), explain("host", "reject-chain", "reject")], [None, None]);
    }
}
