//! Limits on record size and on the work that peers can cause.

use std::time::Duration;

use ipnet::Ipv4Net;
use meshwork_ipam::{
    Ballot, Block, BlockRequest, BlockState, Change, HeldBlock, Input, LocalRecord, MAX_MESSAGE, Message,
    OwnershipRecord, Promise, Receipt, StatusState, Transfer,
};
use meshwork_wire::record::{RingBlock, TransferProof};
use meshwork_wire::{Incarnation, Order, PeerId, Version, frame};

use crate::lossless::LosslessMesh;

const SECOND: Duration = Duration::from_secs(1);

/// The ring ID that the test nodes generate.
const RING: [u8; 16] = [7; 16];

const VERSION: Version = Version { incarnation: Incarnation(1), counter: 100 };

/// Blocks of eight addresses that cannot be merged.
fn parts(range: std::ops::Range<u32>) -> impl Iterator<Item = Ipv4Net> {
    range.map(|number| Ipv4Net::new((0x0a00_0000 + 16 * number).into(), 29).unwrap())
}

fn part(owner: PeerId) -> RingBlock {
    RingBlock { ring: RING, epoch: 0, version: VERSION, owner, gift: None }
}

/// Three nodes, of which the first has `owned` blocks and `given` transfers that will be refused.
fn with_blocks(owned: u32, given: u32) -> LosslessMesh {
    let mut mesh = LosslessMesh::new("10.0.0.0/16", 3);
    mesh.advance(SECOND);
    let (mine, others) = (part(mesh.id(0)), [part(mesh.id(1)), part(mesh.id(2))]);
    // A round that the recipients never reached.
    let round = 9;
    let deed = OwnershipRecord {
        ballot: Ballot { round: 5, writer: mesh.id(0) },
        write: 1,
        ring: RING,
        witnesses: Vec::new(),
        owned: parts(0..owned).map(|prefix| Block { prefix, epoch: 0, version: VERSION }).collect(),
        given: parts(owned..owned + given)
            .zip(others.iter().cycle())
            .map(|(prefix, part)| Transfer { prefix, part: part.clone(), round })
            .collect(),
        taken: Vec::new(),
    };
    let put =
        |prefix, part: &RingBlock, holding| Change::PutPart { prefix, held: HeldBlock { part: part.clone(), holding } };
    let open = || BlockState::Given { request: Version::default(), round, acknowledged: false };
    let owned = parts(0..owned).map(|prefix| put(prefix, &mine, BlockState::Owned));
    let given = deed.given.iter().map(|gift| put(gift.prefix, &gift.part, open()));
    let mut disk: Vec<Change> = owned.chain(given).collect();
    disk.push(Change::PutDeed(Box::new(LocalRecord {
        deed,
        anchors: Vec::new(),
        recorded: true,
        in_transit: Vec::new(),
    })));
    mesh.restart(0, &disk);
    mesh
}

/// Uses the counters of a node after a million restarts and transfers.
#[test]
fn the_largest_record_fits_in_a_message() {
    let (peer, counter) = (PeerId([9; 16]), 1 << 20);
    let version = Version { incarnation: Incarnation(counter), counter };
    let order = Order { epoch: 1000, version, peer };
    let gift = Some(TransferProof { giver: peer, signature: vec![9; 64] });
    let part = RingBlock { ring: RING, epoch: 1000, version, owner: peer, gift };
    let deed = OwnershipRecord {
        ballot: Ballot { round: 1 << 20, writer: peer },
        write: counter,
        ring: RING,
        witnesses: vec![peer; 3],
        owned: parts(0..488).map(|prefix| Block { prefix, epoch: 1000, version }).collect(),
        given: parts(0..24).map(|prefix| Transfer { prefix, part: part.clone(), round: 1000 }).collect(),
        taken: parts(0..64).map(|prefix| Receipt { prefix, order, giver: peer }).collect(),
    };
    let untold = parts(0..32).map(|prefix| (prefix, RingBlock { gift: None, ..part.clone() })).collect();
    let testimony =
        Promise { deed: Some(deed), is_fresh: true, is_proven: true, silence: 1 << 30, ring: Some(u64::MAX), untold };
    let message = Message::Testimony { ward: peer, ballot: Ballot { round: 1 << 20, writer: peer }, testimony };
    let size = frame::encode(&message).len();
    assert!(size <= MAX_MESSAGE, "{size} bytes");
}

#[test]
fn returned_blocks_beyond_the_accept_limit_stay_transferable() {
    let mut mesh = with_blocks(250, 8);
    assert!(mesh.lease(0, "pod").is_ok());
    mesh.advance(SECOND);
    let status = mesh.nodes[0].ipam.status();
    // It has begun to pass free blocks on.
    assert_eq!(status.owned, 257 * 8);
    assert!(status.state == StatusState::Ready && status.reason.contains("accepts no more"), "{}", status.reason);
    // More than the other two have.
    for pod in 0..mesh.nodes[1].ipam.status().owned + mesh.nodes[2].ipam.status().owned {
        let leased = mesh.lease(1, &pod.to_string());
        assert!(leased.is_ok(), "pod {pod}: {leased:?}");
    }
    assert!(mesh.nodes[0].ipam.status().owned < 257 * 8);
}

#[test]
fn an_oversized_record_is_reported_and_does_not_block_leases() {
    let mut mesh = with_blocks(600, 0);
    assert!(mesh.lease(0, "pod").is_ok());
    let status = mesh.nodes[0].ipam.status();
    assert!(status.state == StatusState::Ready && status.reason.contains("600 blocks"), "{}", status.reason);
}

#[test]
fn an_oversized_record_calls_for_removal_instead_of_a_drain() {
    let mut mesh = with_blocks(600, 0);
    let advises_removal = |reason: &str| reason.contains("meshctl peer remove") && !reason.contains("drain");
    let reason = mesh.nodes[0].ipam.status().reason;
    assert!(advises_removal(&reason), "{reason}");

    mesh.input(0, Input::Leave { token: 99, deadline: mesh.now + 5 * SECOND });
    (0..6).for_each(|_| mesh.advance(SECOND));
    let left = mesh.left.unwrap().unwrap_err();
    assert!(left.addresses == 600 * 8 && advises_removal(&left.reason), "{left}");
}

/// Injects a block request from node 0 to node 1.
fn ask_for_more(mesh: &mut LosslessMesh, request: u64) {
    let request = Version { counter: request, ..VERSION };
    let ask = BlockRequest { request, ring: Some(RING), round: Some(5), want_log2: 6, urgent: true, within: None };
    let from = mesh.id(0);
    mesh.input(1, Input::Message { from, message: Message::Ask(ask) });
}

#[test]
fn a_declined_transfer_returns_to_its_donor_permanently() {
    let mut mesh = with_blocks(256, 0);
    // The node would pass free blocks on, and so make room.
    mesh.nodes[0].ipam.withhold(parts(0..256).map(|prefix| prefix.addr()).collect());
    mesh.advance(SECOND);
    let (before, owned) = (mesh.owned(1), mesh.owned(0));
    ask_for_more(&mut mesh, 1);
    assert!(mesh.owned(1) < before, "the transfer has started");
    (0..10).for_each(|_| mesh.advance(SECOND));
    assert_eq!((mesh.owned(1), mesh.owned(0)), (before, owned));

    // Losing a block to a peer makes room.
    let (other, prefix) = (mesh.id(2), parts(0..1).next().unwrap());
    mesh.input(0, Input::RingEntries { origin: other, parts: vec![(prefix, RingBlock { epoch: 1, ..part(other) })] });
    let (from, message) = (mesh.id(1), mesh.offer.clone().unwrap());
    mesh.input(0, Input::Message { from, message });
    (0..3).for_each(|_| mesh.advance(SECOND));
    assert_eq!((mesh.owned(1), mesh.owned(0)), (before, owned - 8), "a replayed offer is refused");

    ask_for_more(&mut mesh, 2);
    // The node soon returns a block that it does not need.
    mesh.advance(Duration::from_millis(1));
    assert_eq!(mesh.owned(0) + mesh.owned(1), before + owned - 8);
    assert!(mesh.owned(1) < before, "a new offer is accepted");
}

#[test]
fn a_node_with_many_used_blocks_keeps_the_space_that_it_needs() {
    let mut mesh = with_blocks(200, 0);
    mesh.nodes[0].ipam.withhold(
        parts(0..200).flat_map(|prefix| (0..8).map(move |offset| (prefix.addr().to_bits() + offset).into())).collect(),
    );
    // The node has no free address, so it requests a block before any pod needs one.
    let [settled, later] = [(); 2].map(|()| {
        (0..60).for_each(|_| mesh.advance(SECOND));
        mesh.transfers
    });
    assert_eq!(settled, later, "blocks keep moving");
    assert!(mesh.owned(0) > 200 * 8, "it has no free address");
}

#[test]
fn repeated_refusals_cause_backoff() {
    let mut mesh = LosslessMesh::new("10.0.0.0/24", 2);
    mesh.advance(SECOND);
    assert!(mesh.lease(1, "pod").is_ok());
    mesh.liar = Some(1);
    mesh.gossip();
    let before = mesh.transfers;
    mesh.input(0, Input::Leave { token: 99, deadline: mesh.now + 3600 * SECOND });
    for _ in 0..3600 {
        mesh.advance(SECOND);
    }
    assert!((4..30).contains(&(mesh.transfers - before)), "{} transfers within an hour", mesh.transfers - before);
    assert!(mesh.nodes[0].ipam.status().owned > 0);

    mesh.liar = None;
    mesh.gossip();
    for _ in 0..700 {
        mesh.advance(SECOND);
    }
    assert_eq!(mesh.nodes[0].ipam.status().owned, 0, "the drain completes once the peer accepts");
}
