//! Advertisers that lose their network, and advertisers that reach it through a router.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use meshwork_api::model::{AdvertiserState, RouteState, StatusReport};
use meshwork_lab::{Host, Lab, Namespace, took_within};

use super::{
    LAN, SECRET, SERVER, assert_blocked, on_lan, routes, sh, start, wait_for_active, wait_for_echo, wait_for_reason,
};
use crate::support::{finish_capture, wait_until, wait_until_healthy};

const TARGET: Duration = Duration::from_secs(5);

const GATEWAY: [&str; 4] = ["--advertise-route", LAN, "--route-site", "office"];

/// Undoes any fault of a host's LAN interface.
fn restore(lab: &Lab, server: &Namespace, number: u16) {
    let [v4, v6] = on_lan(number);
    let link =
        format!("ip link delete lan || true; ip link add lan up type veth peer h{number} netns {}", server.name());
    let addresses = format!("ip address add {v4}/24 dev lan; ip address add {v6}/64 dev lan nodad");
    sh(lab.host(number).namespace(), &format!("{link}; {addresses}"));
    sh(server, &format!("ip link set h{number} up master lan; ip neighbour flush all"));
}

fn wait_for_withdrawal(gateway: &Host, cause: &str) {
    for prefix in LAN.split(',') {
        wait_for_reason(gateway, &format!("the advertised route {prefix} is withdrawn: interface lan {cause}"));
    }
    assert!(gateway.meshctl(&["status"]).is_err());
    assert!(routes(gateway).routes.iter().all(|route| route.state == RouteState::Down));
}

#[test]
fn each_loss_of_the_lan_moves_the_route_to_the_other_gateway_and_leaks_nothing() {
    let builder = Lab::build("subnetoutage").unwrap().hosts(3).flags(1, &["--accept-route", LAN]);
    let (lab, server) = start(builder.flags(2, &GATEWAY).flags(3, &GATEWAY), &[2, 3]);
    let (h1, lan) = (lab.host(1), (&server, &on_lan(SERVER)[..]));
    let (pod, capture) = (h1.pod("a").unwrap(), lab.capture("uplinks", "").unwrap());
    for (fault, is_at_switch, cause) in [
        ("ip link set lan down", false, "is down"),
        ("ip link set HOST down", true, "has no carrier"),
        ("ip address flush dev lan scope global", false, "has lost its address or route"),
        ("ip route delete 172.30.1.0/24; ip route delete fd99:1::/64", false, "has lost its address or route"),
        ("ip link delete lan", false, "no longer exists"),
    ] {
        let active = wait_for_active(h1, 1);
        let gateway = lab.host(active);
        wait_for_echo(pod.namespace(), lan, &on_lan(active));
        let started = Instant::now();
        sh(if is_at_switch { &server } else { gateway.namespace() }, &fault.replace("HOST", &format!("h{active}")));
        wait_for_echo(pod.namespace(), lan, &on_lan(5 - active));
        took_within(&format!("failover after `{fault}`"), started.elapsed(), TARGET);
        wait_for_withdrawal(gateway, cause);
        let listed = routes(h1).routes.into_iter().flat_map(|route| route.advertisers);
        assert_eq!(listed.filter(|it| it.state == AdvertiserState::Unreachable).count(), 2);
        wait_until_healthy(h1);
        restore(&lab, &server, active);
        wait_until_healthy(gateway);
    }
    assert!(!finish_capture(&lab, capture).iter().any(|packet| packet.contains(SECRET)));
}

#[test]
fn nothing_takes_the_uplink_while_the_daemon_is_unaware_dead_or_restarted() {
    let builder = Lab::build("subnetleak").unwrap().hosts(2).flags(1, &["--accept-route", LAN]);
    let (lab, server) = start(builder.flags(2, &GATEWAY), &[2]);
    let (h1, h2, lan) = (lab.host(1), lab.host(2), (&server, &on_lan(SERVER)[..]));
    let (remote, local) = (h1.pod("a").unwrap(), h2.pod("b").unwrap());
    let clients = [remote.namespace(), local.namespace(), h2.namespace()];
    let works = || clients.into_iter().for_each(|client| wait_for_echo(client, lan, &on_lan(2)));
    let is_closed = || clients.into_iter().for_each(|client| assert_blocked(client, lan));
    let capture = lab.capture("uplinks", "").unwrap();
    works();

    // The daemon does not read routing rules as an outage, so it keeps forwarding as in the instant after a real one.
    let divert = |verb| {
        let script = format!("for f in -4 -6; do ip $f rule {verb} iif meshwork0 lookup 7 priority 40; done");
        sh(h2.namespace(), &script);
    };
    let (v4, v6) = (h2.number().gateway4(), h2.number().gateway6());
    sh(h2.namespace(), &format!("ip route add default via {v4} table 7; ip route add default via {v6} table 7"));
    divert("add");
    assert_blocked(remote.namespace(), lan);
    assert!(!sh(h2.namespace(), "nft list counter inet meshwork clear_blocked").contains("packets 0 "));
    divert("delete");
    works();

    h2.kill().unwrap();
    sh(h2.namespace(), "ip link delete lan");
    is_closed();

    // As after a reboot, only the state directory tells that the network had an interface.
    sh(h2.namespace(), "nft flush ruleset");
    h2.start().unwrap();
    wait_for_withdrawal(h2, "no longer exists");
    wait_for_reason(h1, "has lost its link to that network");
    is_closed();
    restore(&lab, &server, 2);
    works();
    [h1, h2].into_iter().for_each(|host| drop(wait_until_healthy(host)));
    assert!(!finish_capture(&lab, capture).iter().any(|packet| packet.contains(SECRET)));

    // Without the rules, the same packets do take the uplink.
    let capture = lab.capture("control", "").unwrap();
    h2.kill().unwrap();
    sh(h2.namespace(), "ip link delete lan; nft flush ruleset");
    assert_blocked(h2.namespace(), lan);
    assert!(finish_capture(&lab, capture).iter().any(|packet| packet.contains(SECRET)));
}

/// One network lies behind a router on the LAN. The other has no route but the default one, like a peered VPC.
#[test]
fn networks_behind_a_router_or_the_default_route_are_forwarded() {
    const NETWORKS: &str = "172.30.2.0/24,fd99:2::/64,172.30.3.0/24,fd99:3::/64";
    let builder = Lab::build("subnetrouted").unwrap().hosts(2).flags(1, &["--accept-route", NETWORKS]);
    let (lab, router) = start(builder.flags(2, &["--advertise-route", NETWORKS]), &[2]);
    let (h1, h2, fabric) = (lab.host(1), lab.host(2), lab.fabric().namespace());
    let [routed, vpc] = [(&router, 2), (fabric, 3)].map(|(place, number)| {
        let [v4, v6] = [format!("172.30.{number}.9"), format!("fd99:{number}::9")];
        sh(place, &format!("ip address add {v4} dev lo; ip address add {v6} dev lo nodad"));
        [v4, v6].map(|address| address.parse::<IpAddr>().unwrap())
    });
    let set_routes = |verb: &str, [v4, v6]: [IpAddr; 2]| {
        sh(h2.namespace(), &format!("ip route {verb} 172.30.2.0/24 via {v4}; ip route {verb} fd99:2::/64 via {v6}"));
    };
    let pod = h1.pod("a").unwrap();
    set_routes("add", on_lan(SERVER));
    wait_for_echo(pod.namespace(), (&router, &routed), &on_lan(2));
    wait_for_echo(pod.namespace(), (fabric, &vpc), &h2.underlay());
    wait_until("rules for the routes", || {
        sh(h2.namespace(), "nft list ruleset").contains("\"lan\" ip6 daddr fd99:2::/64")
    });
    wait_until_healthy(h2);
    let warnings = h2.get::<StatusReport>("/v1/status").unwrap().warnings.join("\n");
    let is_named = |network| warnings.contains(&format!("{network} has no route of its own"));
    assert_eq!(Vec::from_iter(NETWORKS.split(',').map(is_named)), [false, false, true, true], "{warnings}");

    let capture = lab.capture("uplinks", "").unwrap();
    set_routes("delete", on_lan(SERVER));
    assert_blocked(pod.namespace(), (&router, &routed));
    wait_for_reason(h2, "the advertised route fd99:2::/64 is withdrawn");
    assert!(!finish_capture(&lab, capture).iter().any(|packet| packet.contains(SECRET)));
    wait_for_echo(pod.namespace(), (fabric, &vpc), &h2.underlay());

    // The remedy for a network that has moved behind the uplink.
    sh(fabric, &format!("ip address add {} dev lo; ip address add {} dev lo nodad", routed[0], routed[1]));
    set_routes("add", [h2.number().gateway4().into(), h2.number().gateway6().into()]);
    wait_for_echo(pod.namespace(), (fabric, &routed), &h2.underlay());
    wait_until_healthy(h2);
}

#[test]
fn a_drained_gateway_leaves_its_routes_to_the_other_until_the_drain_is_cancelled() {
    let builder = Lab::build("subnetdrain").unwrap().hosts(3).flags(1, &["--accept-route", LAN]);
    let (lab, server) = start(builder.flags(2, &GATEWAY).flags(3, &GATEWAY), &[2, 3]);
    let (h1, lan) = (lab.host(1), (&server, &on_lan(SERVER)[..]));
    let (pod, first) = (h1.pod("a").unwrap(), wait_for_active(h1, 1));
    wait_for_echo(pod.namespace(), lan, &on_lan(first));
    lab.host(first).meshctl(&["node", "drain"]).unwrap();
    wait_for_echo(pod.namespace(), lan, &on_lan(5 - first));
    lab.host(5 - first).meshctl(&["node", "drain"]).unwrap();
    wait_for_reason(h1, "is down");
    lab.host(first).meshctl(&["node", "drain", "--cancel"]).unwrap();
    wait_for_echo(pod.namespace(), lan, &on_lan(first));
}
