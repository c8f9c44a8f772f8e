//! External access through node ports and host ports, and source address preservation. kube-proxy uses iptables on one
//! node and nftables on the others.

use meshwork_lab::{Progress, eventually};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::{Lab, TIMEOUT, images};

/// A node port with `externalTrafficPolicy: Local`.
const LOCAL_PORT: u16 = 30_080;
/// A node port with `externalTrafficPolicy: Cluster`.
const ANY_PORT: u16 = 30_081;
const HOST_PORT: u16 = 8_081;

/// An external host connects to pods on the first two nodes, which reply with the client's address.
pub(crate) fn are_reached_from_outside(cluster: &Cluster<'_>, lab: &Lab) {
    ["h1", "h2"].iter().for_each(|node| cluster.apply(&mirror(node)));
    cluster.apply(&service("mirror-local", LOCAL_PORT, "Local"));
    cluster.apply(&service("mirror", ANY_PORT, "Cluster"));
    let outside = lab.host(4);
    let ask = |node: u16, port: u16| {
        let address = format!("TCP:{}:{port},connect-timeout=2", lab.host(node).underlay()[0]);
        outside.exec(["socat", "-u", &address, "-"]).ok().map(|answer| answer.trim().to_owned())
    };
    let caller = Some(outside.underlay()[0].to_string());
    for (what, node, port) in
        [("the first node's", 1, LOCAL_PORT), ("the second's", 2, LOCAL_PORT), ("its host's", 2, HOST_PORT)]
    {
        eventually(TIMEOUT, "pods to see who calls", || {
            let seen = ask(node, port);
            Ok(if seen == caller {
                Progress::Done(())
            } else {
                Progress::Missing(format!("{what} port {port}: {seen:?}"))
            })
        })
        .unwrap();
    }
    for node in 1..=3 {
        eventually(TIMEOUT, "a node that leads to pods of any", || {
            Ok(ask(node, ANY_PORT).map_or_else(|| Progress::Missing(format!("node {node}")), |_| Progress::Done(())))
        })
        .unwrap();
    }
    assert_eq!(ask(3, LOCAL_PORT), None, "no pod of the third node is there");
    a_host_port_is_an_endpoint_only_for_other_nodes(cluster, lab);
    cluster.kubectl(&["delete", "pod,service", "-l", "app=mirror", "--wait"]);
}

/// A node translates a connection's destination only once, with kube-proxy in either mode as with the service proxy.
fn a_host_port_is_an_endpoint_only_for_other_nodes(cluster: &Cluster<'_>, lab: &Lab) {
    let metadata =
        json!({ "name": "host-port", "labels": { "app": "mirror", "kubernetes.io/service-name": "host-port" } });
    cluster.apply(
        &json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": { "ports": [{ "port": 80 }] } }),
    );
    let address = cluster.kubectl(&["get", "service/host-port", "-o", "jsonpath={.spec.clusterIP}"]);
    let reaches =
        |node| lab.host(node).exec(["socat", "-u", &format!("TCP:{address}:80,connect-timeout=2"), "-"]).is_ok();
    for (node, other) in [(1, 2), (2, 1)] {
        cluster.apply(&json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata, "addressType": "IPv4",
            "ports": [{ "name": "", "port": HOST_PORT }], "endpoints": [{ "addresses": [lab.host(node).underlay()[0]] }],
        }));
        eventually(TIMEOUT, "the host port from the other node alone", || {
            let reached = [reaches(other), reaches(node)];
            Ok(if reached == [true, false] { Progress::Done(()) } else { Progress::Missing(format!("{reached:?}")) })
        })
        .unwrap();
    }
    cluster.kubectl(&["delete", "endpointslice/host-port"]);
}

fn mirror(node: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": format!("mirror-{node}"), "labels": { "app": "mirror" } },
        "spec": {
            "nodeName": node,
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "mirror",
                "image": images::TOOLS,
                "command": ["socat", "TCP-LISTEN:8080,fork,reuseaddr", "SYSTEM:echo $SOCAT_PEERADDR"],
                "ports": [{ "containerPort": 8080, "hostPort": HOST_PORT }],
            }],
        },
    })
}

fn service(name: &str, port: u16, policy: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": name, "labels": { "app": "mirror" } },
        "spec": {
            "type": "NodePort",
            "externalTrafficPolicy": policy,
            "selector": { "app": "mirror" },
            "ports": [{ "port": 80, "targetPort": 8080, "nodePort": port }],
        },
    })
}
