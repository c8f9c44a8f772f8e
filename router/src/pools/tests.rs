use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use meshwork_api::model::DEFAULT_RANGE4 as RANGE;
use meshwork_identity::Secret;
use meshwork_ipam::Pools as FlagPools;
use proptest::prelude::*;

use super::catalog::{MAX_DEFINITIONS, MAX_TOMBSTONES};
use super::*;
use crate::testing::{Fixture, lease, node, ring, secrets};

fn net(text: &str) -> Ipv4Net {
    text.parse().unwrap()
}

fn definition(name: &str, cidr: &str, isolated: bool) -> Definition {
    Definition { name: name.to_owned(), cidr: net(cidr), isolated }
}

fn resolve(catalog: &Catalog) -> Resolution {
    Resolution::new(RANGE, &FlagPools::default(), catalog)
}

fn create(
    range: Ipv4Net,
    catalog: &mut Catalog,
    holders: &Holders,
    request: &PoolRequest,
) -> Result<Definition, PoolError> {
    let resolution = Resolution::new(range, &FlagPools::default(), catalog);
    let created = Planner { range, catalog, resolution: &resolution, holders }.create(request)?;
    catalog.insert(created.clone());
    Ok(created)
}

fn named(name: &str) -> PoolRequest {
    PoolRequest { name: name.to_owned(), ..PoolRequest::default() }
}

/// Every node merges every other until nothing changes.
fn converge(nodes: &mut [Catalog]) {
    for _ in 0..4 {
        let all: Vec<_> = nodes.iter().flat_map(|node| node.entries().clone()).collect();
        nodes.iter_mut().for_each(|node| node.merge(all.clone()));
    }
}

#[derive(Debug, Clone)]
enum Step {
    Create(Definition),
    Remove(Definition),
    Receive(usize),
    Restart,
}

fn steps() -> impl Strategy<Value = Vec<(usize, Step)>> {
    let prefixes = vec!["10.40.0.0/16", "10.40.0.0/24", "10.40.1.0/24", "10.32.0.0/13", "10.40.0.0/13"];
    let any_definition = (prop::sample::select(vec!["a", "b", "c"]), prop::sample::select(prefixes), any::<bool>())
        .prop_map(|(name, cidr, isolated)| definition(name, cidr, isolated));
    let step = prop_oneof![
        any_definition.clone().prop_map(Step::Create),
        any_definition.prop_map(Step::Remove),
        (0..4_usize).prop_map(Step::Receive),
        Just(Step::Restart),
    ];
    prop::collection::vec((0..4_usize, step), 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// The oracle tracks which writes each write has seen. A write that has seen all others of its definition must decide it.
    #[test]
    fn any_schedule_converges_to_one_valid_table(steps in steps()) {
        let mut nodes = vec![Catalog::new(RANGE); 4];
        let mut seen = vec![BTreeSet::new(); 4];
        let mut writes: Vec<(Definition, bool, BTreeSet<usize>)> = Vec::new();
        for (at, step) in steps {
            match step {
                Step::Receive(from) => {
                    let (entries, known) = (nodes[from].entries().clone(), seen[from].clone());
                    nodes[at].merge(entries);
                    seen[at].extend(known);
                }
                Step::Restart => nodes[at] = Catalog::decode(RANGE, &nodes[at].encode()).unwrap(),
                Step::Create(ref pool) | Step::Remove(ref pool) => {
                    let creates = matches!(step, Step::Create(_));
                    if creates { nodes[at].insert(pool.clone()) } else { nodes[at].remove(pool) }
                    seen[at].insert(writes.len());
                    writes.push((pool.clone(), creates, seen[at].clone()));
                }
            }
        }
        converge(&mut nodes);
        prop_assert!(nodes.iter().all(|node| *node == nodes[0]));
        for (pool, creates, known) in &writes {
            if writes.iter().enumerate().all(|(index, (other, ..))| other != pool || known.contains(&index)) {
                prop_assert_eq!(nodes[0].definitions().any(|live| live == pool), *creates);
            }
        }
        let resolution = resolve(&nodes[0]);
        prop_assert_eq!(resolution.active().count(), resolution.table.pools.iter().count());
        prop_assert_eq!(resolution.active().count() + resolution.conflicts().count(), nodes[0].definitions().count());
        prop_assert_eq!(resolution.active().next().is_some(), nodes[0].definitions().next().is_some());
        for isolated in nodes[0].definitions().filter(|pool| pool.isolated) {
            prop_assert!(resolution.active().all(|pool| pool.isolated || pool.name != isolated.name));
        }
    }
}

#[test]
fn the_catalog_is_bounded_and_still_converges() {
    let mut nodes = vec![Catalog::new(RANGE); 3];
    for (node, catalog) in nodes.iter_mut().enumerate() {
        let entries = RANGE.subnets(26).unwrap().take(4400).zip(1_u64..).skip(node).step_by(3).map(|(cidr, number)| {
            let pool = Definition { name: format!("p{number}"), cidr, isolated: false };
            (pool.id(), (number, (number % 2 == 0).then_some(pool)))
        });
        *catalog = Catalog::decode(RANGE, &meshwork_wire::frame::encode(&Vec::from_iter(entries))).unwrap();
    }
    converge(&mut nodes);
    assert!(nodes.iter().all(|node| *node == nodes[0] && node.is_full()));
    assert_eq!(nodes[0].entries().len(), MAX_DEFINITIONS + MAX_TOMBSTONES);
    assert_eq!(resolve(&nodes[0]).active().count(), 1024);
    assert_eq!(nodes[0].for_older_release().entries().len(), MAX_DEFINITIONS + 128);
}

#[test]
fn an_entry_with_the_last_revision_does_not_prevent_removal() {
    let (db, forged) = (definition("db", "10.40.0.0/24", true), definition("forged", "10.41.0.0/24", false));
    let encoded = meshwork_wire::frame::encode(&vec![(forged.id(), (u64::MAX, Some(forged.clone())))]);
    let mut nodes = vec![Catalog::decode(RANGE, &encoded).unwrap(); 2];
    nodes[0].insert(db.clone());
    converge(&mut nodes);
    assert_eq!(nodes[1].definitions().count(), 2);
    nodes[1].remove(&db);
    nodes[1].remove(&forged);
    converge(&mut nodes);
    assert!(nodes.iter().all(|node| node.definitions().next().is_none()));
}

#[test]
fn a_removed_isolated_pool_returns_only_around_its_own_pods() {
    let (db, address) = (definition("db", "10.40.0.0/24", true), Ipv4Addr::new(10, 40, 0, 5));
    let request = PoolRequest { cidr: Some(db.cidr), isolated: true, ..named("db") };
    let mut catalog = Catalog::new(RANGE);
    catalog.remove(&db);
    let mut holders = Holders { pods: [(address, "pod a".to_owned())].into(), ..Holders::default() };
    assert!(matches!(create(RANGE, &mut catalog, &holders, &request), Err(PoolError::Leased { .. })));
    holders.members.insert((db.id(), address));
    assert_eq!(create(RANGE, &mut catalog, &holders, &request), Ok(db));
}

#[test]
fn invalid_entries_are_ignored() {
    let mut sender = Catalog::new(RANGE);
    for (name, cidr) in
        [("a\" drop", "10.40.0.0/24"), ("a", "10.48.0.0/24"), ("a", "10.40.0.1/24"), ("a", "10.32.0.0/12")]
    {
        sender.insert(definition(name, cidr, true));
    }
    sender.insert(definition("good", "10.40.0.0/24", true));
    let mut receiver = Catalog::new(RANGE);
    receiver.merge(sender.entries().values().map(|entry| (PoolId::hash(b"another key"), entry.clone())));
    assert_eq!(receiver.definitions().count(), 0);
    receiver.merge(sender.entries().clone());
    assert_eq!(receiver.definitions().map(|pool| &*pool.name).collect::<Vec<_>>(), ["good"]);
}

#[test]
fn a_flag_beats_an_unisolated_pool_only() {
    let flags = [("a", "10.40.0.0/24"), ("b", "10.41.0.0/24"), ("c", "10.42.0.0/24")];
    let flags = FlagPools::new(RANGE, flags.map(|(name, cidr)| (name.to_owned(), net(cidr)))).unwrap();
    let mut catalog = Catalog::new(RANGE);
    catalog.insert(definition("a", "10.40.0.0/24", false));
    catalog.insert(definition("b", "10.43.0.0/16", false));
    catalog.insert(definition("c", "10.44.0.0/24", true));
    let resolution = Resolution::new(RANGE, &flags, &catalog);
    let active: Vec<String> = resolution.active().map(ToString::to_string).collect();
    assert_eq!(active, ["c (10.44.0.0/24, isolated)", "a (10.40.0.0/24)", "b (10.41.0.0/24)"]);
    assert_eq!(resolution.conflicts().count(), 2);
}

#[test]
fn derived_prefixes_suit_the_range_and_avoid_used_addresses() {
    for (range, length, room) in
        [("10.32.0.0/12", 20, 1024), ("10.32.0.0/20", 24, 15), ("10.32.0.0/24", 28, 15), ("10.32.0.0/28", 30, 3)]
    {
        let (range, used) = (net(range), Ipv4Addr::new(10, 32, 0, 1));
        let holders = Holders { nodes: [(used, "the node itself".to_owned())].into(), ..Holders::default() };
        let mut catalog = Catalog::new(range);
        let created =
            (0..).map_while(|number| create(range, &mut catalog, &holders, &named(&format!("p{number}"))).ok());
        let created: Vec<Definition> = created.collect();
        assert_eq!(created.len(), room, "{range}");
        assert!(created.iter().all(|pool| !pool.cidr.contains(&used)));
        assert_eq!(created.iter().take_while(|pool| pool.cidr.prefix_len() == length).count(), room.min(64));
        assert_eq!(
            create(range, &mut catalog, &holders, &named("p1")).as_ref(),
            Ok(&created[1]),
            "idempotent when full"
        );
    }
}

#[test]
fn bad_requests_are_refused() {
    let with_length = |length| PoolRequest { prefix_length: Some(length), ..named("a") };
    let contradiction = PoolRequest { cidr: Some(net("10.40.0.0/24")), ..with_length(25) };
    for request in [named(""), named(&"a".repeat(64)), named("a b"), with_length(12), with_length(33), contradiction] {
        let refused = create(RANGE, &mut Catalog::new(RANGE), &Holders::default(), &request);
        assert!(matches!(refused, Err(PoolError::Invalid(_) | PoolError::PrefixLength { .. })), "{request:?}");
    }
    assert!(create(RANGE, &mut Catalog::new(RANGE), &Holders::default(), &with_length(32)).is_ok());
}

#[test]
fn only_trusted_peers_of_the_same_range_define_pools() {
    let mut net = Fixture::new(&[]);
    let limited = vec![("edge".to_owned(), Secret::generate([7; 32]))];
    net.mesh.set_secrets(net.now, secrets(1).with_limited(limited).unwrap());
    let own_secret = net.link(node(net.now, 2, &["--cluster", "edge"], secrets(7)));
    let own_range = net.join(3, &["--cluster", "west", "--ipam-range", "10.64.0.0/12"]);
    let trusted = net.join(4, &[]);
    let mut pools = Pools::new(net.now, &mut net.mesh.writer(), None, Arc::default());
    for (peer, accepted) in [(own_secret, 0), (own_range, 0), (trusted, 1)] {
        let mut catalog = Catalog::new(RANGE);
        catalog.insert(definition("db", "10.40.0.0/24", true));
        catalog.entries().iter().for_each(|(id, entry)| net.publish::<PoolDefinitions>(peer, id, entry));
        assert_eq!(pools.peer_changed(&net.mesh, peer), peer != own_secret, "its entries cannot even be read");
        pools.update(net.now, &mut net.mesh.writer());
        assert_eq!(pools.resolution.all.len(), accepted);
    }
    assert_eq!(net.mesh.gossip().entries_of::<PoolDefinitions>(net.mesh.me()).count(), 1, "it is republished");
}

#[test]
fn a_node_vouches_only_for_members_in_its_own_blocks() {
    let ([owner, other], cidr, pod) = ([1, 2].map(|id| PeerId([id; 16])), net("10.32.0.0/24"), lease("a", 5));
    let view = ring(&[(owner, "10.32.0.0/26"), (other, "10.32.0.128/25")]);
    let members = [(pod.name, pod.pod.addresses)].into();
    let exclusive = LocalPool {
        name: "db".to_owned(),
        cidr,
        members,
        is_active: true,
        has_outsiders: false,
        unisolated: Vec::new(),
    };
    let prefixes = |pool: &LocalPool, node| Members::of(pool).prefixes(&view, node, cidr);
    assert_eq!(prefixes(&exclusive, owner), [IpNet::V4(net("10.32.0.0/26"))]);
    for pool in [LocalPool { has_outsiders: true, ..exclusive.clone() }, LocalPool { is_active: false, ..exclusive }] {
        assert_eq!(prefixes(&pool, owner), [IpNet::V4(net("10.32.0.5/32"))]);
        assert!(prefixes(&pool, other).is_empty());
    }
}
