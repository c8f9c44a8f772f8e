//! The lab's NAT types. `tcpdump` on the fabric shows the external ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use meshwork_lab::{Host, Lab, Nat, took};

const DEADLINE: Duration = Duration::from_secs(5);
const PORT: u16 = 7000;

#[test]
fn port_restricted_nat_keeps_its_mapping_and_filters_by_port() {
    let lab = lab("natport", Nat::PortRestricted);
    let (inside, [one, other]) = sockets(&lab);
    let seen = outer_ports(&lab, &inside);
    assert_eq!(seen, [PORT].into(), "one inner port, one outer port");
    assert_filters_by_port(&lab, &inside, &one, &other);
}

#[test]
fn full_cone_nat_does_not_filter_and_restricted_nat_filters_by_address() {
    for (name, kind) in [("natcone", Nat::FullCone), ("natrestricted", Nat::Restricted)] {
        let lab = lab(name, kind);
        let (inside, [one, other]) = sockets(&lab);
        let outer = at(lab.host(3), PORT);
        inside.send_to(b"opens", at(lab.host(1), PORT)).unwrap();
        let mut received = [0; 16];
        one.recv(&mut received).unwrap();
        let elsewhere = lab.host(1).namespace().run(|| UdpSocket::bind(("0.0.0.0", PORT + 1))).unwrap().unwrap();
        elsewhere.send_to(b"port", outer).unwrap();
        assert_eq!(inside.recv(&mut received).unwrap(), 4, "{kind:?}: from another port");
        other.send_to(b"stranger", outer).unwrap();
        inside.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        assert_eq!(inside.recv(&mut received).is_ok(), kind == Nat::FullCone, "{kind:?}: from a stranger");
    }
}

#[test]
fn symmetric_nat_maps_each_destination_to_a_new_port() {
    let lab = lab("natsymmetric", Nat::Symmetric);
    let (inside, _others) = sockets(&lab);
    let seen = outer_ports(&lab, &inside);
    assert_eq!(seen.len(), 2, "{seen:?}");
    assert!(!seen.contains(&PORT), "{seen:?}");
}

#[test]
fn a_host_behind_nat_joins_the_mesh() {
    for (name, kind) in [("natmesh", Nat::PortRestricted), ("natmeshsym", Nat::Symmetric)] {
        let lab = Lab::build(name).unwrap().hosts(3).nat(3, kind).up().unwrap();
        took(&format!("mesh of 3 with one host behind {kind:?} NAT formed"), lab.formed_in());
        let pods: Vec<_> = lab.hosts().iter().map(|host| host.pod("pod").unwrap()).collect();
        for (from, to) in [(0, 2), (2, 0), (1, 2), (2, 1)] {
            for &address in pods[to].addresses() {
                assert_eq!(pods[from].ping(address).unwrap().received, 1, "{kind:?}: h{} to h{}", from + 1, to + 1);
            }
        }
    }
}

fn lab(name: &str, kind: Nat) -> Lab {
    let lab = Lab::build(name).unwrap().hosts(3).nat(3, kind).without_daemons().unwrap();
    let addresses = lab.host(3).exec(["ip", "-4", "-o", "address", "show", "eth0"]).unwrap();
    assert!(addresses.contains("192.168.1.2/24"), "{addresses}");
    lab
}

/// A socket behind the NAT, and one on each of the other hosts.
fn sockets(lab: &Lab) -> (UdpSocket, [UdpSocket; 2]) {
    (socket(lab.host(3)), [socket(lab.host(1)), socket(lab.host(2))])
}

fn socket(host: &Host) -> UdpSocket {
    let socket = host.namespace().run(|| UdpSocket::bind(("0.0.0.0", PORT))).unwrap().unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket
}

/// The external ports that the NAT uses when one socket sends to both hosts.
fn outer_ports(lab: &Lab, inside: &UdpSocket) -> BTreeSet<u16> {
    let capture = lab.capture("ports", "udp").unwrap();
    let to = [1, 2].map(|number| at(lab.host(number), PORT));
    inside.send_to(b"first-of-two", to[0]).unwrap();
    inside.send_to(b"second-of-two", to[1]).unwrap();
    for marker in [&b"first-of-two"[..], b"second-of-two"] {
        capture.wait_for(marker, DEADLINE).unwrap();
    }
    let outer = lab.host(3).underlay()[0];
    let packets = capture.stop().unwrap();
    let from_outer = packets.iter().filter(|packet| packet.has_address(|address| address == outer));
    from_outer.filter_map(|packet| packet.ip?.udp_ports).map(|(source, _)| source).collect()
}

fn assert_filters_by_port(lab: &Lab, inside: &UdpSocket, one: &UdpSocket, other: &UdpSocket) {
    let outer = at(lab.host(3), PORT);
    let mut buffer = [0; 64];
    one.send_to(b"answer", outer).unwrap();
    assert_eq!(inside.recv_from(&mut buffer).unwrap(), (6, at(lab.host(1), PORT)));

    // The same host from another port. The path preserves order, so this packet would be read first.
    let stranger = lab.host(2).namespace().run(|| UdpSocket::bind("0.0.0.0:7001")).unwrap().unwrap();
    stranger.send_to(b"uninvited", outer).unwrap();
    other.send_to(b"invited", outer).unwrap();
    assert_eq!(inside.recv_from(&mut buffer).unwrap(), (7, at(lab.host(2), PORT)), "an unsolicited packet passed");
}

fn at(host: &Host, port: u16) -> SocketAddr {
    let address: IpAddr = host.underlay()[0];
    SocketAddr::new(address, port)
}
