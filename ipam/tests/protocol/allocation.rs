//! Address selection: reuse order, pools and claims.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::Ipv4Net;
use meshwork_ipam::{BlockState, Change, Claim, HeldBlock, LeaseError, LeaseRequest, Pools, StatusState, node_prefix6};
use meshwork_wire::record::RingBlock;
use meshwork_wire::{Incarnation, Version};

use crate::lossless::LosslessMesh;

#[test]
fn reclaimed_addresses_are_leased_last_and_from_the_top() {
    let mut node = LosslessMesh::new("10.0.0.0/24", 1);
    let version = Version { incarnation: Incarnation(1), counter: 1 };
    let (me, ring) = (node.id(0), [7; 16]);
    let part = |prefix: &str, epoch| {
        let part = RingBlock { ring, epoch, version, owner: me, gift: None };
        Change::PutPart { prefix: prefix.parse().unwrap(), held: HeldBlock { part, holding: BlockState::Owned } }
    };
    node.restart(0, &[part("10.0.0.0/30", 1), part("10.0.0.8/30", 0)]);
    let lease = |node: &mut LosslessMesh, sandbox: &str| node.lease(0, sandbox).unwrap();
    let fresh: Vec<Ipv4Addr> = ["a", "b", "c"].map(|sandbox| lease(&mut node, sandbox)).to_vec();
    assert_eq!(fresh, [8, 9, 10].map(|last| Ipv4Addr::new(10, 0, 0, last)));
    node.release(0, "a");
    let rest: Vec<u8> = (0..5).map(|number| lease(&mut node, &number.to_string()).octets()[3]).collect();
    assert_eq!(rest, [11, 8, 3, 2, 1]);
}

fn pools(mesh: &mut LosslessMesh, range: &str, pools: &[(&str, &str)]) {
    for node in &mut mesh.nodes {
        let given = pools.iter().map(|(name, prefix)| ((*name).to_owned(), prefix.parse().unwrap()));
        node.ipam.keep_apart(Pools::new(range.parse().unwrap(), given).unwrap());
    }
}

fn of_pool(sandbox: &str, pool: &str) -> LeaseRequest {
    LeaseRequest { sandbox: sandbox.to_owned(), pool: Some(pool.to_owned()), ..LeaseRequest::default() }
}

#[test]
fn a_pool_serves_only_requests_that_name_it() {
    let mut mesh = LosslessMesh::new("10.0.0.0/28", 1);
    pools(&mut mesh, "10.0.0.0/28", &[("web", "10.0.0.0/30")]);
    assert_eq!(mesh.lease(0, "any").unwrap().octets()[3], 4);
    let web: Vec<u8> = ["a", "b", "c"].map(|pod| mesh.ask(0, of_pool(pod, "web")).unwrap().octets()[3]).to_vec();
    assert_eq!(web, [1, 2, 3]);
    let full = mesh.ask(0, of_pool("d", "web")).unwrap_err();
    assert!(full.code() == "range_exhausted" && full.to_string().starts_with("pool web (10.0.0.0/30) is"), "{full}");
    assert_eq!(mesh.lease(0, "more").unwrap().octets()[3], 5, "other requests still succeed");

    let specific = |sandbox: &str, pool: Option<&str>, last| LeaseRequest {
        sandbox: sandbox.to_owned(),
        pool: pool.map(str::to_owned),
        wished: Some(Ipv4Addr::new(10, 0, 0, last)),
        ..LeaseRequest::default()
    };
    mesh.release(0, "b");
    for (request, code) in [
        (of_pool("e", "db"), "unknown_pool"),
        (of_pool("any", "web"), "address_in_use"),
        (specific("e", Some("web"), 9), "address_not_ours"),
    ] {
        let refused = mesh.ask(0, request.clone()).unwrap_err();
        assert_eq!(refused.code(), code, "{request:?}: {refused}");
    }
    assert_eq!(mesh.ask(0, specific("e", Some("web"), 2)).unwrap().octets()[3], 2);
    mesh.release(0, "e");
    assert_eq!(mesh.ask(0, specific("e", None, 2)).unwrap().octets()[3], 2, "an address implies its pool");
}

#[test]
fn a_pool_request_transfers_only_pool_space() {
    let range = "10.32.0.0/16";
    let mut mesh = LosslessMesh::new(range, 3);
    pools(&mut mesh, range, &[("web", "10.32.8.0/28"), ("db", "10.32.9.0/30")]);
    mesh.advance(Duration::from_secs(1));
    let common = mesh.lease(1, "any").unwrap();
    assert!(mesh.nodes[1].ipam.status().owned >= 64);
    let before = mesh.nodes[1].ipam.status().owned;
    let web = mesh.ask(1, of_pool("a", "web")).unwrap();
    assert!((8..16).contains(&web.octets()[3]) && web.octets()[2] == 8, "{web}, beside {common}");
    assert_eq!(mesh.nodes[1].ipam.status().owned, before + 8, "half of what its owner had");

    // The pool is one minimum-size block.
    assert_eq!(mesh.ask(1, of_pool("b", "db")).unwrap().octets()[2], 9);
    let refused = mesh.ask(2, of_pool("c", "db")).unwrap_err();
    assert!(refused.code() == "range_exhausted" && refused.to_string().contains("pool db"), "{refused}");
    mesh.release(1, "b");
    mesh.advance(Duration::from_secs(2));
    assert_eq!(mesh.ask(2, of_pool("c", "db")).unwrap().octets()[2], 9, "the block is free again");
}

fn claim(sandbox: &str, address: Ipv4Addr, claim: Claim) -> LeaseRequest {
    LeaseRequest { sandbox: sandbox.to_owned(), wished: Some(address), claim: Some(claim), ..LeaseRequest::default() }
}

#[test]
fn a_claim_moves_the_smallest_block_if_it_is_free() {
    let mut mesh = LosslessMesh::new("10.32.0.0/16", 3);
    mesh.advance(Duration::from_secs(1));
    let theirs = mesh.lease(1, "there").unwrap();
    let before = mesh.nodes[2].ipam.status().owned;
    let refused = mesh.ask(2, claim("here", theirs, Claim::Moves)).unwrap_err();
    let part = Ipv4Net::new(theirs, 30).unwrap().trunc();
    assert_eq!(refused, LeaseError::HeldElsewhere { address: theirs, owner: mesh.id(1), part });
    let beside = Ipv4Addr::from(u32::from(theirs) ^ 1);
    assert_eq!(mesh.ask(2, claim("here", beside, Claim::Moves)).unwrap_err().code(), "address_in_use");
    assert_eq!(mesh.nodes[2].ipam.status().owned, before);

    mesh.release(1, "there");
    assert_eq!(mesh.ask(2, claim("here", theirs, Claim::Moves)), Ok(theirs));
    assert_eq!(mesh.nodes[2].ipam.status().owned, before + 4);
    let plain = LeaseRequest { claim: None, ..claim("there", theirs, Claim::Moves) };
    assert_eq!(mesh.ask(1, plain).unwrap_err().code(), "address_not_ours");
    assert_eq!(mesh.ask(1, claim("there", theirs, Claim::Moves)).unwrap_err().code(), "address_in_use");
}

#[test]
fn an_address_without_a_lease_is_reserved_for_its_sandbox() {
    let mut mesh = LosslessMesh::new("10.0.0.0/24", 1);
    let (address, ipv6) =
        (Ipv4Addr::new(10, 0, 0, 1), node_prefix6(crate::lossless::range6(), mesh.id(0)).hosts().nth(6).unwrap());
    mesh.nodes[0].ipam.avoid([IpAddr::from(address), IpAddr::from(ipv6)].into());
    assert_eq!(mesh.lease(0, "other").unwrap().octets()[3], 2);
    let refused = mesh.ask(0, claim("thief", address, Claim::Moves));
    assert!(refused.is_err(), "{refused:?}");
    assert_eq!(mesh.ask(0, claim("owner", address, Claim::InUse { ipv6: Some(ipv6) })), Ok(address));
    let lease = mesh.nodes[0].ipam.leases().find(|lease| lease.name.sandbox == "owner").unwrap();
    assert_eq!(lease.ipv6(), Some(ipv6));
    let again = mesh.ask(0, claim("thief", address, Claim::InUse { ipv6: None })).unwrap_err();
    assert_eq!(again.code(), "address_in_use");
}

#[test]
fn nodes_stay_ready_when_the_range_is_full() {
    let mut mesh = LosslessMesh::new("10.0.0.0/28", 2);
    mesh.advance(Duration::from_secs(6));
    let leased: Vec<_> = (0..14).map(|pod| mesh.lease(pod % 2, &pod.to_string())).collect();
    assert!(leased.iter().all(Result::is_ok), "{leased:?}");
    mesh.advance(Duration::from_secs(31));
    for node in &mesh.nodes {
        let status = node.ipam.status();
        assert!(status.state == StatusState::Ready && status.reason.contains("has to wait"), "{status:?}");
    }
}

#[test]
fn the_last_free_addresses_move_only_on_demand() {
    let mut mesh = LosslessMesh::new("10.0.0.0/28", 3);
    mesh.advance(Duration::from_secs(6));
    let leased: Vec<_> = (0..14).map(|pod| mesh.lease(0, &pod.to_string()).unwrap()).collect();
    // Free only isolated addresses.
    let freed: Vec<usize> = (0..14).filter(|pod| u32::from(leased[*pod]) % 4 == 1).collect();
    freed.iter().for_each(|pod| mesh.release(0, &pod.to_string()));
    let again: Vec<_> = freed.iter().map(|pod| mesh.lease(1 + pod % 2, &pod.to_string())).collect();
    assert!(again.iter().all(Result::is_ok), "{again:?}");
    again.iter().zip(&freed).for_each(|(_, pod)| mesh.release(1 + pod % 2, &pod.to_string()));
    mesh.advance(Duration::from_secs(60));
    let transfers = mesh.transfers;
    (0..120).for_each(|_| mesh.advance(Duration::from_secs(1)));
    assert_eq!(mesh.transfers, transfers, "no transfers without demand");
}

#[test]
fn a_sole_owner_reports_exhaustion_without_mentioning_replies() {
    let mut mesh = LosslessMesh::new("10.0.0.0/28", 1);
    assert!((0..14).all(|pod| mesh.lease(0, &pod.to_string()).is_ok()));
    let refused = mesh.lease(0, "one too many").unwrap_err();
    assert!(refused.code() == "range_exhausted" && refused.to_string().contains("no other node owns any"), "{refused}");
}
