//! Multi-cluster meshes over slow, lossy links.

use std::time::Duration;

use meshwork_gossip::limits::MIN_LINKS;
use meshwork_simulator::World;
use meshwork_simulator::clusters::measure;
use meshwork_simulator::random::sized;
use meshwork_simulator::wire::Conditions;
use meshwork_simulator::world::{InboundAccess, Wiring};

const SECOND: Duration = Duration::from_secs(1);
/// Nodes of each of two clusters.
const SIZE: usize = 25;

#[test]
fn inter_cluster_traffic_does_not_grow_with_cluster_size() {
    let [small, large] = [12, 30].map(|size| measure(1, 3, size, |figure| println!("{figure:?}")));
    assert!(small.met && large.met, "a target was missed");
    assert!(large.is_like(&small), "{small:?}, {large:?}");
}

/// Starts two clusters with the given configured peers and inbound reachability.
fn two(seed: u64, begins: impl Fn(usize) -> Vec<usize>, access: impl Fn(usize) -> InboundAccess) -> World {
    let mut world = World::asleep(seed, Wiring::Chosen((0..2 * SIZE).map(begins).collect()), 2 * SIZE);
    world.divide(SIZE, Conditions { latency: Duration::from_millis(40), ..Conditions::default() });
    (0..2 * SIZE).for_each(|node| world.set_door(node, access(node)));
    (0..2 * SIZE).for_each(|node| world.restart(node));
    is_one(&mut world, 30 * SECOND);
    world
}

fn is_one(world: &mut World, limit: Duration) {
    let took = world.run_until(limit, |world| world.agrees().is_ok());
    println!("converged after {took:?}");
    assert!(took.is_some(), "{:?} after {limit:?}", world.agrees());
}

fn links(world: &World, node: usize) -> usize {
    world.links().filter(|(near, _)| *near == node).count()
}

#[test]
fn a_cluster_behind_nat_keeps_enough_links() {
    let begins = |node: usize| if node == 0 { Vec::new() } else { vec![0] };
    for seed in 0..sized(1, 3) {
        let mut world = two(seed, begins, |node| if node < SIZE { InboundAccess::Open } else { InboundAccess::Closed });
        world.run(240 * SECOND);
        let least = (SIZE..2 * SIZE).map(|node| links(&world, node)).min();
        assert!(least >= Some(MIN_LINKS), "{least:?}");
        world.crash(0);
        world.run(5 * SECOND);
        is_one(&mut world, 15 * SECOND);
    }
}

#[test]
fn clusters_with_few_public_nodes_use_several_as_gateways() {
    let open = [30, 37, 44];
    let begins = |node: usize| match node {
        0 | SIZE => vec![open[0]],
        _ => vec![node / SIZE * SIZE, open[0]],
    };
    for seed in 0..sized(1, 3) {
        let mut world =
            two(seed, begins, |node| if open.contains(&node) { InboundAccess::Open } else { InboundAccess::Cluster });
        world.run(240 * SECOND);
        let crosses = |node: usize| world.links().any(|(near, far)| near == node && world.cluster(far) == 0);
        assert!(open.into_iter().filter(|node| crosses(*node)).count() > 1, "only one node connects the clusters");
        world.crash(open[0]);
        world.run(5 * SECOND);
        is_one(&mut world, 15 * SECOND);
    }
}
