//! Meshwork as the default and as an additional network of the real Multus, installed from its own manifest.

use std::fs;
use std::path::Path;

use meshwork_api::model::{Leases, Status};
use meshwork_image::Layer;
use meshwork_lab::{Host, Lab};
use serde_json::{Value, json};

use super::annotations::{
    address_of, ask, host_port_and_bandwidth_work, limited_pod, pod, wait_for, wait_for_answer, wait_for_warning,
};
use super::cluster::Cluster;
use super::node::ctr;
use super::{images, shell_blocks};
use crate::tools;

const IMAGE: &str = "meshwork.invalid/multus:1";
const NETWORKS: &str = "k8s.v1.cni.cncf.io/networks";
const REQUESTED: &str = "10.244.201.50";

/// Expects the pool `web` and the pod `client`.
pub(super) fn is_supported(cluster: &Cluster<'_>, lab: &Lab) {
    install(cluster, &lab.hosts()[..2]);
    cluster.shell(&shell_blocks("docs/guides/multus.md", "Add a network")[..1]);
    let reserved = format!("meshwork/reserved-ips={REQUESTED},10.244.77.20");
    cluster.kubectl(&[
        "annotate",
        "--overwrite",
        "namespace",
        "default",
        "meshwork/allowed-pools=storage,web",
        &reserved,
    ]);
    let with_address = json!([{ "name": "storage", "ips": [format!("{REQUESTED}/24")] }]).to_string();
    cluster.apply(&limited_pod("server", json!({ NETWORKS: with_address, "meshwork/pool": "web" })));
    cluster.apply(&pod("peer", "h1", json!({ NETWORKS: "storage", "meshwork/ip": "10.244.77.20" })));
    let server = address_of(cluster, "default", "server");
    assert!(server.starts_with("10.244.200."), "{server}");
    assert_eq!(address_of(cluster, "default", "peer"), "10.244.77.20");
    assert_eq!(addresses(cluster, "server", "net1")[0], REQUESTED);
    let peer = addresses(cluster, "peer", "net1").remove(0);
    assert!(peer.starts_with("10.244.201."), "{peer}");
    cluster.apply(&pod("twin", "h1", json!({ NETWORKS: with_address })));

    let wait_for_both = || {
        wait_for_answer(cluster, "peer", &server, "server");
        wait_for_answer(cluster, "peer", REQUESTED, "server");
    };
    wait_for_both();
    wait_for_answer(cluster, "server", &peer, "peer");
    for (name, address) in [("server", server.as_str()), ("net1.server", REQUESTED)] {
        let resolve =
            || cluster.try_exec("peer", &["dig", "+short", "@169.254.67.53", &format!("{name}.default.mesh.local")]);
        wait_for(cluster, name, || resolve().is_ok_and(|answer| answer.trim() == address));
    }
    assert_eq!(ask(cluster, "client", REQUESTED), None, "the pool is isolated");
    host_port_and_bandwidth_work(cluster, lab, "server");
    wait_for_warning(cluster, "twin", &[REQUESTED, "default/server"]);
    cluster.kubectl(&["delete", "pod", "twin"]);

    cluster.apply(&admit("nobody"));
    for address in [&server, REQUESTED] {
        wait_for(cluster, &format!("the policy to block {address}"), || ask(cluster, "peer", address).is_none());
    }
    cluster.apply(&admit("peer"));
    wait_for_both();
    assert_eq!(ask(cluster, "client", &server), None);

    cluster.kubectl(&["delete", "pod", "server", "peer"]);
    for host in &lab.hosts()[..2] {
        let leases = || host.get::<Leases>("/v1/pods").unwrap().leases;
        wait_for(cluster, "the release of all leases", || {
            leases().iter().all(|lease| !["server", "peer", "twin"].contains(&lease.pod.name.as_str()))
        });
        wait_for(cluster, "a healthy node", || host.get::<Status>("/v1/status").unwrap().healthy);
    }
}

pub(super) fn install(cluster: &Cluster<'_>, nodes: &[Host]) {
    let programs = [("multus", "/usr/src/multus-cni/bin/multus"), ("thin_entrypoint", "/thin_entrypoint")];
    let layer = programs.into_iter().fold(Layer::default(), |layer, (name, path)| {
        layer.program(Path::new("/"), &tools::bin("multus").join(name), path).unwrap()
    });
    let archive = images::archive("multus.tar");
    images::write(IMAGE, layer, &["/thin_entrypoint"], &archive);
    nodes.iter().for_each(|host| ctr(host, "images", &["import", archive.to_str().unwrap()]));
    let upstream = fs::read_to_string(tools::share("multus", "deployments").join("multus-daemonset.yml")).unwrap();
    // The init container installs a further plugin that is not built. The main container copies Multus too.
    let (start, init) = upstream.split_once("      initContainers:").unwrap();
    let upstream = format!("{start}{}", &init[init.find("      terminationGracePeriodSeconds:").unwrap()..]);
    // The nodes' files are in memory, so the copied binary counts towards the container's limit.
    let manifest = upstream.replace("ghcr.io/k8snetworkplumbingwg/multus-cni:snapshot", IMAGE).replace("50Mi", "300Mi");
    let file = nodes[0].directory().join("multus.yaml");
    fs::write(&file, manifest).unwrap();
    cluster.kubectl(&["apply", "-f", file.to_str().unwrap()]);
    for host in nodes {
        let config = host.directory().join("root/etc/cni/net.d/00-multus.conflist");
        wait_for(cluster, "the configuration of Multus", || config.exists());
        // This release puts brackets around an IPv4 address, which the Go that builds it here rejects.
        let kubeconfig = config.with_file_name("multus.d/multus.kubeconfig");
        fs::write(&kubeconfig, fs::read_to_string(&kubeconfig).unwrap().replace("[10.96.0.1]", "10.96.0.1")).unwrap();
    }
}

/// The addresses that Multus reports for an interface.
pub(super) fn addresses(cluster: &Cluster<'_>, pod: &str, interface: &str) -> Vec<String> {
    let path = r"jsonpath={.metadata.annotations.k8s\.v1\.cni\.cncf\.io/network-status}";
    let networks: Vec<Value> = serde_json::from_str(&cluster.kubectl(&["get", "pod", pod, "-o", path])).unwrap();
    let network = networks.iter().find(|network| network["interface"] == interface);
    serde_json::from_value(network.unwrap_or_else(|| panic!("{networks:?}"))["ips"].clone()).unwrap()
}

/// A policy that lets only this app connect to the server.
fn admit(app: &str) -> Value {
    let selector = |app| json!({ "matchLabels": { "app": app } });
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "server" },
        "spec": { "podSelector": selector("server"), "ingress": [{ "from": [{ "podSelector": selector(app) }] }] },
    })
}
