use meshwork_api::model::DEFAULT_RANGE4;
use meshwork_ipam::Leases;

use super::local::Local;
use super::record::{Declarer, Scope};
use super::table::{RENEWAL_TIMEOUT, Table};
use super::*;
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
