//! Published ports and other interfaces under network policy.

use super::machine::{Machine, NEWEST, RELEASES, boot_releases, lab};
use super::{UPSTREAM, enforce_policy, fetch};

#[test]
#[ignore = "starts a dozen containers on each release"]
fn policy_applies_to_published_ports_and_the_default_route() {
    for release in RELEASES.into_iter().chain([NEWEST]) {
        let lab = lab("dockerports");
        let _controller = enforce_policy(lab.host(1));
        let [near] = boot_releases(&lab, [release]);
        check(&near, &Machine::boot(&lab, 2));
    }
}

fn check(near: &Machine<'_>, outside: &Machine<'_>) {
    let (host, client) = (near.host.underlay()[0], outside.host.underlay()[0]);
    let get = |port: &str| format!("socat -u TCP:{host}:{port},connect-timeout=2 - | grep hello");
    near.create_network("shop");
    near.sh("serve --name web --network shop --publish 8080:80 --publish 5000:5000/udp --publish 127.0.0.1::80");
    near.sh("serve --name closed --network shop --label egress=none --label ingress=none --publish 8080-8081:80");
    assert_eq!(outside.wait_for(&get("8080")), format!("hello {client}"));
    near.wait_for(&format!("docker exec web {}", get("8080")));
    near.wait_for(&get("8081"));
    assert!(outside.fails(&get("8081")).contains("timed out"));
    near.sh("docker exec -d web socat UDP-RECVFROM:5000,fork PIPE");
    outside.wait_for(&format!("echo echo | socat - UDP:{host}:5000 | grep echo"));
    let private = near.wait_for(r"(meshctl status || true) | grep -oP '127.0.0.1:\K\d+(?=->80)'");
    near.wait_for(&format!("socat -u TCP:127.0.0.1:{private} - | grep hello"));
    outside.fails(&get(&private));
    let taken = near.fails("run --rm --network shop --publish 8080:80 base true");
    assert!(taken.contains("choose another host port"), "{taken}");

    outside.sh("start socat TCP-LISTEN:80,fork,reuseaddr 'SYSTEM:echo hello'");
    near.wait_for(&format!("docker exec web {}", fetch(&client.to_string())));
    assert!(near.fails(&format!("docker exec closed {}", super::probe(&client.to_string()))).contains("timed out"));

    near.sh("stop mesh-docker KILL");
    outside.wait_for(&get("8080"));
    near.sh("start mesh-docker");
    near.wait_for("socat -u TCP:127.0.0.1:8081 - | grep hello");
    near.sh("nft delete table ip meshwork-docker");
    outside.fails(&get("8081"));
    outside.wait_for(&get("8080"));
    near.sh("docker restart -t 30 web");
    outside.wait_for(&get("8080"));
    // Docker moves the default route, and so the ports, to the network that sorts first.
    near.create_network("annex");
    for change in ["connect", "disconnect"] {
        near.sh(&format!("docker network {change} annex web"));
        outside.wait_for(&get("8080"));
    }

    check_second_network(near);
    near.sh("docker rm --force web closed");
    near.fails("nft list table ip meshwork-docker");
    assert!(outside.fails(&get("8080")).contains("refused"));
}

/// A policy selects the container `closed`, and none selects `web`.
fn check_second_network(machine: &Machine<'_>) {
    let trace = |text: &str| {
        machine.wait_for(&format!(
            "meshctl trace shop/closed shop/web:80 >trace || true; cat trace; grep -q '{text}' trace"
        ))
    };
    machine.sh(&format!("start python3 -c '{UPSTREAM}'"));
    machine.sh("docker network create side; docker network connect side web");
    machine.wait_for("meshctl status | grep 'does not filter.*web'");
    trace("Result: *unreachable at step egress policy");

    machine.sh("docker network connect side closed");
    machine.wait_for_fault("docker_network_failed", "shop/closed, but is not enforced on eth1");
    assert!(!machine.fails("meshctl status").contains("shop/web"));
    assert!(trace("Result: *inconclusive").contains("does not filter eth1"));
    machine.sh("docker network disconnect side closed");
    machine.wait_for("meshctl status");
}
