//! Meshes in which only a few hubs accept connections, and all other nodes can only dial out.

use std::ops::Range;
use std::time::Duration;

use meshwork_gossip::MemberState;
use meshwork_gossip::limits::{HUB_DEGREE, MIN_HUB_LINKS};
use meshwork_simulator::World;
use meshwork_simulator::random::seed;
use meshwork_simulator::wire::Conditions;
use meshwork_simulator::world::{InboundAccess, Wiring};

const SECOND: Duration = Duration::from_secs(1);

/// The first `hubs` nodes are public. Every node is configured with node 0 only, and none is started.
fn mesh(hubs: usize, sites: usize) -> World {
    let mut world = World::asleep(seed(), Wiring::from_first(hubs + sites), hubs + sites);
    world.remembers = false;
    (hubs..hubs + sites).for_each(|site| world.set_door(site, InboundAccess::Closed));
    world
}

fn start(world: &mut World, nodes: Range<usize>) {
    nodes.for_each(|node| world.restart(node));
}

fn degrees(world: &World) -> Vec<usize> {
    let mut degrees = vec![0; world.count()];
    world.links().filter(|(_, far)| world.is_running(*far)).for_each(|(near, _)| degrees[near] += 1);
    degrees
}

#[track_caller]
fn wait(world: &mut World, what: &str, limit: Duration, mut condition: impl FnMut(&World) -> bool) {
    let began = world.elapsed();
    while !condition(world) {
        assert!(world.elapsed() < began + limit, "not within {limit:?}: {what}; links: {:?}", degrees(world));
        world.run(SECOND / 4);
    }
    println!("{what} after {:?}", world.elapsed() - began);
}

/// Waits until all running nodes see each other and have each other's current state.
#[track_caller]
fn converge(world: &mut World, limit: Duration) {
    let mut said = world.said_by_all();
    wait(world, "converged", limit, |world| world.is_one(&mut said));
}

#[track_caller]
fn wait_for_two_hubs(world: &mut World, sites: Range<usize>) {
    let is_redundant = |world: &World| degrees(world)[sites.clone()].iter().all(|links| *links >= MIN_HUB_LINKS);
    wait(world, "every site has two hubs", 200 * SECOND, is_redundant);
}

/// Returns the most dials that one site makes in `time`.
fn most_dials(world: &mut World, sites: Range<usize>, time: Duration) -> u64 {
    let before: Vec<u64> = sites.clone().map(|site| world.dials(site)).collect();
    world.run(time);
    sites.zip(before).map(|(site, before)| world.dials(site) - before).max().expect("sites")
}

fn sites_survive_the_loss_of_one_of_three_hubs(count: usize) {
    let (mut world, sites) = (mesh(3, count), 3..3 + count);
    world.conditions = Conditions { latency: Duration::from_millis(25), ..Conditions::default() };
    start(&mut world, 0..3 + count);
    converge(&mut world, 90 * SECOND);
    wait_for_two_hubs(&mut world, sites.clone());
    world.run(20 * SECOND);
    println!("links of the hubs: {:?}", &degrees(&world)[..3]);

    // This is the only hub that the sites were configured with.
    world.crash(0);
    let is_noticed = |world: &World| {
        let others = (1..world.count()).map(|node| world.sees_alive(node)).min();
        assert!(others >= Some(count + 1), "a live node was suspected");
        (1..world.count()).all(|node| !world.sees(node, 0, MemberState::Alive))
    };
    wait(&mut world, "all noticed the loss", 10 * SECOND, is_noticed);
    wait_for_two_hubs(&mut world, sites.clone());
    world.put(sites.end - 1, 1, "after the loss");
    converge(&mut world, 30 * SECOND);
    println!("links of the hubs: {:?}", &degrees(&world)[..3]);
}

#[test]
fn more_sites_than_one_word_of_link_slots_survive_the_loss_of_a_hub() {
    sites_survive_the_loss_of_one_of_three_hubs(150);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_thousand_sites_survive_the_loss_of_a_hub() {
    sites_survive_the_loss_of_one_of_three_hubs(1000);
}

#[test]
fn idle_sites_hardly_dial_even_when_some_are_switched_off() {
    for count in [3, 10, 28, 60] {
        let mut world = mesh(1, count + 1);
        start(&mut world, 0..count + 2);
        converge(&mut world, 30 * SECOND);
        world.run(30 * SECOND);
        world.crash(count + 1);
        let dials = most_dials(&mut world, 1..count + 1, 1200 * SECOND);
        println!("{count} sites: at most {dials} dials in 20 minutes");
        assert!((1..=6).contains(&dials), "{count} sites: {dials}");
    }
}

#[test]
fn sites_find_a_hub_that_joins_later_and_return_after_a_long_outage() {
    let (mut world, sites) = (mesh(2, 60), 2..62);
    start(&mut world, 0..1);
    start(&mut world, sites.clone());
    converge(&mut world, 30 * SECOND);
    world.run(120 * SECOND);
    start(&mut world, 1..2);
    wait_for_two_hubs(&mut world, sites.clone());

    world.crash(0);
    world.run(600 * SECOND);
    let dials = most_dials(&mut world, sites.clone(), 600 * SECOND);
    assert!(dials <= 12, "{dials} dials in ten minutes");
    // Without any link, the sites no longer wait for their backoff.
    world.restart(0);
    world.crash(1);
    world.run(10 * SECOND);
    converge(&mut world, 30 * SECOND);
}

#[test]
fn a_partition_between_hubs_with_sites_of_their_own_heals() {
    let mut world = mesh(2, 40);
    start(&mut world, 0..42);
    converge(&mut world, 30 * SECOND);
    wait_for_two_hubs(&mut world, 2..42);
    world.partition(|node| (node % 2) as u8);
    world.run(900 * SECOND);
    assert!(world.sees(2, 3, MemberState::Dead) && world.sees(2, 4, MemberState::Alive));
    world.heal();
    converge(&mut world, 30 * SECOND);
}

/// The nodes of a site link to each other, so none is without a link when it asks the hub.
#[test]
fn sites_of_several_nodes_are_admitted() {
    let (size, count) = (3, 3 * 50);
    let peers = |node: usize| [0, node / size * size].into_iter().filter(|peer| *peer != node).collect();
    let mut world = World::asleep(seed(), Wiring::Chosen((0..count).map(peers).collect()), count);
    world.divide(size, Conditions::default());
    (1..count).for_each(|node| world.set_door(node, InboundAccess::Cluster));
    start(&mut world, 0..count);
    converge(&mut world, 60 * SECOND);
    world.run(120 * SECOND);
    assert!((0..count).all(|node| world.sees_alive(node) == count - 1));
    let dials = most_dials(&mut world, size..count, 300 * SECOND);
    assert!(dials <= 8, "{dials} dials in five minutes");
}

#[test]
fn a_mass_join_of_reachable_nodes_makes_no_hub() {
    let mut world = mesh(300, 0);
    world.conditions = Conditions { latency: Duration::from_millis(50), loss: 100, ..Conditions::default() };
    start(&mut world, 0..300);
    let mut most = 0;
    for _ in 0..80 {
        world.run(SECOND / 4);
        most = degrees(&world).into_iter().fold(most, usize::max);
    }
    println!("at most {most} links");
    assert!(most <= HUB_DEGREE && (0..300).all(|node| world.sees_alive(node) == 299), "{most}");
}
