//! A pod with two mesh interfaces, attached through libcni as Multus does it.

use std::net::IpAddr;

use meshwork_lab::{Host, Lab, Namespace};
use serde_json::{Value, json};

use super::runtime::Runtime;
use super::{in_pod, leases, namespace};
use crate::support::wait_until;

const POOL: [&str; 2] = ["--ipam-pool", "storage=10.40.0.0/24"];
const REQUESTED: &str = "10.40.0.77";

#[test]
fn every_address_of_a_pod_with_several_interfaces_works() {
    let lab = Lab::build("ctpools").unwrap().hosts(2).flags(1, &POOL).flags(2, &POOL).up().unwrap();
    let (host, runtime) = (lab.host(2), runtime(lab.host(2)));
    let netns = namespace(host, "multi");
    let pod = host.pod_namespace("multi").unwrap();
    // Pods inherit this from the hosts of some distributions.
    pod.sysctl("net.ipv4.conf.all.rp_filter", "1").unwrap();
    let capabilities = json!({ "ips": [format!("{REQUESTED}/24")] });
    let links = [("mesh", "eth0", json!({})), ("storage", "net1", capabilities), ("storage", "net2", json!({}))];
    let call = |operation, index: usize| {
        let (network, interface, capabilities) = &links[index];
        runtime.call_with(operation, network, &netns, interface, capabilities)
    };
    let [eth0, net1, net2] = [0, 1, 2].map(|index| addresses(&call("add", index).result()));
    assert_eq!(net1[0].to_string(), REQUESTED);

    let plain = lab.host(1).pod("plain").unwrap();
    for address in [&eth0, &net1, &net2].into_iter().flatten() {
        wait_until(&format!("a reply from {address}"), || plain.ping(*address).unwrap().received == 1);
    }
    let route = |to: &str| in_pod(&netns, &["ip", "route", "get", to]);
    let outside_pool = plain.ipv4().unwrap().to_string();
    assert!(route("10.40.0.200").contains(&format!("dev net1 src {REQUESTED}")), "{}", route("10.40.0.200"));
    assert!(route(&outside_pool).contains("dev eth0") && route("169.254.67.53").contains("dev eth0"));

    for (name, address) in [("multi.lab", eth0[0]), ("net1.multi.lab", net1[0])] {
        let resolve = || pod.exec(["dig", "+short", "@169.254.67.53", &format!("{name}.mesh.local")]);
        wait_until(&format!("{name} to resolve to {address} alone"), || {
            resolve().is_ok_and(|answer| answer.trim() == address.to_string())
        });
    }
    an_address_is_valid_only_on_its_own_link(host, &pod, &outside_pool);

    (0..3).for_each(|index| call("check", index).done());
    call("del", 1).done();
    assert!(route("10.40.0.200").contains("dev net2"));
    let rules = in_pod(&netns, &["ip", "rule"]);
    assert!(!rules.contains(REQUESTED) && rules.contains(&net2[0].to_string()), "{rules}");
    for index in [2, 0] {
        call("check", index).done();
        call("del", index).done();
    }
    assert_eq!(leases(host), [] as [String; 0]);
    assert!(!in_pod(&netns, &["ip", "-6", "rule"]).contains("proto 83"));
}

fn runtime(host: &Host) -> Runtime<'_> {
    let mut runtime = Runtime::new(host, "runtime");
    "K8S_POD_NAMESPACE=lab;K8S_POD_NAME=multi;K8S_POD_UID=1".clone_into(&mut runtime.arguments);
    let storage =
        json!({ "type": "mesh-cni", "socket": host.socket(), "pool": "storage", "capabilities": { "ips": true } });
    runtime.network("mesh", "1.1.0", &[runtime.mesh()]);
    runtime.network("storage", "1.1.0", &[storage]);
    runtime
}

fn addresses(result: &Value) -> Vec<IpAddr> {
    let ips = result["ips"].as_array().unwrap().iter();
    ips.map(|ip| ip["address"].as_str().unwrap().split('/').next().unwrap().parse().unwrap()).collect()
}

fn an_address_is_valid_only_on_its_own_link(host: &Host, pod: &Namespace, target: &str) {
    let dropped = || host.exec(["nft", "list", "counter", "inet", "meshwork", "pod_wrong_source"]).unwrap();
    pod.exec(["ping", "-c1", "-w20", "-I", REQUESTED, target]).unwrap();
    assert!(dropped().contains("packets 0"), "{}", dropped());
    let detour = |verb| pod.exec(["ip", "rule", verb, "to", target, "lookup", "main", "priority", "1"]).unwrap();
    detour("add");
    assert!(pod.exec(["ping", "-c1", "-W1", "-I", REQUESTED, target]).is_err());
    assert!(dropped().contains("packets 1"), "{}", dropped());
    detour("del");
}
