//! Host addresses in the overlay: source preservation on Kubernetes nodes, and node encryption.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use meshwork_api::model::Status;
use meshwork_lab::sequenced::flow_while;
use meshwork_lab::{Capture, Host, Lab, Namespace, Ping};

use crate::support::{finish_capture, wait_for_ping, wait_until, wait_until_healthy};

const TIMEOUT: Duration = Duration::from_millis(700);
const SECRET: &[u8] = b"must-be-encrypted";
const PUBLIC: &[u8] = b"may-be-readable";

/// A namespace and one of its addresses.
type End<'a> = (&'a Namespace, IpAddr);

/// Echoes a datagram between bound sockets. Returns the source that the server saw.
fn udp(client: End<'_>, server: End<'_>, payload: &[u8]) -> Option<IpAddr> {
    let [client, server] = [client, server].map(|(place, address)| {
        let socket = place.run(|| UdpSocket::bind((address, 0))).unwrap().unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    });
    client.send_to(payload, server.local_addr().unwrap()).ok()?;
    let (_, source) = server.recv_from(&mut [0; 64]).ok()?;
    server.send_to(payload, source).ok()?;
    client.recv(&mut [0; 64]).ok().map(|_| source.ip())
}

/// Sends several full segments each way from an unbound socket. Returns the source that the server saw.
fn tcp(client: &Namespace, (server, address): End<'_>, port: u16, payload: &[u8]) -> Option<IpAddr> {
    let (address, mut data) = (SocketAddr::new(address, port), payload.repeat(400));
    let listener = server.run(|| TcpListener::bind(address)).unwrap().unwrap();
    let client = client.run(|| TcpStream::connect_timeout(&address, TIMEOUT)).unwrap().ok()?;
    let (server, source) = listener.accept().unwrap();
    for (mut from, mut to) in [(&client, &server), (&server, &client)] {
        to.set_read_timeout(Some(TIMEOUT)).unwrap();
        from.write_all(&data).and_then(|()| to.read_exact(&mut data)).ok()?;
    }
    Some(source.ip())
}

fn end(host: &Host, family: usize) -> End<'_> {
    (host.namespace(), host.underlay()[family])
}

/// h1 and h2 get `flags`. h3 takes no part, like an older release. Reverse path filters are strict.
fn lab(name: &str, flags: &[&str]) -> Lab {
    let mut lab = Lab::build(name).unwrap().hosts(3).flags(1, flags).flags(2, flags).without_daemons().unwrap();
    for host in lab.hosts() {
        host.namespace().sysctl("net.ipv4.conf.eth0.rp_filter", "1").unwrap();
    }
    lab.start().unwrap();
    lab
}

fn wait_for_routes(lab: &Lab, table: &str, device: &str) {
    for (host, family) in [(1, "-4"), (1, "-6"), (2, "-4"), (2, "-6")] {
        let routes = || lab.host(host).exec(["ip", family, "route", "show", "table", table]).unwrap_or_default();
        wait_until("a route to the peer's host address", || routes().contains(device));
    }
}

fn kill_and_flush(host: &Host) {
    host.kill().unwrap();
    host.exec(["sh", "-ec", "nft flush ruleset; ip neighbour flush dev eth0"]).unwrap();
}

fn assert_only_public(packets: &[meshwork_lab::pcap::Packet]) {
    assert_eq!([SECRET, PUBLIC].map(|marker| packets.iter().any(|packet| packet.contains(marker))), [false, true]);
}

fn capture(lab: &Lab) -> Capture {
    lab.capture("underlay", "").unwrap()
}

#[test]
fn pods_see_the_address_of_a_kubernetes_node_and_reply_encrypted() {
    let lab = lab("nodesource", &["--node-uid", "uid"]);
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    let (pod, other) = (h2.pod("a").unwrap(), h3.pod("b").unwrap());
    wait_for_ping(&pod, &other);
    let capture = capture(&lab);
    for family in 0..2 {
        let [pod, other] = [&pod, &other].map(|pod| (pod.namespace(), pod.addresses()[family]));
        let [n1, n2, n3] = [h1, h2, h3].map(|host| end(host, family));
        for node in [n1, n2] {
            wait_until("the node's address as the source", || udp(node, pod, SECRET) == Some(node.1));
        }
        for (node, pod) in [(n1, other), (n3, pod)] {
            wait_until("SNAT in a mixed mesh", || udp(node, pod, SECRET).is_some_and(|source| source != node.1));
        }
        wait_until("masquerading from pod to node", || tcp(pod.0, n1, 80, PUBLIC) == Some(n2.1));
    }

    // The tunnel does not open h1's own addresses to new connections.
    let (n1, n2) = (end(h1, 0), end(h2, 0));
    let rule = |verb| h2.exec(["ip", "rule", verb, "ipproto", "tcp", "dport", "81", "lookup", "6783"]).unwrap();
    rule("add");
    assert_eq!(tcp(n2.0, n1, 81, SECRET), None);
    rule("delete");
    wait_until("the same port through the underlay", || tcp(n2.0, n1, 81, PUBLIC).is_some());
    wait_until_healthy(h2);

    kill_and_flush(h2);
    for family in 0..2 {
        assert_eq!(udp((pod.namespace(), pod.addresses()[family]), end(h1, family), SECRET), None);
    }
    assert_only_public(&finish_capture(&lab, capture));
}

#[test]
fn host_addresses_do_not_displace_pod_routes_in_a_takeover() {
    let lab = lab("nodetakeover", &["--node-uid", "uid"]);
    let [one, other] = [1, 2].map(|number| lab.host(number).pod("a").unwrap());
    wait_for_ping(&one, &other);
    let take_over = |number| lab.host(number).take_over().and_then(|()| lab.wait_until_ready(Duration::from_secs(30)));
    let (datagrams, ..) = flow_while((&one, &other), 500, || [1, 2, 1].into_iter().try_for_each(take_over)).unwrap();
    assert_eq!(datagrams.lost, 0);
}

#[test]
fn node_encryption_fails_closed_without_locking_the_node_out() {
    let lab = lab("nodecrypt", &["--node-encryption", "--node-encryption-exempt", "5000"]);
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    let reports = [h1, h3].map(|host| host.get::<meshwork_api::model::StatusReport>("/v1/status").unwrap());
    assert!(reports.iter().all(|report| report.datapath_workers > Some(0)));
    assert_eq!(reports.map(|report| report.node_encryption), [Some(true), Some(false)]);
    let pod = h1.pod("a").unwrap();
    wait_for_routes(&lab, "6784", "meshwork0");
    let capture = capture(&lab);
    let check = |is_up: bool| {
        for family in 0..2 {
            let [n1, n2, n3] = [h1, h2, h3].map(|host| end(host, family));
            for (client, server) in [(n1, n2), (n2, n1), ((pod.namespace(), pod.addresses()[family]), n2)] {
                if is_up {
                    wait_until("encrypted TCP", || tcp(client.0, server, 80, SECRET) == Some(client.1));
                    wait_until("encrypted UDP", || udp(client, server, SECRET) == Some(client.1));
                } else {
                    assert_eq!(udp(client, server, SECRET), None);
                }
            }
            for (client, server, port) in [(n2, n1, 22), (n1, n2, 6443), (n2, n1, 5000), (n3, n1, 80), (n1, n3, 80)] {
                wait_until("exempt traffic", || tcp(client.0, server, port, PUBLIC) == Some(client.1));
            }
        }
    };
    check(true);
    h1.take_over().unwrap();
    check(true);
    kill_and_flush(h1);
    check(false);
    h1.start().unwrap();
    check(true);
    wait_until("a ready node whose only fault names h3", || {
        let Ok(Status { ready, reasons, .. }) = h1.get("/v1/status") else { return false };
        ready && matches!(&reasons[..], [reason] if reason.contains("(h3): node encryption is off"))
    });
    assert_eq!(h1.exec(["curl", "-s", "http://127.0.0.1:6782/readyz"]).unwrap(), "ready\n");
    wait_until_healthy(h3);
    h1.kill().unwrap();
    h1.exec(["ip", "link", "delete", "meshwork0"]).unwrap();
    check(false);
    wait_until("the end of the capture", || {
        Ping::to(h3.underlay()[0]).marked(b"last").run(h2.namespace()).unwrap();
        capture.wait_for(b"last", TIMEOUT).is_ok()
    });
    assert_only_public(&capture.stop().unwrap());

    // h2 follows when h1 turns the option off.
    let mut line = h1.daemon_line();
    line.retain(|word| word != "--node-encryption");
    let _daemon = h1.namespace().spawn(line, &h1.directory().join("off.log")).unwrap();
    wait_until("traffic without the option", || tcp(h2.namespace(), end(h1, 0), 80, PUBLIC).is_some());
    h2.stop().unwrap();
    h2.exec(h2.daemon_line().into_iter().chain(["--purge".into()])).unwrap();
    for host in [h1, h2] {
        let rules = host.exec(["sh", "-ec", "ip rule; ip -6 rule"]).unwrap();
        assert!(rules.lines().all(|rule| rule.contains("from all lookup")), "{rules}");
    }
}

#[test]
fn host_addresses_follow_a_vxlan_path() {
    let lab = lab("nodevxlan", &["--node-encryption", "--encryption", "off"]);
    let pod = lab.host(2).pod("a").unwrap();
    wait_for_routes(&lab, "6784", "meshwork-vx");
    for family in 0..2 {
        let (n1, pod) = (end(lab.host(1), family), (pod.namespace(), pod.addresses()[family]));
        for (client, server) in [(n1, pod), (pod, n1), (n1, end(lab.host(2), family))] {
            wait_until("the client's address as the source", || udp(client, server, PUBLIC) == Some(client.1));
        }
    }
}
