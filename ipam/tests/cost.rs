//! Checks that the cost of a lease is independent of the number of leases and blocks.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_identity::Identity;
use meshwork_ipam::{Config, Effect, Init, Input, Ipam, LeaseRequest, Member, Message, Snapshot, Transfer};
use meshwork_wire::record::{Ranges, RingBlock, TransferProof, WitnessSetRecord};
use meshwork_wire::{Incarnation, MemberState, Version};

const ROUNDS: usize = 1000;

fn ranges() -> Ranges {
    Ranges { v4: "10.32.0.0/12".parse().unwrap(), v6: "fd4d:6573:6877::/48".parse().unwrap() }
}

/// Processes an input, reading what the daemon reads after each decision.
fn input(ipam: &mut Ipam, now: Instant, input: Input) -> Vec<Effect> {
    let (mut effects, mut next) = (Vec::new(), Some(input));
    while let Some(input) = next.take() {
        let decision = ipam.decide(now, &mut |bytes| bytes.fill(7), input);
        ipam.apply(&decision.changes);
        let shown = (ipam.status(), ipam.ownership(), ipam.leases_by_name().clone());
        assert!(shown.0.allocated <= shown.0.owned);
        effects.extend(decision.effects);
        next = ipam.poll_timeout().filter(|timeout| *timeout <= now).map(|_| Input::Tick);
    }
    effects
}

/// A node with 65,536 addresses, whose peer publishes `parts` other blocks.
fn node(parts: u32) -> (Ipam, Instant) {
    let (now, giver) = (Instant::now(), Identity::from_seed([2; 32]));
    let (identity, Ranges { v4: range4, v6: range6 }) = (Arc::new(Identity::from_seed([1; 32])), ranges());
    let me = identity.peer_id();
    let incarnation = Incarnation(1);
    let config = Config { identity, incarnation, range4, range6, init: Init::Join, resumed: false };
    let mut ipam = Ipam::restore(config, Snapshot::default(), now).unwrap();
    let member = Member {
        key: giver.public_key(),
        state: MemberState::Alive,
        free: None,
        ranges: Some(ranges()),
        own6: None,
        deed: WitnessSetRecord::default(),
        removals: BTreeMap::new(),
    };
    input(&mut ipam, now, Input::Started);
    input(&mut ipam, now, Input::Members([(giver.peer_id(), member)].into()));
    let part = |owner, counter| {
        let version = Version { incarnation, counter: u64::from(counter) };
        RingBlock { ring: [9; 16], epoch: 0, version, owner, gift: None }
    };
    // Different versions prevent merging.
    let small = (0..parts).map(|number| {
        let prefix = Ipv4Net::new((0x0a28_0000 + (number << 6)).into(), 26).unwrap();
        (prefix, part(giver.peer_id(), number + 1))
    });
    let prefix: Ipv4Net = "10.32.0.0/16".parse().unwrap();
    let mut gift = part(me, 1);
    let signature = giver.sign(&gift.signed_bytes(prefix, giver.peer_id())).0.to_vec();
    gift.gift = Some(TransferProof { giver: giver.peer_id(), signature });
    input(&mut ipam, now, Input::RingEntries { origin: giver.peer_id(), parts: small.collect() });
    let (from, gift) = (giver.peer_id(), Transfer { prefix, part: gift, round: 0 });
    let message = Message::Gift { request: gift.part.version, giver: from, gift };
    input(&mut ipam, now, Input::Message { from, message });
    assert_eq!(ipam.status().owned, 1 << 16, "{:?}", ipam.status());
    (ipam, now)
}

fn lease(ipam: &mut Ipam, now: Instant, sandbox: String) {
    let request = LeaseRequest { sandbox, interface: "eth0".to_owned(), ..LeaseRequest::default() };
    let effects = input(ipam, now, Input::Lease { token: 1, request, deadline: now });
    assert!(effects.iter().any(|effect| matches!(effect, Effect::Granted { .. })), "{effects:?}");
}

/// The median time to lease and release.
fn cost(leases: usize, parts: u32) -> Duration {
    let (mut ipam, now) = node(parts);
    (0..leases).for_each(|number| lease(&mut ipam, now, format!("held-{number}")));
    let turn = |_| {
        let start = Instant::now();
        lease(&mut ipam, now, "measured".to_owned());
        input(&mut ipam, now, Input::Release { token: 2, sandbox: "measured".to_owned(), interface: None });
        start.elapsed()
    };
    let mut turns: Vec<Duration> = (0..ROUNDS).map(turn).collect();
    turns.sort_unstable();
    turns[ROUNDS / 2]
}

#[test]
fn lease_cost_does_not_grow_with_leases_or_blocks() {
    let (small, large) = (cost(100, 0), cost(10_000, 8192));
    println!(
        "figure: lease and release take {small:.0?} with 100 leases, {large:.0?} with 10,000 leases and 8,192 blocks"
    );
    assert!(large < small * 4, "{large:?} instead of {small:?}");
}
