//! Claims of single addresses in a range whose ordinary blocks are larger, and withheld addresses.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use meshwork_ipam::{Claim, Input, LeaseError, LeaseRequest, Pools, RecoveryMode};

use crate::lossless::LosslessMesh;

/// A mesh with the default range, in which the first `upgraded` nodes accept small blocks.
fn mesh(nodes: u8, upgraded: usize) -> LosslessMesh {
    let mut mesh = LosslessMesh::new("10.32.0.0/12", nodes);
    let peers: BTreeSet<_> = (0..upgraded).map(|node| mesh.id(node)).collect();
    mesh.nodes[..upgraded].iter_mut().for_each(|node| node.ipam.set_small_block_peers(peers.clone()));
    mesh.advance(Duration::from_secs(6));
    mesh
}

fn request(address: Ipv4Addr) -> LeaseRequest {
    let sandbox = address.to_string();
    LeaseRequest { sandbox, wished: Some(address), claim: Some(Claim::Moves), ..LeaseRequest::default() }
}

fn drain(mesh: &mut LosslessMesh, node: usize) {
    let deadline = mesh.now + Duration::from_secs(30);
    mesh.input(node, Input::Leave { token: 0, deadline });
    (0..30).for_each(|_| mesh.advance(Duration::from_secs(1)));
    assert_eq!((mesh.left.take(), mesh.owned(node)), (Some(Ok(())), 0));
}

#[test]
fn consecutive_addresses_move_between_nodes_one_by_one() {
    let mut mesh = mesh(3, 3);
    let neighbour = mesh.lease(0, "neighbour").unwrap();
    let addresses = [1, 2, 3].map(|offset| Ipv4Addr::from_bits(neighbour.to_bits() + offset));
    for turn in 0..4 {
        for (index, address) in addresses.into_iter().enumerate() {
            let (node, next) = ((index + turn) % 3, (index + turn + 1) % 3);
            assert_eq!(mesh.ask(node, request(address)), Ok(address));
            let conflict = LeaseError::HeldElsewhere { address, owner: mesh.id(node), part: address.into() };
            assert_eq!(mesh.ask(next, request(address)), Err(conflict));
        }
        addresses.iter().enumerate().for_each(|(index, name)| mesh.release((index + turn) % 3, &name.to_string()));
    }
    assert_eq!((0..3).map(|node| mesh.owned(node)).sum::<u64>(), 1 << 20);
    drain(&mut mesh, 1);
}

#[test]
fn a_small_pool_serves_many_nodes_to_its_last_address() {
    for (cidr, size) in [("10.40.0.16/28", 16), ("10.40.0.0/24", 256)] {
        let (mut mesh, cidr) = (mesh(8, 8), cidr.parse().unwrap());
        let pools = Pools::new("10.32.0.0/12".parse().unwrap(), [("small".to_owned(), cidr)]).unwrap();
        mesh.nodes.iter_mut().for_each(|node| node.ipam.keep_apart(pools.clone()));
        let request = |number: usize| LeaseRequest {
            sandbox: number.to_string(),
            pool: Some("small".to_owned()),
            ..LeaseRequest::default()
        };
        let leased: BTreeSet<_> = (0..size).map(|number| mesh.ask(number % 8, request(number)).unwrap()).collect();
        assert!(leased.len() == size && leased.iter().all(|address| cidr.contains(address)), "{leased:?}");
        assert_eq!(mesh.ask(0, request(size)).unwrap_err().code(), "range_exhausted");
        mesh.release(3, "3");
        mesh.advance(Duration::from_secs(2));
        assert!(leased.contains(&mesh.ask(0, request(size)).unwrap()), "a freed address moves");
    }
}

#[test]
fn an_older_member_keeps_blocks_at_the_minimum_size() {
    let mut mesh = mesh(3, 2);
    let beside = Ipv4Addr::from_bits(mesh.lease(0, "neighbour").unwrap().to_bits() + 1);
    let refused = mesh.ask(1, request(beside)).unwrap_err().to_string();
    assert!(refused.contains("10.32.0.0/26") && refused.contains("older release"), "{refused}");
    let alone = Ipv4Addr::new(10, 32, 7, 7);
    assert_eq!(mesh.ask(1, request(alone)), Ok(alone));
    assert!((0..3).all(|node| mesh.smallest_published(node).unwrap().prefix_len() <= 26));
}

#[test]
fn a_released_address_is_the_last_that_ordinary_pods_get() {
    let (mut mesh, address) = (mesh(2, 2), Ipv4Addr::new(10, 32, 0, 9));
    assert_eq!(mesh.ask(1, request(address)), Ok(address));
    mesh.release(1, &address.to_string());
    assert!((0..1100).all(|pod| mesh.lease(1, &pod.to_string()).unwrap() != address));
    assert_eq!(mesh.ask(0, request(address)), Ok(address));
}

#[test]
fn scattered_claims_do_not_overflow_a_record() {
    let (mut mesh, mut random) = (mesh(3, 3), fastrand::Rng::with_seed(1));
    for number in 0..100 {
        let address = Ipv4Addr::new(10, 32 + number % 16, number, random.u8(1..255));
        assert_eq!(mesh.ask(usize::from(number % 3), request(address)), Ok(address), "claim {number}");
    }
}

#[test]
fn one_namespaces_scattered_claims_leave_a_node_room_for_anothers() {
    for mode in [RecoveryMode::Available, RecoveryMode::Strict] {
        let (mut mesh, mut random) = (mesh(4, 4), fastrand::Rng::with_seed(1));
        mesh.nodes.iter_mut().for_each(|node| node.ipam.set_recovery_mode(mode));
        let of = |namespace: &str, address| LeaseRequest { namespace: namespace.to_owned(), ..request(address) };
        let fixed = mesh.lease(0, "first").unwrap();
        mesh.release(0, "first");
        let mut granted = 0;
        for _ in 0..600 {
            let address = Ipv4Addr::new(10, random.u8(32..48), random.u8(1..), random.u8(1..255));
            granted += usize::from(mesh.ask(1, of("greedy", address)).is_ok());
            mesh.release(1, &address.to_string());
            mesh.advance(Duration::from_millis(100));
        }
        assert_eq!(mesh.ask(1, of("shop", fixed)), Ok(fixed), "{mode:?}, after {granted} scattered claims");
        assert_eq!((granted, (0..4).map(|node| mesh.owned(node)).sum::<u64>()), (600, 1 << 20), "{mode:?}");

        let [settled, later] = [(); 2].map(|()| {
            (0..60).for_each(|_| mesh.advance(Duration::from_secs(1)));
            mesh.nodes.iter().map(|node| node.published.clone()).collect::<Vec<_>>()
        });
        assert!(settled == later, "{mode:?}: blocks keep moving");
    }
}

#[test]
fn a_withheld_address_is_not_leased_or_claimed_but_leaves_with_a_drain() {
    let mut mesh = mesh(3, 3);
    let used = mesh.lease(1, "first").unwrap();
    let free = Ipv4Addr::from_bits(used.to_bits() + 1);
    mesh.nodes.iter_mut().for_each(|node| node.ipam.withhold([used, free].into()));
    assert_eq!(mesh.nodes[1].ipam.withheld(), [free].into());
    assert_ne!(mesh.lease(1, "second").unwrap(), free);
    ["first", "second"].into_iter().for_each(|sandbox| mesh.release(1, sandbox));
    for address in [used, free] {
        assert!(mesh.ask(1, request(address)).is_err() && mesh.ask(2, request(address)).is_err());
    }
    drain(&mut mesh, 1);
    assert_eq!(mesh.nodes.iter().flat_map(|node| node.ipam.withheld()).collect::<Vec<_>>(), [used, free]);
    mesh.nodes.iter_mut().for_each(|node| node.ipam.withhold(BTreeSet::new()));
    assert_eq!(mesh.ask(2, request(free)), Ok(free));
}

#[test]
fn beside_an_older_member_small_blocks_and_withheld_addresses_go_only_to_upgraded_nodes() {
    let mut mesh = mesh(4, 4);
    let fixed = [9, 20].map(|last| Ipv4Addr::new(10, 32, 0, last));
    for address in fixed {
        assert_eq!(mesh.ask(1, request(address)), Ok(address));
        mesh.release(1, &address.to_string());
    }
    let floating: BTreeSet<_> = (0..16).map(|second| Ipv4Addr::new(10, 32 + second, 7, 7)).collect();
    let upgraded: BTreeSet<_> = (0..3).map(|node| mesh.id(node)).collect();
    mesh.nodes[3].ipam.set_small_block_peers(BTreeSet::new());
    for node in &mut mesh.nodes[..3] {
        node.ipam.set_small_block_peers(upgraded.clone());
        node.ipam.withhold(floating.clone());
    }
    let withheld = |mesh: &LosslessMesh| mesh.nodes.iter().flat_map(|node| node.ipam.withheld()).count();
    let before = withheld(&mesh);
    assert!(before > 0 && mesh.ask(3, request(fixed[0])).is_err());
    assert_eq!(mesh.ask(2, request(fixed[0])), Ok(fixed[0]));
    mesh.release(2, &fixed[0].to_string());
    drain(&mut mesh, 1);
    drain(&mut mesh, 0);
    assert_eq!(withheld(&mesh), before);
    assert!(mesh.smallest_published(3).is_none_or(|block| block.prefix_len() <= 26));

    let deadline = mesh.now + Duration::from_secs(20);
    mesh.input(2, Input::Leave { token: 0, deadline });
    (0..20).for_each(|_| mesh.advance(Duration::from_secs(1)));
    let blocked = mesh.left.take().unwrap().unwrap_err();
    assert!(blocked.reason.contains("older release"), "{blocked:?}");
    assert_eq!(withheld(&mesh), before);
}

#[test]
fn a_thousand_pools_serve_leases_on_different_nodes() {
    for (nodes, used) in [(2_usize, 256), (3, 384), (10, 1024)] {
        let (mut mesh, range) = (mesh(nodes as u8, nodes), "10.32.0.0/12".parse::<ipnet::Ipv4Net>().unwrap());
        let mut prefixes = Vec::from_iter(range.subnets(24).unwrap());
        prefixes.sort_by_key(|prefix| u64::from(prefix.addr().to_bits()).pow(2) % 1_000_003);
        let named = prefixes.iter().take(1024).enumerate().map(|(number, prefix)| (number.to_string(), *prefix));
        let pools = Pools::new(range, named).unwrap();
        mesh.nodes.iter_mut().for_each(|node| node.ipam.keep_apart(pools.clone()));
        for (number, prefix) in prefixes.iter().enumerate().take(used) {
            let request =
                LeaseRequest { sandbox: number.to_string(), pool: Some(number.to_string()), ..LeaseRequest::default() };
            let leased = mesh.ask(number % nodes, request);
            assert!(
                leased.as_ref().is_ok_and(|address| prefix.contains(address)),
                "pool {number}, {nodes} nodes: {leased:?}"
            );
        }
        (0..nodes).for_each(|node| assert!(mesh.lease(node, "ordinary").is_ok()));
    }
}
