//! The cluster's address ranges and DNS. The real kubeadm creates its ConfigMaps and deploys CoreDNS.

use std::fs;

use meshwork_lab::{Host, Lab, Running};
use serde_json::json;

use super::cluster::Cluster;
use super::deployed;
use crate::tools;

#[derive(Clone, Copy)]
pub(crate) struct Networks {
    pub(crate) pods: &'static str,
    pub(crate) services: &'static str,
    /// The cluster IP of `kube-dns`.
    pub(crate) dns: &'static str,
    pub(crate) has_kube_proxy: bool,
}

impl Networks {
    pub(crate) const IPV4: Self =
        Self { pods: "10.244.0.0/16", services: "10.96.0.0/12", dns: "10.96.0.10", has_kube_proxy: true };
    pub(crate) const DUAL_STACK: Self =
        Self { pods: "10.244.0.0/16,fd00:10:244::/56", services: "10.96.0.0/16,fd00:96::/112", ..Self::IPV4 };
}

/// Runs the last phases of `kubeadm init`. kube-proxy's DaemonSet is left out, because nodes run it as a process.
pub(crate) fn install_addons(cluster: &Cluster<'_>, host: &Host, networks: Networks) {
    let init = json!({
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "InitConfiguration",
        "localAPIEndpoint": { "advertiseAddress": host.underlay()[0] },
        "nodeRegistration": { "name": host.number().to_string(), "criSocket": "unix:///run/containerd/containerd.sock" },
    });
    let configuration = json!({
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "ClusterConfiguration",
        // Without a version, kubeadm looks one up on the internet.
        "kubernetesVersion": "v1.34.3",
        "imageRepository": "meshwork.invalid",
        "certificatesDir": host.directory().join("pki"),
        "dns": { "imageTag": "v1.13.1" },
        "networking": { "podSubnet": networks.pods, "serviceSubnet": networks.services },
    });
    let file = host.directory().join("kubeadm.yaml");
    fs::write(&file, format!("{init}\n---\n{configuration}\n")).unwrap();
    let phase = |name| format!(r#"kubeadm init phase {name} --config {} --kubeconfig "$KUBECONFIG""#, file.display());
    cluster.shell(&[phase("upload-config kubeadm"), phase("addon coredns")]);
    if networks.has_kube_proxy {
        cluster.shell(&[phase("addon kube-proxy") + " --print-manifest | kubectl create -l app=kube-proxy -f -"]);
    }
}

/// The nodes' resolver, at their gateway's address. It serves an empty root zone and forwards nothing.
pub(crate) fn upstream_resolver(lab: &Lab, host: &Host) -> Running {
    let [zone, corefile, log] = ["root.zone", "Corefile", "resolver.log"].map(|name| host.directory().join(name));
    fs::write(&zone, ". 30 IN SOA ns.invalid. admin.invalid. 1 30 30 30 30\n").unwrap();
    fs::write(&corefile, format!(".:53 {{\n file {}\n}}\n", zone.display())).unwrap();
    lab.fabric().namespace().spawn([tools::bin("coredns").join("coredns"), "-conf".into(), corefile], &log).unwrap()
}

pub(crate) fn wait_for_coredns(cluster: &Cluster<'_>) {
    cluster.kubectl(&["-n", "kube-system", "rollout", "status", "deployment/coredns", "--timeout=170s"]);
}

pub(crate) fn stop_coredns(cluster: &Cluster<'_>) {
    cluster.kubectl(&["-n", "kube-system", "scale", "deployment/coredns", "--replicas=0"]);
}

/// Adds the server block from the guide to the Corefile.
pub(crate) fn forward_clusterset_zone(cluster: &Cluster<'_>) {
    let guide = fs::read_to_string(deployed("../docs/guides/services.md")).unwrap();
    let block = guide.split("```").find(|block| block.starts_with("\nclusterset.local:53")).unwrap();
    let corefile =
        cluster.kubectl(&["-n", "kube-system", "get", "configmap/coredns", "-o", "jsonpath={.data.Corefile}"]);
    let patch = json!({ "data": { "Corefile": corefile + block } }).to_string();
    cluster.kubectl(&["-n", "kube-system", "patch", "configmap/coredns", "-p", &patch]);
}
