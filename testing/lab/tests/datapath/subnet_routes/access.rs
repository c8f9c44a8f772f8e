//! Who can reach a subnet, with which source address, and what never reaches the underlay.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use meshwork_api::model::{AdvertiserState, PathKind, Paths, RouteState, SubnetRoutes};
use meshwork_lab::{Host, Lab, Namespace, Ping, Pod};

use super::{
    AROUND_LAN, LAN, SECRET, SERVER, arrives, assert_blocked, dropped, kernel_objects, new_namespace, on_lan,
    route_pods_through, routes, sh, start, wait_for_active, wait_for_echo, wait_for_reason,
};
use crate::support::{finish_capture, wait_for_ping, wait_until, wait_until_healthy};

/// h2 and h3 advertise the LAN, and h1 accepts it only from h2. h4 has no settings.
#[test]
fn a_subnet_is_reachable_only_as_both_sides_configured() {
    let accepted = AROUND_LAN.replace(',', "@h2,") + "@h2";
    let builder = Lab::build("subnets").unwrap().hosts(4).environment(1, "MESHD_ACCEPT_ROUTE", &accepted);
    let advertiser = ["--advertise-route", LAN, "--allow-source", LAN];
    let (lab, server) = start(builder.flags(2, &advertiser).flags(3, &advertiser), &[2, 3]);
    let [h1, h2, h3, h4] = [1, 2, 3, 4].map(|number| lab.host(number));
    let (pod, other) = (h1.pod("a").unwrap(), h4.pod("b").unwrap());
    let lan = (&server, &on_lan(SERVER)[..]);
    assert_eq!(wait_for_active(h1, 0), 2);
    wait_for_echo(h1.namespace(), lan, &on_lan(2));
    let outsider = outsider(h1);
    assert_blocked(&outsider, lan);
    h1.meshctl(&["expose"]).unwrap();
    for client in [pod.namespace(), h1.namespace(), &outsider] {
        wait_for_echo(client, lan, &on_lan(2));
    }
    accepted_sources_need_the_tunnel(&outsider, h1, &pod);
    transfers_full_segments(&pod, &server);
    [h1, h2].into_iter().for_each(|host| drop(wait_until_healthy(host)));
    routes_are_listed(h1, h4);

    wait_for_ping(&other, &pod);
    assert_blocked(other.namespace(), lan);
    assert_eq!(kernel_objects(h4), "", "a node without settings has no objects");
    h4.take_over_with(&["--accept-route", AROUND_LAN]).unwrap();
    let active = wait_for_active(h4, 1);
    wait_for_echo(other.namespace(), lan, &on_lan(active));
    assert_ne!(kernel_objects(h4), "");
    h4.take_over().unwrap();
    wait_until("the removal of the objects", || kernel_objects(h4).is_empty());

    // A route does not publish the advertiser's own services.
    assert_blocked(pod.namespace(), (h2.namespace(), &on_lan(2)));
    wait_until("pings", || on_lan(2).into_iter().all(|address| pod.ping(address).unwrap().received == 1));
    h2.meshctl(&["expose"]).unwrap();
    wait_for_echo(pod.namespace(), (h2.namespace(), &on_lan(2)), pod.addresses());
    h2.meshctl(&["hide"]).unwrap();

    // Only the accepted advertiser can send from the subnet's addresses.
    let target = (pod.namespace(), pod.addresses());
    route_pods_through(&server, 3);
    let before = dropped(h1, "wrong_source");
    assert_blocked(&server, target);
    wait_until("drops of h3's packets", || dropped(h1, "wrong_source") >= before + 2);
    route_pods_through(&server, 2);
    wait_for_echo(&server, target, &on_lan(SERVER));

    // Nor does h3 attract traffic by publishing a host address in the subnet, as Kubernetes nodes do.
    [h1, h3].into_iter().for_each(|host| host.take_over_with(&["--node-uid", &host.number().to_string()]).unwrap());
    wait_for_reason(h1, "the host address 172.30.1.3 of");
    wait_for_echo(pod.namespace(), (h3.namespace(), &on_lan(3)), &on_lan(2));

    policy_applies(h1, &pod, &server);
    h3.stop().unwrap();
    h2.stop().unwrap();
    wait_for_reason(h1, "subnet route 172.30.1.0/24 is down");
}

/// A machine outside the mesh that uses the host as its gateway.
fn outsider(host: &Host) -> Namespace {
    let outsider = new_namespace(host, "outsider");
    let configure = |end| {
        format!(
            "ip link set out up; ip address add 172.31.0.{end}/24 dev out; ip address add fd98::{end}/64 dev out nodad"
        )
    };
    sh(host.namespace(), &format!("ip link add out type veth peer out netns {}; {}", outsider.name(), configure(1)));
    sh(&outsider, &format!("{}; ip route add default via 172.31.0.1; ip route add default via fd98::1", configure(2)));
    outsider
}

/// The exposed host and its pod hear the outsider, unless it sends from an accepted range.
fn accepted_sources_need_the_tunnel(outsider: &Namespace, host: &Host, pod: &Pod) {
    sh(host.namespace(), "for link in all out; do echo 0 > /proc/sys/net/ipv4/conf/$link/rp_filter; done");
    sh(outsider, "ip address add 172.30.1.77/32 dev out; ip address add fd99:1::77/128 dev out nodad");
    let families = [["172.31.0.2", "172.31.0.1"], ["fd98::2", "fd98::1"]];
    for ((addresses, spoofed), of_pod) in families.into_iter().zip(on_lan(77)).zip(pod.addresses()) {
        let [own, of_host] = addresses.map(|address| address.parse::<IpAddr>().unwrap());
        for target in [(host.namespace(), of_host), (pod.namespace(), *of_pod)] {
            wait_until("a datagram from the outsider", || arrives((outsider, own), target, 0));
            assert!(!arrives((outsider, spoofed), target, 0), "{spoofed} reached {}", target.1);
        }
    }
}

fn transfers_full_segments(pod: &Pod, server: &Namespace) {
    for address in on_lan(SERVER) {
        let listener = server.run(|| TcpListener::bind((address, 0))).unwrap().unwrap();
        let client = pod.namespace().run(|| TcpStream::connect(listener.local_addr().unwrap())).unwrap().unwrap();
        let (accepted, mut data) = (listener.accept().unwrap().0, SECRET.repeat(1000));
        for (mut from, mut to) in [(&client, &accepted), (&accepted, &client)] {
            to.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            from.write_all(&data).and_then(|()| to.read_exact(&mut data)).unwrap();
        }
    }
}

fn routes_are_listed(accepting: &Host, indifferent: &Host) {
    let lists_both = |host: &&Host| routes(host).routes.iter().map(|route| route.advertisers.len()).eq([2, 2]);
    wait_until("both advertisers", || [accepting, indifferent].iter().all(lists_both));
    let json: SubnetRoutes =
        serde_json::from_str(&accepting.meshctl(&["routes", "--wait", "-o", "json"]).unwrap()).unwrap();
    let unused = json.routes[0].advertisers.iter().find(|it| it.state == AdvertiserState::Unused).unwrap();
    assert_eq!(unused.reason, "--accept-route 172.30.0.0/16@h2 does not match this advertiser");
    let text = accepting.meshctl(&["routes"]).unwrap();
    println!("{text}");
    let row = ["172.30.1.0/24", "up", "h2", "default", "active", "yes", "-"];
    assert!(text.lines().any(|line| line.split_whitespace().eq(row)), "{text}");
    assert!(routes(indifferent).routes.iter().all(|route| route.state == RouteState::Unused));
    assert!(indifferent.meshctl(&["routes"]).unwrap().contains("add --accept-route fd99:1::/64"));
}

fn policy_applies(host: &Host, pod: &Pod, server: &Namespace) {
    let directory = host.directory().join("manifests");
    fs::create_dir(&directory).unwrap();
    let allow = |egress: u16, ingress: u16| {
        let blocks = |number| {
            let [v4, v6] = on_lan(number);
            format!("[{{ipBlock: {{cidr: '{v4}/32'}}}}, {{ipBlock: {{cidr: '{v6}/128'}}}}]")
        };
        let policy = format!(
            "kind: NetworkPolicy\napiVersion: networking.k8s.io/v1\nmetadata: {{name: lan, namespace: lab}}\nspec:\n  \
             podSelector: {{}}\n  egress: [{{to: {}}}]\n  ingress: [{{from: {}}}]\n",
            blocks(egress),
            blocks(ingress)
        );
        fs::write(directory.join(".new"), policy).unwrap();
        fs::rename(directory.join(".new"), directory.join("lan.yaml")).unwrap();
    };
    let (lan, target) = ((server, &on_lan(SERVER)[..]), (pod.namespace(), pod.addresses()));
    allow(SERVER, 98);
    let _controller = host.start_policy_controller(&["--policies", directory.to_str().unwrap()]).unwrap();
    // A single ping can also be lost to load.
    wait_until("the ingress rule", || {
        pod.addresses().iter().all(|address| Ping::to(*address).run(server).unwrap().received == 0)
    });
    wait_for_echo(pod.namespace(), lan, &on_lan(2));
    assert_blocked(server, target);
    allow(98, SERVER);
    wait_for_echo(server, target, &on_lan(SERVER));
    assert_blocked(pod.namespace(), lan);
}

/// Pods use VXLAN here, so the underlay would carry anything that missed the tunnel.
#[test]
fn subnet_traffic_stays_encrypted_beside_vxlan_and_fails_closed() {
    let both = ["--encryption", "off", "--node-uid", "uid"];
    let builder =
        Lab::build("subnetclosed").unwrap().hosts(2).flags(1, &[&both[..], &["--accept-route", AROUND_LAN]].concat());
    let (lab, server) =
        start(builder.flags(2, &[&both[..], &["--advertise-route", LAN, "--route-keep-source"]].concat()), &[2]);
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    let (pod, other) = (h1.pod("a").unwrap(), h2.pod("b").unwrap());
    let lan = (&server, &on_lan(SERVER)[..]);
    route_pods_through(&server, 2);
    for host in [h1, h2] {
        wait_until("VXLAN", || {
            host.get::<Paths>("/v1/paths").unwrap().paths.iter().any(|it| it.kind == PathKind::Vxlan)
        });
    }
    let capture = lab.capture("underlay", "").unwrap();
    let works = || wait_for_echo(pod.namespace(), lan, pod.addresses());
    let is_closed = || [pod.namespace(), h1.namespace()].into_iter().for_each(|client| assert_blocked(client, lan));
    works();
    transfers_full_segments(&pod, &server);
    wait_until("a ping over VXLAN", || {
        Ping::to(other.addresses()[0]).marked(b"vxlan").run(pod.namespace()).unwrap().received == 1
    });
    wait_for_echo(other.namespace(), lan, &on_lan(2));
    assert_blocked(&server, (pod.namespace(), pod.addresses()));

    let objects = kernel_objects(h1);
    sh(h1.namespace(), "ip route flush table 6785; ip -6 rule delete lookup 6785");
    wait_until("a repair", || kernel_objects(h1) == objects);
    works();

    h2.kill().unwrap();
    is_closed();
    h2.start().unwrap();
    works();

    // The firewall alone, and then the routes alone.
    h1.kill().unwrap();
    sh(h1.namespace(), "ip rule delete lookup 6785; ip -6 rule delete lookup 6785");
    is_closed();
    h1.start().unwrap();
    works();
    h1.kill().unwrap();
    sh(h1.namespace(), "nft flush ruleset; ip link delete meshwork0");
    is_closed();
    let packets = finish_capture(&lab, capture);
    let seen = [SECRET, b"vxlan"].map(|marker| packets.iter().any(|packet| packet.contains(marker)));
    assert_eq!(seen, [false, true]);

    h2.stop().unwrap();
    for host in [h1, h2] {
        assert_ne!(kernel_objects(host), "");
        host.exec(host.daemon_line().into_iter().chain(["--purge".into()])).unwrap();
        assert_eq!(kernel_objects(host), "");
    }
    assert!(!h1.directory().join("meshd.sock.routes").exists());

    // Without the objects, the same packets do reach the underlay.
    let capture = lab.capture("purged", "").unwrap();
    assert_blocked(h1.namespace(), lan);
    assert!(finish_capture(&lab, capture).iter().any(|packet| packet.contains(SECRET)));
}
