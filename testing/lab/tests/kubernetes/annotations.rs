//! Pod and Namespace annotations with a real API server, sidecars under the shipped role, and the plugin. The test plays the
//! kubelet; `installed::annotations` uses real ones.

use std::io::Write;
use std::process::Stdio;
use std::time::Instant;

use meshwork_api::model::Leases;
use meshwork_lab::{Binaries, Host, Lab, Running, figure};
use serde_json::{Value, json};

use crate::policy_input::kubectl;
use crate::server::{ApiServer, WITHOUT_ACCOUNTS};
use crate::support::wait_until;

const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/meshwork.yaml");

/// `tiny` has so few addresses that a free one is soon reused.
const POOLS: [&str; 2] = ["--ipam-pool=web=10.40.0.0/24", "--ipam-pool=tiny=10.41.0.0/28"];

#[test]
fn annotations_choose_pools_and_addresses() {
    let lab = Lab::build("annotations").unwrap().hosts(2).flags(1, &POOLS).flags(2, &POOLS).up().unwrap();
    let (one, two) = (lab.host(1), lab.host(2));
    let flags = [WITHOUT_ACCOUNTS.to_owned(), "--authorization-mode=RBAC".to_owned()];
    let tokens = "node,system:serviceaccount:kube-system:meshwork,node\n";
    let api = ApiServer::start_at(one.namespace(), &one.directory(), &one.underlay()[0].to_string(), &flags, tokens);
    let installed =
        kubectl(one, &api, &["apply", "--validate=false", "-f", crate::pod_network::ADMISSION_POLICY, "-f", MANIFEST]);
    assert!(installed.status.success(), "{installed:?}");
    for (name, annotations) in [
        ("plain", json!({ "meshwork/reserved-ips": "10.32.9.9" })),
        ("shop", json!({ "meshwork/pool": "web", "meshwork/reserved-ips": "10.32.9.8" })),
        ("locked", json!({ "meshwork/allowed-pools": "web", "meshwork/reserved-ips": "10.40.0.200/31" })),
    ] {
        let metadata = json!({ "name": name, "annotations": annotations });
        api.apply(&json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata })).unwrap();
    }
    let sidecars = [one, two].map(|host| start_sidecar(host, &api));
    [one, two].into_iter().for_each(wait_for_namespaces);

    pools_and_fixed_addresses(&api, one, two);
    let kept = an_address_is_kept_for_its_pod(&api, one, two);
    api.delete(&stateful_set());
    wait_until("the release of the address", || !ledger(&api).to_string().contains(&kept));
    pods_start_during_an_outage(api, two, sidecars);
}

fn pools_and_fixed_addresses(api: &ApiServer, one: &Host, two: &Host) {
    let start = |host, namespace, name, annotations| Pod::create(api, host, namespace, name, annotations).attach(false);
    assert!(start(two, "shop", "a", json!({})).unwrap().starts_with("10.40.0."));
    assert_eq!(start(two, "plain", "b", json!({ "meshwork/ip": "10.32.9.9" })).unwrap(), "10.32.9.9");
    let by_ordinal = json!({ "meshwork/ips-by-ordinal": "10.40.0.200, 10.40.0.201" });
    assert_eq!(start(one, "locked", "c-1", by_ordinal).unwrap(), "10.40.0.201");
    // cri-dockerd passes neither the UID nor the annotations.
    let pooled = Pod::create(api, two, "plain", "by-name", json!({ "meshwork/pool": "web" }));
    assert!(Pod { uid: String::new(), ..pooled }.attach(false).unwrap().starts_with("10.40.0."));
    for (namespace, name, annotations, expected) in [
        ("plain", "d", json!({ "meshwork/ip": "10.32.9.9" }), ["plain/b", "meshwork/ip"]),
        ("shop", "e", json!({ "meshwork/ip": "10.32.9.8" }), ["not in pool web", "Namespace shop"]),
        ("shop", "f", json!({ "meshwork/pool": "none" }), ["no pool none", "meshwork/pool on the Pod"]),
        ("locked", "g", json!({ "meshwork/pool": "tiny" }), ["allowed-pools", "pool tiny"]),
        ("locked", "h", json!({ "meshwork/ip": "10.41.0.3" }), ["allowed-pools", "pool tiny"]),
        ("plain", "i", json!({ "meshwork/ip": "ten" }), ["meshwork/ip", "not an IP address"]),
        ("plain", "j", json!({ "meshwork/keep-ip": "true" }), ["meshwork/keep-ip", "StatefulSet"]),
    ] {
        let error = start(one, namespace, name, annotations).unwrap_err();
        println!("{error}");
        assert!(expected.iter().all(|text| error.contains(text)), "{expected:?} in {error}");
    }
}

fn an_address_is_kept_for_its_pod(api: &ApiServer, one: &Host, two: &Host) -> String {
    api.apply(&stateful_set()).unwrap();
    let uid = api.all_like(&stateful_set())[0]["metadata"]["uid"].clone();
    let create = |host| {
        let mut pod =
            Pod::new(host, "shop", "db-0", stateful_set()["spec"]["template"]["metadata"]["annotations"].take());
        pod.object["metadata"]["ownerReferences"] =
            json!([{ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": uid }]);
        pod.submit(api)
    };
    let mut first = create(one);
    let address = first.attach(true).unwrap();
    assert!(address.starts_with("10.41.0."), "the Pod's pool overrides the Namespace's: {address}");
    first.object["status"] = json!({ "podIP": address, "podIPs": [{ "ip": address }] });
    api.patch_status(&first.object).unwrap();
    wait_until("the address to be stored", || ledger(api)["shop.db-0"].to_string().contains(&address));
    // The Namespaces reserve four addresses.
    let is_reserved = |line: &str| line.contains("reservations changed") && line.contains("addresses=5");
    wait_until("the reservation", || std::fs::read_to_string(one.log()).unwrap().lines().any(is_reserved));
    first.call("DEL", true).unwrap();
    api.delete(&first.object);

    // More pods than the pool has addresses.
    let other = Pod::new(one, "plain", "other", json!({ "meshwork/pool": "tiny" }));
    for _ in 0..17 {
        assert_ne!(other.attach(true).unwrap(), address);
        other.call("DEL", true).unwrap();
    }
    assert_eq!(create(two).attach(false).unwrap(), address);
    let client = one.pod("client").unwrap();
    wait_until("a reply from the moved pod", || client.ping(address.parse().unwrap()).unwrap().received == 1);
    address
}

fn pods_start_during_an_outage(mut api: ApiServer, host: &Host, sidecars: [Running; 2]) {
    let known = Pod::create(&api, host, "plain", "known", json!({}));
    known.attach(false).unwrap();
    known.call("DEL", false).unwrap();
    let cache = host.directory().join("namespace-cache/snapshot.json");
    wait_until("the cache", || std::fs::read_to_string(&cache).is_ok_and(|text| text.contains("allowed-pools")));
    api.crash();
    drop(sidecars);
    let started = Instant::now();
    known.attach(false).unwrap();
    figure(format_args!("a pod started in {:.0?} without the API server and the sidecar", started.elapsed()));

    // A reboot empties the runtime directory.
    std::fs::remove_dir_all(host.directory().join("annotations")).unwrap();
    let _sidecar = start_sidecar(host, &api);
    wait_for_namespaces(host);
    assert!(Pod::new(host, "plain", "static", json!({})).attach(true).unwrap().starts_with("10."));
    assert!(Pod::new(host, "shop", "pooled", json!({})).attach(true).unwrap().starts_with("10.40.0."));

    // A Namespace that the node has never seen may be restricted.
    let error = Pod::new(host, "unknown", "waiting", json!({})).call("ADD", true).unwrap_err();
    assert!(error["code"] == 11 && error.to_string().contains("cannot read annotations"), "{error}");
    let leases = host.get::<Leases>("/v1/pods").unwrap().leases;
    assert_eq!(["pooled", "waiting"].map(|name| leases.iter().any(|lease| lease.pod.name == name)), [true, false]);
}

pub(crate) fn start_sidecar(host: &Host, api: &ApiServer) -> Running {
    let (directory, program) = (host.directory(), Binaries::find().unwrap().mesh_cluster);
    let config = format!("--kubeconfig={}", api.kubeconfig_in(&directory, "node").display());
    let start = [program.display().to_string(), config, "follow".to_owned(), format!("--node={}", host.number())];
    let paths = [("socket", "meshd.sock"), ("plugins", "cni"), ("networks", "cni"), ("cache-dir", "namespace-cache")];
    let paths = paths.map(|(flag, file)| format!("--{flag}={}", directory.join(file).display()));
    host.namespace().spawn(start.into_iter().chain(paths), &directory.join("mesh-cluster.log")).unwrap()
}

fn wait_for_namespaces(host: &Host) {
    wait_until("the sidecar's files", || host.directory().join("annotations/namespaces/shop").exists());
}

fn stateful_set() -> Value {
    let (labels, annotations) =
        (json!({ "app": "db" }), json!({ "meshwork/keep-ip": "true", "meshwork/pool": "tiny" }));
    let template = json!({
        "metadata": { "labels": labels, "annotations": annotations },
        "spec": { "containers": [{ "name": "db", "image": "none" }] },
    });
    json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "db", "namespace": "shop" },
        "spec": { "selector": { "matchLabels": labels }, "template": template },
    })
}

pub(crate) fn ledger(api: &ApiServer) -> Value {
    let mut all = api.all_like(&json!({ "apiVersion": "v1", "kind": "ConfigMap" })).into_iter();
    all.find(|one| one["metadata"]["name"] == "meshwork-addresses").unwrap()["data"].take()
}

pub(crate) struct Pod<'a> {
    host: &'a Host,
    pub(crate) object: Value,
    uid: String,
}

impl<'a> Pod<'a> {
    /// A pod that the API server does not know.
    pub(crate) fn new(host: &'a Host, namespace: &str, name: &str, annotations: Value) -> Self {
        let object = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "namespace": namespace, "annotations": annotations },
            "spec": { "nodeName": host.number().to_string(), "containers": [{ "name": "main", "image": "none" }] },
        });
        meshwork_sys::netns::create(host.sandbox(name).netns.file_name().unwrap().to_str().unwrap()).unwrap();
        Self { host, object, uid: "0abc".to_owned() }
    }

    pub(crate) fn create(api: &ApiServer, host: &'a Host, namespace: &str, name: &str, annotations: Value) -> Self {
        Self::new(host, namespace, name, annotations).submit(api)
    }

    pub(crate) fn submit(self, api: &ApiServer) -> Self {
        api.apply(&self.object).unwrap();
        let all = api.all_like(&self.object);
        let stored = all.iter().find(|pod| pod["metadata"]["name"] == self.object["metadata"]["name"]).unwrap();
        Self { uid: stored["metadata"]["uid"].as_str().unwrap().to_owned(), ..self }
    }

    /// Returns the IPv4 address or the error. Like the kubelet, it retries when the plugin asks it to.
    pub(crate) fn attach(&self, runtime_passes_annotations: bool) -> Result<String, String> {
        let mut outcome = Ok(Value::Null);
        wait_until("a final result of ADD", || {
            outcome = self.call("ADD", runtime_passes_annotations);
            outcome.as_ref().inspect_err(|error| eprintln!("{error}")).err().is_none_or(|error| error["code"] != 11)
        });
        let result = outcome.map_err(|error| error["details"].to_string())?;
        Ok(result["ips"][0]["address"].as_str().unwrap().trim_end_matches("/32").to_owned())
    }

    pub(crate) fn call(&self, command: &str, runtime_passes_annotations: bool) -> Result<Value, Value> {
        let metadata = &self.object["metadata"];
        let [namespace, name] = ["namespace", "name"].map(|key| metadata[key].as_str().unwrap());
        let mut config = json!({ "cniVersion": "1.0.0", "name": "meshwork", "socket": self.host.socket() });
        if runtime_passes_annotations {
            config["runtimeConfig"] = json!({ "io.kubernetes.cri.pod-annotations": metadata["annotations"] });
        }
        let sandbox = self.host.sandbox(name);
        let mut plugin = self.host.namespace().command(Binaries::find().unwrap().mesh_cni).unwrap();
        plugin.env("CNI_COMMAND", command).env("CNI_CONTAINERID", sandbox.id).env("CNI_NETNS", sandbox.netns);
        let identity = format!("K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_UID={}", self.uid);
        plugin.env("CNI_ARGS", format!("{identity};K8S_POD_INFRA_CONTAINER_ID={name}"));
        let mut child = plugin.env("CNI_IFNAME", "eth0").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(config.to_string().as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let printed = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() { Ok(printed) } else { Err(printed) }
    }
}
