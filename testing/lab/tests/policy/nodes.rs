//! Policy between pods and nodes, and behind the masquerading of other software.

use std::io::Write;
use std::net::{IpAddr, TcpStream};

use meshwork_lab::Lab;

use super::flush::wait_for_rules;
use super::manifests::{DB_FROM_WEB, DENY_ALL, Manifests};
use super::support::{wait_for_ping, wait_until};
use super::{DEADLINE, PORT, connect, enforces, listen, reaches, wait_for_connections};

#[test]
fn rules_match_nodes_by_host_address_and_pods_despite_masquerading() {
    let lab = Lab::build("policynodes").unwrap().hosts(2).up().unwrap();
    let (h1, h2) = (lab.host(1), lab.host(2));
    let (web, db) = (h1.pod("web").unwrap(), h2.pod("db").unwrap());
    wait_for_ping(&web, &db);
    let (manifests, _listener) = (Manifests::new(&h2.directory()), listen(db.namespace()));
    let [v4, v6] = h1.underlay();
    let status = format!("status: {{addresses: [{{address: '{v4}'}}, {{address: '{v6}'}}]}}");
    manifests.put("node", &format!("kind: Node\napiVersion: v1\nmetadata: {{name: h1}}\n{status}"));
    manifests.put("db", DB_FROM_WEB);
    let _controller = h2.start_policy_controller(&manifests.flags()).unwrap();
    enforces(h2, &["lab/db"]);
    // testing/lab/vm/kube-proxy covers the real kube-proxy.
    for iptables in ["iptables", "ip6tables"] {
        h1.exec([iptables, "-t", "nat", "-A", "POSTROUTING", "-p", "tcp", "-j", "MASQUERADE"]).unwrap();
    }
    wait_for_connections(web.namespace(), &db);
    assert!(!reaches(h1.namespace(), &db));

    let blocks = format!("{{ipBlock: {{cidr: '{v4}/32'}}}}, {{ipBlock: {{cidr: '{v6}/128'}}}}");
    manifests.put("db", &DB_FROM_WEB.replace("{podSelector: {matchLabels: {app: web}}}", &blocks));
    wait_for_connections(h1.namespace(), &db);
    assert!(!reaches(web.namespace(), &db));
}

#[test]
fn restricted_egress_covers_the_pods_own_node_and_its_dns_server() {
    let lab = Lab::build("policyegress").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let web = host.pod("web").unwrap();
    let (manifests, _listeners) = (Manifests::new(&host.directory()), [host.namespace(), web.namespace()].map(listen));
    let resolves = |server: &str, transport| {
        web.exec(["dig", "+tries=1", "+timeout=1", transport, &format!("@{server}"), "web.lab.mesh.local"]).is_ok()
    };
    let expect = |what, expected: [bool; 5]| {
        wait_until(what, || {
            let [v4, v6] = host.underlay().map(|address| connect(web.namespace(), address).is_some());
            let [udp4, udp6] = ["169.254.67.53", "fd4d:6573:6877::53"].map(|server| resolves(server, "+notcp"));
            [v4, v6, udp4, udp6, resolves("169.254.67.53", "+tcp")] == expected
        });
    };
    let allow = |rules: &str| {
        let spec = format!("{{podSelector: {{}}, policyTypes: [Egress], egress: [{rules}]}}");
        let metadata = "{name: egress, namespace: lab}";
        manifests.put(
            "egress",
            &format!("{{kind: NetworkPolicy, apiVersion: networking.k8s.io/v1, metadata: {metadata}, spec: {spec}}}"),
        );
    };
    let flags = [manifests.flags(), ["--node-egress", "restricted"]].concat();
    let controller = host.start_policy_controller(&flags).unwrap();
    expect("everything", [true; 5]);
    allow("");
    expect("nothing", [false; 5]);
    // Neighbour discovery must pass, and so must the replies to the node.
    web.exec(["ip", "neighbour", "flush", "all"]).unwrap();
    wait_for_connections(host.namespace(), &web);
    allow(
        "{to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}], ports: [{port: 53, protocol: UDP}]}",
    );
    expect("DNS over UDP", [false, false, true, true, false]);
    allow(&format!("{{to: [{{ipBlock: {{cidr: '{}/32'}}}}]}}", host.underlay()[0]));
    expect("one address", [true, false, false, false, false]);

    drop(controller);
    host.exec(["nft", "flush", "ruleset"]).unwrap();
    wait_for_rules(host, &["chain awaiting_controller"]);
    assert!(!resolves("169.254.67.53", "+notcp"));
    let _controller = host.start_policy_controller(&manifests.flags()).unwrap();
    expect("the default on a host", [true; 5]);
}

/// Talos KubeSpan marks packets to other nodes with 0x40, unless 0x20 says that they are encrypted already.
#[test]
fn kubespans_marks_are_neither_set_nor_misread() {
    let flags = ["--node-uid", "uid"];
    let lab = Lab::build("policymarks").unwrap().hosts(2).flags(1, &flags).flags(2, &flags).up().unwrap();
    let (h1, h2) = (lab.host(1), lab.host(2));
    let (web, db) = (h1.pod("web").unwrap(), h2.pod("db").unwrap());
    wait_for_ping(&web, &db);
    let (node, _listeners) = (h1.underlay()[0], [h1.namespace(), db.namespace()].map(listen));
    let kubespan = format!(
        "table inet kubespan {{ chain marking {{ type filter hook prerouting priority 0; meta mark & 0x60 == 0x20 accept; \
         ip daddr {node} meta mark set meta mark & 0xffffff9f | 0x40; }}; }}"
    );
    h2.exec(["nft", &kubespan]).unwrap();
    let rule = |verb| h2.exec(["ip", "rule", verb, "priority", "32500", "fwmark", "0x40/0x60", "blackhole"]).unwrap();
    wait_until("a connection from the pod to the other node", || connect(db.namespace(), node).is_some());
    rule("add");
    assert!(connect(db.namespace(), node).is_none(), "the packets bypass KubeSpan's route");
    rule("delete");

    let manifests = Manifests::new(&h2.directory());
    manifests.put("nothing", &DENY_ALL.replace("Ingress, ", ""));
    let _controller = h2.start_policy_controller(&manifests.flags()).unwrap();
    enforces(h2, &["lab/nothing"]);
    assert!(connect(db.namespace(), node).is_none());
    wait_for_connections(h1.namespace(), &db);
}

#[test]
fn only_cluster_wide_egress_rules_apply_to_the_pods_own_node() {
    let lab = Lab::build("policyhost").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let [web, db] = ["web", "db"].map(|name| host.pod(name).unwrap());
    let manifests = Manifests::new(&host.directory());
    let [v4, v6] = host.underlay();
    manifests.put(
        "node",
        &format!("kind: Node\napiVersion: v1\nmetadata: {{name: h1}}\nstatus: {{addresses: [{{address: '{v4}'}}]}}"),
    );
    manifests.put("nothing", DENY_ALL);
    let controller = host.start_policy_controller(&manifests.flags()).unwrap();
    enforces(host, &["lab/nothing"]);
    let (listener, _probed) = (listen(host.namespace()), listen(web.namespace()));
    let client = web.namespace().run(|| TcpStream::connect_timeout(&(v4, PORT).into(), DEADLINE)).unwrap();
    let mut client = client.expect("NetworkPolicy does not isolate a pod from its node");
    let _server = listener.accept().unwrap();

    // The block contains neither the IPv6 address nor the gateway.
    for (tier, peer) in [("Admin", "nodes: {}"), ("Baseline", &format!("networks: ['{v4}/32']"))] {
        let name = tier.to_lowercase();
        let policy = format!(
            "kind: ClusterNetworkPolicy
apiVersion: policy.networking.k8s.io/v1alpha2
metadata: {{name: {name}}}
spec:
  tier: {tier}
  priority: 1
  subject: {{pods: {{namespaceSelector: {{}}, podSelector: {{matchLabels: {{app: web}}}}}}}}
  egress: [{{action: Deny, to: [{{{peer}}}]}}]"
        );
        manifests.put("cluster", &policy);
        enforces(host, &[&name, "lab/nothing"]);
        wait_until("a reset of the open connection", || client.write_all(b"x").is_err());
        for address in [v4, v6, IpAddr::from([169, 254, 1, 1])] {
            wait_until("a connection from the unselected pod", || connect(db.namespace(), address).is_some());
            assert!(connect(web.namespace(), address).is_none(), "{tier} to {address}");
        }
        wait_for_connections(host.namespace(), &web);
        web.exec(["dig", "@169.254.67.53", "db.lab.mesh.local"]).expect("the node's DNS server stays reachable");
    }

    drop(controller);
    host.exec(["nft", "flush", "ruleset"]).unwrap();
    assert!(connect(web.namespace(), v4).is_none());
    wait_for_rules(host, &["chain awaiting_controller"]);
    assert!(connect(web.namespace(), v4).is_none());
}
