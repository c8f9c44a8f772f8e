//! The data of the service map: all nodes' sums by workload, combined and cut to a size that can be drawn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meshwork_api::client::Client;
use meshwork_api::flows::{Edge, EdgeKey, MapQuery, NodeMap, Outcome, Totals, Workload};
use serde::Serialize;

use super::nodes::{self, Node};
use super::reader::Failure;
use super::{describe, fan_out};

/// Each refresh asks every node, and must end well within the nodes' leases.
const MAX_NODES: usize = 128;
const TIMEOUT: Duration = Duration::from_secs(7);

const MAX_WORKLOADS: usize = 60;
const MAX_EDGES: usize = 150;

#[derive(Debug, Serialize)]
struct ServiceMap {
    edges: Vec<MapEdge>,
    /// The number of nodes that answered, and of all nodes.
    nodes_read: usize,
    nodes: usize,
    /// Everything that makes the map incomplete.
    notices: Vec<String>,
}

#[derive(Debug, Serialize)]
struct MapEdge {
    #[serde(flatten)]
    key: EdgeKey,
    #[serde(flatten)]
    totals: Totals,
    policies: BTreeSet<String>,
}

/// Reads the nodes, which starts or continues their collection, and returns the map as JSON.
pub(crate) fn take(client: &Client) -> anyhow::Result<String> {
    let nodes = nodes::select(client, &[], true)?.nodes;
    let asked = &nodes[..nodes.len().min(MAX_NODES)];
    let pollers = asked.iter().cloned().enumerate().map(|(index, node)| (client.clone(), index, node)).collect();
    let step = |(client, index, node): &mut (Client, usize, Node)| {
        ((*index, client.post::<_, NodeMap>("/v1/flows/map", &MapQuery { node: node.address.clone() })), None)
    };
    let mut results: BTreeMap<_, _> = fan_out::start(pollers, Some(Instant::now() + TIMEOUT), step)?.collect();

    let (mut edges, mut notices, mut nodes_read) = (Vec::new(), Vec::new(), 0);
    if asked.len() < nodes.len() {
        notices.push(format!("only {MAX_NODES} nodes are read; use `meshctl flows --all` for the others"));
    }
    for (index, Node { name, .. }) in asked.iter().enumerate() {
        match results.remove(&index) {
            None => notices.push(format!("cannot read {name}: no response within {} s", TIMEOUT.as_secs())),
            Some(Err(error)) => notices.push(format!("cannot read {name}: {}", Failure(error).message())),
            Some(Ok(map)) => {
                let lost = (!map.lost.is_empty()).then(|| describe(map.lost));
                let omitted = (map.omitted > 0).then(|| format!("not shown: the {} smallest edges", map.omitted));
                notices
                    .extend(map.warnings.into_iter().chain(lost).chain(omitted).map(|text| format!("{name}: {text}")));
                edges.extend(map.edges);
                nodes_read += 1;
            }
        }
    }
    let mut edges = combine(edges);
    let omitted = truncate(&mut edges);
    if omitted > 0 {
        notices.insert(0, format!("not shown: the {omitted} smallest edges; use `meshctl flows --all` with filters"));
    }
    let edges = edges.into_iter().map(|edge| MapEdge { totals: edge.totals(), key: edge.key, policies: edge.policies });
    Ok(serde_json::to_string(&ServiceMap { edges: edges.collect(), nodes_read, nodes: nodes.len(), notices })?)
}

/// Sums equal edges and sorts them by rank.
fn combine(reported: Vec<Edge>) -> Vec<Edge> {
    let mut sums = BTreeMap::new();
    for Edge { key, at_source, at_destination, policies } in reported {
        sums.entry(key).or_insert_with_key(|key| Edge::new(key.clone())).add([at_source, at_destination], &policies);
    }
    // The source's node sees a connection that the destination's node drops as unanswered.
    let is_explained = |key: &EdgeKey| {
        key.outcome == Outcome::NoReply && sums.contains_key(&EdgeKey { outcome: Outcome::Dropped, ..key.clone() })
    };
    let mut edges: Vec<Edge> = sums.values().filter(|edge| !is_explained(&edge.key)).cloned().collect();
    edges.sort_by_key(Edge::rank);
    edges
}

/// Keeps the first edges that fit the limits, and returns the number of the others.
fn truncate(edges: &mut Vec<Edge>) -> usize {
    let (total, mut workloads) = (edges.len(), BTreeSet::<Workload>::new());
    edges.retain(|Edge { key, .. }| {
        let ends = [&key.source, &key.destination];
        let fits = workloads.len() + ends.iter().filter(|end| !workloads.contains(**end)).count() <= MAX_WORKLOADS;
        workloads.extend(ends.into_iter().filter(|_| fits).cloned());
        fits
    });
    edges.truncate(MAX_EDGES);
    total - edges.len()
}
