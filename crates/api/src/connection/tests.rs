use super::*;

fn nets(text: &str) -> Vec<IpNet> {
    text.split_whitespace().map(|net| net.parse().unwrap()).collect()
}

/// All have the same seed, so their first choices of an alias collide.
fn mesh(name: &str, ranges: &str) -> Profile {
    let (mesh, networks) = (format!("0000{name}"), nets("10.96.0.0/12 192.168.1.0/24"));
    Profile { mesh, cluster: name.to_owned(), ranges: nets(ranges), networks, ..Profile::default() }
}

const USUAL: &str = "10.244.0.0/16 fd00:10:244::/56";

fn connect(one: &mut Profile, other: &mut Profile) -> Terms {
    let terms = plan(one, other, &PlanOptions::default()).unwrap();
    one.connections.push(ConnectedCluster { terms: terms.clone(), ..Default::default() });
    other.connections.push(ConnectedCluster { terms: terms.mirrored(), ..Default::default() });
    terms
}

#[test]
fn only_colliding_and_public_ranges_get_an_alias() {
    for (ranges, expected) in [
        ("10.245.0.0/16 fd00:10:244::/56", [false, false, false, false]),
        (USUAL, [true, false, true, false]),
        ("10.244.8.0/24 fd00:10:244::/48", [true, true, true, true]),
        ("10.100.0.0/16 fd01::/56", [false, false, true, false]),
        ("192.168.0.0/16 fd01::/56", [false, false, true, false]),
        ("11.0.0.0/8 2001:db8::/48", [false, false, true, true]),
    ] {
        let Terms { local, remote } = connect(&mut mesh("east", USUAL), &mut mesh("west", ranges));
        assert_eq!(
            Vec::from_iter(local.ranges.iter().chain(&remote.ranges).map(Mapping::has_alias)),
            expected,
            "{ranges}"
        );
    }
}

#[test]
fn all_observers_see_one_alias_and_stored_terms_are_resumed() {
    let [mut east, mut west, mut north] = ["east", "west", "north"].map(|name| mesh(name, USUAL));
    let (first, second) = (connect(&mut east, &mut west), connect(&mut north, &mut east));
    let third = connect(&mut north, &mut west);
    assert_eq!([&first.local, &first.remote, &second.local], [&second.remote, &third.remote, &third.local]);
    east.connections.remove(0);
    assert_eq!(plan(&east, &west, &PlanOptions::default()), Ok(first));
}

#[test]
fn external_pods_keep_their_addresses_unless_those_collide() {
    for (other, kept) in [(USUAL, ""), ("10.245.0.0/16 fd01::/56", "10.244.0.0/16")] {
        let mut add_on = Profile { external_ranges: nets("10.244.0.0/16"), ..mesh("east", "10.32.0.0/12 fd02::/56") };
        assert_eq!(connect(&mut add_on, &mut mesh("west", other)).local.external_ranges, nets(kept));
    }
}

#[test]
fn options_and_equal_names_are_respected() {
    let (east, west) = (mesh("prod", USUAL), Profile { cluster: "prod".to_owned(), ..mesh("west", USUAL) });
    let mut options =
        PlanOptions { alias_pool: "172.20.0.0/14".parse().ok(), avoid: nets("172.20.0.0/15"), name: None };
    let terms = plan(&east, &west, &options).unwrap();
    assert_eq!((&*terms.remote.name, Vec::from_iter(terms.routed_ranges())), ("mesh-0000west", nets("172.23.0.0/16")));
    options.avoid.extend(nets("172.23.1.1/32"));
    assert!(matches!(plan(&east, &west, &options), Err(PlanError::NoAlias(..))));
    assert_eq!(plan(&east, &east, &options), Err(PlanError::SameMesh));
}

#[test]
fn the_other_mesh_cannot_claim_local_names_or_networks_or_the_internet() {
    let east = mesh("east", USUAL);
    let terms = plan(&east, &mesh("west", USUAL), &PlanOptions::default()).unwrap();
    let accepts = |change: &dyn Fn(&mut Terms)| {
        let mut terms = terms.clone();
        change(&mut terms);
        east.accepts(&terms).is_ok()
    };
    assert!(accepts(&|_| {}));
    for range in nets("10.244.0.0/16 10.96.0.0/16 8.8.0.0/16 10.0.0.0/8 10.1.2.3/16 fd00::/16") {
        assert!(!accepts(&|terms| terms.remote.ranges[0].seen_as = range), "{range}");
        assert!(!accepts(&|terms| terms.remote.external_ranges.push(range)), "{range}");
    }
    for name in ["east", "EAST", "east_", "", "a b", "-x", "hosts.east"] {
        assert!(!accepts(&|terms| terms.remote.name = name.to_owned()), "{name}");
    }
}
