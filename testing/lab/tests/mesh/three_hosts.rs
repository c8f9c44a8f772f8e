//! The basic scenario: three hosts form a mesh, and their pods communicate encrypted. Checked with `ping`, `ip`, `nft`
//! and `tcpdump`.

use std::net::IpAddr;

use meshwork_api::model::{Connections, Ipam, IpamState, Paths, Peers};
use meshwork_lab::pcap::Packet;
use meshwork_lab::topology::is_overlay;
use meshwork_lab::{Host, Lab, Ping, Pod};

use crate::support::{finish_capture, wait_for_direct_paths, wait_until, wait_until_healthy};

const POD_MARKER: &[u8] = b"said-by-a-pod";

#[test]
fn three_hosts_form_a_mesh_with_encrypted_pod_traffic() {
    let lab = Lab::build("threehosts").unwrap().hosts(3).up().unwrap();
    let pods: Vec<Pod> = lab.hosts().iter().flat_map(|host| ["a", "b"].map(|name| host.pod(name).unwrap())).collect();

    addresses_differ(&pods);
    lab.hosts().iter().for_each(assert_reports_full_mesh);
    lab.hosts().iter().for_each(assert_kernel_objects);
    pods.iter().for_each(|from| reaches_all(from, &pods));
    assert_traffic_is_encrypted(&lab, &pods);
}

fn addresses_differ(pods: &[Pod]) {
    let mut addresses: Vec<IpAddr> = pods.iter().flat_map(|pod| pod.addresses().to_vec()).collect();
    assert_eq!(addresses.len(), pods.len() * 2, "one address per family: {addresses:?}");
    assert!(addresses.iter().all(|&address| is_overlay(address)), "{addresses:?}");
    addresses.sort_unstable();
    addresses.dedup();
    assert_eq!(addresses.len(), pods.len() * 2, "no address twice: {addresses:?}");
}

fn assert_reports_full_mesh(host: &Host) {
    let status = wait_until_healthy(host);
    wait_for_direct_paths(host);
    assert_eq!((status.encryption.as_str(), status.clear_blocked_packets), ("required", 0));
    assert_eq!(status.overlay.len(), 2, "the node's own addresses: {status:?}");

    let peers: Peers = host.get("/v1/peers").unwrap();
    let mut names: Vec<_> = peers.peers.iter().map(|peer| peer.nickname.clone()).collect();
    assert_eq!(names.first(), Some(&host.number().to_string()), "itself first");
    names.sort_unstable();
    assert_eq!(names, ["h1", "h2", "h3"]);

    wait_until("links to both peers", || host.get::<Connections>("/v1/connections").unwrap().connections.len() >= 2);
    let paths: Paths = host.get("/v1/paths").unwrap();
    assert!(paths.paths.iter().all(|path| path.encrypted && path.up && path.mtu == 1400), "{paths:?}");

    let ipam: Ipam = host.get("/v1/ipam").unwrap();
    assert_eq!(ipam.summary.state, IpamState::Ready);
    assert!(ipam.summary.owned > 0, "{ipam:?}");
    let shares: f64 = ipam.peers.iter().map(|peer| peer.share).sum();
    assert!((shares - 1.0).abs() < 1e-6, "the whole range is owned: {ipam:?}");

    for subcommand in ["status", "peers", "connections", "paths", "ipam"] {
        let printed = host.meshctl(&[subcommand]).unwrap();
        assert!(!printed.trim().is_empty(), "{subcommand}");
        let json = host.meshctl(&[subcommand, "-o", "json"]).unwrap();
        assert!(json.trim_start().starts_with('{'), "{subcommand}: {json}");
    }
}

fn assert_kernel_objects(host: &Host) {
    assert!(host.exec(["ip", "link", "show", "meshwork0"]).unwrap().contains("mtu"));
    let routes = host.exec(["ip", "route", "show", "table", "all"]).unwrap();
    assert!(routes.lines().any(|route| route.starts_with("unreachable 10.32.0.0/12")), "{routes}");
    let routes = host.exec(["ip", "-6", "route", "show", "table", "all"]).unwrap();
    assert!(routes.lines().any(|route| route.starts_with("unreachable fd4d:6573:6877::/48")), "{routes}");
    let guard = host.exec(["nft", "list", "table", "inet", "meshwork"]).unwrap();
    assert!(guard.contains("postrouting"), "{guard}");
    assert!(host.exec(["ip", "link", "show", "meshwork-vx"]).is_err(), "no VXLAN device where encryption is required");
}

fn reaches_all(from: &Pod, pods: &[Pod]) {
    for to in pods.iter().filter(|to| to.sandbox() != from.sandbox()) {
        for &address in to.addresses() {
            let answers = from.ping(address).unwrap();
            assert_eq!(answers.received, 1, "{} to {address}", from.sandbox().id);
        }
    }
}

fn assert_traffic_is_encrypted(lab: &Lab, pods: &[Pod]) {
    let capture = lab.capture("sealed", "").unwrap();
    let (from, to) = (&pods[0], &pods[5]);
    for &address in to.addresses() {
        let answers = Ping::to(address).count(20).marked(POD_MARKER).run(from.namespace()).unwrap();
        assert_eq!(answers.received, 20, "{address}");
    }
    let packets = finish_capture(lab, capture);

    let plaintext = |packet: &&Packet| packet.contains(POD_MARKER) || packet.has_address(is_overlay);
    assert_eq!(packets.iter().find(plaintext), None, "a pod's packet was not encrypted");
    let encrypted = |packet: &&Packet| packet.ip.and_then(|ip| ip.udp_ports).is_some_and(|ports| ports.1 == 6783);
    assert!(packets.iter().filter(encrypted).count() >= 40, "the encrypted packets were captured");
}
