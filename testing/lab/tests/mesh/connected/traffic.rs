//! What pods and operators see across a connection.

use std::io::ErrorKind;
use std::net::UdpSocket;

use meshwork_lab::{Nat, Ping, Stream};

use super::*;
use crate::support::finish_capture;

#[test]
fn pods_with_the_same_address_in_two_meshes_reach_each_other_through_aliases() {
    let builder = Lab::build("aliases").unwrap().hosts(3).nat(3, Nat::PortRestricted);
    // The IPv6 ranges overlap without being equal, so both families are translated.
    let lab = meshes(
        builder.flags(3, &["--ipam-range", "10.32.0.0/12,fd4d:6573:6877::/56"]),
        &[("east", &[1, 2]), ("west", &[3])],
    );
    let [web, db, far] = [(1, "web"), (2, "db"), (3, "far")].map(|(host, name)| lab.host(host).pod(name).unwrap());
    assert_eq!(web.ipv4().unwrap(), far.ipv4().unwrap());
    reach_each_other(&web, &db);
    let stream = Stream::begin(&web, &db, db.ipv4().unwrap()).unwrap();
    lab.host(3).connect_mesh(lab.host(1)).unwrap();
    stream.goes_on(10).unwrap();
    stream.end().unwrap();
    [&web, &db].iter().for_each(|pod| reach_each_other(pod, &far));
    lab.hosts().iter().for_each(|host| drop(wait_until_healthy(host)));

    let capture = lab.capture("aliases", "").unwrap();
    for alias in addresses_of(&far, &web) {
        assert!(!far.addresses().contains(&alias));
        assert_eq!(Ping::to(alias).marked(b"ALIASED!").run(web.namespace()).unwrap().received, 1);
        let [client, server] =
            [&web, &far].map(|pod| pod.namespace().run(|| UdpSocket::bind(("::", PORT))).unwrap().unwrap());
        [&client, &server].iter().for_each(|socket| socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap());
        client.connect((alias, PORT)).unwrap();
        client.send(&[1; 5000]).unwrap();
        assert_eq!(server.recv(&mut [0; 6000]).unwrap(), 5000, "fragments keep a valid checksum");
        drop(server);
        client.send(b"anyone?").unwrap();
        assert_eq!(
            client.recv(&mut [0]).unwrap_err().kind(),
            ErrorKind::ConnectionRefused,
            "an ICMP error finds its socket"
        );
    }
    assert!(!finish_capture(&lab, capture).iter().any(|packet| packet.contains(b"ALIASED!")));

    let service = wait_for_name(&db, &export(lab.host(3), &far))[0];
    wait_until("the exported service", || source_at(&db, &far, service) == Some(addresses_of(&db, &far)[0]));
    let alias = addresses_of(&far, &web)[0];
    let trace = lab.host(1).meshctl(&["trace", "lab/web", "west/lab/far"]).unwrap();
    assert!(trace.contains(&alias.to_string()), "{trace}");
    let _listener = far.namespace().run(|| TcpListener::bind(("::", 80))).unwrap().unwrap();
    let _open = web.namespace().run(|| TcpStream::connect((alias, 80))).unwrap().unwrap();
    let flows = lab.host(3).meshctl(&["flows", "--all"]).unwrap();
    assert!(flows.lines().any(|line| line.contains("east/lab/web") && line.contains("80/tcp")), "{flows}");
}

#[test]
fn a_third_mesh_sees_the_same_aliases_and_reaches_only_those_that_it_is_connected_to() {
    let lab = meshes(Lab::build("third").unwrap().hosts(3), &[("default", &[1]), ("default", &[2]), ("default", &[3])]);
    let pods = [1, 2, 3].map(|host| lab.host(host).pod(&format!("pod{host}")).unwrap());
    for host in [2, 3] {
        lab.host(host).connect_mesh(lab.host(1)).unwrap();
        reach_each_other(&pods[0], &pods[usize::from(host) - 1]);
    }
    assert_eq!(wait_until_healthy(lab.host(2)).peers.values().sum::<usize>(), 2);
    assert!(resolve(&pods[1], "pod3.lab.mesh.local").is_empty());
    assert_eq!(source_at(&pods[1], &pods[2], addresses_of(&pods[2], &pods[0])[1]), None);
    lab.host(3).connect_mesh(lab.host(2)).unwrap();
    reach_each_other(&pods[1], &pods[2]);
    assert_eq!(addresses_of(&pods[2], &pods[0]), addresses_of(&pods[2], &pods[1]));
}

#[test]
fn without_an_alias_a_name_does_not_lead_to_the_local_pod_with_that_address() {
    let lab = Lab::build("noalias").unwrap().hosts(2).begins(2, &["--ipam-init", "seed"]).without_daemons().unwrap();
    let [near, far] = [(1, "near"), (2, "far")].map(|(number, name)| {
        lab.host(number).start().unwrap();
        wait_until_healthy(lab.host(number));
        lab.host(number).pod(name).unwrap()
    });
    lab.host(1).meshctl(&["peer", "connect", &lab.host(2).underlay()[0].to_string()]).unwrap();
    wait_until("the remote name", || !resolve(&near, "far.lab.mesh.local").is_empty());
    assert_eq!(resolve(&near, "far.lab.mesh.local"), [far.ipv6().unwrap()]);
}
