//! Extracts address ranges from Kubernetes objects. Missing and malformed fields contribute nothing.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

/// The namespace of [`CONFIG_MAPS`] and of the control plane's pods.
pub const SYSTEM_NAMESPACE: &str = "kube-system";

/// The ConfigMaps to pass to [`ClusterNetworks::add_config_map`].
pub const CONFIG_MAPS: [&str; 2] = ["kube-proxy", "kubeadm-config"];

/// k3s and RKE2 publish their arguments, including those from `config.yaml`, but not their defaults.
const RANCHER_ANNOTATIONS: [&str; 2] = ["k3s.io/node-args", "rke2.io/node-args"];
const RANCHER_DEFAULT: &str = "10.42.0.0/16";

/// Where a pod CIDR is declared, in order of precedence. kube-proxy is first because it masquerades other sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    KubeProxy,
    Kubeadm,
    Rancher,
    ControllerManager,
}

impl Source {
    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::KubeProxy => "kube-proxy's clusterCIDR",
            Self::Kubeadm => "kubeadm's podSubnet",
            Self::Rancher => "the server's --cluster-cidr",
            Self::ControllerManager => "kube-controller-manager's --cluster-cidr",
        }
    }
}

/// The address ranges that a cluster's objects reveal.
#[derive(Debug, Default)]
pub struct ClusterNetworks {
    pub(crate) declared: BTreeMap<Source, Vec<IpNet>>,
    pub(crate) node_cidrs: Vec<IpNet>,
    pub(crate) distribution_default: Vec<IpNet>,
    pub(crate) services: Vec<IpNet>,
    pub(crate) node_addresses: Vec<IpNet>,
}

impl ClusterNetworks {
    /// Reads one of [`CONFIG_MAPS`]. The API server limits its size to 1 MiB.
    pub fn add_config_map(&mut self, map: &Value) {
        let document = |key: &str| serde_saphyr::from_str::<Value>(text(&map["data"][key])).unwrap_or_default();
        self.declare(Source::KubeProxy, ranges(text(&document("config.conf")["clusterCIDR"])));
        let networking = &document("ClusterConfiguration")["networking"];
        self.declare(Source::Kubeadm, ranges(text(&networking["podSubnet"])));
        self.services.extend(ranges(text(&networking["serviceSubnet"])));
    }

    /// Reads a Node.
    pub fn add_node(&mut self, node: &Value) {
        let cidrs = items(&node["spec"]["podCIDRs"]).chain([&node["spec"]["podCIDR"]]);
        self.node_cidrs.extend(cidrs.map(text).flat_map(ranges));
        let addresses = items(&node["status"]["addresses"]).map(|entry| text(&entry["address"]));
        self.node_addresses.extend(addresses.flat_map(str::parse::<IpAddr>).map(IpNet::from));
        let annotations = RANCHER_ANNOTATIONS.map(|key| text(&node["metadata"]["annotations"][key]));
        for arguments in annotations.into_iter().flat_map(serde_json::from_str::<Value>) {
            let arguments: Vec<&str> = items(&arguments).map(text).collect();
            self.declare(Source::Rancher, flag(&arguments, "--cluster-cidr"));
            self.services.extend(flag(&arguments, "--service-cidr"));
            self.distribution_default = ranges(RANCHER_DEFAULT);
        }
    }

    /// Reads the Pod named by [`controller_manager_pod`].
    pub fn add_controller_manager(&mut self, pod: &Value) {
        for container in items(&pod["spec"]["containers"]) {
            let arguments: Vec<&str> =
                items(&container["command"]).chain(items(&container["args"])).map(text).collect();
            self.declare(Source::ControllerManager, flag(&arguments, "--cluster-cidr"));
            self.services.extend(flag(&arguments, "--service-cluster-ip-range"));
        }
    }

    /// Adds a Service CIDR or a cluster IP.
    pub fn add_service_range(&mut self, range: &str) {
        self.services.extend(ranges(range));
        self.services.extend(range.parse::<IpAddr>().map(IpNet::from));
    }

    fn declare(&mut self, source: Source, ranges: Vec<IpNet>) {
        if !ranges.is_empty() {
            self.declared.entry(source).or_insert(ranges);
        }
    }
}

/// The name that kube-controller-manager's static pod has on this Node, if it is a control plane node.
#[must_use]
pub fn controller_manager_pod(node: &Value) -> Option<String> {
    node["metadata"]["labels"].get("node-role.kubernetes.io/control-plane")?;
    Some(format!("kube-controller-manager-{}", text(&node["metadata"]["name"])))
}

/// The ranges in every `NAME=VALUE` and `NAME VALUE`.
fn flag(arguments: &[&str], name: &str) -> Vec<IpNet> {
    let words = || arguments.iter().flat_map(|argument| argument.splitn(2, '='));
    words().zip(words().skip(1)).filter(|(word, _)| *word == name).flat_map(|(_, value)| ranges(value)).collect()
}

/// Kubernetes ignores host bits. A /0 only turns kube-proxy's masquerading off.
fn ranges(list: &str) -> Vec<IpNet> {
    let parsed = list.split(',').flat_map(|range| range.trim().parse::<IpNet>());
    parsed.filter(|range| range.prefix_len() > 0).map(|range| range.trunc()).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
