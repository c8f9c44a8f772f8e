//! A node at the documented limits of pods, names, exports and pools, as its peer sees it.

use meshwork_api::model::{Lease, Pools};
use meshwork_api::policy::MeshPods;
use meshwork_api::service::Services;
use meshwork_lab::{Host, Lab};
use serde_json::{Value, json};

use crate::manifests::Manifests;
use crate::support::{wait_until, wait_until_healthy};
use crate::{PORT, enforces, listen, reaches};

const FROM_WEB: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web, namespace: lab}, \
    spec: {podSelector: {}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}}";

fn post(host: &Host, route: &str, body: &Value) -> Result<Value, String> {
    host.api().post(route, body).map_err(|error| error.to_string())
}

/// A lease without a link, which peers cannot tell from a pod.
fn lease(host: &Host, number: usize, label: &str, pool: Option<&str>) -> Result<Lease, String> {
    let labels: serde_json::Map<_, _> =
        (0..20).map(|it| (format!("app.example.com/label-{it}"), json!(label))).collect();
    let pod = json!({ "namespace": "shop", "name": format!("storefront-7c9d8f6b54-{number}"), "labels": labels });
    let sandbox = format!("{number:064x}");
    let request =
        json!({ "sandbox": sandbox, "interface": "eth0", "netns": "", "pod": pod, "address_only": true, "pool": pool });
    post(host, "/v1/pods", &request).map(|lease| serde_json::from_value(lease).unwrap())
}

fn check_node_with(lab: &Lab, count: usize) {
    let (full, peer) = (lab.host(1), lab.host(2));
    let (mut exports, mut endpoints) = (Vec::new(), Vec::new());
    let export = |name: &str, endpoints: &[Value]| {
        let ports = json!([{ "name": "sql", "protocol": 6, "port": PORT }]);
        json!([{ "namespace": "shop", "name": name }, { "since_s": 1, "is_headless": false, "ports": ports, "endpoints": endpoints }])
    };
    for number in 0..count {
        let address = lease(full, number, &format!("workload-{}", number % 10), None).unwrap().addresses[0].to_string();
        let address = address.split('/').next().unwrap();
        post(full, "/v1/dns/add", &json!({ "name": "workers", "data": address })).unwrap();
        endpoints.push(json!({ "addresses": [address], "hostname": "", "ports": [PORT] }));
        exports.push(export(&format!("storefront-{number:052}"), &endpoints[number..]));
    }
    exports.push(export("all", &endpoints));
    post(full, "/v1/services/offer", &json!({ "source": "host", "services": exports })).unwrap();
    let [web, other] = ["web", "other"].map(|app| {
        let pod = full.pod(&format!("late-{app}")).unwrap();
        let labelled = full.cni().with_args(json!({ "cni": { "labels": [{ "key": "app", "value": app }] } }));
        labelled.delete(pod.sandbox()).and_then(|()| labelled.add(pod.sandbox())).unwrap();
        pod
    });
    let server = peer.pod("db").unwrap();
    let (_listener, manifests) = (listen(server.namespace()), Manifests::new(&peer.directory()));
    wait_until("an unfiltered connection", || reaches(other.namespace(), &server));
    manifests.put("web.yaml", FROM_WEB);
    let _controller = peer.start_policy_controller(&manifests.flags()).unwrap();
    enforces(peer, &["lab/web"]);

    let answers =
        |name: &str| server.exec(["dig", "@169.254.67.53", "+tcp", "+short", name]).map_or(0, |it| it.lines().count());
    let check = || {
        wait_until("every pod with its labels", || {
            let pods = peer.get::<MeshPods>("/v1/pods/mesh").unwrap().nodes.into_iter().flat_map(|node| node.pods);
            pods.filter(|pod| pod.pod.labels.len() == 20).count() == count
        });
        wait_until("the last pod's name", || {
            answers(&format!("storefront-7c9d8f6b54-{}.shop.mesh.local", count - 1)) == 1
        });
        wait_until("every record of the shared name", || answers("workers.mesh.local") == count);
        wait_until("every export", || peer.get::<Services>("/v1/services").unwrap().services.len() == count + 1);
        wait_until("balancing over every endpoint", || {
            peer.exec(["nft", "list", "ruleset"]).unwrap().contains(&format!("mod {count} "))
        });
        wait_until("the policy to admit the last pods by label", || reaches(web.namespace(), &server));
        assert!(!reaches(other.namespace(), &server));
        lab.hosts().iter().for_each(|host| drop(wait_until_healthy(host)));
    };
    check();
    full.take_over().unwrap();
    peer.restart().unwrap();
    wait_until_healthy(peer);
    check();
}

#[test]
fn a_peer_knows_more_pods_names_and_exports_than_fit_in_64_kb() {
    check_node_with(&Lab::build("manypods").unwrap().hosts(2).up().unwrap(), 170);
}

#[test]
#[ignore = "takes minutes with debug builds: make test-long"]
fn a_node_has_a_thousand_pods_and_exports_and_refuses_pods_beyond_its_quota() {
    let lab = Lab::build("fullnode").unwrap().hosts(2).up().unwrap();
    check_node_with(&lab, 1000);
    let refusal = (1000..1400).find_map(|number| lease(lab.host(1), number, &"x".repeat(500), None).err()).unwrap();
    assert!(refusal.contains("fill its quota of 3 MiB"), "{refusal}");
    wait_until_healthy(lab.host(1));
}

#[test]
#[ignore = "takes minutes with debug builds: make test-long"]
fn a_mesh_has_1024_pools_and_refuses_the_next() {
    let lab = Lab::build("allpools").unwrap().hosts(2).up().unwrap();
    let create = |number: usize| {
        post(lab.host(1), "/v1/pools", &json!({ "name": format!("project-{number}"), "isolated": true }))
    };
    (0..1024).for_each(|number| drop(create(number).unwrap()));
    assert!(create(1024).unwrap_err().contains("1024 pools, which is the limit"));
    let count = || lab.host(2).get::<Pools>("/v1/pools").map_or(0, |all| all.pools.len());
    wait_until("every pool on the peer", || count() == 1024);
    for host in lab.hosts() {
        lease(host, 0, "web", Some("project-1023")).unwrap();
        wait_until_healthy(host);
    }
    lab.host(1).stop().unwrap();
    lab.host(2).restart().unwrap();
    wait_until("the stored pools", || count() == 1024);
}
