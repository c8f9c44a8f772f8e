//! Pod annotations on a default installation, which then gets [Multus](super::multus).

use std::thread::sleep;
use std::time::{Duration, Instant};

use meshwork_lab::{Host, Lab, Progress, eventually, figure};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::{TIMEOUT, images, multus, readme};

const FIXED: &str = "10.244.77.7";
const FLOATING: &str = "10.244.77.100";

/// Answers with its name on port 8080, discards data on port 9 and sends data on port 19.
const SERVERS: &str = "socat -u TCP-LISTEN:9,fork,reuseaddr /dev/null & socat -U TCP-LISTEN:19,fork,reuseaddr /dev/zero & \
    socat TCP6-LISTEN:8080,fork,reuseaddr EXEC:hostname";

#[test]
#[ignore = "needs a Kubernetes: make test-long"]
fn annotations_work_with_and_without_multus() {
    // The third host is outside the cluster.
    let lab = Lab::build("annotated").unwrap().hosts(3).without_daemons().unwrap();
    let cluster = Cluster::start(&lab, 2);
    cluster.shell(&readme()[0][1..2]);
    cluster.wait_for_nodes();
    lab.host(1).meshctl(&["pool", "create", "web", "10.244.200.0/24"]).unwrap();
    let metadata = json!({ "name": "shop", "annotations": { "meshwork/pool": "web" } });
    cluster.apply(&json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata }));
    cluster.kubectl(&["annotate", "namespace", "default", "meshwork/reserved-ips=10.244.77.0/25"]);
    cluster.apply(&pod("client", "h1", json!({})));

    pools_and_fixed_addresses(&cluster);
    stateful_sets_keep_addresses(&cluster);
    a_floating_address_moves(&cluster);
    cluster.apply(&limited_pod("limited", json!({})));
    host_port_and_bandwidth_work(&cluster, &lab, "limited");
    cluster.kubectl(&["delete", "pod", "limited"]);
    multus::is_supported(&cluster, &lab);
}

fn pools_and_fixed_addresses(cluster: &Cluster<'_>) {
    cluster.apply(&pod("fixed", "h2", json!({ "meshwork/ip": FIXED })));
    cluster.apply(&pod("lost", "h1", json!({ "meshwork/pool": "missing" })));
    wait_for(cluster, "the service account", || cluster.try_kubectl(&["-n", "shop", "get", "sa", "default"]).is_ok());
    let mut pooled = pod("pooled", "h2", json!({}));
    pooled["metadata"]["namespace"] = "shop".into();
    cluster.apply(&pooled);
    assert_eq!(address_of(cluster, "default", "fixed"), FIXED);
    cluster.apply(&pod("rival", "h1", json!({ "meshwork/ip": FIXED })));
    let in_pool = address_of(cluster, "shop", "pooled");
    assert!(in_pool.starts_with("10.244.200."), "{in_pool}");
    wait_for_answer(cluster, "client", &in_pool, "pooled");
    wait_for_answer(cluster, "client", FIXED, "fixed");
    wait_for_warning(cluster, "lost", &["missing", "meshwork/pool on the Pod"]);
    wait_for_warning(cluster, "rival", &[FIXED, "default/fixed", "h2"]);
    cluster.kubectl(&["delete", "pod", "fixed", "lost"]);
    assert_eq!(address_of(cluster, "default", "rival"), FIXED);
    wait_for_answer(cluster, "client", FIXED, "rival");
    cluster.kubectl(&["delete", "pod", "rival"]);
}

fn stateful_sets_keep_addresses(cluster: &Cluster<'_>) {
    let place = |node: &str| {
        cluster.apply(&stateful_set("kept", node, json!({ "meshwork/keep-ip": "true" })));
        cluster.apply(&stateful_set("listed", node, json!({ "meshwork/ips-by-ordinal": "10.244.77.10,10.244.77.11" })));
        ["kept-0", "kept-1", "listed-0", "listed-1"].map(|name| {
            let its_node = || cluster.try_kubectl(&["get", "pod", name, "-o", "jsonpath={.spec.nodeName}"]);
            wait_for(cluster, &format!("{name} on {node}"), || its_node().is_ok_and(|found| found == node));
            let address = address_of(cluster, "default", name);
            wait_for_answer(cluster, "client", &address, name);
            address
        })
    };
    let addresses = place("h1");
    assert_eq!(addresses[2..], ["10.244.77.10", "10.244.77.11"]);
    assert_eq!(place("h2"), addresses);

    let ledger =
        || cluster.kubectl(&["-n", "kube-system", "get", "cm", "meshwork-addresses", "-o", "jsonpath={.data}"]);
    assert!(ledger().contains("default.kept-1"));
    cluster.kubectl(&["scale", "statefulset/kept", "--replicas=1"]);
    wait_for(cluster, "the release after scaling down", || !ledger().contains("default.kept-1"));
    assert!(ledger().contains("default.kept-0"));
    cluster.kubectl(&["delete", "statefulset", "kept", "listed"]);
}

fn a_floating_address_moves(cluster: &Cluster<'_>) {
    let names = [("primary", "h1"), ("backup", "h2")].map(|(name, node)| {
        let mut object = pod(name, node, json!({ "meshwork/floating-ips": FLOATING }));
        object["spec"]["containers"][0]["securityContext"] = json!({ "capabilities": { "add": ["NET_ADMIN"] } });
        cluster.apply(&object);
        name
    });
    for name in names {
        address_of(cluster, "default", name);
        cluster.exec(name, &["ip", "address", "add", FLOATING, "dev", "eth0"]);
        wait_for_answer(cluster, "client", FLOATING, name);
        cluster.exec(name, &["ip", "address", "del", FLOATING, "dev", "eth0"]);
    }
    cluster.kubectl(&["delete", "pod", "primary", "backup"]);
}

/// A pod on h2 with a host port and limits of 10 Mbit/s.
pub(super) fn limited_pod(name: &str, mut annotations: Value) -> Value {
    annotations["kubernetes.io/ingress-bandwidth"] = "10M".into();
    annotations["kubernetes.io/egress-bandwidth"] = "10M".into();
    let mut object = pod(name, "h2", annotations);
    object["spec"]["containers"][0]["ports"] = json!([{ "containerPort": 8080, "hostPort": 8081 }]);
    object
}

pub(super) fn host_port_and_bandwidth_work(cluster: &Cluster<'_>, lab: &Lab, name: &str) {
    let (address, node) = (address_of(cluster, "default", name), lab.host(2));
    let port = format!("TCP:{}:8081,connect-timeout=2", node.underlay()[0]);
    wait_for(cluster, "the host port", || {
        lab.host(3).exec(["socat", "-u", &port, "-"]).is_ok_and(|to| to.trim() == name)
    });
    wait_for_answer(cluster, "client", &address, name);
    // The bandwidth plugin shapes ingress on the pod's link, and egress on an ifb device.
    for (direction, device, from, to) in [
        ("ingress", "mw", "/dev/zero".to_owned(), format!("TCP:{address}:9")),
        ("egress", "bwp", format!("TCP:{address}:19"), "/dev/null".to_owned()),
    ] {
        let _load = node.namespace().spawn(["socat", "-u", &from, &to], &node.directory().join("load.log")).unwrap();
        // containerd configures a burst of hundreds of megabytes.
        wait_for(cluster, &format!("the {direction} limit"), || shaper(node, device, "overlimits") > 0.0);
        let (started, before) = (Instant::now(), shaper(node, device, "bytes"));
        sleep(Duration::from_secs(2));
        let rate = (shaper(node, device, "bytes") - before) * 8e-6 / started.elapsed().as_secs_f64();
        figure(format_args!("{name}: {direction} at {rate:.1} Mbit/s under a limit of 10"));
        assert!(rate < 15.0, "{rate}");
    }
}

/// A counter of the token bucket on the device with this prefix.
fn shaper(node: &Host, device: &str, counter: &str) -> f64 {
    let all: Vec<Value> = serde_json::from_str(&node.exec(["tc", "-j", "-s", "qdisc", "show"]).unwrap()).unwrap();
    let is_it = |qdisc: &&Value| qdisc["kind"] == "tbf" && qdisc["dev"].as_str().unwrap().starts_with(device);
    all.iter().find(is_it).unwrap_or_else(|| panic!("no tbf on {device}*: {all:?}"))[counter].as_f64().unwrap()
}

pub(super) fn pod(name: &str, node: &str, annotations: Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": { "app": name }, "annotations": annotations },
        "spec": {
            "nodeSelector": { "kubernetes.io/hostname": node },
            "terminationGracePeriodSeconds": 1,
            "containers": [{ "name": "main", "image": images::TOOLS, "command": ["sh", "-c", SERVERS] }],
        },
    })
}

fn stateful_set(name: &str, node: &str, annotations: Value) -> Value {
    let (labels, spec) = (json!({ "app": name }), pod(name, node, Value::Null)["spec"].take());
    let template = json!({ "metadata": { "labels": labels, "annotations": annotations }, "spec": spec });
    json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": name },
        "spec": { "replicas": 2, "podManagementPolicy": "Parallel", "selector": { "matchLabels": labels }, "template": template },
    })
}

/// Waits until a pod runs, and returns its IPv4 address.
#[track_caller]
pub(super) fn address_of(cluster: &Cluster<'_>, namespace: &str, name: &str) -> String {
    let field = |path: &str| cluster.kubectl(&["-n", namespace, "get", "pod", name, "-o", &format!("jsonpath={path}")]);
    wait_for(cluster, &format!("{name} to run"), || field("{.status.phase}") == "Running");
    field("{.status.podIP}")
}

/// The name of the pod that answers at an address.
pub(super) fn ask(cluster: &Cluster<'_>, from: &str, address: &str) -> Option<String> {
    let target = format!("TCP:{address}:8080,connect-timeout=2");
    cluster.try_exec(from, &["socat", "-u", &target, "-"]).ok().map(|answer| answer.trim().to_owned())
}

#[track_caller]
pub(super) fn wait_for_answer(cluster: &Cluster<'_>, from: &str, address: &str, name: &str) {
    let what = format!("{name} to answer {from} at {address}");
    wait_for(cluster, &what, || ask(cluster, from, address).is_some_and(|answer| answer == name));
}

#[track_caller]
pub(super) fn wait_for_warning(cluster: &Cluster<'_>, pod: &str, texts: &[&str]) {
    let selector = format!("--field-selector=type=Warning,involvedObject.name={pod}");
    wait_for(cluster, &format!("a warning about {pod} with {texts:?}"), || {
        let messages = cluster.kubectl(&["get", "events", &selector, "-o", "custom-columns=:message"]);
        let found = messages.lines().find(|message| texts.iter().all(|text| message.contains(text)));
        found.inspect(|message| println!("{pod}: {message}")).is_some()
    });
}

#[track_caller]
pub(super) fn wait_for(cluster: &Cluster<'_>, what: &str, condition: impl Fn() -> bool) {
    let outcome = eventually(TIMEOUT, what, || {
        if condition() {
            return Ok(Progress::Done(()));
        }
        // Each poll starts kubectl.
        sleep(Duration::from_millis(500));
        Ok(Progress::Missing(what.to_owned()))
    });
    if let Err(error) = outcome {
        panic!("{error}\n{}", cluster.state());
    }
}
