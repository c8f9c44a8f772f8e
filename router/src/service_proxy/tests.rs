use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use meshwork_kubernetes::{ObjectKey, WatchEvent};
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::catalog::Catalog;
use super::ledger::Ledger;
use super::{MAX_FAILURE_TIME, Readiness, Status};
use crate::config::ServiceProxyConfig;
use crate::datapath::kernel::balancer::{Item, Scope, TCP};
use crate::services::Frontend;

fn put<K: DeserializeOwned>(object: Value) -> WatchEvent<K> {
    WatchEvent::Put(serde_json::from_value(object).unwrap())
}

fn gone<K>(name: &str) -> WatchEvent<K> {
    WatchEvent::Gone(ObjectKey { namespace: None, name: name.to_owned() })
}

/// Of the node `here` in the zone `east`.
fn catalog() -> Catalog {
    let mut catalog = Catalog::new("here".to_owned(), ServiceProxyConfig::DEFAULT_MAX_ELEMENTS);
    let metadata = json!({ "labels": { "topology.kubernetes.io/zone": "east" } });
    catalog.on_node(put(json!({ "metadata": metadata, "status": { "addresses": [{ "address": "192.0.2.1" }] } })));
    catalog.on_service(WatchEvent::Listed);
    catalog.on_slice(WatchEvent::Listed);
    assert!(catalog.take_changes().is_none(), "nothing is planned before the last list");
    catalog.on_node(WatchEvent::Listed);
    catalog
}

/// The Service `number` at 10.96.0.`number`, with further fields.
fn service(number: u8, mut spec: Value) -> Value {
    spec["clusterIPs"] = json!([format!("10.96.0.{number}")]);
    spec["ports"] = json!([{ "port": 80, "nodePort": 30_000 + u16::from(number) }]);
    json!({ "metadata": { "name": number.to_string(), "creationTimestamp": number.to_string() }, "spec": spec })
}

/// The endpoints get the addresses from 10.32.0.`first`.
fn slice(name: &str, service: u8, first: usize, mut endpoints: Vec<Value>) -> Value {
    for (last, endpoint) in (first..).zip(&mut endpoints) {
        endpoint["addresses"] = json!([format!("10.32.0.{last}")]);
    }
    let metadata = json!({ "name": name, "labels": { "kubernetes.io/service-name": service.to_string() } });
    json!({ "metadata": metadata, "ports": [{ "port": 8080 }], "endpoints": endpoints })
}

fn frontend(address: &str) -> Frontend {
    let address: SocketAddr = address.parse().unwrap();
    Frontend { address: address.ip(), protocol: TCP, port: address.port() }
}

/// The last digits of the backends for internal clients, and for external clients of the node port.
fn chosen(spec: Value, endpoints: &[&Value]) -> [String; 2] {
    let mut catalog = catalog();
    catalog.on_service(put(service(1, spec)));
    catalog.on_slice(put(slice("a", 1, 1, endpoints.iter().copied().cloned().collect())));
    catalog.take_changes();
    [("10.96.0.1:80", Scope::Cluster), ("192.0.2.1:30001", Scope::Local)].map(|(address, scope)| {
        let binding = catalog.binding(frontend(address)).unwrap();
        let backends = binding.backends_in(scope).or(binding.backends_in(Scope::Cluster)).unwrap();
        backends.iter().map(|backend| backend.ip().to_string().replace("10.32.0.", "")).collect()
    })
}

#[test]
fn draining_endpoints_are_used_only_where_no_ready_one_is_left() {
    let endpoint = |node, ready, serving, terminating| json!({ "nodeName": node, "conditions": { "ready": ready, "serving": serving, "terminating": terminating } });
    let [local, remote] = ["here", "there"].map(|node| endpoint(node, true, true, false));
    let [draining, dead] = [true, false].map(|serving| endpoint("here", false, serving, true));
    let starting = endpoint("here", false, false, false);
    let (internal, external) =
        (json!({ "internalTrafficPolicy": "Local" }), json!({ "externalTrafficPolicy": "Local" }));
    assert_eq!(chosen(json!({}), &[&local, &remote, &draining, &starting]), ["12", "12"]);
    assert_eq!(chosen(json!({}), &[&dead, &draining, &starting]), ["2", "2"]);
    assert_eq!(chosen(internal.clone(), &[&local, &remote, &draining]), ["1", "12"]);
    assert_eq!(chosen(internal, &[&remote, &dead]), ["", "1"]);
    assert_eq!(chosen(external, &[&remote, &draining]), ["1", "2"]);
}

#[test]
fn hints_apply_only_if_they_are_complete_and_name_this_node_or_zone() {
    let hinted = |zone, node| json!({ "hints": { "forZones": [{ "name": zone }], "forNodes": [{ "name": node }] } });
    let [own, near, far] = [("east", "here"), ("east", "near"), ("west", "far")].map(|(zone, node)| hinted(zone, node));
    assert_eq!(chosen(json!({}), &[&own, &near, &far])[0], "1");
    assert_eq!(chosen(json!({}), &[&near, &far])[0], "1");
    assert_eq!(chosen(json!({}), &[&far, &far])[0], "12");
    assert_eq!(chosen(json!({}), &[&own, &far, &json!({})])[0], "123");
}

#[test]
fn an_external_ip_captures_neither_a_cluster_ip_nor_an_older_external_ip() {
    let mut catalog = catalog();
    for number in [2, 1, 3] {
        catalog.on_service(put(service(number, json!({ "externalIPs": ["10.96.0.3", "198.51.100.1", "127.0.0.1"] }))));
    }
    let mut owner = |event, address| {
        catalog.on_service(event);
        catalog.take_changes();
        catalog.binding(frontend(address)).map(|binding| binding.service.metadata.name.clone())
    };
    assert_eq!(owner(WatchEvent::Listed, "10.96.0.3:80").unwrap(), "3");
    assert_eq!(owner(WatchEvent::Listed, "198.51.100.1:80").unwrap(), "1");
    assert_eq!(owner(gone("1"), "198.51.100.1:80").unwrap(), "2");
    assert_eq!(owner(WatchEvent::Listed, "127.0.0.1:80"), None);
}

#[test]
fn source_ranges_are_merged_and_fail_closed() {
    let ranges = |given: Value| {
        let mut object = service(1, json!({ "type": "LoadBalancer", "loadBalancerSourceRanges": given }));
        object["status"] = json!({ "loadBalancer": { "ingress": [{ "ip": "198.51.100.1" }] } });
        let mut catalog = catalog();
        catalog.on_service(put(object));
        catalog.take_changes();
        assert!(catalog.binding(frontend("10.96.0.1:80")).unwrap().source_ranges.is_none());
        format!("{:?}", catalog.binding(frontend("198.51.100.1:80")).unwrap().source_ranges)
    };
    assert_eq!(ranges(json!([])), "None");
    assert_eq!(ranges(json!([" 10.0.0.0/8 ", "10.1.2.3/16"])), "Some([10.0.0.0/8])");
    assert_eq!(ranges(json!(["fd00::/8", "text"])), "Some([])");
    assert_eq!(ranges(json!(["192.0.2.0/24"])), "Some([192.0.2.0/24, 198.51.100.1/32])");
}

#[test]
fn a_slice_of_host_names_is_ignored() {
    let mut catalog = catalog();
    catalog.on_service(put(service(1, json!({}))));
    for (address_type, count) in [("IPv4", 1), ("FQDN", 0)] {
        let mut object = slice("a", 1, 1, vec![json!({})]);
        object["addressType"] = json!(address_type);
        catalog.on_slice(put(object));
        catalog.take_changes();
        assert_eq!(catalog.binding(frontend("10.96.0.1:80")).unwrap().backends.serving.len(), count);
    }
}

#[test]
fn an_oversized_service_keeps_its_cluster_ip_and_is_reported() {
    let mut catalog = catalog();
    let addresses = Vec::from_iter((0..2000).map(|number| format!("198.18.{}.{}", number / 256, number % 256)));
    let in_shop = |mut object: Value| {
        object["metadata"]["namespace"] = json!("shop");
        object
    };
    catalog.on_service(put(in_shop(service(1, json!({ "externalIPs": addresses })))));
    catalog.on_slice(put(in_shop(slice("a", 1, 1, vec![json!({}); 250]))));
    assert!(catalog.take_changes().unwrap().frontends.len() < 2000);
    assert!(
        catalog.binding(frontend("10.96.0.1:80")).is_some() && catalog.overflows()[0].message.contains("map elements")
    );
    catalog.on_slice(WatchEvent::Gone(ObjectKey { namespace: Some("shop".to_owned()), name: "a".to_owned() }));
    assert_eq!(catalog.take_changes().unwrap().frontends.len(), 2002);
    assert_eq!((catalog.fault(), catalog.overflows()), (None, Vec::new()));
}

#[test]
fn a_full_affinity_map_is_attributed_to_the_largest_namespace() {
    let (mut catalog, mut clients) = (catalog(), std::collections::BTreeMap::new());
    for (number, namespace, count) in [(1, "greedy", 100_000), (2, "greedy", 150_000), (3, "shop", 12_000)] {
        let mut object = service(number, json!({ "sessionAffinity": "ClientIP" }));
        (object["metadata"]["namespace"], object["metadata"]["name"]) = (json!(namespace), json!(format!("s{number}")));
        catalog.on_service(put(object));
        clients.insert(crate::datapath::kernel::balancer::key(frontend(&format!("10.96.0.{number}:80"))), count);
    }
    catalog.take_changes();
    let overflows = super::affinity::overflows(&[clients], catalog.bindings());
    assert!(overflows.iter().map(|overflow| (&*overflow.namespace, &*overflow.name)).eq([("greedy", "s2")]));
}

/// A Service of a tenant that asks for 250,000 elements, with one endpoint slice.
fn add_large_service(catalog: &mut Catalog, tenant: u8, number: u8) {
    let addresses = Vec::from_iter((0..248).map(|last| format!("100.{tenant}.{number}.{last}")));
    let endpoints =
        Vec::from_iter((0..996).map(|n| json!({ "addresses": [format!("10.33.{}.{}", n / 256, n % 256)] })));
    let (mut object, mut slice) =
        (service(number, json!({ "externalIPs": addresses })), slice("a", number, 1, Vec::new()));
    (object["spec"]["clusterIPs"], slice["endpoints"]) =
        (json!([format!("10.97.{tenant}.{number}")]), json!(endpoints));
    slice["metadata"]["name"] = json!(number.to_string());
    for object in [&mut object, &mut slice] {
        object["metadata"]["namespace"] = json!(format!("t{tenant}"));
    }
    catalog.on_service(put(object));
    catalog.on_slice(put(slice));
}

#[test]
fn tenants_are_limited_and_cannot_displace_a_smaller_namespace() {
    let mut catalog = catalog();
    let elements = |catalog: &mut Catalog| {
        catalog.take_changes();
        catalog.bindings().map(|binding| 4 + binding.backends.serving.len()).sum::<usize>()
    };
    (1..=6).for_each(|number| add_large_service(&mut catalog, 1, number));
    assert!((1_000_000..=1 << 20).contains(&elements(&mut catalog)), "the limit of a namespace");
    (2..=9).for_each(|tenant| (1..=6).for_each(|number| add_large_service(&mut catalog, tenant, number)));
    let mut newest = service(9, json!({}));
    newest["metadata"]["namespace"] = json!("z");
    catalog.on_service(put(newest));
    assert!((3_500_000..=1 << 22).contains(&elements(&mut catalog)), "the limit of all namespaces");
    let is_served = |address| catalog.binding(frontend(address)).is_some();
    assert!(["10.96.0.9:80", "192.0.2.1:30009", "100.1.1.247:80", "100.9.1.247:80"].into_iter().all(is_served));
    assert_eq!(catalog.fault(), None, "a tenant cannot make the node unhealthy");
    assert!(
        catalog.overflows()[0].namespace == "t1"
            && catalog.overflows()[0].message.contains("--service-proxy-max-elements")
    );
}

#[test]
fn a_change_replans_only_its_own_service() {
    let mut catalog = catalog();
    for number in 1..=100 {
        catalog.on_service(put(service(number, json!({}))));
    }
    assert_eq!(catalog.take_changes().unwrap().frontends.len(), 200);
    catalog.on_slice(put(slice("a", 7, 1, vec![json!({})])));
    let changed = Vec::from_iter(catalog.take_changes().unwrap().frontends.iter().map(|change| change.frontend));
    assert_eq!(changed, ["10.96.0.7:80", "192.0.2.1:30007"].map(frontend));
}

proptest! {
    #[test]
    fn incremental_updates_equal_a_full_load(steps in prop::collection::vec((0..5_u8, 1..4_u8, 0..4_usize, any::<bool>()), 0..40)) {
        let (mut catalog, mut ledger, mut kernel) = (catalog(), Ledger::default(), BTreeSet::<Item>::new());
        ledger.take_pending();
        for (action, number, count, commits) in steps {
            let affinity = if count > 1 { "ClientIP" } else { "None" };
            let spec = json!({ "externalIPs": [format!("10.96.0.{count}")], "sessionAffinity": affinity });
            match action {
                0 | 1 => catalog.on_service(put(service(number, spec))),
                2 => catalog.on_service(gone(&number.to_string())),
                3 => catalog.on_slice(put(slice(affinity, number, count, vec![json!({}); count]))),
                _ => catalog.on_slice(gone(affinity)),
            }
            for change in catalog.take_changes().unwrap().frontends {
                ledger.replace(change.before.iter().flat_map(|it| it.items()), change.after.iter().flat_map(|it| it.items()));
            }
            if commits {
                let [removed, added] = ledger.take_pending().unwrap();
                prop_assert!(removed.iter().all(|item| kernel.remove(item)), "deleting an absent element fails");
                prop_assert!(added.iter().all(|item| kernel.insert(*item)));
                prop_assert_eq!(&kernel, &BTreeSet::from_iter(catalog.bindings().flat_map(|binding| binding.items())));
            }
        }
    }
}

#[test]
fn a_node_serves_from_its_first_rules_until_failures_persist() {
    let readiness = |has_rules, failing_for: Option<Duration>| {
        let failure = failing_for.map(|time| (Instant::now().checked_sub(time).unwrap(), String::new()));
        Status { has_rules, failure, ..Status::default() }.readiness()
    };
    for failing_for in [None, Some(Duration::ZERO)] {
        assert_eq!(readiness(false, failing_for), Readiness::Starting);
        assert_eq!(readiness(true, failing_for), Readiness::Serving);
    }
    assert_eq!(readiness(true, Some(MAX_FAILURE_TIME)), Readiness::Outdated);
    assert_eq!(readiness(false, Some(MAX_FAILURE_TIME)), Readiness::Failing);
}
