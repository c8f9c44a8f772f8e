//! Who may declare, hold and send from a floating address, and what it survives.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;

use meshwork_api::check::Check;
use meshwork_api::model::{FloatingAddresses, PathKind, Paths};
use meshwork_lab::{Host, Lab};

use super::{FLOATING, PORT, Server, holder};
use crate::support::{wait_until, wait_until_healthy};

/// Sends from [`FLOATING`] and then from the pod's own address, until the latter arrives. Returns whether the former did.
fn can_send_from_floating(from: &Server<'_>, to: &Server<'_>) -> bool {
    let bind =
        |pod: &Server<'_>, address: Ipv4Addr| pod.namespace.run(|| UdpSocket::bind((address, 0))).unwrap().unwrap();
    let (receiver, senders) = (bind(to, to.address), [bind(from, FLOATING), bind(from, from.address)]);
    receiver.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let mut sources = Vec::new();
    wait_until("a packet from the pod's own address", || {
        senders.iter().for_each(|sender| drop(sender.send_to(b"x", receiver.local_addr().unwrap())));
        sources.extend(std::iter::from_fn(|| receiver.recv_from(&mut [0; 8]).ok()).map(|(_, source)| source.ip()));
        sources.contains(&from.address.into())
    });
    sources.contains(&FLOATING.into())
}

#[track_caller]
fn assert_refused(host: &Host, flags: &[&str], words: &[&str]) {
    let mut message = String::new();
    // The message names a remote pod once gossip has announced it.
    wait_until(&format!("a refusal of {flags:?} with {words:?}"), || {
        message = Server::attach(host, "refused", flags).err().unwrap();
        words.iter().all(|word| message.contains(word))
    });
    println!("{message}");
}

#[test]
fn only_the_declaring_pod_that_has_the_address_uses_it() {
    let pool = ["--ipam-pool", "db=10.40.0.0/24"];
    let lab = Lab::build("float").unwrap().hosts(2).flags(1, &pool).flags(2, &pool).up().unwrap();
    let (one, two, floating) = (lab.host(1), lab.host(2), &FLOATING.to_string());
    let (a, b, c) = (Server::declaring(two, "a"), Server::declaring(two, "b"), Server::declaring(one, "c"));
    let [near, far] = [(one, "near"), (two, "far")].map(|(host, name)| Server::attach(host, name, &[]).unwrap());

    far.ip_address("add");
    assert!(!can_send_from_floating(&far, &near), "it has not declared the address");
    far.ip_address("del");
    for pod in [&a, &b, &c] {
        pod.ip_address("add");
        pod.wait_until_serving(&[&near, &far]);
        wait_until("packets from the address", || [&near, &far].iter().all(|to| can_send_from_floating(pod, to)));
    }
    assert!(!can_send_from_floating(&a, &near), "another pod took the address later");
    c.ip_address("del");
    b.wait_until_serving(&[&near, &far]);
    let table = one.meshctl(&["floating", "--wait"]).unwrap();
    assert!(
        table.lines().any(|line| line.contains("holder") && line.contains("shop/b") && line.contains("h2")),
        "{table}"
    );

    assert_refused(two, &["--ip", floating], &["is a floating address of pod shop/"]);
    assert_refused(one, &["--floating-ip", floating, "--namespace", "other"], &["one cluster and namespace"]);
    assert_refused(two, &["--floating-ip", &near.address.to_string()], &["held by pod near", "h1"]);
    assert_refused(two, &["--floating-ip", "10.64.0.9"], &["not a host address of 10.32.0.0/12"]);
    assert_refused(two, &["--floating-ip", "fd4d:6573:6877::9"], &["only IPv4"]);
    assert_refused(two, &["--floating-ip", "10.40.0.9"], &["not in the same pool"]);
    assert!(far.reaches(near.address) && two.meshctl(&["ps", "refused"]).is_err());
    let next = Ipv4Addr::from_bits(near.address.to_bits() + 1);
    assert_ne!(Server::attach(one, "next", &["--floating-ip", &next.to_string()]).unwrap().address, next);

    two.take_over().unwrap();
    one.restart().unwrap();
    b.wait_until_serving(&[&near, &far]);
    two.kill().unwrap();
    two.start().unwrap();
    b.wait_until_serving(&[&near, &far]);
    for host in [one, two] {
        wait_until_healthy(host);
        assert_eq!(holder(host).as_deref(), Some("shop/b"), "`a` still has the address too");
        assert_eq!(host.get::<Check>("/v1/ipam/check").unwrap().findings, []);
    }

    for pod in [&a, &b, &c] {
        pod.host.meshctl(&["detach", pod.namespace.name()]).unwrap();
    }
    one.meshctl(&["detach", one.pod_namespace("next").unwrap().name()]).unwrap();
    for host in [one, two] {
        wait_until("no floating address or file", || {
            let files = [host.state().join("floating"), host.directory().join("meshd.sock.floating")];
            let listed = host.get::<FloatingAddresses>("/v1/floating").unwrap().addresses;
            listed.is_empty() && files.iter().all(|file| !file.exists())
        });
    }
    assert_eq!(Server::attach(two, "fixed", &["--ip", floating]).unwrap().address, FLOATING);
}

const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: shop-only, namespace: shop }
spec:
  podSelector: {}
  ingress: [{ from: [{ podSelector: { matchLabels: { role: ROLE } } }] }]
";

#[test]
fn policy_counts_the_address_as_its_holders_over_vxlan() {
    let off = ["--encryption", "off"];
    let lab = Lab::build("floatpolicy").unwrap().hosts(2).flags(1, &off).flags(2, &off).up().unwrap();
    let (one, two, directory) = (lab.host(1), lab.host(2), lab.host(1).directory().join("policies"));
    fs::create_dir(&directory).unwrap();
    let allow = |role: &str| {
        fs::write(one.directory().join("new.yaml"), POLICY.replace("ROLE", role)).unwrap();
        fs::rename(one.directory().join("new.yaml"), directory.join("policy.yaml")).unwrap();
    };
    allow("web");
    let flags = ["--policies", directory.to_str().unwrap()];
    let _controllers = [one, two].map(|host| host.start_policy_controller(&flags).unwrap());
    let web = ["--namespace", "shop", "--label", "role=web"];
    let server = Server::attach(two, "lb", &[&web[..], &["--floating-ip", &FLOATING.to_string()]].concat()).unwrap();
    let friend = Server::attach(one, "friend", &web).unwrap();
    let stranger = Server::attach(one, "stranger", &["--namespace", "shop", "--label", "role=other"]).unwrap();
    for host in [one, two] {
        wait_until("VXLAN", || host.get::<Paths>("/v1/paths").unwrap().paths[0].kind == PathKind::Vxlan);
    }

    server.ip_address("add");
    server.wait_until_serving(&[&friend]);
    wait_until("the holder's policy for the address", || !stranger.reaches(FLOATING) && friend.reaches(FLOATING));
    wait_until("the holder's labels for the address", || can_send_from_floating(&server, &friend));
    let rules = one.exec(["nft", "list", "chain", "inet", "meshwork", "clear_inside"]).unwrap();
    assert!(rules.contains(&format!("ip saddr {FLOATING} ether saddr !=")), "{rules}");

    let bind =
        |pod: &Server<'_>, address: IpAddr| pod.namespace.run(|| UdpSocket::bind((address, PORT))).unwrap().unwrap();
    let (sender, receiver) = (bind(&friend, friend.address.into()), bind(&server, FLOATING.into()));
    [&sender, &receiver].iter().for_each(|socket| socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap());
    let echoes = || {
        drop(sender.send_to(b"x", (FLOATING, PORT)));
        let request = receiver.recv_from(&mut [0; 8]);
        request.and_then(|(_, from)| receiver.send_to(b"y", from)).and_then(|_| sender.recv(&mut [0; 8])).is_ok()
    };
    wait_until("an established flow", echoes);
    allow("other");
    wait_until("the end of that flow", || !echoes());
    server.wait_until_serving(&[&stranger]);
}

#[test]
#[ignore = "waits for a dead peer: make test-long"]
fn the_address_stays_reserved_when_its_blocks_owner_dies_and_is_removed() {
    let lab = Lab::build("floatowner").unwrap().hosts(4).up().unwrap();
    let (a, b) = (Server::declaring(lab.host(2), "a"), Server::declaring(lab.host(3), "b"));
    let client = Server::attach(lab.host(4), "client", &[]).unwrap();
    a.ip_address("add");
    a.wait_until_serving(&[&client]);
    lab.reboot(1).unwrap();
    lab.host(4).restart().unwrap();
    b.ip_address("add");
    b.wait_until_serving(&[&client]);
    let late = Server::declaring(lab.host(4), "late");
    assert_refused(lab.host(2), &["--floating-ip", "10.32.0.101"], &["h1", "has not reserved it"]);
    assert_refused(lab.host(2), &["--ip", "10.32.0.102"], &["h1", "does not answer"]);

    wait_until("the removal of h1", || lab.host(4).meshctl(&["peer", "remove", "h1"]).is_ok());
    // Beyond the time for which the old owner's reservation stays valid.
    let outage = meshwork_lab::Ping::to(FLOATING).count(150).every(Duration::from_millis(100));
    meshwork_lab::figure(format!(
        "{} of 150 pings answered after the removal",
        outage.run(&client.namespace).unwrap().received
    ));
    b.wait_until_serving(&[&client]);
    assert_refused(lab.host(4), &["--ip", &FLOATING.to_string()], &["is a floating address"]);
    late.ip_address("add");
    late.wait_until_serving(&[&client]);
    assert!(Server::attach(lab.host(2), "fixed", &["--ip", "10.32.0.102"]).is_ok());
}
