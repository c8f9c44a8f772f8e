//! Graph metrics.

use std::collections::{BTreeSet, VecDeque};

/// Neighbours of each node.
pub(crate) type Graph = Vec<BTreeSet<usize>>;

/// Returns the hop count to each node, or `None` if it is unreachable.
pub(crate) fn distances(graph: &Graph, from: usize) -> Vec<Option<usize>> {
    let mut found = vec![None; graph.len()];
    found[from] = Some(0);
    let mut open = VecDeque::from([from]);
    while let Some(node) = open.pop_front() {
        for &next in &graph[node] {
            if found[next].is_none() {
                found[next] = found[node].map(|steps| steps + 1);
                open.push_back(next);
            }
        }
    }
    found
}

/// Returns each node's connected component, identified by its lowest member.
pub(crate) fn components(graph: &Graph) -> Vec<usize> {
    let mut of = vec![usize::MAX; graph.len()];
    for from in 0..graph.len() {
        if of[from] == usize::MAX {
            for (node, steps) in distances(graph, from).into_iter().enumerate() {
                if steps.is_some() {
                    of[node] = from;
                }
            }
        }
    }
    of
}

/// Estimates the diameter from a sample of nodes. Returns `None` if the graph is disconnected.
pub(crate) fn diameter(graph: &Graph, living: &[usize]) -> Option<usize> {
    let from = living.iter().step_by(living.len().div_ceil(20));
    from.map(|&node| {
        living.iter().map(|&to| distances(graph, node)[to]).max_by_key(|steps| steps.unwrap_or(usize::MAX))?
    })
    .max_by_key(|steps| steps.unwrap_or(usize::MAX))?
}

/// Returns the fraction of nodes in the largest component after removing `gone`.
pub(crate) fn largest_part(graph: &Graph, living: &[usize], gone: &BTreeSet<usize>) -> f64 {
    let rest: Graph = graph
        .iter()
        .enumerate()
        .map(|(node, links)| if gone.contains(&node) { BTreeSet::new() } else { links - gone })
        .collect();
    let left: Vec<usize> = living.iter().copied().filter(|node| !gone.contains(node)).collect();
    let of = components(&rest);
    let mut sizes = vec![0_usize; graph.len()];
    left.iter().for_each(|&node| sizes[of[node]] += 1);
    *sizes.iter().max().expect("nodes") as f64 / left.len() as f64
}
