//! The service proxy on two nodes, against a real API server. No controller runs, so the test writes the EndpointSlices.
//! The third host is outside the cluster and runs the API server.

mod combinations;
mod full_affinity;
mod lifecycle;
mod peers;
mod traffic;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use meshwork_api::model::StatusReport;
use meshwork_api::service_proxy::ProxySummary;
use meshwork_lab::{Host, Lab, Pod};
use serde_json::{Value, json};

use crate::server::ApiServer;
use crate::services::{endpoint, service, slice, start_api};
use crate::support::{wait_for_ping, wait_until_healthy};

#[test]
fn services_work_without_kube_proxy() {
    let lab = Lab::build("svcproxy").unwrap().hosts(3).without_daemons().unwrap();
    let mut cluster = Cluster::start(&lab);
    traffic::cluster_ips(&cluster);
    traffic::many_endpoints_get_equal_shares(&cluster);
    traffic::node_ports_and_traffic_policies(&cluster);
    traffic::load_balancers(&cluster);
    traffic::affinity(&cluster);
    traffic::udp_and_sctp(&cluster);
    traffic::exported_services_and_policy(&cluster);
    lifecycle::diagnostics(&cluster);
    lifecycle::host_firewall(&cluster);
    lifecycle::repair_takeover_and_outage(&mut cluster);
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// A pod with a server that replies with the pod's name.
struct Backend<'a> {
    host: &'a Host,
    pod: Pod,
    _server: peers::Server,
}

struct Cluster<'a> {
    lab: &'a Lab,
    api: ApiServer,
    /// `a` and `b` on the first node, and `c` on the second.
    backends: [Backend<'a>; 3],
    /// On the first node.
    client: Pod,
}

impl<'a> Cluster<'a> {
    fn start(lab: &'a Lab) -> Self {
        let nodes = &lab.hosts()[..2];
        let api = start_api(lab.host(3), nodes);
        for host in nodes {
            host.start_with(&flags(&api, host).each_ref().map(String::as_str)).unwrap();
        }
        nodes.iter().for_each(|host| drop(wait_until_healthy(host)));
        let backends = [(1, "a"), (1, "b"), (2, "c")].map(|(number, name)| {
            let (host, pod) = (lab.host(number), lab.host(number).pod(name).unwrap());
            Backend { host, _server: peers::Server::start(pod.namespace(), name), pod }
        });
        let client = lab.host(1).pod("client").unwrap();
        wait_for_ping(&client, &backends[2].pod);
        Self { lab, api, backends, client }
    }

    /// Sets the endpoints of both families to the backends whose names are in `names`.
    fn set_endpoints(&self, service: &str, names: &str) {
        self.set_endpoints_with(service, names, |_| json!({}));
    }

    fn set_endpoints_with(&self, service: &str, names: &str, conditions: impl Fn(&str) -> Value) {
        for (index, family) in ["IPv4", "IPv6"].into_iter().enumerate() {
            let chosen = self.backends.iter().filter(|backend| names.contains(backend.pod.name()));
            let endpoints = chosen.map(|Backend { host, pod, .. }| {
                let mut endpoint = endpoint([pod.ipv4().unwrap(), pod.ipv6().unwrap()][index], host);
                endpoint["conditions"] = conditions(pod.name());
                endpoint
            });
            self.api.apply(&slice(service, family, &Vec::from_iter(endpoints))).unwrap();
        }
    }

    fn summary(&self) -> ProxySummary {
        self.lab.host(1).get::<StatusReport>("/v1/status").unwrap().service_proxy.unwrap()
    }
}

fn flags(api: &ApiServer, host: &Host) -> [String; 4] {
    [
        "--service-proxy".to_owned(),
        format!("--kubeconfig={}", api.kubeconfig_in(&host.directory(), "lab").display()),
        format!("--node-uid={}", host.number()),
        "--service-range=10.96.0.0/16,fd00:96::/112".to_owned(),
    ]
}

/// A dual-stack Service with port 80 of each protocol at [`cluster_ips`], and any node ports at 30000 + `number`.
fn numbered(name: &str, number: u16, mut spec: Value) -> Value {
    let node_port = spec.get("type").map(|_| 30_000 + number);
    let port = |name: &str| json!({ "name": name.to_lowercase(), "protocol": name, "port": 80, "nodePort": node_port });
    spec["ports"] = json!(["TCP", "UDP", "SCTP"].map(port));
    spec["ipFamilyPolicy"] = json!("RequireDualStack");
    spec["clusterIPs"] = json!(cluster_ips(number).map(|address| address.ip()));
    spec["clusterIP"] = spec["clusterIPs"][0].clone();
    service(name, &spec)
}

fn cluster_ips(number: u16) -> [SocketAddr; 2] {
    at([format!("10.96.0.{number}"), format!("fd00:96::{number}")].map(|address| address.parse().unwrap()), 80)
}

fn at(addresses: [IpAddr; 2], port: u16) -> [SocketAddr; 2] {
    addresses.map(|address| SocketAddr::new(address, port))
}
