//! Gathers the nodes' flows for one listing, and filters them after the merge.

use std::collections::BTreeMap;

use meshwork_api::flows::FlowFilter;

use super::merge::{ObservedFlow, merge};
use crate::units::count;

/// Bounds the memory of a listing, which is sorted and merged before it is printed.
const MAX_LISTED: usize = 100_000;

#[derive(Default)]
pub(super) struct Listing {
    flows: Vec<ObservedFlow>,
    /// The number of flows that arrived after the limit, by index of their node.
    discarded: BTreeMap<usize, usize>,
}

impl Listing {
    pub(super) fn add(&mut self, node: usize, flows: impl IntoIterator<Item = ObservedFlow>) {
        for flow in flows {
            if self.flows.len() < MAX_LISTED {
                self.flows.push(flow);
            } else {
                *self.discarded.entry(node).or_default() += 1;
            }
        }
    }

    /// A message for each node with discarded flows.
    pub(super) fn warnings(&self) -> impl Iterator<Item = (usize, String)> {
        self.discarded.iter().map(|(node, number)| {
            let flows = count(*number, "flow");
            (*node, format!("not shown: {flows} (a listing holds {MAX_LISTED}); add filters or read fewer nodes"))
        })
    }

    pub(super) fn finish(self, filter: &FlowFilter) -> Vec<ObservedFlow> {
        let mut flows = merge(self.flows);
        flows.retain(|observed| filter.matches(&observed.flow));
        flows
    }
}

#[cfg(test)]
mod tests {
    use meshwork_api::flows::Verdict;
    use serde_json::{from_value, json};

    use super::*;

    /// A connection to port 8080. The node that allows it has translated it from a Service.
    fn view(verdict: Verdict, source_port: u16) -> ObservedFlow {
        let is_allowed = verdict == Verdict::Allowed;
        let flow = json!({
            "id": 1, "unix_s": 0, "verdict": verdict, "protocol": "tcp",
            "state": is_allowed.then_some("no_reply"), "service": is_allowed.then_some("10.96.0.1:80"),
            "source": {"address": "10.32.0.2", "port": source_port}, "destination": {"address": "10.32.1.2", "port": 8080},
        });
        ObservedFlow { nodes: vec![format!("{verdict:?}")], flow: from_value(flow).unwrap() }
    }

    #[test]
    fn a_service_filter_finds_the_drop_on_the_backends_node() {
        for (filter, drops) in [
            (json!({"address": "10.96.0.1/32"}), 1),
            (json!({"port": 80}), 1),
            (json!({"port": 80, "verdict": "dropped"}), 1),
            (json!({"port": 80, "verdict": "allowed"}), 0),
            (json!({"port": 81}), 0),
            (json!({"port": 8080}), 2),
        ] {
            let filter: FlowFilter = from_value(filter).unwrap();
            let views =
                [view(Verdict::Allowed, 40_000), view(Verdict::Dropped, 40_000), view(Verdict::Dropped, 40_001)];
            let mut listing = Listing::default();
            listing.add(0, views.into_iter().filter(|view| filter.matches_before_merge(&view.flow)));
            let verdicts: Vec<_> = listing.finish(&filter).iter().map(|row| row.flow.verdict).collect();
            assert_eq!(verdicts, vec![Verdict::Dropped; drops], "{filter:?}");
        }
    }

    #[test]
    fn flows_beyond_the_limit_are_attributed_to_the_listing() {
        let (mut listing, flow) = (Listing::default(), view(Verdict::Allowed, 1));
        listing.add(0, std::iter::repeat_n(flow.clone(), MAX_LISTED - 1));
        listing.add(1, vec![flow; 3]);
        let expected = "not shown: 2 flows (a listing holds 100000); add filters or read fewer nodes";
        assert_eq!(Vec::from_iter(listing.warnings()), [(1, expected.to_owned())]);
    }
}
