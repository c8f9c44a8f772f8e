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
