//! Directed tests of peer removal.

use std::time::Duration;

use meshwork_ipam::{Block, Init};

use crate::mesh::World;

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// A mesh in which every node owns blocks and all but `left` are destroyed.
fn with_survivors(nodes: usize, left: &[usize]) -> World {
    let inits: Vec<Init> = (0..nodes).map(|node| if node == 0 { Init::Seed } else { Init::Join }).collect();
    let mut world = World::new(3, "10.9.0.0/24", &inits, None);
    world.run_for(10);
    for pod in 0..4 {
        (0..nodes).for_each(|node| world.lease(node, &pod.to_string(), Duration::from_secs(5)));
        world.run_for(1);
    }
    world.run_for(10);
    (0..nodes).filter(|node| !left.contains(node)).for_each(|node| world.destroy(node));
    world.run_for(35);
    world
}

fn remove(world: &mut World, by: usize, peer: usize, force: bool) {
    world.remove(by, peer, force, REMOVAL_TIMEOUT);
    world.run_for(21);
    let outcome = &world.nodes[peer].removal;
    assert!(matches!(outcome, Some(Ok(_))), "node {peer} by node {by}, forced: {force}: {outcome:?}");
}

fn is_witness(world: &World, node: usize, peer: usize) -> bool {
    world.nodes[node].disk.wards.get(&world.id(peer)).is_some_and(|ward| ward.deed.is_some())
}

/// The last peer has one witness left. The remover must query itself too, and stores records of force-removed peers.
#[test]
fn an_unforced_removal_succeeds_after_forced_ones() {
    let mut tried = 0;
    for (left, other) in (0..6).flat_map(|left| (0..6).map(move |other| (left, other))).filter(|(a, b)| a != b) {
        let mut world = with_survivors(6, &[left, other]);
        let gone: Vec<usize> = (0..6).filter(|peer| ![left, other].contains(peer)).collect();
        let is_last = |peer: &&usize| is_witness(&world, other, **peer) && !is_witness(&world, left, **peer);
        let Some(last) = gone.iter().find(is_last).copied() else { continue };
        gone.iter().filter(|peer| **peer != last).for_each(|peer| remove(&mut world, left, *peer, true));
        remove(&mut world, left, last, false);
        world.power_off(other);
        world.start(other);
        world.run_for(15);
        assert!(world.ipam(other).is_proven(), "{}", world.ipam(other).status().reason);
        assert_eq!(world.fault(), None);
        tried += 1;
    }
    assert!(tried > 0);
}

/// Splits a node's largest block into 256 unmergeable ones, which is the accept limit.
fn fragment(world: &mut World, node: usize) {
    world.crash(node);
    let disk = &mut world.nodes[node].disk;
    let largest = disk.parts.keys().min_by_key(|prefix| prefix.prefix_len()).copied().unwrap();
    let whole = disk.parts.remove(&largest).unwrap();
    let own = disk.deed.as_mut().unwrap();
    own.deed.owned.retain(|block| block.prefix != largest);
    for (prefix, epoch) in largest.subnets(largest.prefix_len() + 8).unwrap().zip([1, 2].into_iter().cycle()) {
        let mut held = whole.clone();
        (held.part.epoch, held.part.gift) = (epoch, None);
        own.deed.owned.push(Block { prefix, epoch, version: held.part.version });
        disk.parts.insert(prefix, held);
    }
    (own.deed.write, own.recorded) = (own.deed.write + 1, false);
    world.start(node);
    // The node would pass free blocks on, and so make room.
    let used = largest.subnets(largest.prefix_len() + 8).unwrap().map(|prefix| prefix.addr());
    world.nodes[node].ipam.as_mut().unwrap().withhold(used.collect());
}

#[test]
fn a_full_remover_passes_blocks_to_another_node() {
    let mut world = World::new(4, "10.9.0.0/16", &[Init::Seed, Init::Join, Init::Join], None);
    world.run_for(10);
    let owned = |world: &World, node: usize| world.ipam(node).status().owned;
    let reclaimed = owned(&world, 1);
    world.destroy(1);
    fragment(&mut world, 0);
    world.run_for(35);
    let before = owned(&world, 2);
    remove(&mut world, 0, 1, false);
    assert_eq!(owned(&world, 2), before + reclaimed);
}

#[test]
fn the_published_blocks_of_an_uncommitted_ring_are_reclaimed() {
    let mut world = World::new(1, "10.9.0.0/24", &[Init::Auto { has_peers: false }, Init::Join], None);
    // Recovery commits an empty record before the ring exists.
    world.power_off(0);
    world.start(0);
    world.run_for(4);
    world.advance(Duration::from_secs(2));
    world.sync(0, 1);
    world.destroy(0);
    world.advance(Duration::from_secs(35));
    let record = world.nodes[1].disk.wards[&world.id(0)].deed.as_ref().unwrap();
    let published = world.ipam(1).parts_of(world.id(0));
    assert!(record.owned.is_empty() && !published.is_empty(), "{record:?}, {published:?}");

    remove(&mut world, 1, 0, false);
    let owned = world.ipam(1).parts_of(world.id(1));
    assert_eq!(world.ipam(1).status().owned, 256, "including the block of its uncommitted transfer");
    assert!(published.iter().all(|block| owned.iter().any(|own| own.contains(block))), "{owned:?}");
    world.check_liveness();
    world.assert_invariants();
}

/// The recipient dies before gossip announces its round, so its remover first picks the same one.
#[test]
fn an_open_transfer_returns_if_gossip_lacks_the_recipients_last_round() {
    for (donor, recipient) in [(0, 1), (1, 0)] {
        let mut inits = [Init::Join; 2];
        inits[donor] = Init::Seed;
        let mut world = World::new(1, "10.9.0.0/24", &inits, None);
        world.power_off(recipient);
        world.run_for(10);
        world.start(recipient);
        world.sync(donor, recipient);
        let is_offered = |world: &World| world.nodes[donor].disk.deed.iter().any(|own| !own.deed.given.is_empty());
        for _ in 0..1000 {
            if !is_offered(&world) {
                world.deliver();
                world.advance(Duration::from_millis(10));
            }
        }
        assert!(is_offered(&world));
        world.destroy(recipient);
        world.converge();
        world.assert_invariants();
    }
}

/// Lets a newcomer accept a block and commit its record, while its donor receives neither the receipt nor gossip.
fn accept_unnoticed(world: &mut World, founders: usize, recipient: usize) {
    let has_accepted =
        |world: &World| world.nodes[recipient].disk.deed.iter().any(|own| own.recorded && !own.deed.taken.is_empty());
    world.update_all_members();
    (0..founders).for_each(|founder| world.sync(recipient, founder));
    (0..founders).for_each(|founder| world.sync(founder, recipient));
    world.lease(recipient, "pod", REMOVAL_TIMEOUT);
    for _ in 0..2000 {
        if !has_accepted(world) {
            world.advance(Duration::from_millis(10));
            world.deliver();
        }
    }
    assert!(has_accepted(world));
    world.power_off(recipient);
    (0..founders).for_each(|founder| world.nodes[founder].side = 2);
    world.exchange();
}

/// The remover has heard of no other node, so the peer seems to own nothing.
#[test]
fn an_uninformed_remover_does_not_refuse_a_transfer_that_the_peer_accepted() {
    for founders in [2, 5] {
        let mut world = with_survivors(founders, &Vec::from_iter(0..founders));
        let range = "10.9.0.0/24".parse().unwrap();
        let (peer, remover) = (world.add(Init::Join, range, 1), world.add(Init::Join, range, 1));
        world.exchange();
        world.nodes[peer].side = 0;
        accept_unnoticed(&mut world, founders, peer);
        let block = world.nodes[peer].disk.deed.as_ref().unwrap().deed.taken[0].prefix;
        world.run_for(35);
        remove(&mut world, remover, peer, false);

        world.nodes[remover].side = 2;
        let is_reused = |world: &World| {
            let owned = (0..founders).chain([remover]).flat_map(|node| world.ipam(node).parts_of(world.id(node)));
            owned.into_iter().any(|part| part.contains(&block.addr()))
        };
        for _ in 0..60 {
            if !is_reused(&world) {
                world.run_for(1);
            }
        }
        assert!(is_reused(&world), "{block} was not reclaimed");
        let records = (0..founders).filter_map(|node| world.nodes[node].disk.wards.get(&world.id(peer)));
        let writers: Vec<_> = records.filter_map(|ward| Some(ward.deed.as_ref()?.ballot.writer)).collect();
        assert!(!writers.contains(&world.id(peer)), "the peer would recover {block} from its witnesses");
        world.start(peer);
        world.converge();
        world.assert_invariants();
    }
}
