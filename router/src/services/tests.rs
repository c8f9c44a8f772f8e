use std::time::Duration;

use meshwork_wire::service_properties::ServiceProperties;
use proptest::prelude::*;

use super::*;

const NEAR: Reach = Reach::Answers(Duration::from_micros(512));
const FAR: Reach = Reach::Answers(Duration::from_millis(16));

/// The client's node.
const NODE: PeerId = PeerId([9; 16]);

fn key(name: &str) -> ServiceKey {
    ServiceKey { namespace: "shop".to_owned(), name: name.to_owned() }
}

fn port(name: &str, port: u16) -> ServicePort {
    ServicePort { name: name.to_owned(), protocol: 6, port }
}

fn record(since_s: u64, ports: Vec<ServicePort>, endpoints: &[(u8, &[u16])]) -> ServiceRecord {
    let endpoint = |(last, ports): &(u8, &[u16])| ServiceEndpoint {
        addresses: vec![[10, 32, 0, *last].into()],
        hostname: String::new(),
        ports: ports.to_vec(),
    };
    ServiceRecord { since_s, is_headless: false, ports, endpoints: endpoints.iter().map(endpoint).collect() }
}

fn provider(peer: u8, cluster: &str, reach: Reach, record: ServiceRecord) -> Provider {
    let services = sanitize([(key("web"), record)].into_iter());
    Provider { peer: PeerId([peer; 16]), cluster: cluster.to_owned(), reach, services }
}

/// The backends of port 80 for a client in cluster `a`, by last address byte.
fn sent_to(providers: &[Provider]) -> Vec<(u8, u16)> {
    let directory = Directory::new("a", providers);
    let service = &directory.services[&key("web")];
    let frontend = Frontend { address: service.addresses[0], protocol: 6, port: 80 };
    let answer = directory.frontends("a", NODE).answering.get(&frontend).cloned().unwrap_or_default();
    let last = |to: SocketAddr| if let IpAddr::V4(address) = to.ip() { address.octets()[3] } else { 0 };
    answer.into_iter().map(|to| (last(to), to.port())).collect()
}

#[test]
fn backends_are_ordered_local_then_nearest_then_unreachable() {
    let web = |last| record(1, vec![port("", 80)], &[(last, &[8080])]);
    let own = provider(1, "a", FAR, web(1));
    let near = provider(2, "c", NEAR, web(2));
    let far = provider(3, "b", FAR, web(3));
    let silent = provider(4, "a", Reach::Silent, web(4));
    assert_eq!(sent_to(&[far.clone(), near.clone(), own, silent.clone()]), [(1, 8080)]);
    assert_eq!(sent_to(&[far.clone(), near, silent.clone()]), [(2, 8080)]);
    assert_eq!(sent_to(&[far, silent.clone()]), [(3, 8080)]);
    assert_eq!(sent_to(&[silent]), [(4, 8080)]);
    assert_eq!(sent_to(&[provider(1, "a", NEAR, record(1, vec![port("", 80)], &[]))]), []);
}

#[test]
fn a_port_without_local_backends_falls_back_to_remote_clusters() {
    let here = provider(1, "a", NEAR, record(2, vec![port("", 443)], &[(1, &[8443])]));
    let there = provider(2, "b", FAR, record(1, vec![port("", 80), port("", 443)], &[(2, &[8080, 8443])]));
    assert_eq!(sent_to(&[here, there]), [(2, 8080)]);
}

#[test]
fn the_older_export_wins_and_the_conflict_is_reported() {
    let older = provider(2, "b", FAR, record(1, vec![port("http", 80)], &[(2, &[8080])]));
    let mut younger = record(2, vec![port("http", 8000), port("more", 81)], &[(1, &[8001, 8002])]);
    younger.is_headless = true;
    let providers = [provider(1, "c", NEAR, younger), older];
    assert_eq!(sent_to(&providers), [(1, 8001)], "a port is the same by its name");
    let service = &Directory::new("a", &providers).services[&key("web")];
    assert_eq!((service.is_headless, &*service.ports), (false, &[port("http", 80), port("more", 81)][..]));
    let conflicts: Vec<_> = service.conflicts.iter().map(String::as_str).collect();
    assert_eq!(
        conflicts,
        [
            "cluster c: headless there, and not headless here",
            "cluster c: port http 8000/tcp there, and http 80/tcp here"
        ]
    );
}

#[test]
fn an_older_remote_export_does_not_override_a_local_one() {
    let own = provider(1, "a", NEAR, record(7, vec![port("http", 80)], &[(1, &[8080])]));
    let mut older = record(0, vec![port("http", 81)], &[(2, &[8081])]);
    older.is_headless = true;
    let providers = [provider(2, "b", NEAR, older), own];
    assert_eq!(sent_to(&providers), [(1, 8080)]);
    let there = &Directory::new("b", &providers).services[&key("web")];
    assert_eq!((there.is_headless, &*there.ports), (true, &[port("http", 81)][..]), "there it is as they say");
}

/// The properties that one node publishes for `web`.
fn published(peer: u8, set: impl FnOnce(&mut ServiceProperties)) -> (PeerId, properties::Published) {
    let mut properties = ServiceProperties::default();
    set(&mut properties);
    (PeerId([peer; 16]), [(key("web"), properties)].into())
}

#[test]
fn only_a_service_export_yields_and_only_to_an_older_trusted_cluster() {
    let older = ServiceRecord { is_headless: true, ..record(1, vec![port("http", 81)], &[]) };
    let providers = [provider(1, "a", NEAR, record(7, vec![port("http", 80)], &[])), provider(2, "b", NEAR, older)];
    for (is_object, is_trusted, yields) in [(true, true, true), (true, false, false), (false, true, false)] {
        let all = [published(1, |it| it.is_service_export = is_object), published(2, |it| it.spread = true)];
        let resolutions = properties::resolve("a", &providers, &all.into(), |peer| is_trusted || peer.0[0] == 1);
        let service = &Directory::with_excess("a", &providers, &resolutions).0.services[&key("web")];
        assert_eq!((service.is_headless, is_spread(&resolutions, &key("web"))), (yields, yields));
        assert_eq!(service.ports, [port("http", 80)]);
        assert!(service.conflicts.iter().any(|conflict| conflict.ends_with("in Spread")));
    }
}

#[test]
fn a_restricted_clusters_labels_are_not_imported() {
    let providers = [provider(2, "b", NEAR, record(1, Vec::new(), &[]))];
    let all = [published(2, |it| it.labels = [("a".to_owned(), "b".to_owned())].into())].into();
    for is_trusted in [true, false] {
        let resolution = &properties::resolve("a", &providers, &all, |_| is_trusted)[&key("web")];
        assert_eq!((resolution.properties.labels.len(), resolution.conflicts.len()), (usize::from(is_trusted), 0));
    }
}

#[test]
fn spreading_and_affinity_include_earlier_releases_but_no_unreachable_node() {
    let providers = [(1, "a", NEAR), (2, "a", NEAR), (3, "b", FAR), (4, "c", Reach::Silent)]
        .map(|(peer, cluster, reach)| provider(peer, cluster, reach, record(1, vec![port("", 80)], &[(peer, &[80])])));
    for (spread, preferred) in [(false, 2), (true, 3)] {
        let all = [published(2, |it| (it.spread, it.affinity_s) = (spread, Some(9)))];
        let resolutions = properties::resolve("a", &providers, &all.into(), |_| true);
        let directory = Directory::with_excess("a", &providers, &resolutions).0;
        let frontends = directory.frontends_with_excess("a", NODE, &resolutions).0;
        let mut affinities = properties::Affinities::default();
        properties::add_affinities(&mut affinities, &directory, &resolutions, &frontends);
        let service = &directory.services[&key("web")];
        let counts = [service.addresses[0], service.clusters["b"][0]].map(|address| {
            let frontend = Frontend { address, protocol: 6, port: 80 };
            (frontends.answering[&frontend].len(), affinities.by_frontend[&frontend].backends.len())
        });
        assert_eq!(counts, [(preferred, 3), (1, 1)]);
    }
}

#[test]
fn older_remote_services_do_not_evict_local_ones() {
    let empty = || record(0, Vec::new(), &[]);
    let flood = (0..MAX_SERVICES).map(|number| (key(&format!("a{number}")), empty())).collect();
    let flood = Provider { services: flood, ..provider(2, "b", NEAR, empty()) };
    let own = provider(1, "a", NEAR, record(7, vec![port("", 80)], &[(1, &[8080])]));
    assert_eq!(sent_to(&[flood.clone(), own.clone()]), [(1, 8080)]);
    assert!(!Directory::new("c", &[flood, own]).services.contains_key(&key("web")), "elsewhere the oldest stay");
}

#[test]
fn one_namespace_takes_neither_all_services_nor_all_nat_entries() {
    let ports: Vec<ServicePort> = (1..=64).map(|number| port("", number)).collect();
    let served: Vec<u16> = (1..=64).collect();
    let endpoints: Vec<(u8, &[u16])> = (100..116).map(|last| (last, &served[..])).collect();
    for (count, large) in [(MAX_SERVICES, record(0, Vec::new(), &[])), (17, record(0, ports, &endpoints))] {
        let greedy =
            |number: usize| (ServiceKey { namespace: "greedy".to_owned(), name: number.to_string() }, large.clone());
        let mut node = provider(1, "a", NEAR, record(7, vec![port("", 80)], &[(1, &[8080])]));
        node.services.extend((0..count).map(greedy));
        let providers = [node];
        assert_eq!(sent_to(&providers), [(1, 8080)]);
        let (directory, mut excess) = Directory::with_excess("a", &providers, &Resolutions::new());
        excess.extend(directory.frontends_with_excess("a", NODE, &Resolutions::new()).1);
        assert!(!excess.is_empty() && excess.iter().all(|key| key.namespace == "greedy"), "{excess:?}");
    }
}

#[test]
fn exports_are_limited_to_the_quota_and_deduplicated() {
    let named = |number: usize| (key(&format!("a{number}")), record(1, Vec::new(), &[]));
    assert_eq!(sanitize((0..100).map(named)).len(), 100);
    let published = sanitize((0..20_000).map(named));
    let size: usize = published.iter().map(|(key, record)| published_size(key, record)).sum();
    assert!(size <= SERVICE_QUOTA && (1000..20_000).contains(&published.len()));
    let copies = record(1, vec![port("", 80)], &[(1, &[80]), (2, &[80]), (1, &[80]), (1, &[81])]);
    assert_eq!(sanitize([(key("web"), copies)].into_iter())[0].1.endpoints.len(), 3);
}

#[test]
fn one_member_gets_only_its_share_of_nat_entries() {
    let ports: Vec<ServicePort> = (1..=64).map(|number| port("", number)).collect();
    let served: Vec<u16> = (1..=64).collect();
    let endpoints: Vec<(u8, &[u16])> = (100..116).map(|last| (last, &served[..])).collect();
    let flood = (0..20).map(|number| (key(&format!("a{number}")), record(0, ports.clone(), &endpoints))).collect();
    let flood = Provider { services: flood, ..provider(2, "b", NEAR, record(0, Vec::new(), &[])) };
    let other = provider(3, "c", NEAR, record(7, vec![port("", 80)], &[(1, &[8080])]));
    let frontends = Directory::new("a", &[flood, other]).frontends("a", NODE);
    let translated: usize = frontends.answering.values().map(Vec::len).sum();
    // The other Service has an address for all, and one for its cluster.
    assert_eq!((translated, frontends.has_unanswered), (MAX_TRANSLATED_OF_MEMBER + 2, true));
}

#[test]
fn every_endpoint_is_used_unless_the_nat_table_is_full() {
    let backends = |ports: u16, numbers: std::ops::Range<u32>| {
        let endpoints = numbers.map(|number| ServiceEndpoint {
            addresses: vec![number.to_be_bytes().into()],
            hostname: String::new(),
            ports: (1..=ports).collect(),
        });
        let web = record(1, (1..=ports).map(|number| port("", number)).collect(), &[]);
        let directory =
            Directory::new("a", &[provider(1, "a", NEAR, ServiceRecord { endpoints: endpoints.collect(), ..web })]);
        let (mut frontends, excess) = directory.frontends_with_excess("a", NODE, &Resolutions::new());
        assert_eq!(frontends.answering.len(), 2 * usize::from(ports));
        (BTreeSet::from_iter(frontends.answering.pop_first().unwrap().1), excess.len())
    };
    let ((all, excess), (subset, reported)) = (backends(2, 0..1000), backends(60, 0..300));
    assert_eq!((all.len(), excess, subset.len(), reported), (1000, 0, 256, 1));
    assert!(subset.difference(&backends(60, 1..300).0).count() <= 1, "the other backends stay when one leaves");
}

#[test]
fn a_per_cluster_address_uses_only_that_cluster() {
    let web = |last| record(1, vec![port("", 80)], &[(last, &[8080])]);
    let directory = Directory::new("a", &[provider(1, "a", NEAR, web(1)), provider(2, "b", FAR, web(2))]);
    let service = &directory.services[&key("web")];
    let [here, there] = ["a", "b"].map(|cluster| service.clusters[cluster][0]);
    let frontend = |address| Frontend { address, protocol: 6, port: 80 };
    let frontends = directory.frontends("a", NODE).answering;
    assert_eq!((frontends.len(), here != there), (3, true));
    assert_eq!(frontends[&frontend(there)], [SocketAddr::from(([10, 32, 0, 2], 8080))]);
    assert_eq!(frontends[&frontend(here)], frontends[&frontend(service.addresses[0])]);
    assert_eq!(service.used(), BTreeSet::from([0]));
}

#[test]
fn a_headless_service_has_no_vip_and_uses_all_reachable_endpoints() {
    let headless = |last| ServiceRecord { is_headless: true, ..record(1, vec![port("", 80)], &[(last, &[80])]) };
    let providers = [
        provider(1, "a", NEAR, headless(1)),
        provider(2, "b", FAR, headless(2)),
        provider(3, "b", Reach::Silent, headless(3)),
    ];
    let directory = Directory::new("a", &providers);
    let service = &directory.services[&key("web")];
    assert!(service.addresses.is_empty() && directory.frontends("a", NODE).answering.is_empty());
    assert_eq!((service.endpoints.len(), service.used()), (3, BTreeSet::from([0, 1])));
}

#[test]
fn exports_of_one_name_on_one_node_are_merged() {
    let of_cluster = record(2, vec![port("http", 80)], &[(1, &[8080])]);
    let of_host = record(1, vec![port("", 443), port("", 80)], &[(2, &[8443, 8081])]);
    let both = combined(vec![of_cluster, of_host]).expect("two records");
    assert_eq!((both.since_s, &*both.ports), (1, &[port("", 443), port("", 80)][..]));
    let ports: Vec<_> = both.endpoints.iter().map(|endpoint| endpoint.ports.clone()).collect();
    assert_eq!(ports, [vec![8443, 8081], vec![0, 8080]]);
    assert_eq!(combined(Vec::new()), None);
}

#[test]
fn invalid_names_are_rejected() {
    let named = |name: &str| (key(name), record(1, Vec::new(), &[]));
    let published = sanitize(["web", "We", "a.b", "", "a\n", &"a".repeat(64)].map(named).into_iter());
    assert_eq!(published.len(), 1);
    let mut wild = record(1, vec![port("É", 80)], &[(1, &[80])]);
    wild.endpoints[0].addresses.extend([[10, 32, 0, 9].into(), IpAddr::from([0; 16])]);
    let published = sanitize([(key("web"), wild)].into_iter());
    assert_eq!((published[0].1.ports[0].name.as_str(), published[0].1.endpoints[0].addresses.len()), ("", 2));
}

fn any_record() -> impl Strategy<Value = ServiceRecord> {
    let port = ("[a-z]{0,1}", prop_oneof![Just(6), Just(17), any::<u8>()], 0..4_u16)
        .prop_map(|(name, protocol, port)| ServicePort { name, protocol, port });
    let endpoint = (proptest::collection::vec(any::<IpAddr>(), 0..4), proptest::collection::vec(0..3_u16, 0..5))
        .prop_map(|(addresses, ports)| ServiceEndpoint { addresses, hostname: String::new(), ports });
    let all =
        (0..3_u64, any::<bool>(), proptest::collection::vec(port, 0..5), proptest::collection::vec(endpoint, 0..4));
    all.prop_map(|(since_s, is_headless, ports, endpoints)| ServiceRecord { since_s, is_headless, ports, endpoints })
}

proptest! {
    /// For any exports, nodes of a cluster agree on VIPs and ports, VIPs are unique, and every backend serves its port.
    #[test]
    fn all_nodes_agree_and_backends_are_valid(
        published in proptest::collection::vec(("[a-c]", "[a-c]", any_record(), 0..3_u64), 0..12),
    ) {
        let reach = |number| [NEAR, FAR, Reach::Silent][number as usize];
        let providers: Vec<Provider> = (0..).zip(&published).map(|(peer, (cluster, name, record, far))| Provider {
            services: sanitize([(key(name), record.clone())].into_iter()),
            ..provider(peer, cluster, reach(*far), record.clone())
        }).collect();
        let here = Directory::new("a", &providers);
        let mut others = providers.clone();
        others.reverse();
        others.iter_mut().for_each(|provider| provider.reach = NEAR);
        let there = Directory::new("a", &others);

        let mut taken = BTreeSet::new();
        for ((key, service), (other_key, other)) in here.services.iter().zip(&there.services) {
            prop_assert_eq!((key, &service.ports, &service.addresses), (other_key, &other.ports, &other.addresses));
            prop_assert_eq!(&service.clusters, &other.clusters);
            for address in service.addresses.iter().chain(service.clusters.values().flatten()) {
                prop_assert!(taken.insert(*address), "{} is shared", address);
            }
        }
        for (frontend, answering) in here.frontends("a", NODE).answering {
            prop_assert!(taken.contains(&frontend.address));
            for to in answering {
                prop_assert_eq!(to.is_ipv4(), frontend.address.is_ipv4());
                let serves = |endpoint: &Endpoint| endpoint.addresses.contains(&to.ip()) && endpoint.ports.contains(&to.port());
                prop_assert!(to.port() > 0 && here.services.values().any(|service| service.endpoints.iter().any(serves)));
            }
        }
    }
}
