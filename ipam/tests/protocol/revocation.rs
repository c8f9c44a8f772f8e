//! A member publishes the highest valid numbers, and is then revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::Ipv4Net;
use meshwork_identity::Identity;
use meshwork_ipam::{Ballot, Block, Distrust, Input, Message, OwnershipRecord, RecoveryMode, Transfer};
use meshwork_wire::record::{RingBlock, TransferProof};
use meshwork_wire::{Incarnation, PeerId, Version};

use crate::lossless::LosslessMesh;

const RANGE: &str = "10.0.0.0/22";
const RING: [u8; 16] = [7; 16];
const MAX_EPOCH: u32 = u32::MAX / 2;
const HONEST: [usize; 3] = [0, 1, 2];
const ATTACKER: usize = 3;

/// Four nodes with a pod each. The attacker has stopped, and only what the test writes in its name follows.
fn mesh(mode: RecoveryMode) -> LosslessMesh {
    let mut mesh = LosslessMesh::new(RANGE, 4);
    mesh.nodes.iter_mut().for_each(|node| node.ipam.set_recovery_mode(mode));
    run(&mut mesh, 1);
    (0..4).for_each(|node| assert!(mesh.lease(node, "pod").is_ok()));
    run(&mut mesh, 15);
    mesh.dead = Some(ATTACKER);
    mesh.gossip();
    mesh
}

fn run(mesh: &mut LosslessMesh, seconds: u32) {
    (0..2 * seconds).for_each(|_| mesh.advance(Duration::from_millis(500)));
}

/// The attacker's entry for `prefix`, which is signed if it names another owner.
fn entry(mesh: &LosslessMesh, prefix: Ipv4Net, owner: PeerId, epoch: u32, counter: u64) -> RingBlock {
    let (giver, version) = (mesh.id(ATTACKER), Version { incarnation: Incarnation(1), counter });
    let mut part = RingBlock { ring: RING, epoch, version, owner, gift: None };
    let signature = Identity::from_seed([ATTACKER as u8 + 1; 32]).sign(&part.signed_bytes(prefix, giver)).0.to_vec();
    part.gift = (owner != giver).then_some(TransferProof { giver, signature });
    part
}

fn claim_all(mesh: &mut LosslessMesh, owner: PeerId, epoch: u32) {
    let range = RANGE.parse().unwrap();
    mesh.nodes[ATTACKER].published = [(range, entry(mesh, range, owner, epoch, u64::MAX / 2))].into();
    mesh.gossip();
    run(mesh, 1);
}

fn distrust(mesh: &mut LosslessMesh, distrust: &Distrust) {
    HONEST.into_iter().for_each(|node| mesh.nodes[node].ipam.set_distrust(distrust.clone()));
    mesh.gossip();
    run(mesh, 6);
}

fn revoke(mesh: &mut LosslessMesh) {
    let revoked = Distrust::new([mesh.id(ATTACKER)].into(), [], 1);
    distrust(mesh, &revoked);
}

fn remove(mesh: &mut LosslessMesh) {
    let (peer, deadline) = (mesh.id(ATTACKER), mesh.now + Duration::from_secs(20));
    mesh.input(0, Input::Remove { token: 1000, peer, force: true, deadline });
    run(mesh, 25);
}

fn quarantined(mesh: &LosslessMesh) -> usize {
    HONEST.into_iter().map(|node| mesh.nodes[node].ipam.quarantined().count()).sum()
}

/// Every address has the same live owner on all nodes, and each of them can obtain one.
fn assert_recovered(mesh: &mut LosslessMesh, case: &str) {
    let owners = mesh.nodes[0].ipam.ownership();
    assert!(HONEST.iter().all(|node| mesh.nodes[*node].ipam.ownership() == owners), "{case}: the views differ");
    let live: BTreeSet<PeerId> = HONEST.map(|node| mesh.id(node)).into();
    assert!(owners.keys().all(|owner| live.contains(owner)), "{case}: {owners:?}");
    assert_eq!(HONEST.map(|node| mesh.nodes[node].ipam.status().owned).iter().sum::<u64>(), 1024, "{case}");
    for node in HONEST {
        let leased = mesh.lease(node, "later");
        assert!(leased.is_ok(), "{case}, node {node}: {leased:?}");
    }
}

#[test]
fn revocation_and_removal_undo_a_claim_at_any_epoch() {
    for mode in [RecoveryMode::Available, RecoveryMode::Strict] {
        for (epoch, is_in_own_name) in [(1, true), (1 << 24, true), (MAX_EPOCH, true), (1, false), (MAX_EPOCH, false)] {
            let (mut mesh, case) = (mesh(mode), format!("{mode:?}, epoch {epoch}, own name: {is_in_own_name}"));
            let owner = if is_in_own_name { mesh.id(ATTACKER) } else { PeerId([0xee; 16]) };
            claim_all(&mut mesh, owner, epoch);
            assert_eq!(quarantined(&mesh), 3, "{case}: a member's claim counts");
            revoke(&mut mesh);
            assert_eq!(quarantined(&mesh), if mode == RecoveryMode::Strict { 3 } else { 0 }, "{case}");
            remove(&mut mesh);
            assert_recovered(&mut mesh, &case);
        }
    }
}

#[test]
fn a_removal_before_the_revocation_does_not_adopt_the_highest_epoch() {
    let mut mesh = mesh(RecoveryMode::Available);
    let attacker = mesh.id(ATTACKER);
    claim_all(&mut mesh, attacker, MAX_EPOCH);
    remove(&mut mesh);
    revoke(&mut mesh);
    remove(&mut mesh);
    assert_recovered(&mut mesh, "removed twice");
}

#[test]
fn a_revoked_peer_takes_nothing_through_its_entries_or_its_record() {
    [RecoveryMode::Available, RecoveryMode::Strict].into_iter().for_each(forge_record);
}

fn forge_record(mode: RecoveryMode) {
    let mut mesh = mesh(mode);
    let (attacker, version) = (mesh.id(ATTACKER), Version::default());
    let record = OwnershipRecord {
        ballot: Ballot { round: 9, writer: attacker },
        write: 1,
        ring: RING,
        witnesses: HONEST.map(|node| mesh.id(node)).to_vec(),
        owned: vec![Block { prefix: RANGE.parse().unwrap(), epoch: 1000, version }],
        given: Vec::new(),
        taken: Vec::new(),
    };
    for node in HONEST {
        mesh.input(
            node,
            Input::Message { from: attacker, message: Message::Record { ward: attacker, deed: record.clone() } },
        );
    }
    revoke(&mut mesh);
    claim_all(&mut mesh, attacker, MAX_EPOCH);
    assert_eq!(quarantined(&mesh), 0);
    remove(&mut mesh);
    assert_eq!(quarantined(&mesh), 0);
    assert_recovered(&mut mesh, "a forged record");
}

#[test]
fn a_transfer_is_not_accepted_at_the_highest_epoch_or_counter() {
    let is_accepted = |epoch, counter| {
        let mut mesh = mesh(RecoveryMode::Available);
        let (giver, before) = (mesh.id(ATTACKER), mesh.nodes[1].ipam.status().owned);
        let prefix = mesh.nodes[ATTACKER].ipam.parts_of(giver)[0];
        let gift = Transfer { prefix, part: entry(&mesh, prefix, mesh.id(1), epoch, counter), round: 0 };
        mesh.input(
            1,
            Input::Message { from: giver, message: Message::Gift { request: Version::default(), giver, gift } },
        );
        mesh.nodes[1].ipam.status().owned > before
    };
    assert_eq!([is_accepted(2, 1), is_accepted(MAX_EPOCH, 1), is_accepted(2, u64::MAX / 2)], [true, false, false]);
}

#[test]
fn the_withdrawn_claim_of_a_refused_peer_stops_counting_without_a_restart() {
    let mut mesh = mesh(RecoveryMode::Available);
    let (attacker, victim) = (mesh.id(ATTACKER), mesh.id(1));
    let (before, prefix) = (mesh.nodes[0].ipam.parts_of(victim), mesh.nodes[1].ipam.parts_of(victim)[0]);
    // Only one node sees the claim, so the victim does not yield.
    for parts in [vec![(prefix, entry(&mesh, prefix, attacker, 5, 1))], Vec::new()] {
        mesh.input(0, Input::RingEntries { origin: attacker, parts });
    }
    assert_ne!(mesh.nodes[0].ipam.parts_of(victim), before);
    mesh.nodes[ATTACKER].published = BTreeMap::new();
    mesh.nodes[0].ipam.set_distrust(Distrust::new(BTreeSet::new(), [attacker], 0));
    assert_eq!(mesh.nodes[0].ipam.parts_of(victim), before);
}
