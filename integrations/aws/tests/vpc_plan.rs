//! The planner against a model of a route table, and the decoding of EC2's responses.

#![allow(clippy::unwrap_used, reason = "a test fails at the line that cannot continue")]

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_aws::ledger::{Ledger, RouteKey};
use meshwork_aws::ownership::{Node, Ownership, aggregate};
use meshwork_aws::plan::{Action, Goal, Outcome, Plan};
use meshwork_aws::table::{Interface, Origin, Route, Table};
use meshwork_aws::xml;
use meshwork_wire::PeerId;

const NODES: u8 = 4;
const INTERVAL: Duration = Duration::from_secs(60);

/// The owner of each /28 of 10.32.0.0/24.
type Ring = [u8; 16];

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn block(index: usize) -> IpNet {
    net(&format!("10.32.0.{}/28", index * 16))
}

fn interface(node: u8) -> Interface {
    let addresses = vec![IpAddr::from(Ipv4Addr::new(192, 0, 2, node))];
    Interface { id: format!("eni-{node}"), vpc: "vpc".into(), addresses, ..Interface::default() }
}

fn route(destination: IpNet, target: &str) -> Route {
    Route { destination, target: target.to_owned(), origin: Origin::Static, is_blackhole: false }
}

/// The view of `me`, for which the nodes without a block are removed.
fn view(me: u8, ring: &Ring) -> Ownership {
    let ranges = vec![net("10.32.0.0/24")];
    let node = |number: u8| {
        let blocks: Vec<_> = (0..ring.len()).filter(|index| ring[*index] == number).map(block).collect();
        (PeerId([number; 16]), Node { prefixes: aggregate(&blocks, &ranges), addresses: interface(number).addresses })
    };
    Ownership { me: PeerId([me; 16]), nodes: ring.iter().copied().map(node).collect(), ranges }
}

/// One table, as EC2 treats it, and each node's ledger.
struct Vpc {
    table: Table,
    quota: usize,
    ledgers: Vec<Ledger>,
    now: Instant,
}

impl Vpc {
    fn new(quota: usize, foreign: &[Route]) -> Self {
        let table = Table { id: "rtb".into(), vpc: "vpc".into(), routes: foreign.to_vec(), ..Table::default() };
        Self { table, quota, ledgers: vec![Ledger::default(); NODES.into()], now: Instant::now() }
    }

    fn sync(&mut self, me: u8, ring: &Ring) -> Vec<String> {
        self.sync_from(self.table.clone(), me, ring)
    }

    /// Plans from `read`, which may be outdated. Returns the changes that took effect.
    fn sync_from(&mut self, read: Table, me: u8, ring: &Ring) -> Vec<String> {
        let (ownership, own, ledger) = (view(me, ring), interface(me).id, &mut self.ledgers[usize::from(me)]);
        ledger.observe(&read, &ownership, &own, &(0..=NODES).map(interface).collect::<Vec<_>>(), self.now);
        let prefixes = ownership.own_prefixes();
        let goal = Goal {
            ownership: &ownership,
            prefixes,
            interface: &own,
            max_routes: [usize::MAX; 2],
            grace: INTERVAL,
            now: self.now,
        };
        let (mut plan, mut changes, routes) = (Plan::new(goal, read), Vec::new(), &mut self.table.routes);
        for _ in 0..200 {
            let Some(change) = plan.next_change(ledger) else { return changes };
            plan.prepare(ledger, change);
            let existing = routes.iter().position(|route| route.destination == change.destination);
            let outcome = match (change.action, existing) {
                (Action::Create, None) if routes.len() >= self.quota => Outcome::Full,
                (Action::Create, Some(_)) | (Action::Replace, None) => Outcome::Rejected,
                _ => Outcome::Done,
            };
            if outcome == Outcome::Done {
                routes.retain(|route| route.destination != change.destination);
                routes.extend((change.action != Action::Delete).then(|| route(change.destination, &own)));
                changes.push(change.to_string());
            }
            plan.complete(ledger, change, outcome);
        }
        panic!("the plan does not end: {changes:?}");
    }

    /// Synchronises all nodes that have a view until nothing changes for two intervals.
    fn settle(&mut self, views: &[(u8, Ring)]) {
        let mut quiet = 0;
        for _ in 0..20 {
            self.now += INTERVAL;
            let changes: usize = views.iter().map(|(me, ring)| self.sync(*me, ring).len()).sum();
            quiet = if changes == 0 { quiet + 1 } else { 0 };
            if quiet == 2 {
                return;
            }
        }
        panic!("the nodes keep changing {:?}", self.table);
    }

    fn terminate(&mut self, node: u8) {
        let routes = self.table.routes.iter_mut().filter(|route| route.target == interface(node).id);
        routes.for_each(|route| route.is_blackhole = true);
    }
}

fn halves(lower: u8, upper: u8) -> Ring {
    std::array::from_fn(|index| if index < 8 { lower } else { upper })
}

#[test]
fn a_recipient_waits_for_the_donor_whose_other_addresses_stay_routed() {
    let (mut vpc, mut ring) = (Vpc::new(50, &[]), halves(0, 1));
    vpc.settle(&[(0, ring), (1, ring)]);
    ring[4..8].fill(2);
    assert!(vpc.sync(2, &ring).is_empty());
    assert_eq!(vpc.sync(0, &ring), ["create 10.32.0.0/26", "delete 10.32.0.0/25"]);
    assert_eq!(vpc.sync(2, &ring), ["create 10.32.0.64/26"]);
}

#[test]
fn an_outdated_read_does_not_delete_the_recipients_route() {
    let mut vpc = Vpc::new(50, &[]);
    vpc.settle(&[(0, halves(0, 0))]);
    let (outdated, ring) = (vpc.table.clone(), halves(0, 1));
    assert_eq!(vpc.sync(0, &ring), ["delete 10.32.0.128/25"]);
    assert_eq!(vpc.sync(1, &ring), ["create 10.32.0.128/25"]);
    assert!(vpc.sync_from(outdated, 0, &ring).is_empty());
}

#[test]
fn a_route_that_becomes_visible_late_is_still_withdrawn() {
    let mut vpc = Vpc::new(50, &[]);
    let (outdated, ring) = (vpc.table.clone(), halves(0, 1));
    vpc.sync(0, &halves(0, 0));
    vpc.sync_from(outdated, 0, &ring);
    assert_eq!(vpc.sync(0, &ring), ["delete 10.32.0.128/25"]);
}

#[test]
fn a_removed_node_that_still_runs_does_not_take_its_route_back() {
    let (mut vpc, old, new) = (Vpc::new(50, &[]), halves(0, 1), halves(0, 0));
    vpc.settle(&[(0, old), (1, old)]);
    assert_eq!(vpc.sync(0, &new), ["replace 10.32.0.128/25"]);
    assert!(vpc.sync(1, &old).is_empty());
    // Even if each side has removed the other.
    vpc.settle(&[(0, new), (1, halves(1, 1))]);
}

#[test]
fn any_node_clears_a_blackhole_that_the_new_owner_leaves() {
    let (mut vpc, old, new) = (Vpc::new(50, &[]), halves(0, 1), halves(0, 2));
    vpc.settle(&[(0, old), (1, old)]);
    vpc.terminate(1);
    vpc.settle(&[(0, old)]);
    assert!(vpc.sync(0, &new).is_empty(), "the route stays until the removal, and for the grace period");
    vpc.now += INTERVAL;
    assert_eq!(vpc.sync(0, &new), ["delete 10.32.0.128/25"]);
}

#[test]
fn a_route_that_only_its_creator_saw_as_a_whole_prefix_is_cleared() {
    let inner = route(net("10.32.0.240/28"), "igw");
    let (mut vpc, mut early) = (Vpc::new(50, std::slice::from_ref(&inner)), halves(0, 1));
    early[12..].fill(2);
    assert_eq!(vpc.sync(1, &early), ["create 10.32.0.128/26"]);
    vpc.settle(&[(0, halves(0, 1)), (1, halves(0, 1))]);
    vpc.terminate(1);
    vpc.settle(&[(0, halves(0, 0))]);
    assert_eq!(vpc.table.routes, [inner, route(net("10.32.0.0/25"), "eni-0")]);
}

#[test]
fn an_operators_route_into_a_routed_prefix_is_left_alone() {
    let (mut vpc, own) = (Vpc::new(50, &[]), route(net("10.32.0.144/28"), "eni-1"));
    vpc.settle(&[(0, halves(0, 1)), (1, halves(0, 1))]);
    vpc.table.routes.push(own.clone());
    vpc.settle(&[(0, halves(0, 1)), (1, halves(0, 1))]);
    vpc.terminate(1);
    vpc.settle(&[(0, halves(0, 0))]);
    assert!(vpc.table.routes.contains(&Route { is_blackhole: true, ..own }));
}

#[test]
fn a_node_moves_its_routes_from_an_earlier_interface() {
    let earlier = [route(net("10.32.0.0/25"), "eni-old"), route(net("10.32.0.192/26"), "eni-old")];
    let mut vpc = Vpc::new(50, &earlier);
    earlier.iter().for_each(|route| vpc.ledgers[0].insert(RouteKey::of(&vpc.table, route), PeerId([0; 16])));
    assert_eq!(vpc.sync(0, &halves(0, 1)), ["replace 10.32.0.0/25", "delete 10.32.0.192/26"]);
}

#[test]
fn a_foreign_route_for_a_members_prefix_is_not_inherited() {
    let foreign = [Route { is_blackhole: true, ..route(net("10.32.0.128/25"), &interface(NODES).id) }];
    let mut vpc = Vpc::new(50, &foreign);
    vpc.settle(&[(0, halves(0, 1)), (1, halves(0, 1))]);
    vpc.settle(&[(0, halves(0, 0))]);
    assert_eq!(vpc.table.routes, [foreign[0].clone(), route(net("10.32.0.0/25"), "eni-0")]);
}

#[test]
fn a_full_table_trades_a_route_only_for_a_larger_one() {
    let mut ring = halves(0, 1);
    ring[4..8].fill(1);
    for (is_blocked, expected) in [(false, &["delete 10.32.0.0/26", "create 10.32.0.0/25"][..]), (true, &[])] {
        let mut vpc = Vpc::new(1, &[]);
        vpc.sync(0, &ring);
        if is_blocked {
            vpc.table.routes.push(route(net("10.32.0.64/28"), "igw"));
        }
        assert_eq!(vpc.sync(0, &halves(0, 1)), expected);
    }
}

#[test]
fn random_histories_converge_and_spare_foreign_routes() {
    let base = std::env::var("MESHWORK_SEED").map_or(0, |seed| seed.parse::<u64>().unwrap());
    for seed in (0..200).map(|number| base.wrapping_add(number)) {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut foreign = vec![route(net("0.0.0.0/0"), "igw"), route(net("10.32.0.0/24"), "eni-0")];
        let inner = random.bool().then(|| block(random.usize(..16)));
        foreign.extend(inner.map(|inner| Route { is_blackhole: random.bool(), ..route(inner, &interface(NODES).id) }));
        let mut vpc = Vpc::new(if random.bool() { 50 } else { random.usize(3..10) }, &foreign);
        let mut ring: Ring = std::array::from_fn(|index| u8::try_from(index / 4).unwrap());
        let mut live: Vec<u8> = (0..NODES).collect();
        let mut views = [ring; NODES as usize];
        let current = |live: &[u8], ring: Ring| live.iter().map(|node| (*node, ring)).collect::<Vec<_>>();
        for _ in 0..40 {
            let (node, other) = (*random.choice(&live).unwrap(), *random.choice(&live).unwrap());
            match random.u8(..20) {
                0..6 => {
                    let index = random.usize(..16);
                    if ring.iter().filter(|owner| **owner == ring[index]).count() > 1 {
                        ring[index] = node;
                    }
                }
                6 if node != other => {
                    vpc.settle(&current(&live, ring));
                    vpc.terminate(node);
                    foreign[1].is_blackhole |= node == 0;
                    live.retain(|live| *live != node);
                    ring = ring.map(|owner| if owner == node { other } else { owner });
                }
                6..12 => views[usize::from(node)] = ring,
                _ => drop(vpc.sync(node, &views[usize::from(node)])),
            }
            assert!(foreign.iter().all(|route| vpc.table.routes.contains(route)), "seed {seed}: {:?}", vpc.table);
        }
        vpc.settle(&current(&live, ring));

        let wanted = live.iter().flat_map(|node| {
            view(*node, &ring)
                .own_prefixes()
                .iter()
                .map(|prefix| route(*prefix, &interface(*node).id))
                .collect::<Vec<_>>()
        });
        let wanted: Vec<_> = wanted.collect();
        assert!(foreign.iter().all(|route| vpc.table.routes.contains(route)), "seed {seed}");
        for found in vpc.table.routes.iter().filter(|route| !foreign.contains(route)) {
            let is_right = |own: &Route| own.target == found.target && own.destination.contains(&found.destination);
            assert!(wanted.iter().any(is_right), "seed {seed}: {found:?} is misdirected");
        }
        let missing = wanted.iter().filter(|own| !vpc.table.routes.contains(own));
        let unexplained: Vec<_> =
            missing.filter(|own| inner.is_none_or(|inner| !own.destination.contains(&inner))).collect();
        assert!(unexplained.is_empty() || vpc.table.routes.len() == vpc.quota, "seed {seed}: {unexplained:?}");
    }
}

#[test]
fn blocks_are_merged_but_a_whole_range_is_split() {
    let ranges = [net("10.32.0.0/24"), net("fd00::/48")];
    let merged = |blocks: &[&str]| {
        let blocks: Vec<_> = blocks.iter().map(|block| net(block)).collect();
        aggregate(&blocks, &ranges).iter().map(IpNet::to_string).collect::<Vec<_>>()
    };
    let blocks = ["10.32.0.7/32", "10.32.0.64/27", "10.32.0.96/27", "fd00::1:0/112", "10.48.0.0/16"];
    assert_eq!(merged(&blocks), ["10.32.0.64/26", "10.32.0.7/32", "fd00::1:0/112"]);
    assert_eq!(merged(&["10.32.0.0/24"]), ["10.32.0.0/25", "10.32.0.128/25"]);
}

/// The element names are those of botocore's EC2 model. moto produces neither these routes nor indentation.
#[test]
fn responses_with_other_kinds_of_routes_are_decoded() {
    let body = r#"<?xml version="1.0" encoding="UTF-8"?>
        <DescribeRouteTablesResponse xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">
          <requestId>1</requestId>
          <routeTableSet>
            <item>
              <routeTableId>rtb-1</routeTableId>
              <vpcId>vpc-1</vpcId>
              <routeSet>
                <item><destinationPrefixListId>pl-1</destinationPrefixListId><gatewayId>vpce-1</gatewayId></item>
                <item>
                  <destinationCidrBlock>10.32.0.0/13</destinationCidrBlock>
                  <instanceId>i-1</instanceId><networkInterfaceId>eni-1</networkInterfaceId>
                  <state>blackhole</state><origin>CreateRoute</origin>
                </item>
                <item>
                  <destinationIpv6CidrBlock>fd00:0:0:0::/64</destinationIpv6CidrBlock>
                  <gatewayId>vgw-1</gatewayId><state>active</state><origin>EnableVgwRoutePropagation</origin>
                </item>
              </routeSet>
              <associationSet><item><routeTableId>rtb-1</routeTableId><main>true</main></item></associationSet>
              <tagSet><item><key>Name</key><value>a &amp; b</value></item></tagSet>
            </item>
          </routeTableSet>
        </DescribeRouteTablesResponse>"#;
    let page = xml::tables(body.as_bytes()).unwrap();
    let expected = [
        Route { is_blackhole: true, ..route(net("10.32.0.0/13"), "eni-1") },
        Route { origin: Origin::Propagated, ..route(net("fd00::/64"), "vgw-1") },
    ];
    assert!(page.items[0].is_main);
    assert_eq!((page.items[0].routes.as_slice(), page.next), (&expected[..], None));
    assert!(xml::tables(&body.as_bytes()[..body.len() / 2]).is_err(), "a truncated table must not look empty");

    let body = "<R>\n<networkInterfaceSet>\n<item>\n<networkInterfaceId>eni-1</networkInterfaceId><vpcId>vpc-1</vpcId>\
        <sourceDestCheck>false</sourceDestCheck><attachment><deviceIndex>1</deviceIndex></attachment>\
        <privateIpAddressesSet>\n<item><privateIpAddress>192.0.2.1</privateIpAddress>\
        <association><publicIp>203.0.113.1</publicIp></association></item>\n</privateIpAddressesSet>\
        <ipv6AddressesSet/></item>\n</networkInterfaceSet>\n</R>";
    let expected = Interface { vpc: "vpc-1".into(), device_index: Some(1), ..interface(1) };
    assert_eq!(xml::interfaces(body.as_bytes()).unwrap().items, [expected]);
}
