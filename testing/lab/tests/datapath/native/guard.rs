//! Source validation and the fail-closed guard, on a link that h3, which requires encryption, shares too.

use std::net::IpAddr;

use meshwork_lab::Ping;

use super::{MARKER, Pair, SHARED, Seen, answers, builder, expect, sh, share_link, wait_for_reason};
use crate::support::{finish_capture, wait_for_local_route, wait_until};

#[test]
fn only_the_peer_may_use_its_addresses_and_nothing_leaks_to_a_stricter_node() {
    let lab = builder("nativeguard", 3).without_daemons().unwrap();
    share_link(&lab);
    let pair = Pair::start(lab);
    let (lab, [(h1, target), (_, peer)]) = (&pair.lab, pair.ends());
    let strict = lab.host(3).pod("pod").unwrap();
    pair.wait_for(SHARED);
    pair.expect(Seen::Native);
    wait_until("the tunnel", || strict.addresses().iter().all(|address| answers(target.namespace(), *address)));
    expect(lab, target.namespace(), strict.addresses(), Seen::Encrypted);
    wait_for_reason(h1, "h3", "either node requires encryption");

    // The fabric is on both of h1's links, and sends as a pod. Only with h2's MAC address and prefix does that get through.
    let fabric = lab.fabric().namespace();
    let mac = sh(lab.host(2).namespace(), "ip -brief link show lan").split_whitespace().nth(2).unwrap().to_owned();
    sh(fabric, "ip address add 192.0.2.99/24 dev switch; ip address add 2001:db8::99/64 dev switch nodad");
    wait_for_local_route(fabric, "2001:db8::99".parse().unwrap());
    let received = || sh(target.namespace(), "nft list counter inet test arrived");
    sh(
        target.namespace(),
        "nft 'add table inet test; add counter inet test arrived; \
         add chain inet test i { type filter hook input priority 0; }; add rule inet test i udp dport 9 counter name arrived'",
    );
    let send = |source: IpAddr, gateway: &str| {
        let to = if source.is_ipv4() { target.ipv4() } else { target.ipv6() }.unwrap();
        // Without `nodad`, an IPv6 address is tentative at first, even on `lo`, and cannot be bound.
        let flags = if source.is_ipv6() { "nodad" } else { "" };
        sh(fabric, &format!("ip address add {source} dev lo {flags}; ip route replace {to} via {gateway}"));
        fabric.run(|| std::net::UdpSocket::bind((source, 0))?.send_to(b"x", (to, 9))).unwrap().unwrap();
        // A barrier: the ping waits for the same neighbour entry.
        wait_until("a reply from the gateway", || answers(fabric, gateway.parse().unwrap()));
        sh(fabric, &format!("ip address del {} dev lo", ipnet::IpNet::from(source)));
    };
    sh(fabric, "ip link set lo up");
    let (on_link, routed) = (["192.0.2.1", "2001:db8::1"], h1.underlay().map(|address| address.to_string()));
    let [of_peer, of_strict] = [peer, &strict].map(|pod| [pod.ipv4().unwrap(), pod.ipv6().unwrap()]);
    for family in 0..2 {
        send(of_peer[family], on_link[family]);
        send(of_strict[family], &routed[family]);
    }
    assert!(received().contains("packets 0 "), "{}", received());
    sh(fabric, &format!("ip link set switch address {mac}; ip neighbour flush dev switch"));
    sh(h1.namespace(), "ip neighbour flush to 192.0.2.99; ip neighbour flush to 2001:db8::99");
    for family in 0..2 {
        send(of_strict[family], on_link[family]);
        send(of_peer[family], on_link[family]);
    }
    assert!(received().contains("packets 2 "), "{}", received());
    sh(fabric, "ip link set switch address 02:00:00:00:00:99");

    // The paused daemon cannot repair its rules, so only the interlock stops these packets.
    h1.pause().unwrap();
    sh(h1.namespace(), "nft flush ruleset; ip neighbour flush to 192.0.2.99; ip neighbour flush to 2001:db8::99");
    (0..2).for_each(|family| send(of_strict[family], on_link[family]));
    assert!(received().contains("packets 2 "), "{}", received());
    h1.resume().unwrap();
    wait_until("the guard", || sh(h1.namespace(), "nft list chains").contains("native_inbound"));
    pair.wait_for(SHARED);

    let assert_no_leak = || {
        let capture = lab.capture("leak", "").unwrap();
        for &address in strict.addresses() {
            assert_eq!(Ping::to(address).marked(MARKER).run(target.namespace()).unwrap().received, 0);
        }
        assert!(!finish_capture(lab, capture).iter().any(|packet| packet.contains(MARKER)));
    };
    let divert = |verb: &str| {
        let [v4, v6] = of_strict;
        sh(h1.namespace(), &format!("ip route {verb} {v4} via 192.0.2.2; ip route {verb} {v6} via 2001:db8::2"));
    };
    divert("add");
    assert_no_leak();
    divert("del");

    pair.wait_for(SHARED);
    h1.kill().unwrap();
    sh(h1.namespace(), "nft flush ruleset");
    wait_until("the kernel to keep forwarding", || {
        peer.addresses().iter().all(|address| answers(target.namespace(), *address))
    });
    assert_no_leak();
}
