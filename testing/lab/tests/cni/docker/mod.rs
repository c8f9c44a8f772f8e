//! The Docker driver under real Docker daemons: 20.10 on host 1, and 26.1 on host 2.

mod features;
mod machine;
mod restarts;

use std::fs;

use meshwork_lab::{Host, Running};

use self::machine::{Machine, boot_both, lab};
use crate::support::wait_until;

/// Containers of the network `shop` with the label `egress=none` cannot open connections.
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: no-egress, namespace: shop}
spec:
  podSelector: {matchLabels: {egress: none}}
  policyTypes: [Egress]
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
    let _controller = enforce_policy(lab.host(2));
    let [one, two] = boot_both(&lab);
    one.sh("docker network create -d meshwork shop");
    // Docker's own IPAM is replaced in the background, which a loaded machine may not finish before the next command.
    one.wait_for("docker network inspect -f '{{.IPAM.Driver}}' shop | grep meshwork");
    two.sh("docker network create -d meshwork --ipam-driver meshwork shop");
    two.sh("docker network create -d meshwork --ipam-driver meshwork --opt allow-policy-bypass=true other");
    one.sh("serve --name web --network shop --network-alias www");
    two.sh("serve --name client --network shop");
    let (web, client) = (one.address("web", "shop"), two.address("client", "shop"));

    two.wait_for_name("client", "www", &[&web]);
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

    let refused = two.fails("run --rm --network shop --publish 8080:80 base true");
    assert!(refused.contains("allow-policy-bypass"), "{refused}");
    two.sh("run --rm --network other --publish 8080:80 base true");

    one.sh("docker rm --force web");
    two.sh("docker rm --force client denied isolated");
    one.wait_for_leases(&[]);
    two.wait_for_leases(&[]);
    check_ports_published_before_the_controller(&one);
}

/// The machine has the network `shop` and no policy controller yet.
fn check_ports_published_before_the_controller(machine: &Machine<'_>) {
    // A node is unhealthy while its upstream is down.
    machine.sh(&format!("start python3 -c '{UPSTREAM}'"));
    machine.sh("docker network create -d meshwork --ipam-driver meshwork --opt allow-policy-bypass=true other");
    machine.sh("serve --name early --network shop --publish 8080:80");
    machine.sh("serve --name exempt --network other --publish 8081:80");
    machine.wait_for_leases(&["early", "exempt"]);
    machine.wait_for("meshctl status");

    // The report must not depend on the driver.
    machine.sh("stop mesh-docker KILL");
    let _controller = enforce_policy(machine.host);
    let status = machine.wait_for("meshctl status >status || [ $? = 1 ] && cat status && grep -q shop/early status");
    for part in ["docker_gwbridge", "without --publish", "allow-policy-bypass=true"] {
        assert!(status.contains(part) && !status.contains("exempt"), "{status}");
    }
    assert_eq!(machine.sh("meshctl status >/dev/null || echo $?"), "1");

    machine.sh("start mesh-docker; docker rm --force early");
    machine.wait_for("meshctl status");
    machine.wait_for_leases(&["exempt"]);
}
