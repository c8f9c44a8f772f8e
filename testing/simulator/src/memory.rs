//! Measures gossip memory per known peer from this process's resident set.

use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_gossip::Gossip;
use meshwork_gossip::limits::LINK_SIGN_INTERVAL;
use meshwork_identity::Identity;
use meshwork_wire::record::{LinkRecord, Links, Pods};
use meshwork_wire::{Incarnation, PeerId};

use crate::bench::degree;
use crate::content;
use crate::random::Random;

/// Peers added before measuring, to exclude one-time allocations.
const WARM: usize = 200;

/// Interval between sync rounds.
const STEP: Duration = Duration::from_millis(200);

/// Interval between peers, which lets the flush rate limiter refill.
const BETWEEN: Duration = Duration::from_secs(2);

/// Frames below this size include greetings and requests, but no peer's state.
const MAX_REQUEST: usize = 300;

/// The assumed page size.
const PAGE: usize = 4096;

/// Returns the mean growth of one node's resident memory per peer, in bytes. Replicas are not pooled, and each peer
/// publishes realistic [`content`] and links. A preloaded neighbour supplies them all, so other allocations do not
/// interfere.
///
/// # Errors
/// If `/proc/self/statm` cannot be read.
pub fn per_peer(count: usize) -> std::io::Result<f64> {
    let mut now = Instant::now();
    let mut neighbour = gossip(usize::MAX, now);
    let peers: Vec<PeerId> = (0..WARM + count).map(|number| identity(number).peer_id()).collect();
    for number in 0..WARM + count {
        now += BETWEEN;
        meet(&mut neighbour, now, number, &peers);
    }
    let mut node = gossip(usize::MAX - 1, now);
    link(now, &mut node, &mut neighbour);
    learn(&mut now, &mut node, &mut neighbour, WARM);
    let (known, before) = (node.origins(), resident()?);
    learn(&mut now, &mut node, &mut neighbour, WARM + count);
    let (learned, grown) = (node.origins() - known, resident()?.saturating_sub(before));
    // Leak them so that a later measurement cannot reuse the memory.
    std::mem::forget((node, neighbour));
    Ok((grown * PAGE) as f64 / learned as f64)
}

/// Returns the resident memory, in bytes, that gossip takes on a member of a mesh of `nodes` with `pods` pods each. Every pod has
/// 20 labels, of which one is its own and the others are those of one of ten workloads.
///
/// # Errors
/// If `/proc/self/statm` cannot be read.
pub fn with_pods(nodes: usize, pods: u32) -> std::io::Result<usize> {
    let extended = |number, now| {
        let mut gossip = gossip(number, now);
        gossip.enable_extensions(now).expect("it fits");
        gossip
    };
    let mut now = Instant::now();
    let (before, mut node) = (resident()?, extended(usize::MAX, now));
    let peers: Vec<PeerId> = (0..nodes).map(|number| identity(number).peer_id()).collect();
    for number in 0..nodes {
        let (mut peer, mut random) = (extended(number, now), Random::new(number as u64));
        publish(&mut peer, now, number, &peers);
        for pod in 0..pods {
            let (key, mut record) = content::pod_of(&mut random, u32::try_from(number).unwrap_or_default(), pod);
            record.labels.extend(
                (0..18).map(|label| (format!("app.example.com/label-{label}"), format!("workload-{}", pod % 10))),
            );
            peer.put::<Pods>(now, &key, &record).expect("it fits");
        }
        link(now, &mut node, &mut peer);
        // This outlasts the copies of a new extension. The peer is kept from learning the mesh, which would distort the result.
        for _ in 0..40 {
            now += Duration::from_secs(1);
            node.handle_timeout(now);
            peer.handle_timeout(now);
            peer.link_heard(now, node.peer_id(), now);
            for _ in 0..4 {
                carry(now, &mut peer, &mut node);
                for transmit in Vec::from_iter(std::iter::from_fn(|| node.poll_transmit())) {
                    if transmit.frame.len() < MAX_REQUEST {
                        peer.receive(now, node.peer_id(), &transmit.frame).expect("honest nodes behave");
                    }
                }
            }
        }
        assert!(node.entries_of::<Pods>(peer.peer_id()).eq(peer.own::<Pods>()), "the peer's pods were not synced");
        node.link_down(now, peer.peer_id());
        while node.poll_event().is_some() {}
    }
    Ok(resident()?.saturating_sub(before) * PAGE)
}

fn publish(peer: &mut Gossip, now: Instant, number: usize, peers: &[PeerId]) {
    content::publish(peer, now, u32::try_from(number).unwrap_or_default()).expect("it fits");
    let mut random = Random::new(number as u64);
    for _ in 1..degree(peers.len()) {
        peer.put::<Links>(now, &random.pick(peers), &LinkRecord { rtt_us: Some(100_000) }).expect("it fits");
    }
}

/// Syncs until the node knows at least `count` peers, subject to the new-origin rate limit.
fn learn(now: &mut Instant, node: &mut Gossip, neighbour: &mut Gossip, count: usize) {
    while node.origins() <= count {
        *now += STEP;
        for gossip in [&mut *node, &mut *neighbour] {
            gossip.handle_timeout(*now);
        }
        for _ in 0..4 {
            carry(*now, node, neighbour);
            carry(*now, neighbour, node);
        }
        while node.poll_event().is_some() {}
    }
}

fn link(now: Instant, one: &mut Gossip, other: &mut Gossip) {
    one.link_up(now, other.peer_id(), other.public_key());
    other.link_up(now, one.peer_id(), one.public_key());
}

fn resident() -> std::io::Result<usize> {
    let pages = std::fs::read_to_string("/proc/self/statm")?;
    let resident = pages.split_whitespace().nth(1).and_then(|pages| pages.parse().ok());
    resident.ok_or_else(|| std::io::Error::other("cannot parse /proc/self/statm"))
}

fn gossip(number: usize, now: Instant) -> Gossip {
    Gossip::new(Arc::new(identity(number)), Incarnation(1), now)
}

fn identity(number: usize) -> Identity {
    Identity::from_seed(Random::new(number as u64).bytes())
}

/// Copies a new peer's state to `node` over a temporary link. The reverse sync is cut short, because it would distort
/// the measurement.
fn meet(node: &mut Gossip, now: Instant, number: usize, peers: &[PeerId]) {
    let mut peer = gossip(number, now);
    let other = peer.peer_id();
    link(now, node, &mut peer);
    publish(&mut peer, now, number, peers);
    let later = now + LINK_SIGN_INTERVAL;
    peer.handle_timeout(later);
    for _ in 0..2 {
        carry(later, node, &mut peer);
        carry(later, &mut peer, node);
    }
    node.link_down(later, other);
    while node.poll_event().is_some() {}
    while node.poll_transmit().is_some() {}
    assert_eq!(node.latest(other), peer.latest(other), "the peer's state was not synced");
    // Leak it so that the measured node cannot reuse the memory.
    std::mem::forget(peer);
}

fn carry(now: Instant, from: &mut Gossip, to: &mut Gossip) {
    let sender = from.peer_id();
    while let Some(transmit) = from.poll_transmit() {
        to.receive(now, sender, &transmit.frame).expect("honest nodes behave");
    }
}
