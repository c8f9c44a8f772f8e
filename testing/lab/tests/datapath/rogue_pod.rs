//! A host ignores router advertisements from its pods. Checked with `ip`.

use std::time::Duration;

use meshwork_lab::{Host, Lab, Namespace, Progress, eventually, figure};

/// Sends a high-preference router advertisement with a prefix (RFC 4861, section 4.2) on the given interface.
const ADVERTISE: &str = "
import socket, struct, sys
name = sys.argv[1]
sender = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
index = socket.if_nametoindex(name)
advertisement = struct.pack('!BBHBBHII', 134, 0, 0, 64, 0x08, 1800, 0, 0)
prefix = struct.pack('!BBBBIII', 3, 4, 64, 0xc0, 86400, 14400, 0) + socket.inet_pton(socket.AF_INET6, '2001:db8:bad::')
sender.sendto(advertisement + prefix, ('ff02::1', 0, 0, index))
";

#[test]
fn a_pods_router_advertisement_is_ignored() {
    let lab = Lab::build("rogue").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let pod = host.pod("rogue").unwrap();
    pod.exec(["ip", "address", "add", "fe80::66/64", "dev", "eth0", "nodad"]).unwrap();
    let blocked = wrong_sources(host);
    eventually(Duration::from_secs(10), "the advertisement to be dropped and counted", || {
        advertise(pod.namespace(), "eth0");
        Ok(if wrong_sources(host) > blocked { Progress::Done(()) } else { Progress::Missing("a count".into()) })
    })
    .unwrap();
    assert_eq!(learned(host), "", "routes and addresses from the pod");
    let dropped = wrong_sources(host) - blocked;
    figure(format_args!("{dropped} packets of the pod dropped, 0 routes and 0 addresses taken from it"));

    // The host also ignores it without the firewall.
    host.exec(["nft", "flush", "ruleset"]).unwrap();
    advertise(pod.namespace(), "eth0");
    // Positive control and barrier: the same advertisement from the underlay, sent later, is accepted.
    eventually(Duration::from_secs(10), "the network's advertisement to be taken", || {
        advertise(lab.fabric().namespace(), "h1");
        Ok(if learned(host).contains("dev eth0") { Progress::Done(()) } else { Progress::Missing(learned(host)) })
    })
    .unwrap();
    assert!(!learned(host).contains("dev mw"), "{}", learned(host));
}

fn advertise(namespace: &Namespace, interface: &str) {
    namespace.exec(["python3", "-c", ADVERTISE, interface]).unwrap();
}

/// Routes and addresses learned from router advertisements.
fn learned(host: &Host) -> String {
    let routes = host.exec(["ip", "-6", "route", "show", "proto", "ra"]).unwrap();
    let addresses = host.exec(["ip", "-6", "-o", "address", "show", "dynamic"]).unwrap();
    routes + &addresses
}

fn wrong_sources(host: &Host) -> u64 {
    let listed = host.exec(["nft", "list", "counter", "inet", "meshwork", "pod_wrong_source"]).unwrap();
    let mut words = listed.split_whitespace().skip_while(|word| *word != "packets");
    words.nth(1).and_then(|number| number.parse().ok()).unwrap()
}
