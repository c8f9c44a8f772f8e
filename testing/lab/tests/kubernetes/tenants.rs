//! A user of the namespace `rival` cannot harm the namespace `shop`. The API server, the init container, the sidecar under the
//! shipped role, the plugin and the daemon are real, and the tests play the kubelet.

use std::fs;
use std::net::Ipv4Addr;

use meshwork_api::model::StatusReport;
use meshwork_api::service::{Services, SharedService};
use meshwork_lab::{Binaries, Host, Lab, Running};
use serde_json::{Value, json};

use crate::annotations::{Pod, ledger, start_sidecar};
use crate::pod_network::{config_map, install};
use crate::server::ApiServer;
use crate::support::{wait_until, wait_until_healthy};

const SETTING: &str = "MESH_CLUSTER_NAMESPACE_ACCESS";

#[test]
fn only_a_namespace_that_names_an_isolated_pool_enters_it_except_after_an_upgrade() {
    let lab = Lab::build("tenantpool").unwrap().hosts(1).up().unwrap();
    let cluster = Cluster::start(lab.host(1), json!({ "meshwork/pool": "db" }));
    cluster.host.meshctl(&["pool", "create", "db", "10.40.0.0/24", "--isolated"]).unwrap();
    cluster.host.meshctl(&["pool", "create", "web", "10.41.0.0/24"]).unwrap();
    let enter = |name| cluster.attach("rival", name, json!({ "meshwork/pool": "db" }));
    let is_refused =
        |outcome: Result<String, String>| outcome.is_err_and(|error| error.contains("pool db is isolated"));

    assert!(cluster.attach("shop", "db", json!({})).unwrap().starts_with("10.40.0."));
    assert!(is_refused(enter("by-name")));
    assert!(is_refused(cluster.attach("rival", "by-address", json!({ "meshwork/ip": "10.40.0.200" }))));
    assert!(cluster.attach("rival", "web", json!({ "meshwork/pool": "web" })).unwrap().starts_with("10.41.0."));
    assert_eq!(cluster.host.api().pools().unwrap().active("db").unwrap().used, 1);
    assert!(!cluster.warns_of(SETTING));

    cluster.prepare("second", None);
    assert!(is_refused(enter("second-node")), "a later node of a new installation");

    // Release 908e1de5 rewrites the node's copy without the default.
    let (copy, database) =
        ["pod-network.json", "meshwork.redb"].map(|name| cluster.host.directory().join("second").join(name)).into();
    let mut network: Value = serde_json::from_slice(&fs::read(&copy).unwrap()).unwrap();
    network.as_object_mut().unwrap().remove("has_strict_defaults").unwrap();
    fs::write(&copy, network.to_string()).unwrap();
    fs::write(&database, "").unwrap();
    cluster.prepare("second", None);
    assert!(is_refused(enter("rolled-back")), "a node that was rolled back and upgraded again");

    cluster.record_released_installation(&network);
    cluster.prepare("second", None);
    assert!(enter("corrected").is_ok(), "a node that mistook an existing installation for a new one");
    cluster.prepare("third", None);
    assert!(enter("upgraded").unwrap().starts_with("10.40.0."), "a new node of an existing installation");
    wait_until("a warning that names the setting", || cluster.warns_of(SETTING));
    wait_until_healthy(cluster.host);

    cluster.prepare("third", Some("restricted"));
    assert!(is_refused(enter("restricted")));
    wait_until("the end of the warning", || !cluster.warns_of(SETTING));
}

#[test]
fn a_kept_fixed_or_floating_address_waits_for_its_namespace() {
    const FIXED: &str = "10.41.0.0";
    const FLOATING: &str = "10.41.0.1";
    let lab = Lab::build("tenantips").unwrap().hosts(1).flags(1, &["--ipam-pool=tiny=10.41.0.0/29"]).up().unwrap();
    let cluster = Cluster::start(lab.host(1), json!({ "meshwork/reserved-ips": "10.41.0.0/31" }));
    let in_pool = |key: &str, value: &str| json!({ "meshwork/pool": "tiny", key: value });
    let keeping = in_pool("meshwork/keep-ip", "true");
    let owner = cluster.stateful_set("shop", 1);
    let mut first = cluster.start_replica("shop", "db-0", &owner, keeping);
    let kept = cluster.wait_until_kept("shop.db-0");
    first.call("DEL", true).unwrap();
    cluster.api.delete(&first.object);
    let refusal = cluster.attach("rival", "unreserved", json!({ "meshwork/ip": "10.32.9.9" }));

    // An existing installation has no opt-in, but protects the same addresses.
    for access in [None, Some("open")] {
        cluster.prepare("first", access);
        for (number, (key, address)) in
            [("ip", &*kept), ("floating-ips", &*kept), ("ip", FIXED), ("floating-ips", FLOATING)]
                .into_iter()
                .enumerate()
        {
            let name = format!("{}-{number}", access.unwrap_or("default"));
            let error = cluster.attach("rival", &name, in_pool(&format!("meshwork/{key}"), address)).unwrap_err();
            assert!(error.contains("for Namespace shop"), "{error}");
        }
    }
    assert!(refusal.unwrap_err().contains("meshwork/reserved-ips"));
    assert_eq!(cluster.attach("rival", "open", json!({ "meshwork/ip": "10.32.9.9" })).unwrap(), "10.32.9.9");
    let ordinary = Pod::new(cluster.host, "rival", "ordinary", json!({ "meshwork/pool": "tiny" }));
    for _ in 0..9 {
        assert!(![FIXED, FLOATING, &kept].contains(&ordinary.attach(true).unwrap().as_str()));
        ordinary.call("DEL", true).unwrap();
    }

    cluster.prepare("first", None);
    first.object.as_object_mut().unwrap().remove("status");
    // The pod starts before its node has restored the emptied ledger.
    wait_until("the ledger to be in use", || ledger(&cluster.api)["in-use"].is_string());
    cluster.api.replace(&config_map("meshwork-addresses", &json!({})));
    assert_eq!(first.submit(&cluster.api).attach(true).unwrap(), kept);
    assert_eq!(cluster.attach("shop", "fixed", in_pool("meshwork/ip", FIXED)).unwrap(), FIXED);
    cluster.attach("shop", "floating", in_pool("meshwork/floating-ips", FLOATING)).unwrap();
}

#[test]
fn a_ledger_that_stays_empty_is_a_fault_and_is_restored_with_its_newest_entry() {
    let lab = Lab::build("tenantempty").unwrap().hosts(1).up().unwrap();
    let cluster = Cluster::start(lab.host(1), json!({}));
    let (owner, keeping) = (cluster.stateful_set("shop", 3), || json!({ "meshwork/keep-ip": "true" }));
    cluster.start_replica("shop", "db-0", &owner, keeping());
    wait_until("the ledger to be in use", || ledger(&cluster.api)["in-use"].is_string());
    let mut entries = ledger(&cluster.api);
    entries["shop.db-1"] = format!("10.32.9.9 {}", owner["uid"].as_str().unwrap()).into();
    let mut emptied = config_map("meshwork-addresses", &json!({}));
    emptied["immutable"] = true.into();
    cluster.api.replace(&config_map("meshwork-addresses", &entries));
    cluster.api.replace(&emptied);

    let waiting = cluster.replica("shop", "db-1", &owner, keeping());
    let is_reported = || {
        let reasons = cluster.host.get::<meshwork_api::model::Status>("/v1/status").unwrap().reasons;
        reasons.iter().any(|reason| reason.contains("pods that keep their address cannot start"))
    };
    wait_until("the fault", is_reported);

    cluster.api.delete(&emptied);
    wait_until("the restored ledger", || cluster.api.all_like(&emptied).iter().any(|one| one["data"] == entries));
    wait_until("the end of the fault", || !is_reported());
    assert_eq!(waiting.attach(true).unwrap(), "10.32.9.9");
}

#[test]
fn a_namespace_can_neither_break_nor_fill_the_ledger_of_kept_addresses() {
    let lab = Lab::build("tenantkeep").unwrap().hosts(1).up().unwrap();
    let cluster = Cluster::start(lab.host(1), json!({}));
    let keeping = || json!({ "meshwork/keep-ip": "true" });
    let rival = cluster.stateful_set("rival", 5000);
    // A running pod can get the annotation later, so the plugin's refusal is not enough.
    let long = format!("{}-0", "x".repeat(250));
    for (number, name) in [&*long, "no-ordinal", "db-007"].into_iter().enumerate() {
        let mut pod = Pod::new(cluster.host, "rival", &format!("forged-{number}"), keeping()).object;
        (pod["metadata"]["name"], pod["metadata"]["ownerReferences"]) = (name.into(), json!([rival]));
        cluster.api.apply(&pod).unwrap();
        pod["status"] = json!({ "podIPs": [{ "ip": format!("10.33.0.{}", number + 1) }] });
        cluster.api.patch_status(&pod).unwrap();
    }
    let shop = cluster.stateful_set("shop", 2);
    cluster.start_replica("shop", "db-0", &shop, keeping());
    cluster.wait_until_kept("shop.db-0");
    let mut entries = ledger(&cluster.api);
    assert!(entries.as_object().unwrap().keys().filter(|key| *key != "in-use").eq(["shop.db-0"]), "{entries}");

    for ordinal in 0..4096 {
        let value = format!("{} {}", Ipv4Addr::from_bits(0x0a22_0000 + ordinal), rival["uid"].as_str().unwrap());
        entries[format!("rival.db-{ordinal}")] = value.into();
    }
    cluster.api.apply(&config_map("meshwork-addresses", &entries)).unwrap();
    let error = cluster.replica("rival", "db-4096", &rival, keeping()).attach(true).unwrap_err();
    cluster.start_replica("shop", "db-1", &shop, keeping());
    cluster.wait_until_kept("shop.db-1");
    assert!(error.contains("its share"), "{error}");
    cluster.wait_for_overflow("Pod");
}

#[test]
fn a_namespace_can_neither_displace_nor_join_the_export_of_another() {
    let lab = Lab::build("tenantsvc").unwrap().hosts(1).up().unwrap();
    let cluster = Cluster::start(lab.host(1), json!({}));
    let pods = ["rival", "shop"].map(|name| cluster.host.pod(name).unwrap());
    let [rival, shop] = pods.each_ref().map(|pod| pod.ipv4().unwrap());
    // Together they exceed the node's quota and the length of a label selector.
    let large = (0..420).flat_map(|number| export("rival", &format!("a{number:062}"), 64, rival));
    cluster.api.create_all(&large.chain(export("rival", "web", 1, rival)).collect::<Vec<_>>());
    cluster.api.create_all(&export("shop", "web", 1, shop));

    wait_until("the export of shop, with only its own endpoint", || {
        // A debug build needs seconds for these 27,000 ports.
        let api = cluster.host.api().with_timeout(std::time::Duration::from_secs(60));
        let services = api.get::<Services>("/v1/services").unwrap().services;
        let is_served = |service: &SharedService| {
            let endpoints = service.endpoints.iter().map(|endpoint| endpoint.addresses.clone());
            service.namespace == "shop" && endpoints.eq([vec![shop]])
        };
        services.iter().any(is_served) && services.iter().any(|service| service.namespace == "rival")
    });
    cluster.wait_for_overflow("Service");
}

/// An exported Service and its EndpointSlice.
fn export(namespace: &str, name: &str, ports: u16, address: impl ToString) -> [Value; 2] {
    let ports = Vec::from_iter((1..=ports).map(|port| json!({ "name": format!("port-{port:010}"), "port": port })));
    let metadata = json!({
        "name": name, "namespace": namespace, "annotations": { "meshwork/export": "true" },
        "labels": { "kubernetes.io/service-name": name },
    });
    let endpoints = json!([{ "addresses": [address.to_string()], "nodeName": "h1" }]);
    [
        json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": { "ports": ports } }),
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata, "addressType": "IPv4",
            "ports": ports, "endpoints": endpoints,
        }),
    ]
}

/// A new installation with one node.
struct Cluster<'a> {
    host: &'a Host,
    sidecar: Option<Running>,
    api: ApiServer,
}

impl<'a> Cluster<'a> {
    fn start(host: &'a Host, annotations_of_shop: Value) -> Self {
        let api = install(host);
        api.apply(&json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "h1" } })).unwrap();
        for (name, annotations) in [("rival", json!({})), ("shop", annotations_of_shop)] {
            let metadata = json!({ "name": name, "annotations": annotations });
            api.apply(&json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata })).unwrap();
        }
        let mut cluster = Self { host, sidecar: None, api };
        cluster.prepare("first", None);
        cluster.sidecar = Some(start_sidecar(host, &cluster.api));
        wait_until("the sidecar's files", || host.directory().join("annotations/namespaces/shop").exists());
        cluster.wait_for_reservations();
        cluster
    }

    /// Runs the init container with its own state directory, in which no daemon has run.
    fn prepare(&self, state: &str, access: Option<&str>) {
        let directory = self.host.directory();
        fs::create_dir_all(directory.join(state)).unwrap();
        fs::copy(self.host.secret(), directory.join(state).join("secret")).unwrap();
        let mut command = self.host.namespace().command(Binaries::find().unwrap().mesh_cluster).unwrap();
        command.current_dir(&directory).envs(access.map(|access| (SETTING, access)));
        command.arg(format!("--kubeconfig={}", directory.join("node.config").display()));
        command.args(["prepare", "--node=h1", "--plugin=/dev/null", "--settings=./node.toml"]);
        let output = command.args(["--plugins", state, "--state-dir", state]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Replaces the ring's ConfigMap with one that release 908e1de5 wrote.
    fn record_released_installation(&self, network: &Value) {
        let ring = config_map("meshwork-ring", &json!({ "network": network.to_string() }));
        self.api.delete(&ring);
        self.api.apply(&ring).unwrap();
    }

    fn attach(&self, namespace: &str, name: &str, annotations: Value) -> Result<String, String> {
        Pod::create(&self.api, self.host, namespace, name, annotations).attach(true)
    }

    /// Creates the StatefulSet `db`, and returns an owner reference to it.
    fn stateful_set(&self, namespace: &str, replicas: u32) -> Value {
        let labels = json!({ "app": "db" });
        let template = json!({
            "metadata": { "labels": labels, "annotations": { "meshwork/keep-ip": "true" } },
            "spec": { "containers": [{ "name": "db", "image": "none" }] },
        });
        let set = json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "db", "namespace": namespace },
            "spec": { "replicas": replicas, "selector": { "matchLabels": labels }, "template": template },
        });
        self.api.apply(&set).unwrap();
        let stored = self.api.all_like(&set).into_iter().find(|set| set["metadata"]["namespace"] == namespace).unwrap();
        json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": stored["metadata"]["uid"] })
    }

    fn replica(&self, namespace: &str, name: &str, owner: &Value, annotations: Value) -> Pod<'a> {
        let mut pod = Pod::new(self.host, namespace, name, annotations);
        pod.object["metadata"]["ownerReferences"] = json!([owner]);
        pod.submit(&self.api)
    }

    fn start_replica(&self, namespace: &str, name: &str, owner: &Value, annotations: Value) -> Pod<'a> {
        let mut pod = self.replica(namespace, name, owner, annotations);
        pod.object["status"] = json!({ "podIPs": [{ "ip": pod.attach(true).unwrap() }] });
        self.api.patch_status(&pod.object).unwrap();
        pod
    }

    fn wait_until_kept(&self, key: &str) -> String {
        wait_until("the address to be stored", || ledger(&self.api)[key].is_string());
        self.wait_for_reservations();
        ledger(&self.api)[key].as_str().unwrap().split(' ').next().unwrap().to_owned()
    }

    /// Waits until the daemon sets aside as many addresses as the cluster keeps and reserves.
    fn wait_for_reservations(&self) {
        let namespaces = self.api.all_like(&json!({ "apiVersion": "v1", "kind": "Namespace" }));
        let reserving =
            namespaces.iter().flat_map(|one| one["metadata"]["annotations"]["meshwork/reserved-ips"].as_str());
        let reserved: usize = reserving.map(|range| range.parse::<ipnet::Ipv4Net>().unwrap().hosts().count()).sum();
        let count = reserved + ledger(&self.api).as_object().map_or(0, |entries| entries.len());
        let is_logged =
            |line: &str| line.contains("reservations changed") && line.contains(&format!("addresses={count}"));
        wait_until("the reservations", || {
            count == 0 || fs::read_to_string(self.host.log()).unwrap().lines().any(is_logged)
        });
    }

    fn warns_of(&self, text: &str) -> bool {
        self.host.get::<StatusReport>("/v1/status").unwrap().warnings.iter().any(|warning| warning.contains(text))
    }

    /// Only `rival` has events and a warning, and the node is healthy.
    fn wait_for_overflow(&self, kind: &str) {
        let reported = || {
            let events = self.api.all_like(&json!({ "apiVersion": "v1", "kind": "Event" })).into_iter();
            let events = events.filter(|event| event["reason"] == "MeshworkQuotaExceeded");
            Vec::from_iter(events.map(|event| event["involvedObject"].clone()))
        };
        wait_until("an event", || !reported().is_empty());
        let is_expected =
            |object: &Value| object["namespace"] == "rival" && object["kind"] == kind && object["uid"].is_string();
        assert!(reported().iter().all(is_expected), "{:?}", reported());
        wait_until("a warning", || self.warns_of(&format!("{kind} rival/")));
        wait_until_healthy(self.host);
        let status = self.host.meshctl(&["status"]).unwrap();
        assert!(status.contains("rival/") && !status.contains("shop/"), "{status}");
    }
}
