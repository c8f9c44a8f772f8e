//! Routes that overlap the mesh's ranges, the host's networks, the underlay and each other.

use std::net::IpAddr;

use meshwork_lab::Lab;

use super::{
    AROUND_LAN, LAN, SERVER, arrives, assert_blocked, dropped, on_lan, sh, start, wait_for_echo, wait_for_reason,
};
use crate::support::{wait_for_direct_paths, wait_for_ping, wait_until};

/// The lab's underlay.
const UNDERLAY: &str = "198.18.0.0/24,fd00:6c61:62::/48";

const VXLAN_PORT: u16 = 6784;

#[test]
fn overlaps_are_reported_and_capture_neither_the_mesh_nor_the_host() {
    let wide = format!("{UNDERLAY},10.32.0.0/11");
    let builder = Lab::build("subnetoverlap").unwrap().hosts(3);
    let builder =
        builder.flags(1, &["--accept-route", AROUND_LAN, "--accept-route", &wide, "--accept-route", "192.0.2.0/24"]);
    // h1 does not know h2's Service range, and so sends h2 packets that it must not forward.
    let advertiser = ["--advertise-route", LAN, "--advertise-route", &wide, "--service-range", "172.30.1.128/26"];
    let builder = builder.flags(2, &[&advertiser[..], &["--encryption", "off"]].concat());
    let (lab, server) = start(builder.flags(3, &["--advertise-route", "172.30.1.64/27"]), &[2, 3]);
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    let [pod, other] = [h1, h3].map(|host| host.pod("a").unwrap());
    wait_for_echo(pod.namespace(), (&server, &on_lan(SERVER)), &on_lan(2));
    for words in [
        "subnet route 10.32.0.0/11 overlaps the pod range 10.32.0.0/12",
        "subnet route 198.18.0.0/24 overlaps this host's network 198.18.0.4/30 on eth0",
        "subnet route 172.30.1.64/27 overlaps 172.30.1.0/24, which has other advertisers",
        "the accepted range 192.0.2.0/24 is unreachable",
        ", the endpoint of ",
    ] {
        wait_for_reason(h1, words);
    }
    wait_for_reason(h2, "the advertised route 172.30.1.0/24 overlaps the Service range 172.30.1.128/26");
    println!("{}", h1.meshctl(&["routes"]).unwrap());

    // h2 allows VXLAN, so it must not lend its address to packets for that port. h1 does not, and lets them through.
    for (source, address) in pod.addresses().iter().zip(on_lan(SERVER)) {
        let reaches = |port| arrives((pod.namespace(), *source), (&server, address), port);
        wait_until("a datagram to another port", || reaches(VXLAN_PORT + 1));
        assert!(!reaches(VXLAN_PORT), "{address}");
    }
    wait_until("drops on the advertiser", || {
        !sh(h2.namespace(), "nft list counter inet meshwork clear_refused").contains("packets 0 ")
    });

    // The mesh also forms again while the routes are in place.
    h1.kill().unwrap();
    h1.start().unwrap();
    wait_for_ping(&pod, &other);
    wait_for_direct_paths(h1);

    let [nested, refused, local] = [70, 130, 200].map(|number| [on_lan(number)[0]]);
    for [address] in [nested, refused, local] {
        sh(&server, &format!("ip address add {address}/24 dev lan"));
    }
    wait_for_echo(pod.namespace(), (&server, &nested), &on_lan(3));
    wait_for_echo(pod.namespace(), (&server, &local), &on_lan(2));
    let before = dropped(h2, "wrong_destination");
    assert_blocked(pod.namespace(), (&server, &refused));
    wait_until("a drop on the advertiser", || dropped(h2, "wrong_destination") > before);

    // A network that the host joins later takes precedence.
    let own = IpAddr::from([172, 30, 1, 201]);
    let link = format!("ip link add lan up type veth peer h1 netns {}", server.name());
    sh(h1.namespace(), &format!("{link}; ip address add {own}/29 dev lan"));
    sh(&server, "ip link set h1 up master lan; ip address add 172.30.1.202/24 dev lan");
    wait_for_echo(pod.namespace(), (&server, &[IpAddr::from([172, 30, 1, 202])]), &[own]);
    wait_for_reason(h1, "overlaps this host's network 172.30.1.200/29 on lan");
}
