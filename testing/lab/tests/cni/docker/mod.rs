//! The Docker driver under real Docker daemons: by default 20.10 on host 1, and 26.1 on host 2.

mod features;
mod ipv6;
mod machine;
mod names;
mod ports;
mod restarts;
mod status;

use std::fs;

use meshwork_api::model::Status;
use meshwork_lab::{Host, Running};

use self::machine::{Machine, boot_both, lab};
use crate::support::wait_until;

/// Containers of the network `shop` with the label `egress=none` cannot open connections, and those with `ingress=none`
/// accept none.
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: no-egress, namespace: shop}
spec:
  podSelector: {matchLabels: {egress: none}}
  policyTypes: [Egress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: no-ingress, namespace: shop}
spec:
  podSelector: {matchLabels: {ingress: none}}
  policyTypes: [Ingress]
";

/// An upstream DNS server that answers every query with NXDOMAIN.
const UPSTREAM: &str = r#"
import socket
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 5399))
while True:
    query, client = server.recvfrom(4096)
    server.sendto(query[:2] + bytes([0x81, 0x83]) + query[4:], client)
"#;

/// Starts a policy controller with [`POLICY`], and waits until it is in force.
fn enforce_policy(host: &Host) -> Running {
    let directory = host.directory().join("policies");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("policy.yaml"), POLICY).unwrap();
    let controller = host.start_policy_controller(&["--policies", directory.to_str().unwrap()]).unwrap();
    let is_ready = || host.exec(["curl", "--fail", "--silent", "http://127.0.0.1:6781/readyz"]).is_ok();
    wait_until("the policy controller", is_ready);
    controller
}

/// A command that prints the greeting of a server, which includes the client's address.
fn fetch(server: &str) -> String {
    format!("socat -u TCP:{server}:80,connect-timeout=20 -")
}

/// The same with a short timeout, for a connection that should be blocked.
fn probe(server: &str) -> String {
    format!("socat -u TCP:{server}:80,connect-timeout=0.7 -")
}

#[test]
fn a_network_spans_hosts_with_names_policy_and_isolation() {
    let lab = lab("dockernet");
    let drops = [1, 2].map(|number| lab.host(number).get::<Status>("/v1/status").unwrap().drops);
    assert!(drops.iter().all(|drops| drops["replay"] + drops["no_route"] == 0), "a new mesh drops nothing: {drops:?}");
    let _controller = enforce_policy(lab.host(2));
    let [one, two] = boot_both(&lab);
    one.sh("docker network create -d meshwork shop");
    // Docker's own IPAM is replaced in the background, which a loaded machine may not finish before the next command.
    one.wait_for("docker network inspect -f '{{.IPAM.Driver}}' shop | grep meshwork");
    two.sh("docker network create -d meshwork --ipam-driver meshwork shop");
    two.sh("docker network create -d meshwork --ipam-driver meshwork --opt allow-policy-bypass=true other");
    one.sh("serve --name web --network shop --network-alias www --hostname mq.example.com");
    two.sh("serve --name client --network shop --dns 127.0.0.9 --publish 8080:80");
    let (web, client) = (one.address("web", "shop"), two.address("client", "shop"));

    for name in ["www", "web.shop", "mq.example.com"] {
        two.wait_for_name("client", name, &[&web]);
    }
    one.wait_for_name("web", "client", &[&client]);
    assert_eq!(two.wait_for(&format!("docker exec client {}", fetch("web"))), format!("hello {client}"));
    // These containers connect as soon as they start.
    assert!(two.sh(&format!("run --rm --network shop base {}", fetch(&web))).starts_with("hello 10."));
    let first = two.fails(&format!("run --rm --network shop --label egress=none base {}", probe(&web)));
    assert!(first.contains("socat"), "{first}");

    // A link that is still down would also block a probe, so each of these containers first accepts a connection.
    two.sh("serve --name denied --network shop --label egress=none; serve --name isolated --network other");
    two.wait_for(&format!("docker exec client {}", fetch(&two.address("denied", "shop"))));
    two.wait_for(&format!("run --rm --network other base {}", fetch(&two.address("isolated", "other"))));
    let [denied, isolated] =
        ["denied", "isolated"].map(|name| two.fails(&format!("docker exec {name} {}", probe(&web))));
    assert!(denied.contains("timed out") && isolated.contains("socat"), "{denied}\n{isolated}");

    let published = one.wait_for(&format!("socat -u TCP:{}:8080,connect-timeout=5 -", two.host.underlay()[0]));
    assert_eq!(published, format!("hello {}", one.host.underlay()[0]));
    let mac = two.sh("docker exec client cat /sys/class/net/eth0/address");
    two.wait_for(&format!("meshctl ps client | grep -E '{mac} +{client} +shop/client +eth0'"));

    one.sh("docker rm --force web");
    two.sh("docker rm --force client denied isolated");
    one.wait_for_leases(&[]);
    two.wait_for_leases(&[]);
    // A node is unhealthy while its upstream is down.
    one.sh(&format!("start python3 -c '{UPSTREAM}'"));
    check_contradictory_subnets(&one);
    one.create_network("--subnet 10.43.0.0/24 even");
    two.wait_for("meshctl pool list | grep docker-even");
    let refused = two.fails("docker network create -d meshwork --subnet 10.44.0.0/24 even");
    assert!(refused.contains("--subnet 10.43.0.0/24"), "{refused}");
    check_ports_published_before_the_controller(&one);
    check_only_real_repairs_are_logged(two.host);
}

/// The machine is healthy.
fn check_contradictory_subnets(machine: &Machine<'_>) {
    machine.sh("meshctl pool create docker-odd 10.41.0.0/24");
    let refused = machine.fails("docker network create -d meshwork --opt pool=docker-odd --subnet 10.42.0.0/24 odd");
    assert!(refused.contains("--subnet 10.41.0.0/24"), "{refused}");
    // Docker 20.10 gives no sign of the network's name until it exists.
    machine.create_network("--subnet 10.42.0.0/24 odd");
    assert!(machine.wait_for_status("--subnet 10.41.0.0/24").contains("docker_network_failed"));
    machine.sh("docker network rm odd");
    machine.wait_for("meshctl status");
}

fn check_only_real_repairs_are_logged(host: &Host) {
    let repairs = || {
        let log = fs::read_to_string(host.log()).unwrap();
        Vec::from_iter(log.lines().filter(|line| line.contains("repaired kernel objects")).map(str::to_owned))
    };
    assert_eq!(repairs(), [""; 0]);
    host.exec(["sysctl", "net.ipv4.ip_forward=0"]).unwrap();
    wait_until("the warning of a real repair", || !repairs().is_empty());
}

/// The machine has the network `shop` and no policy controller yet.
fn check_ports_published_before_the_controller(machine: &Machine<'_>) {
    machine.sh("docker network create -d meshwork --ipam-driver meshwork --opt allow-policy-bypass=true other");
    machine.sh("serve --name early --network shop --publish 8080:80");
    machine.sh("serve --name exempt --network other --publish 8081:80");
    machine.wait_for_leases(&["early", "exempt"]);
    machine.wait_for("meshctl status | grep -F 'shop (pool docker-shop, service-names=all, containers: 1)'");

    // The report must not depend on the driver.
    machine.sh("stop mesh-docker KILL");
    let _controller = enforce_policy(machine.host);
    machine.wait_for_fault("docker_driver_down", "mesh-docker is not running");
    let status = machine.wait_for("meshctl status >status || [ $? = 1 ] && cat status && grep -q shop/early status");
    for part in ["docker_gwbridge", "restart it"] {
        assert!(status.contains(part) && !status.contains("exempt"), "{status}");
    }
    assert_eq!(machine.sh("meshctl status >/dev/null || echo $?"), "1");

    machine.sh("start mesh-docker; docker restart -t 30 early");
    machine.wait_for("meshctl status | grep 'does not filter.*: exempt (eth.);'");
}
