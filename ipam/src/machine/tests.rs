//! Tests of IPv6 prefix collisions and reservations, which cannot be produced through [`Input`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv6Net;
use meshwork_identity::Identity;
use meshwork_wire::record::RingBlock;
use meshwork_wire::{Incarnation, PeerId, Version};

use crate::alloc::lease::{Lease, LeaseError, LeaseRequest, NODE_SANDBOX};
use crate::alloc::prefix6::Prefixes6;
use crate::config::{Config, Init};
use crate::effect::Effect;
use crate::input::Input;
use crate::machine::Ipam;
use crate::snapshot::{BlockState, Change, HeldBlock, Snapshot};

const LOWER: PeerId = PeerId([0; 16]);
const HIGHER: PeerId = PeerId([0xff; 16]);

/// A node that owns the whole range.
struct Node {
    ipam: Ipam,
    disk: Snapshot,
    config: Config,
}

impl Node {
    fn new() -> Self {
        let identity = Arc::new(Identity::from_seed([1; 32]));
        let (version, owner) = (Version { incarnation: Incarnation(1), counter: 1 }, identity.peer_id());
        let part = RingBlock { ring: [1; 16], epoch: 0, version, owner, gift: None };
        let mut disk = Snapshot::default();
        let held = HeldBlock { part, holding: BlockState::Owned };
        disk.apply(&[Change::PutPart { prefix: "10.0.0.0/24".parse().unwrap(), held }]);
        let (range4, range6) = ("10.0.0.0/24".parse().unwrap(), range());
        let config = Config { identity, incarnation: Incarnation(2), range4, range6, init: Init::Seed, resumed: true };
        Self { ipam: Ipam::restore(config.clone(), disk.clone(), Instant::now()).unwrap(), disk, config }
    }

    fn restart(&mut self) {
        self.ipam = Ipam::restore(self.config.clone(), self.disk.clone(), Instant::now()).unwrap();
    }

    fn lease(&mut self, sandbox: &str) -> Result<Lease, LeaseError> {
        let request = LeaseRequest { sandbox: sandbox.into(), interface: "eth0".into(), ..LeaseRequest::default() };
        let mut input = Input::Lease { token: 1, request, deadline: Instant::now() + Duration::from_secs(9) };
        loop {
            let decision = self.ipam.decide(Instant::now(), &mut |_| {}, input);
            self.disk.apply(&decision.changes);
            self.ipam.apply(&decision.changes);
            for effect in decision.effects {
                match effect {
                    Effect::Granted { lease, .. } => return Ok(lease),
                    Effect::Refused { error, .. } => return Err(error),
                    _ => {}
                }
            }
            input = Input::Tick;
        }
    }
}

fn range() -> Ipv6Net {
    "fd4d:6573:6877::/48".parse().unwrap()
}

#[test]
fn the_lower_id_keeps_a_contested_prefix() {
    let mut node = Node::new();
    let (me, first) = (node.ipam.me, node.ipam.space.own6().used());
    let held = node.lease("pod").unwrap();
    node.ipam.update_prefixes6([(HIGHER, first)].into());
    assert_eq!(*node.ipam.prefixes6(), Prefixes6::from([(me, first)]), "the higher ID must move");
    assert_eq!(node.lease("pod"), Ok(held.clone()));

    node.ipam.update_prefixes6([(LOWER, first)].into());
    let next = "fd4d:6573:6877:58de:a38c:fbcf:57ca:0/112".parse().unwrap();
    assert_eq!(*node.ipam.prefixes6(), Prefixes6::from([(LOWER, first), (me, next)]));
    assert_eq!(node.ipam.lost(&held), [(held.ipv6().unwrap().into(), Some(LOWER))].into());
    assert!(matches!(node.lease("pod"), Err(LeaseError::Quarantined { .. })));
    insta::assert_snapshot!(node.ipam.status().reason, @"1 leased address(es) now belong to other nodes, including 00000000, because this node lost an IPv6 prefix collision; restart the quarantined pods");
}

#[test]
fn a_prefix_change_survives_a_restart() {
    let mut node = Node::new();
    let first = node.ipam.space.own6().used();
    let (own, pod) = (node.lease(NODE_SANDBOX).unwrap(), node.lease("pod").unwrap());
    node.ipam.update_prefixes6([(LOWER, first)].into());
    let moved = node.lease(NODE_SANDBOX).unwrap();
    assert_eq!(moved.ipv4(), own.ipv4(), "the IPv4 address is kept");
    let next = node.ipam.space.own6().used();
    assert!(next != first && next.contains(&moved.ipv6().unwrap()));

    node.restart();
    assert_eq!(node.ipam.space.own6().used(), next);
    assert_eq!(node.ipam.quarantined().map(|lease| &lease.name).collect::<Vec<_>>(), [&pod.name]);
    node.ipam.update_prefixes6([(LOWER, first)].into());
    let decision = node.ipam.decide(
        Instant::now(),
        &mut |_| {},
        Input::Release { token: 2, sandbox: "pod".into(), interface: None },
    );
    node.ipam.apply(&decision.changes);
    let fresh = node.lease("fresh").unwrap();
    assert!(next.contains(&fresh.ipv6().unwrap()), "{fresh:?}");
    insta::assert_snapshot!(node.ipam.status().reason, @"this node has free addresses; it uses the IPv6 prefix fd4d:6573:6877:58de:a38c:fbcf:57ca:0/112 because 00000000 has its default prefix");
}

#[test]
fn reserved_addresses_do_not_count_as_free() {
    let mut node = Node::new();
    node.lease("pod").unwrap();
    assert!(node.ipam.space.has_unreserved4(253) && !node.ipam.space.has_unreserved4(254));
    // The network address and the leased one are not free, so they are not subtracted.
    node.ipam.reserve((0..=250).map(|host| std::net::Ipv4Addr::new(10, 0, 0, host)).collect());
    assert!(node.ipam.space.has_unreserved4(4) && !node.ipam.space.has_unreserved4(5));
}
