//! What the routers learn, and how failed sessions are reported.

use std::fs;
use std::net::IpAddr;

use meshwork_api::model::{Ipam, Status};
use meshwork_lab::{Host, Lab};

use super::{meshctl, reachable_pod, report, start};
use crate::racks::{HOST_AS, PASSWORD, PERMITTED, ROUTER_AS, Racks, new_namespace, sh, wait_for, wait_for_text};
use crate::support::{wait_until, wait_until_healthy};

#[test]
fn routes_carry_their_attributes_and_follow_the_addresses() {
    let (racks, _) = start("bgproutes", &[1, 2, 1], &["--bgp-community=64511:7,4200000002:1:2", "--bgp-hold-time=20"]);
    let [h1, h2, h3] = [1, 2, 3].map(|number| racks.lab.host(number));
    let pods = [1, 2].map(|host| reachable_pod(&racks, host));
    for (family, next_hop) in [(0, "198.19.1.11"), (1, "fd19:1::11 fe80::")] {
        let attributes =
            ["BGP.as_path: 64511\n", &format!("BGP.next_hop: {next_hop}"), "(64511,7)", "(4200000002, 1, 2)"];
        wait_for_text(&attributes, || racks.birdc(&format!("show route all for {}", pods[0].addresses()[family])));
    }
    for (family, name, next_hop) in [(0, "ipv4", "198.19.2.12"), (1, "ipv6", "fd19:2::12")] {
        let attributes =
            ["  4200000002\n", &format!("{next_hop} from"), "Community: 64511:7", "Large Community: 4200000002:1:2"];
        wait_for_text(&attributes, || racks.vtysh(&format!("show bgp {name} unicast {}", pods[1].addresses()[family])));
    }
    wait_until_healthy(h1);
    wait_for_text(&["198.19.1.1  4200000100  64511", "established", "ipv4,ipv6", "pods"], || meshctl(h1, &["bgp"]));
    for command in ["status", "paths"] {
        wait_for_text(&["sessions 1/1 established", "unencrypted from 192.0.2.0/26"], || meshctl(h1, &[command]));
    }
    let metrics = || sh(h1.namespace(), "curl -s http://127.0.0.1:6782/metrics");
    wait_for_text(&["meshwork_bgp_sessions{state=\"established\"} 1", "meshwork_bgp_session_failures_total"], metrics);

    // A fixed address moves a block of one address, and a floating address only gets a host route.
    let (fixed, floating) = (IpAddr::from([10, 32, 0, 77]), IpAddr::from([10, 32, 0, 100]));
    racks.wait_for_route(fixed, 1);
    let (namespace, flags) = (new_namespace(h2, "fixed"), ["--ip", "10.32.0.77", "--floating-ip", "10.32.0.100"]);
    h2.meshctl(&[&["attach", namespace.name(), "--pod", "fixed"][..], &flags].concat()).unwrap();
    racks.wait_for_route(fixed, 2);
    racks.wait_for_client(fixed, &namespace);
    sh(&namespace, "ip address add 10.32.0.100/32 dev eth0");
    wait_until("the floating address at the pod", || {
        sh(&namespace, "ping -c1 -W1 -I 10.32.0.100 10.32.0.1 || true");
        racks.exchange(crate::racks::CLIENT, floating, &namespace).is_some()
    });
    racks.wait_for_route(floating, 2);

    let blocks = |host: &Host| host.get::<Ipam>("/v1/ipam").unwrap().peers.swap_remove(0).parts;
    let (transferred, own6) = (blocks(h3), wait_until_healthy(h3).overlay[1]);
    assert!(!transferred.is_empty());
    transferred.iter().map(|block| block.addr()).chain([own6]).for_each(|address| racks.wait_for_route(address, 3));
    h3.meshctl(&["drain"]).unwrap();
    for block in transferred {
        let owns = |number: &u16| blocks(racks.lab.host(*number)).iter().any(|owned| owned.contains(&block.addr()));
        let owner = wait_for("a new owner", || [1, 2].into_iter().find(owns).ok_or_else(String::new));
        racks.wait_for_route(block.addr(), owner);
    }
    wait_until("the last withdrawal", || !racks.birdc("show route protocol h3").contains("unicast"));

    // BIRD counts the repeated routes as ignored, because they are unchanged.
    let updates =
        || racks.birdc("show protocols all h1").lines().filter(|it| it.contains("Import updates")).collect::<String>();
    let before = updates();
    racks.birdc("reload in h1");
    wait_until("the route refresh", || updates() != before);
    assert_eq!(report(h1).sessions[0].failures, 0);
}

#[test]
fn a_failed_session_is_explained_and_does_not_block_readiness() {
    let mut racks = Racks::build(Lab::build("bgperrors").unwrap(), &[1, 2]);
    racks.start_routers("", "");
    let [h1, h2] = [1, 2].map(|number| racks.lab.host(number));
    let password = h1.directory().join("other-password");
    let flags = racks.bgp_flags(&password);

    let without_consent = flags[..flags.len() - 1].iter().map(Into::into);
    let refused = h1.namespace().output(h1.daemon_line().into_iter().chain(without_consent)).unwrap();
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--bgp-allow-unencrypted"));

    racks.start_daemons(&flags);
    wait_for_text(&["unhealthy", "cannot read the password file"], || meshctl(h1, &["status"]));
    fs::write(&password, "wrong-horse-battery").unwrap();
    for host in [h1, h2] {
        wait_for_text(&["retrying", "same MD5 password"], || meshctl(host, &["bgp"]));
        let status = host.get::<Status>("/v1/status").unwrap();
        assert!(status.ready && !status.healthy);
        assert_eq!(sh(host.namespace(), "curl -s http://127.0.0.1:6782/readyz").trim(), "ready");
    }
    fs::write(&password, format!("{PASSWORD}\r\n")).unwrap();
    [h1, h2].into_iter().for_each(|host| drop(host.meshctl(&["bgp", "--wait", "--timeout", "40"]).unwrap()));
    [h1, h2].into_iter().for_each(|host| drop(wait_until_healthy(host)));
    assert!(meshctl(h1, &["bgp"]).contains("last error with 198.19.1.1"));

    let mistyped = racks.bgp_flags(&h1.directory().join("missing"));
    let refused = h1.take_over_with(&crate::racks::words(&mistyped)).unwrap_err().to_string();
    assert!(refused.contains("cannot read the password file"), "{refused}");
    wait_until_healthy(h1);

    let archive = h1.directory().join("report.tar.gz").display().to_string();
    meshctl(h1, &["report", &archive]);
    let everything = sh(h1.namespace(), &format!("tar -xzOf {archive}; cat {}", h1.log().display()));
    assert!(everything.contains("\"md5\":true") && !everything.contains("horse-battery"));

    let wrong: Vec<_> = flags
        .iter()
        .map(|flag| flag.replace("as=4200000100", "as=7").replace("local-as=64086", "local-as=1"))
        .collect();
    [h1, h2].into_iter().for_each(|host| host.take_over_with(&crate::racks::words(&wrong)).unwrap());
    // BIRD refuses the next attempts, and the cause must stay visible.
    wait_for_text(&["the router is in AS 4200000100, not 7", "refused connections since"], || meshctl(h1, &["status"]));
    wait_for_text(&["bad peer AS"], || meshctl(h2, &["status"]));
}

/// Each host peers with the other rack's router: h1 internally with FRR, and h2 externally with BIRD, as a speaker without IPv4.
#[test]
fn internal_multihop_and_ipv6_only_sessions_work() {
    let mut racks = Racks::build(Lab::build("bgpmultihop").unwrap(), &[1, 2, 1]);
    let channel = |family| format!("{family} {{ import all; export none; extended next hop on; }};");
    let session = |name, address, options| {
        let (own, other, v4, v6) = (ROUTER_AS[0], HOST_AS[1], channel("ipv4"), channel("ipv6"));
        format!(
            "protocol bgp {name} {{ local as {own}; neighbor {address} as {other}; passive; {options} {v4} {v6} }}\n"
        )
    };
    let bird = session("far", "fd19:2::12", "multihop;") + &session("unnumbered", "fd19:1::13", "");
    racks.start_routers(&bird, "neighbor 198.19.1.11 remote-as internal\nneighbor 198.19.1.11 passive");
    sh(racks.lab.host(3).namespace(), "ip address delete 198.19.1.13/24 dev eth0");
    let external = format!("fd19:1::1 as={} local-as={}", ROUTER_AS[0], HOST_AS[1]);
    let flags = [
        format!("--bgp-peer=198.19.2.1 as={0} local-as={0} node=h1", ROUTER_AS[1]),
        format!("--bgp-peer={external} node=h2 multihop=2 source=fd19:2::/64,{external} node=h3"),
        format!("--bgp-allow-unencrypted={PERMITTED}"),
        "--peer=fd19:1::11".to_owned(),
    ];
    racks.start_daemons(&flags);
    let own = [1, 2, 3].map(|number| racks.lab.host(number).get::<Status>("/v1/status").unwrap().overlay);
    let internal = ["198.19.1.11 from 198.19.1.11", "localpref 100", "internal"];
    wait_for_text(&internal, || racks.vtysh(&format!("show bgp ipv4 unicast {}", own[0][0])));
    for (address, next_hop) in own[1].iter().zip(["198.19.2.12\n", "fd19:2::12\n"]) {
        wait_for_text(&[&format!("BGP.next_hop: {next_hop}")], || {
            racks.birdc(&format!("show route all for {address}"))
        });
    }
    wait_for_text(&["BGP.next_hop: fd19:1::13"], || racks.birdc(&format!("show route all for {}", own[2][0])));

    racks.birdc("disable far \"maintenance\"");
    wait_for_text(&["administrative shutdown", "maintenance"], || racks.lab.host(2).log_tail());
}
