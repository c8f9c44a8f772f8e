//! Uncommitted blocks can vanish with their holder, so peers must not yield to them.

use std::time::Duration;

use ipnet::Ipv4Net;
use meshwork_ipam::{Init, Input, Message, Promise};
use meshwork_wire::record::RingBlock;

use crate::mesh::World;

const SECOND: Duration = Duration::from_secs(1);

/// Restarts node 1, whose only witness claims one of its blocks in a promise.
fn restart_with_claim(world: &mut World, is_proven: bool) -> (Ipv4Net, RingBlock) {
    world.run_for(10);
    let (witness, node) = (world.id(0), world.id(1));
    let prefix = world.ipam(1).parts_of(node)[0];
    let known = world.nodes[1].disk.parts[&prefix].part.clone();
    world.power_off(1);
    world.start(1);

    let part = RingBlock { epoch: known.epoch + 2, owner: witness, gift: None, ..known };
    let untold = vec![(prefix, part.clone())];
    let testimony = Promise { deed: None, is_fresh: true, is_proven, silence: 0, ring: None, untold };
    let prepared = world.sent_to(0).find_map(|message| match message {
        Message::Seize { ward, ballot } if *ward == node => Some(*ballot),
        _ => None,
    });
    let ballot = prepared.unwrap();
    world.input(1, Input::Message { from: witness, message: Message::Testimony { ward: node, ballot, testimony } });
    (prefix, part)
}

/// The witness removed the node, and was removed itself before it committed the reclaimed block. Both have returned.
#[test]
fn an_owner_does_not_yield_to_an_uncommitted_claim() {
    let mut world = World::new(8, "10.9.0.0/24", &[Init::Seed, Init::Join], None);
    let (prefix, _) = restart_with_claim(&mut world, false);
    world.converge();
    assert_eq!(world.ipam(1).parts_of(world.id(1)), [prefix]);
    world.assert_invariants();
}

/// The witness's pods may already use the addresses. It reports the claim only once.
#[test]
fn contested_addresses_are_not_leased_until_resolved() {
    for is_recorded in [false, true] {
        let mut world = World::new(8, "10.9.0.0/24", &[Init::Seed, Init::Join], None);
        let (prefix, part) = restart_with_claim(&mut world, true);
        let (witness, node) = (world.id(0), world.id(1));
        world.sync(0, 1);
        world.advance(SECOND);
        let written = world.sent_to(0).find_map(|message| match message {
            Message::Record { ward, deed } if *ward == node => Some((deed.ballot, deed.write)),
            _ => None,
        });
        let (ballot, write) = written.unwrap();
        let message = Message::Recorded { ward: node, ballot, write };
        world.input(1, Input::Message { from: witness, message });
        assert!(world.ipam(1).is_proven(), "{}", world.ipam(1).status().reason);
        world.lease(1, "pod", 5 * SECOND);
        assert_eq!((world.ipam(1).leases().count(), world.ipam(1).parts_of(node)), (0, vec![prefix]));

        if is_recorded {
            world.input(1, Input::RingEntries { origin: witness, parts: vec![(prefix, part)] });
            assert_eq!(world.ipam(1).parts_of(node), []);
        } else {
            world.input(1, Input::StoodStill);
            world.run_for(8);
            world.lease(1, "pod", SECOND);
            assert_eq!((world.ipam(1).leases().count(), world.ipam(1).parts_of(node)), (1, vec![prefix]));
        }
    }
}
