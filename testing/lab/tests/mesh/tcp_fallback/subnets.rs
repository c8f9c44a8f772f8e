//! Listeners, clients, proxies and name servers inside accepted subnet routes.

use std::fs;
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::thread;
use std::time::Duration;

use meshwork_lab::topology::HostNumber;
use meshwork_lab::{Binaries, Host, Lab, Ping};
use tempfile::TempDir;

use super::{address, links_over_tcp, peers_over_tcp, wait_on};
use crate::proxy::start_proxy;
use crate::support::{can_ping, finish_capture};

/// Both addresses of a lab host, as routes.
fn routes_to(number: u16) -> String {
    let host = HostNumber::new(number).unwrap();
    format!("{},{}", host.address4(), host.address6())
}

fn filter_sources(host: &Host, mode: &str) {
    host.namespace().sysctl("net.ipv4.conf.eth0.rp_filter", mode).unwrap();
}

/// Each end accepts the other's address. Nothing advertises those, so the routes reject packets from the start.
#[test]
fn a_listener_and_its_clients_connect_inside_each_others_accepted_ranges() {
    let clients = format!("{},{}", routes_to(2), routes_to(3));
    let builder = Lab::build("tcpaccepted").unwrap().hosts(3);
    let builder = builder.flags(1, &["--tcp-listen", "443", "--accept-route", &clients]);
    let over_ipv6 = format!("[{}]:443", HostNumber::new(1).unwrap().address6());
    let builder = builder.begins(2, &["--peer", &address(1, 443)]).begins(3, &["--peer", &over_ipv6]);
    let builder = [2, 3].into_iter().fold(builder, |lab, host| lab.flags(host, &["--accept-route", &routes_to(1)]));
    let lab = builder.without_daemons().unwrap();
    for (host, mode) in lab.hosts().iter().zip(["2", "1", "0"]) {
        filter_sources(host, mode);
    }
    [2, 3].into_iter().for_each(|host| lab.set_udp_blocked(host, true).unwrap());
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    let hub = lab.host(1);
    wait_on(hub, "both clients", || links_over_tcp(hub) == 2);
    let server = hub.pod("pod").unwrap();
    for host in [lab.host(2), lab.host(3)] {
        let pod = host.pod("pod").unwrap();
        wait_on(host, "replies over TCP", || can_ping(&pod, &server) && peers_over_tcp(host).contains(&"h1".into()));
        // Other programs on the host stay subject to the route, also for the same port.
        for listener in hub.underlay() {
            let connect = || TcpStream::connect_timeout(&(listener, 443).into(), Duration::from_secs(1));
            assert!(host.namespace().run(connect).unwrap().is_err(), "{listener}");
        }
    }
}

/// Answers every IPv4 query for `proxy.corp.test` with `proxy`, until the test's process ends.
fn serve_name(socket: &UdpSocket, proxy: IpAddr) {
    const QUESTION: &[u8] = b"\x05proxy\x04corp\x04test\0\0\x01\0\x01";
    const RECORD: &[u8] = b"\xc0\x0c\0\x01\0\x01\0\0\0\0\0\x04";
    let (IpAddr::V4(proxy), mut query) = (proxy, [0; 512]) else { panic!("an IPv4 proxy") };
    while let Ok((length, client)) = socket.recv_from(&mut query) {
        let mut response = query[..length].to_vec();
        response[2..4].copy_from_slice(&[0x81, 0x80]);
        if response.ends_with(QUESTION) {
            response[7] = 1;
            response.extend([RECORD, &proxy.octets()].concat());
        }
        socket.send_to(&response, client).unwrap();
    }
}

/// h2 runs the proxy and the name server of h3, which accepts h2's address from h1 and reaches nothing else.
#[test]
fn a_proxy_and_its_name_server_work_inside_an_accepted_route() {
    let directory = TempDir::new().unwrap();
    let (meshd, resolv_conf) = (directory.path().join("meshd"), directory.path().join("resolv.conf"));
    fs::write(&resolv_conf, format!("search corp.test\nnameserver {}\n", HostNumber::new(2).unwrap().address4()))
        .unwrap();
    let run = format!("mount --bind {} /etc/resolv.conf && exec \"$@\"", resolv_conf.display());
    let real = Binaries::find().unwrap().meshd;
    fs::write(&meshd, format!("#!/bin/sh\nexec unshare --mount sh -c '{run}' sh {} \"$@\"\n", real.display())).unwrap();
    fs::set_permissions(&meshd, fs::Permissions::from_mode(0o755)).unwrap();

    let builder = Lab::build("tcpproxyroute").unwrap().hosts(3).daemon(3, &meshd);
    let builder = builder.flags(1, &["--tcp-listen", "443", "--advertise-route", &routes_to(2)]);
    let builder = builder.flags(3, &["--tcp-proxy", "http://proxy:3128", "--accept-route", &routes_to(2)]);
    let lab = builder.begins(3, &["--peer", &address(1, 443)]).without_daemons().unwrap();
    let [hub, site, client] = [1, 2, 3].map(|number| lab.host(number));
    lab.cut(1, 3).unwrap();
    filter_sources(client, "1");
    let (_proxy, proxy) = (start_proxy(site, 3128, ""), site.underlay()[0]);
    let name_server = site.namespace().run(|| UdpSocket::bind((proxy, 53))).unwrap().unwrap();
    thread::spawn(move || serve_name(&name_server, proxy));
    [hub, client].into_iter().for_each(|host| host.start().unwrap());

    let is_routed = || Ping::to(proxy).marked(b"routed").run(client.namespace()).unwrap().received == 1;
    let works = || wait_on(client, "the route", || client.meshctl(&["status"]).is_ok() && is_routed());
    works();
    // After a restart the route leads into a tunnel that is not up yet.
    client.kill().unwrap();
    client.start().unwrap();
    works();

    let capture = lab.capture("client", &format!("icmp and (host {} or host {proxy})", client.underlay()[0])).unwrap();
    works();
    let packets = finish_capture(&lab, capture);
    let from = |host: &Host| {
        let mut marked = packets.iter().filter(|packet| packet.contains(b"routed"));
        marked.any(|packet| packet.has_address(|address| address == host.underlay()[0]))
    };
    assert_eq!([hub, client].map(from), [true, false], "other traffic to the proxy's host takes the mesh");
}
