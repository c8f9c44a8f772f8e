//! A pod can neither use another's address nor act as its host's router.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use meshwork_lab::{Host, Lab, Namespace, Pod, Progress, eventually, figure};

use crate::support::wait_until;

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
fn a_pod_sends_only_from_its_own_addresses() {
    let lab = Lab::build("roguesource").unwrap().hosts(2).up().unwrap();
    let host = lab.host(1);
    let [rogue, victim, near] = ["rogue", "victim", "near"].map(|name| host.pod(name).unwrap());
    let far = lab.host(2).pod("far").unwrap();
    let bind = |pod: &Pod, address: IpAddr| pod.namespace().run(|| UdpSocket::bind((address, 0))).unwrap().unwrap();
    for (family, (own, stolen)) in rogue.addresses().iter().zip(victim.addresses()).enumerate() {
        let words = ["ip", "address", "add", &stolen.to_string(), "dev", "lo"].map(str::to_owned);
        rogue.exec(words.into_iter().chain(stolen.is_ipv6().then(|| "nodad".to_owned()))).unwrap();
        for target in [&near, &far] {
            let (receiver, blocked) = (bind(target, target.addresses()[family]), wrong_sources(host));
            receiver.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
            // The genuine packet follows the forged one on the same path.
            wait_until("a packet from the pod's own address", || {
                for source in [stolen, own] {
                    bind(&rogue, *source).send_to(b"x", receiver.local_addr().unwrap()).unwrap();
                }
                receiver.recv_from(&mut [0; 8]).inspect(|(_, source)| assert_eq!(source.ip(), *own)).is_ok()
            });
            assert!(wrong_sources(host) > blocked, "the packet from {stolen} was dropped and counted");
        }
    }
}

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
