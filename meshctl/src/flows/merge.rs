//! Combines the views that the nodes at the two ends have of one connection.

use std::collections::HashMap;

use meshwork_api::flows::{AddressOwner, Flow, FlowState, Verdict};
use serde::Serialize;

/// A flow, and the nodes that reported it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct ObservedFlow {
    pub(crate) nodes: Vec<String>,
    #[serde(flatten)]
    pub(crate) flow: Flow,
}

/// Returns one flow per connection, oldest first.
pub(super) fn merge(mut flows: Vec<ObservedFlow>) -> Vec<ObservedFlow> {
    // A drop comes first, so that it absorbs the attempts that the source's node allowed.
    flows.sort_by_key(|observed| observed.flow.verdict != Verdict::Dropped);
    let mut by_tuple = HashMap::<_, Vec<ObservedFlow>>::new();
    for observed in flows {
        let Flow { protocol, source, destination, .. } = &observed.flow;
        let tuple = (protocol.clone(), source.address, source.port, destination.address, destination.port);
        let candidates = by_tuple.entry(tuple).or_default();
        match candidates.iter_mut().find(|known| known.is_same_connection(&observed)) {
            Some(known) => known.absorb(observed),
            None => candidates.push(observed),
        }
    }
    let mut flows: Vec<_> = by_tuple.into_values().flatten().collect();
    flows.sort_by(|one, other| one.flow.unix_s.total_cmp(&other.flow.unix_s).then(one.flow.id.cmp(&other.flow.id)));
    flows
}

impl ObservedFlow {
    /// For flows with equal addresses and ports. Pings have no ports, so one node can report several.
    fn is_same_connection(&self, other: &Self) -> bool {
        match self.flow.verdict {
            Verdict::Dropped => other.flow.state == Some(FlowState::NoReply),
            Verdict::Allowed => other.nodes.iter().all(|node| !self.nodes.contains(node)),
        }
    }

    fn absorb(&mut self, Self { nodes, flow: other }: Self) {
        self.nodes.extend(nodes);
        self.nodes.sort();
        self.nodes.dedup();
        let flow = &mut self.flow;
        for (end, owner) in [(&mut flow.source, other.source.owner), (&mut flow.destination, other.destination.owner)] {
            if end.owner == AddressOwner::default() {
                end.owner = owner;
            }
        }
        flow.service = flow.service.or(other.service);
        flow.egress = flow.egress.take().or(other.egress);
        flow.ingress = flow.ingress.take().or(other.ingress);
        if flow.verdict == Verdict::Allowed {
            flow.unix_s = flow.unix_s.max(other.unix_s);
            flow.sent_bytes = flow.sent_bytes.max(other.sent_bytes);
            flow.received_bytes = flow.received_bytes.max(other.received_bytes);
            // If either node has seen no reply, the source has received none.
            let precedence = [FlowState::Refused, FlowState::NoReply, FlowState::Closed, FlowState::Open];
            flow.state = precedence.into_iter().find(|state| [flow.state, other.state].contains(&Some(*state)));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// Merges pings, given as node and state. No state means dropped.
    fn merged(reports: &[(&str, Option<&str>)]) -> Vec<(usize, Option<FlowState>)> {
        let flows = reports.iter().enumerate().map(|(id, (node, state))| {
            let flow = json!({
                "id": id, "unix_s": 0, "verdict": if state.is_some() { "allowed" } else { "dropped" }, "state": state,
                "protocol": "icmp", "source": {"address": "10.32.0.2"}, "destination": {"address": "10.32.0.3"},
            });
            ObservedFlow { nodes: vec![(*node).to_owned()], flow: from_value(flow).unwrap() }
        });
        merge(flows.collect()).iter().map(|observed| (observed.nodes.len(), observed.flow.state)).collect()
    }

    #[test]
    fn each_connection_is_listed_once() {
        let open = Some("open");
        assert_eq!(merged(&[("a", open), ("a", open), ("b", open), ("b", open)]), [(2, Some(FlowState::Open)); 2]);
    }

    #[test]
    fn a_drop_replaces_unanswered_attempts_but_not_an_earlier_connection() {
        let reports = [("a", Some("closed")), ("a", Some("no_reply")), ("a", Some("no_reply")), ("b", None)];
        assert_eq!(merged(&reports), [(1, Some(FlowState::Closed)), (2, None)]);
    }
}
