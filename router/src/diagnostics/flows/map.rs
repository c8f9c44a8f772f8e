//! Sums flows by workload, port and outcome.

use std::collections::BTreeMap;

use meshwork_api::flows::{Edge, EdgeKey, Endpoint, Flow, FlowState, Outcome, Totals, Verdict, Workload, WorkloadKind};

/// Kubernetes generates suffixes without vowels, so ordinary words do not look like one.
const SUFFIX_ALPHABET: &str = "bcdfghjklmnpqrstvwxz2456789";

/// The edges in order of rank. Each flow comes with whether its source and destination are on this node.
pub(super) fn edges<'a>(flows: impl Iterator<Item = (&'a Flow, [bool; 2])>) -> Vec<Edge> {
    let mut edges = BTreeMap::new();
    for (flow, [from_here, to_here]) in flows {
        let key = EdgeKey {
            source: workload(&flow.source),
            destination: workload(&flow.destination),
            protocol: flow.protocol.clone(),
            port: flow.destination.port,
            outcome: outcome(flow),
        };
        let bytes = flow.sent_bytes.unwrap_or(0).saturating_add(flow.received_bytes.unwrap_or(0));
        // Only one node sees a drop, so it counts for both ends.
        let is_dropped = flow.verdict == Verdict::Dropped;
        let totals = [from_here || !to_here, to_here]
            .map(|is_counted| if is_counted || is_dropped { Totals { flows: 1, bytes } } else { Totals::default() });
        let policies = flow.egress.iter().chain(&flow.ingress).flat_map(|decision| &decision.policies);
        edges.entry(key).or_insert_with_key(|key| Edge::new(key.clone())).add(totals, policies);
    }
    let mut edges: Vec<Edge> = edges.into_values().collect();
    edges.sort_by_key(Edge::rank);
    edges
}

fn outcome(flow: &Flow) -> Outcome {
    match flow.state {
        None => Outcome::Dropped,
        Some(FlowState::NoReply) => Outcome::NoReply,
        Some(FlowState::Refused) => Outcome::Refused,
        Some(FlowState::Open | FlowState::Closed) => Outcome::Allowed,
    }
}

fn workload(Endpoint { address, owner, .. }: &Endpoint) -> Workload {
    let (kind, name) = match (owner.pod.as_str(), owner.node.as_str()) {
        ("", "") => (WorkloadKind::Address, address.to_string()),
        ("", node) => (WorkloadKind::Node, node.to_owned()),
        (pod, _) => (WorkloadKind::Pods, without_suffix(pod).to_owned()),
    };
    Workload { kind, cluster: owner.cluster.clone(), namespace: owner.namespace.clone(), name }
}

/// Strips what controllers append to a pod's name. Runtimes pass neither labels nor owners, so the name is all there is.
fn without_suffix(pod: &str) -> &str {
    let is_number = |suffix: &str| !suffix.is_empty() && suffix.bytes().all(|byte| byte.is_ascii_digit());
    let is_generated = |suffix: &str| suffix.chars().all(|letter| SUFFIX_ALPHABET.contains(letter));
    match pod.rsplit_once('-').filter(|(name, _)| !name.is_empty()) {
        Some((name, random)) if random.len() == 5 && is_generated(random) => match name.rsplit_once('-') {
            // A Deployment's template hash, or a CronJob's start time.
            Some((name, hash)) if (6..=10).contains(&hash.len()) && (is_generated(hash) || is_number(hash)) => name,
            _ => name,
        },
        Some((name, ordinal)) if is_number(ordinal) => name,
        _ => pod,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_share_a_workload() {
        for pod in ["web-api", "web-api-0", "web-api-x7k2p", "web-api-7d4b9c8f6d-x7k2p", "web-api-29012340-x7k2p"] {
            assert_eq!(without_suffix(pod), "web-api");
        }
        for pod in ["redis-cache", "-1", "web-", "é"] {
            assert_eq!(without_suffix(pod), pod);
        }
    }
}
