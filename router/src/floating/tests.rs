use meshwork_api::model::DEFAULT_RANGE4;
use meshwork_ipam::Leases;

use super::admission::{check_share, crosses_isolation};
use super::local::Local;
use super::record::{Declarer, MAX_RESERVED_BYTES, MAX_TEXT, Scope};
use super::table::{RENEWAL_TIMEOUT, Table};
use super::*;
use crate::ipam::allocator::LocalPool;
use crate::testing::{self, Fixture};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 32, 9, 9);
const OWNER: PeerId = PeerId([1; 16]);
const A: PeerId = PeerId([2; 16]);
const B: PeerId = PeerId([3; 16]);

fn key() -> PodKey {
    testing::lease("lb", 5).name
}

fn declaration(namespace: &str, generation: Option<u64>) -> Entry {
    let pods = vec![Declarer { key: key(), name: String::new(), generation }];
    Entry { namespace: namespace.to_owned(), pods, reserved_for: None }
}

fn reservation() -> Entry {
    let scope = Scope { range: DEFAULT_RANGE4, cluster: "east".to_owned(), namespace: "shop".to_owned() };
    Entry { reserved_for: Some(scope), ..Entry::default() }
}

fn put(table: &mut Table, node: PeerId, entry: Entry) {
    table.replace(node, DEFAULT_RANGE4, "east", [(ADDRESS, entry)].into());
}

fn holder(table: &mut Table, now: Instant, owner: PeerId) -> Option<PeerId> {
    table.review_reservations(now, |_| Some(owner));
    table.assignments(|_| true).get(&ADDRESS).filter(|assigned| assigned.is_held).map(|assigned| assigned.node)
}

#[test]
fn only_the_owners_reservation_makes_an_address_usable_and_only_in_its_scope() {
    let (mut table, now) = (Table::default(), Instant::now());
    put(&mut table, A, Entry { reserved_for: reservation().reserved_for, ..declaration("shop", Some(1)) });
    assert_eq!(holder(&mut table, now, OWNER), None, "a node cannot reserve another's address");
    put(&mut table, OWNER, reservation());
    assert_eq!(holder(&mut table, now, OWNER), Some(A));
    let other_range = "10.0.0.0/8".parse().unwrap();
    for (range, cluster, namespace) in
        [(DEFAULT_RANGE4, "east", "other"), (DEFAULT_RANGE4, "west", "shop"), (other_range, "east", "shop")]
    {
        table.replace(B, range, cluster, [(ADDRESS, declaration(namespace, Some(9)))].into());
        assert_eq!((holder(&mut table, now, OWNER), table.next_generation(ADDRESS)), (Some(A), 2));
        assert_eq!(table.choose_scope(ADDRESS, DEFAULT_RANGE4), reservation().reserved_for);
    }
    put(&mut table, OWNER, Entry::default());
    assert_eq!(holder(&mut table, now, OWNER), None, "a withdrawal takes effect at once");
}

#[test]
fn a_reachable_holder_wins_and_then_the_latest() {
    let (mut table, now) = (Table::default(), Instant::now());
    put(&mut table, OWNER, reservation());
    put(&mut table, A, declaration("shop", Some(2)));
    put(&mut table, B, declaration("shop", Some(1)));
    assert_eq!(holder(&mut table, now, OWNER), Some(A));
    assert_eq!(table.assignments(|node| node != A)[&ADDRESS].node, B);
    put(&mut table, B, declaration("shop", None));
    assert_eq!(table.assignments(|node| node != A)[&ADDRESS].node, A, "its daemon may only be restarting");
}

#[test]
fn a_reservation_outlasts_a_change_of_owner_only_briefly() {
    let (mut table, now) = (Table::default(), Instant::now());
    put(&mut table, OWNER, reservation());
    put(&mut table, A, declaration("shop", Some(1)));
    assert_eq!([OWNER, B].map(|owner| holder(&mut table, now, owner)), [Some(A); 2]);
    assert_eq!(holder(&mut table, now + RENEWAL_TIMEOUT, B), None);
    put(&mut table, B, reservation());
    assert_eq!(holder(&mut table, now + RENEWAL_TIMEOUT, B), Some(A));
}

#[test]
fn a_member_cannot_declare_addresses_of_another_range() {
    let (mut net, mut table) = (Fixture::new(&[]), Table::default());
    let (peer, own) = (net.join(2, &["--ipam-range", "10.64.0.0/12"]), Ipv4Addr::new(10, 64, 0, 9));
    for address in [ADDRESS, own] {
        net.publish::<FloatingEntries>(peer, &address, &declaration("shop", Some(1)));
    }
    assert!(table.reload(&net.mesh, peer));
    assert_eq!((table.declared().collect::<Vec<_>>(), table.declared_in(DEFAULT_RANGE4)), (vec![own], [].into()));
}

#[test]
fn a_pod_keeps_an_address_through_a_lost_probe_and_loses_it_with_its_lease() {
    let mut local = Local::default();
    local.commit(Declaration {
        key: key(),
        namespace: String::new(),
        name: String::new(),
        addresses: [ADDRESS].into(),
    });
    let mut round = |answers: bool, generation: u64| {
        local.observe(answers.then(|| (key(), ADDRESS)).into_iter().collect(), |_| generation);
        local.entries()[&ADDRESS].pods[0].generation
    };
    let rounds = [(true, 1), (false, 2), (true, 3), (false, 4), (false, 5), (false, 6), (true, 7)];
    let held = rounds.map(|(answers, generation)| round(answers, generation));
    assert_eq!(held, [Some(1), Some(1), Some(1), Some(1), Some(1), None, Some(7)]);
    local.prune(Instant::now(), &Leases::default());
    assert!(local.is_empty());
}

#[test]
fn an_address_is_cut_out_of_its_block() {
    let rest = without("10.32.9.8/30".parse().unwrap(), ADDRESS.into());
    assert_eq!(rest, ["10.32.9.8/32", "10.32.9.10/31"].map(|text| text.parse::<IpNet>().unwrap()));
    assert_eq!(without(IpAddr::V4(ADDRESS).into(), ADDRESS.into()), []);
}

#[test]
fn a_peers_entry_with_an_oversized_name_is_dropped() {
    let (mut net, mut table) = (Fixture::new(&[]), Table::default());
    let peer = net.join(2, &[]);
    for (length, expected) in [(MAX_TEXT, 1), (MAX_TEXT + 1, 0)] {
        net.publish::<FloatingEntries>(peer, &ADDRESS, &declaration(&"n".repeat(length), None));
        table.reload(&net.mesh, peer);
        assert_eq!(table.declared().count(), expected);
    }
}

#[test]
fn reservations_stay_within_their_budget_and_existing_ones_are_kept() {
    let (mut table, long) = (Table::default(), "n".repeat(MAX_TEXT));
    let scope = Scope { range: DEFAULT_RANGE4, cluster: "east".to_owned(), namespace: long.clone() };
    put(&mut table, OWNER, Entry { reserved_for: Some(scope.clone()), ..Entry::default() });
    put(&mut table, A, declaration(&long, Some(1)));
    assert_eq!(holder(&mut table, Instant::now(), OWNER), Some(A));
    let many = (1..=200).map(|last| (Ipv4Addr::new(10, 32, 0, last), declaration(&long, None)));
    table.replace(B, DEFAULT_RANGE4, "east", many.collect());

    let (chosen, rest) = table.choose_reservations(table.declared(), DEFAULT_RANGE4);
    assert_eq!((chosen[0].0, chosen.len() + rest.len()), (ADDRESS, 201));
    assert_eq!(chosen.len(), (16 << 10) / scope.cost(), "one namespace gets as much as in earlier releases");
    let mut net = Fixture::new(&[]);
    let before = net.mesh.gossip().own_bytes();
    for (address, scope) in chosen {
        let entry = Entry { reserved_for: Some(scope), ..Entry::default() };
        net.mesh.gossip_mut().put::<FloatingEntries>(net.now, &address, &entry).unwrap();
    }
    assert!(net.mesh.gossip().own_bytes() - before <= MAX_RESERVED_BYTES);
}

#[test]
fn one_namespaces_reservations_leave_room_for_anothers() {
    let mut table = Table::default();
    let many = (0..400).map(|number| (Ipv4Addr::from_bits(0x0a20_0001 + number), declaration("a", None)));
    table.replace(B, DEFAULT_RANGE4, "east", many.collect());
    put(&mut table, A, declaration("shop", None));
    let (chosen, rest) = table.choose_reservations(table.declared(), DEFAULT_RANGE4);
    assert!(chosen.iter().any(|(address, _)| *address == ADDRESS) && !rest.is_empty());
}

#[test]
fn one_namespaces_declarations_leave_room_for_anothers() {
    for (name_bytes, expected) in [(20, 4), (253, 2)] {
        let pod = |namespace: &str, number: u8| Declaration {
            key: testing::lease(&number.to_string(), number).name,
            namespace: namespace.to_owned(),
            name: "p".repeat(name_bytes),
            addresses: (0..16).map(|last| Ipv4Addr::new(10, 32, number, last)).collect(),
        };
        let mut admitted = Vec::new();
        for new in (0..9).map(|number| pod("greedy", number)) {
            match check_share(admitted.iter(), &new) {
                Ok(()) => admitted.push(new),
                Err(error) => assert_eq!(error, FloatingError::OverShare),
            }
        }
        assert_eq!((admitted.len(), check_share(admitted.iter(), &pod("shop", 9))), (expected, Ok(())));
    }
}

#[test]
fn a_damaged_file_is_kept_and_reported_until_it_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let start = || {
        let mut files = Files::at(path("runtime"), path("durable"));
        assert!(files.load().is_empty());
        files
    };
    assert_eq!(start().faults().count(), 0);
    std::fs::write(path("durable"), [0xff; 3]).unwrap();
    let processes = [start(), start()];
    assert!(processes.iter().all(|files| files.faults().any(|fault| fault.text.contains("durable.damaged"))));
    assert_eq!(std::fs::read(path("durable.damaged")).unwrap(), [0xff; 3]);
    std::fs::remove_file(path("durable.damaged")).unwrap();
    assert_eq!(processes[1].faults().count(), 0);
}

#[test]
fn only_members_of_an_isolated_pool_float_its_addresses_and_they_float_no_others() {
    let (cidr, members) = ("10.32.9.0/24".parse().unwrap(), [(key(), Vec::new())].into());
    let pools = [LocalPool {
        name: "db".to_owned(),
        cidr,
        members,
        is_active: true,
        has_outsiders: true,
        unisolated: Vec::new(),
    }];
    let (older, outside) = (testing::lease("older", 6).name, Ipv4Addr::new(10, 32, 8, 9));
    let cases = [(key(), ADDRESS), (key(), outside), (older.clone(), ADDRESS), (older, outside)];
    assert_eq!(cases.map(|(pod, address)| crosses_isolation(&pools, &pod, address)), [false, true, true, false]);
}
