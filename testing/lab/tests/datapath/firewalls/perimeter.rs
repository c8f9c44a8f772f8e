//! What a member forwards between the overlay and its other networks.

use std::net::IpAddr;

use meshwork_api::model::StatusReport;
use meshwork_lab::{Host, Lab, Namespace, Ping};
use meshwork_sys::netns;

use super::{PORT, TIMEOUT, assert_blocked, assert_reachable, listen, restart_with, sh};
use crate::support::{wait_for_local_route, wait_until};

/// A machine outside the mesh that uses a member as its default gateway.
struct Outsider {
    namespace: Namespace,
    addresses: [IpAddr; 2],
}

impl Outsider {
    /// Connects machine `number` to the bridge `lan<lan>` of the host.
    fn connect(host: &Host, lan: u8, number: u8) -> Self {
        let name = format!("out{lan}x{number}");
        netns::create(host.sandbox(&name).netns.file_name().unwrap().to_str().unwrap()).unwrap();
        let namespace = host.pod_namespace(&name).unwrap();
        let (v4, v6) = (format!("172.30.{lan}."), format!("fd99:{lan}::"));
        let on_host = format!(
            "ip link show lan{lan} || ip link add lan{lan} address 02:00:00:00:00:0{lan} up type bridge
            ip address replace {v4}1/24 dev lan{lan}; ip address replace {v6}1/64 dev lan{lan} nodad
            ip link add {name} up master lan{lan} type veth peer eth0 netns {}",
            namespace.name()
        );
        sh(host.namespace(), &on_host);
        let inside = format!(
            "ip link set eth0 up; ip address add {v4}{number}/24 dev eth0; ip address add {v6}{number}/64 dev eth0 nodad
            ip route add default via {v4}1; ip route add default via {v6}1"
        );
        sh(&namespace, &inside);
        wait_for_local_route(host.namespace(), format!("{v6}1").parse().unwrap());
        wait_for_local_route(&namespace, format!("{v6}{number}").parse().unwrap());
        Self { namespace, addresses: [v4, v6].map(|prefix| format!("{prefix}{number}").parse().unwrap()) }
    }
}

fn dropped(host: &Host, reason: &str) -> u64 {
    host.namespace().run(|| meshwork_sys::netlink::firewall_counters("meshwork")).unwrap().unwrap()[reason]
}

fn add_nat(host: &Host, hook: &str, rules: &str) {
    let table = format!("table inet theirs {{ chain {hook} {{ type nat hook {hook} priority 0; {rules}; }}; }}");
    host.exec(["nft", &table]).unwrap();
}

#[test]
fn outsiders_reach_pods_only_through_dnat_or_with_permission() {
    let lab = Lab::build("fwoutside").unwrap().hosts(2).up().unwrap();
    let host = lab.host(1);
    let pods = [host.pod("local").unwrap(), lab.host(2).pod("remote").unwrap()];
    let targets = [pods[0].addresses(), pods[1].addresses()].concat();
    let [listed, other] = [2, 3].map(|number| Outsider::connect(host, 1, number));
    let _listeners = [pods[0].namespace(), pods[1].namespace(), &other.namespace].map(listen);

    assert_reachable(pods[0].namespace(), &other.addresses);
    assert_blocked(&other.namespace, &targets);
    assert!(dropped(host, "outside_source") >= 4);

    let (v4, v6) = (pods[1].ipv4().unwrap(), pods[1].ipv6().unwrap());
    let node_port = format!("fib daddr type local tcp dport {PORT} dnat");
    add_nat(host, "prerouting", &format!("{node_port} ip to {v4}; {node_port} ip6 to {v6}"));
    assert_reachable(&other.namespace, &host.underlay());

    host.meshctl(&["expose"]).unwrap();
    assert_reachable(&other.namespace, &targets);
    host.meshctl(&["hide"]).unwrap();
    assert_blocked(&listed.namespace, &targets);

    restart_with(&lab, host, &["--allow-source", &format!("{},{}/128", listed.addresses[0], listed.addresses[1])]);
    assert_reachable(&listed.namespace, &targets);
    assert_blocked(&other.namespace, &targets);
}

#[test]
fn enabling_forwarding_does_not_make_the_host_a_router() {
    let mut lab = Lab::build("fwtransit").unwrap().hosts(2).without_daemons().unwrap();
    for (number, on) in [(1, 0), (2, 1)] {
        sh(lab.host(number).namespace(), &format!("sysctl net.ipv4.ip_forward={on} net.ipv6.conf.all.forwarding={on}"));
    }
    lab.start().unwrap();
    let (host, router) = (lab.host(1), lab.host(2));
    let [client, server] = [3, 4].map(|lan| Outsider::connect(router, lan, 2));
    let _listener = listen(&server.namespace);
    assert_reachable(&client.namespace, &server.addresses);

    let [neighbour, container, sibling] = [(1, 2), (2, 2), (2, 3)].map(|(lan, at)| Outsider::connect(host, lan, at));
    let _listeners = [&neighbour.namespace, &container.namespace].map(listen);
    // As Docker does when it starts after meshd: it masquerades its bridge and leaves the FORWARD policy alone.
    add_nat(host, "postrouting", "iifname lan2 masquerade");
    assert_reachable(&container.namespace, &neighbour.addresses);
    assert_reachable(&sibling.namespace, &container.addresses);
    assert_eq!(dropped(host, "unrelated_transit"), 0);
    let warns =
        || host.get::<StatusReport>("/v1/status").unwrap().warnings.concat().contains("--host-forwarding allow");
    assert!(!warns());
    assert_blocked(&neighbour.namespace, &container.addresses);
    assert!(dropped(host, "unrelated_transit") >= 2);
    wait_until("the warning of dropped connections", warns);

    restart_with(&lab, host, &["--host-forwarding", "allow"]);
    assert_reachable(&neighbour.namespace, &container.addresses);
    assert!(!warns());
    host.stop().unwrap();
    host.exec(host.daemon_line().into_iter().chain(["--purge".into()])).unwrap();
    host.start().unwrap();
    lab.wait_until_ready(TIMEOUT).unwrap();
    assert_blocked(&neighbour.namespace, &container.addresses);
}

#[test]
fn conntrack_invalid_packets_do_not_leave_with_the_pods_address() {
    // A TCP segment with FIN and ACK that belongs to no connection.
    const SEND: &str = "import socket, struct, sys
family = socket.AF_INET6 if ':' in sys.argv[1] else socket.AF_INET
segment = struct.pack('!HHIIBBHHH', 40000, 80, 1, 1, 0x50, 0x11, 1024, 0, 0) + sys.argv[2].encode()
socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_TCP).sendto(segment, (sys.argv[1], 0))";
    let lab = Lab::build("fwinvalid").unwrap().hosts(2).up().unwrap();
    let (host, outside) = (lab.host(1), lab.host(2).underlay());
    let pod = host.pod("pod").unwrap();
    let send = |to: IpAddr, marker: &str| pod.exec(["python3", "-c", SEND, &to.to_string(), marker]).unwrap();
    let capture = lab.capture("invalid", "").unwrap();
    for to in outside {
        assert_eq!(Ping::to(to).run(pod.namespace()).unwrap().received, 1);
        send(to, "with-the-rule");
    }
    assert_eq!(dropped(host, "conntrack_invalid"), 2);

    host.kill().unwrap();
    sh(host.namespace(), "nft flush chain inet meshwork to_outside");
    for to in outside {
        let marker = format!("without-the-rule-{to}");
        send(to, &marker);
        capture.wait_for(marker.as_bytes(), TIMEOUT).unwrap();
    }
    assert!(!capture.stop().unwrap().iter().any(|packet| packet.contains(b"with-the-rule")));
}
