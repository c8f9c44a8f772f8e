//! Meshwork on a real Kubernetes cluster, installed as the README says. Each of the three nodes has its own kubelet,
//! container runtime and kube-proxy. `make test-k8s` and `make test-long` run these tests.

mod annotations;
mod conformance;
mod connected;
mod cross_cloud;
mod delivery;
mod diagnostics;
mod flannel;
mod lifecycle;
mod locked;
mod meshlab;
mod migration;
mod multus;
mod policies;
mod resilience;
mod services;
mod tutorial;
mod two_clusters;
mod upgrades;

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Instant;

use meshwork_lab::{Lab, figure, took};
use serde_json::{Value, json};

use crate::kubernetes::cluster::{self, Cluster};
use crate::kubernetes::{TIMEOUT, deployed, images, kubeadm, node};

/// Run before the main manifest, so that the policy must admit the nodes' first writes too.
const APPLY_ADMISSION_POLICY: [&str; 3] = ["apply", "-f", crate::pod_network::ADMISSION_POLICY];

#[test]
#[ignore = "needs a Kubernetes: make test-k8s"]
fn one_manifest_installs_the_network_and_another_removes_it() {
    // The fourth host is outside the cluster.
    let lab = Lab::build("installed").unwrap().hosts(4).without_daemons().unwrap();
    let cluster = Cluster::start(&lab, 3);
    let before = cluster.left();
    let [install, ask, _, uninstall] = readme();
    let preflight = cluster.shell(&install[..1]);
    assert!(preflight.contains("10.244.0.0/16 (kube-proxy's clusterCIDR)"), "{preflight}");
    cluster.kubectl(&APPLY_ADMISSION_POLICY);
    let started_at = Instant::now();
    cluster.shell(&install[1..2]);
    thread::scope(|scope| {
        // These commands wait for the rollout.
        let reported = scope.spawn(|| cluster.shell(&install[2..]));
        cluster.wait_for_nodes();
        took("empty cluster until all nodes were ready", started_at.elapsed());
        cluster.apply(&web());
        cluster.apply(&service());
        cluster.kubectl(&["rollout", "status", "daemonset/web", "--timeout=120s"]);
        took("the same until a pod ran on each", started_at.elapsed());
        kubeadm::wait_for_coredns(&cluster);
        assert_connectivity(&cluster, &lab);
        took("the same until each reached the others by address and name", started_at.elapsed());
        println!("{}", reported.join().unwrap());
    });
    diagnostics::find_faults_and_nothing_else(&cluster);
    kubeadm::stop_coredns(&cluster);
    services::are_reached_from_outside(&cluster, &lab);
    let reported = cluster.shell(&ask);
    assert_eq!(reported.matches("=== h").count(), 3, "{reported}");
    assert!(!reported.contains("admission policy"), "{reported}");
    delivery::the_manifest_is_the_chart(&cluster);
    delivery::alerts_can_be_evaluated(&cluster, lab.host(1));
    delivery::the_image_is_pushed(lab.host(1));

    // Without CoreDNS, meshd answers at the address of kube-dns.
    cluster.kubectl(&["-n", "kube-system", "wait", "--for=delete", "pod", "-l", "k8s-app=kube-dns", "--timeout=60s"]);
    assert_service_by_name(&cluster);

    cluster.kubectl(&["delete", "daemonset/web", "service/web"]);
    cluster.kubectl(&["wait", "--for=delete", "pod", "-l", "app=web", "--timeout=60s"]);
    cluster.shell(&uninstall);
    assert_eq!(cluster.left(), before);
    figure("nothing was left on any node");
}

/// The documented commands to install, inspect the nodes, rotate the secret and uninstall.
fn readme() -> [Vec<String>; 4] {
    let sections = [
        ("README.md", "Quick start on Kubernetes"),
        ("docs/install/kubernetes.md", "Inspect the nodes"),
        ("docs/operations/secret-rotation.md", "Kubernetes"),
        ("docs/install/kubernetes.md", "Uninstall"),
    ];
    sections.map(|(page, section)| {
        let [block]: [String; 1] = shell_blocks(page, section).try_into().unwrap();
        block.lines().map(|line| line.replace("NODE", "h2")).collect()
    })
}

/// The shell blocks in one section of a documentation page.
fn shell_blocks(page: &str, section: &str) -> Vec<String> {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(page)).unwrap();
    let sections = || text.split("\n## ");
    let subsections = sections().flat_map(|text| text.split("\n### "));
    let section = sections().chain(subsections).find(|text| text.starts_with(section)).unwrap();
    section.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap().to_owned()).collect()
}

/// Every pod reaches the others by address and by Service name, and an external host.
fn assert_connectivity(cluster: &Cluster<'_>, lab: &Lab) {
    let pods = cluster.pods("app=web");
    assert_eq!(pods.len(), 3);
    let outside = lab.host(4).underlay()[0].to_string();
    for (name, addresses) in &pods {
        let others = pods.iter().flat_map(|(_, addresses)| addresses);
        assert_eq!(addresses.len(), 2, "one address per family: {addresses:?}");
        assert!(addresses[0].starts_with("10.244.") && addresses[1].starts_with("fd00:10:244:"), "{addresses:?}");
        for target in others.chain([&outside]) {
            cluster.exec(name, &["ping", "-n", "-c1", "-w5", target]);
        }
    }
    assert_service_by_name(cluster);
}

fn assert_service_by_name(cluster: &Cluster<'_>) {
    let pods = cluster.pods("app=web");
    for (name, _) in &pods {
        let answer = cluster.exec(name, &["socat", "-T5", "-", "TCP:web.default.svc.cluster.local:80"]);
        assert!(pods.iter().any(|(pod, _)| answer.trim() == pod), "{answer:?}");
    }
}

/// A pod on each node that replies with its name.
fn web() -> Value {
    let labels = json!({ "app": "web" });
    let container = json!({
        "name": "web",
        "image": images::TOOLS,
        "command": ["socat", "TCP-LISTEN:8080,fork,reuseaddr", "EXEC:hostname"],
    });
    json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": { "name": "web" },
        "spec": {
            "selector": { "matchLabels": labels },
            "template": {
                "metadata": { "labels": labels },
                "spec": { "terminationGracePeriodSeconds": 1, "containers": [container] },
            },
        },
    })
}

fn service() -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": "web" },
        "spec": { "selector": { "app": "web" }, "ports": [{ "port": 80, "targetPort": 8080 }] },
    })
}
