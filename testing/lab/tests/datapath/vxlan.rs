//! Traffic uses unencrypted kernel VXLAN only where both nodes allow it, and only while that path works. Checked with
//! `tcpdump` and `ping`; faults are injected with `nft` on the fabric.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use meshwork_api::model::{EncryptionTestResult, Path, PathKind, Paths, PeerState, Peers, Status};
use meshwork_lab::pcap::{Packet, contains};
use meshwork_lab::switching;
use meshwork_lab::{Host, Lab, Ping, Pod, Progress, eventually, figure, native, took, took_within};
use serde_json::json;

use crate::support::{finish_capture, wait_for_ping};

const DEADLINE: Duration = Duration::from_secs(20);
const MARKER: &[u8] = b"said-by-a-pod";
const OFF: &[&str] = &["--encryption", "off"];
const VXLAN_PORT: u16 = 6784;
const TARGET: Duration = Duration::from_secs(2);

#[test]
fn only_nodes_that_both_allow_it_use_vxlan() {
    let lab = Lab::build("clearoff").unwrap().hosts(3).flags(1, OFF).flags(2, OFF).up().unwrap();
    let pods: Vec<Pod> = lab.hosts().iter().map(|host| host.pod("pod").unwrap()).collect();
    wait_for_kind(lab.host(1), "h2", PathKind::Vxlan);
    wait_for_kind(lab.host(2), "h1", PathKind::Vxlan);
    for host in [lab.host(1), lab.host(2)] {
        // h3 requires encryption.
        wait_for_kind(host, "h3", PathKind::Direct);
    }
    assert!(lab.host(3).exec(["ip", "link", "show", "meshwork-vx"]).is_err(), "no such device where it is not allowed");

    assert!(is_plaintext(&lab, &pods[0], &pods[1]), "both allow it");
    assert!(!is_plaintext(&lab, &pods[0], &pods[2]), "the stricter side wins");
    assert!(!is_plaintext(&lab, &pods[2], &pods[1]), "from either end");

    // As if h1 had just received this address from h2, and still had the old route.
    let IpAddr::V4(own) = pods[0].ipv4().unwrap() else { unreachable!() };
    let (moved, former) = (IpAddr::V4((own.to_bits() + 1).into()), pods[1].ipv4().unwrap());
    let stale = format!("ip route add {moved} $(ip route get {former} | grep -o 'via .* dev [^ ]*') onlink");
    lab.host(1).exec(["sh", "-ec", &stale]).unwrap();
    for (from, is_readable) in [(&pods[0], true), (&pods[2], false)] {
        let capture = lab.capture("relayed", "").unwrap();
        Ping::to(moved).marked(MARKER).run(from.namespace()).unwrap();
        assert_eq!(finish_capture(&lab, capture).iter().any(|packet| packet.contains(MARKER)), is_readable);
    }
}

#[test]
fn trust_applies_only_to_addresses_in_the_trusted_subnets() {
    let trusting = |subnet: &'static str| ["--encryption", "trusted", "--trusted-subnet", subnet];
    let lab = Lab::build("cleartrust")
        .unwrap()
        .hosts(3)
        // h1 and h2 trust each other's IPv6 addresses. h3 has mutual trust with neither.
        .flags(1, &trusting("fd00:6c61:62::/48,198.18.0.14/32"))
        .flags(2, &trusting("fd00:6c61:62::/48"))
        .flags(3, &trusting("198.18.0.10/32"))
        .up()
        .unwrap();
    let pods: Vec<Pod> = lab.hosts().iter().map(|host| host.pod("pod").unwrap()).collect();
    wait_for_kind(lab.host(1), "h2", PathKind::Vxlan);
    wait_for_kind(lab.host(2), "h1", PathKind::Vxlan);
    let endpoint = path(lab.host(1), "h2").endpoint.unwrap();
    assert!(endpoint.is_ipv6() && endpoint.port() == VXLAN_PORT, "{endpoint}");
    wait_for_kind(lab.host(1), "h3", PathKind::Direct);
    wait_for_kind(lab.host(2), "h3", PathKind::Direct);
    assert!(is_plaintext(&lab, &pods[0], &pods[1]), "over the IPv6 underlay");
    assert!(!is_plaintext(&lab, &pods[0], &pods[2]));
}

#[test]
fn a_broken_vxlan_path_fails_over_and_is_used_again_after_repair() {
    let lab = Lab::build("clearbreak").unwrap().hosts(2).flags(1, OFF).flags(2, OFF).up().unwrap();
    let pods = [lab.host(1).pod("pod").unwrap(), lab.host(2).pod("pod").unwrap()];
    for (host, other) in [(1, "h2"), (2, "h1")] {
        wait_for_kind(lab.host(host), other, PathKind::Vxlan);
    }
    let fabric = lab.fabric().namespace();
    let broken = Instant::now();
    fabric
        .exec([
            "nft",
            "add table inet breaks; add chain inet breaks f { type filter hook forward priority 0; }; \
                       add rule inet breaks f udp dport 6784 counter drop",
        ])
        .unwrap();
    for (host, other) in [(1, "h2"), (2, "h1")] {
        wait_for_kind(lab.host(host), other, PathKind::Direct);
        took_within(&format!("failover from the broken VXLAN path to {other}"), broken.elapsed(), TARGET);
        assert!(path(lab.host(host), other).reason.contains("VXLAN"), "it says why");
    }
    assert_eq!(answers(&pods[0], &pods[1]), [20, 20], "over the encrypted path");
    let repaired = Instant::now();
    fabric.exec(["nft", "delete table inet breaks"]).unwrap();
    wait_for_kind(lab.host(1), "h2", PathKind::Vxlan);
    wait_for_kind(lab.host(2), "h1", PathKind::Vxlan);
    took("both nodes back on the repaired VXLAN path", repaired.elapsed());
    assert_eq!(answers(&pods[0], &pods[1]), [20, 20]);
}

#[test]
fn a_killed_daemon_restarts_without_disturbing_vxlan_traffic() {
    let lab = Lab::build("clearkill").unwrap().hosts(2).flags(1, OFF).flags(2, OFF).up().unwrap();
    let pods = [lab.host(1).pod("pod").unwrap(), lab.host(2).pod("pod").unwrap()];
    for (host, other) in [(1, "h2"), (2, "h1")] {
        wait_for_kind(lab.host(host), other, PathKind::Vxlan);
    }
    let to = pods[1].ipv4().unwrap();
    let pinging = std::thread::scope(|scope| {
        let pings = scope.spawn(|| Ping::to(to).count(600).every(Duration::from_millis(10)).run(pods[0].namespace()));
        lab.host(1).kill().unwrap();
        lab.host(1).start().unwrap();
        lab.wait_until_ready(DEADLINE).unwrap();
        wait_for_kind(lab.host(1), "h2", PathKind::Vxlan);
        pings.join().unwrap().unwrap()
    });
    assert_eq!(pinging.received, 600, "nothing is lost");
    figure("0 of 600 echo requests over VXLAN lost across a kill and restart");
}

#[test]
fn switching_between_vxlan_and_encryption_loses_nothing() {
    let lab = Lab::build("clearmove").unwrap().hosts(2).flags(1, OFF).flags(2, OFF).up().unwrap();
    let pods = [lab.host(1).pod("pod").unwrap(), lab.host(2).pod("pod").unwrap()];
    for (host, other) in [(1, "h2"), (2, "h1")] {
        wait_for_kind(lab.host(host), other, PathKind::Vxlan);
    }
    // A rate that a debug build can encrypt on a busy machine. `make bench` uses the full rate.
    let hosts = (lab.host(1), lab.host(2));
    let (datagrams, moves) = switching::under_traffic(hosts, (&pods[0], &pods[1]), 1000, 5).unwrap();
    assert!(moves >= 10 && datagrams.sent >= 4000, "{moves} moves, {datagrams:?}");
    figure(format_args!("{} of {} datagrams lost over {moves} moves", datagrams.lost, datagrams.sent));
    assert_eq!(datagrams.lost, 0, "{moves} moves, {datagrams:?}");
}

/// The peer is declared dead after 30 s, which must not affect forwarding by the kernels.
#[test]
fn vxlan_traffic_continues_while_a_daemon_stays_down() {
    let lab = Lab::build("cleardead").unwrap().hosts(2).flags(1, OFF).flags(2, OFF).up().unwrap();
    let pods = [lab.host(1).pod("pod").unwrap(), lab.host(2).pod("pod").unwrap()];
    for (host, other) in [(1, "h2"), (2, "h1")] {
        wait_for_kind(lab.host(host), other, PathKind::Vxlan);
    }
    lab.host(2).kill().unwrap();
    eventually(Duration::from_secs(60), "h2 to be declared dead", || {
        let peers = lab.host(1).get::<Peers>("/v1/peers")?.peers;
        let dead = peers.iter().any(|peer| peer.nickname == "h2" && peer.state == PeerState::Dead);
        assert_eq!(pods[0].ping(pods[1].ipv4()?)?.received, 1, "meanwhile");
        Ok(if dead { Progress::Done(()) } else { Progress::Missing(format!("{peers:?}")) })
    })
    .unwrap();
    assert_eq!(answers(&pods[0], &pods[1]), [20, 20]);
    assert_eq!(path(lab.host(1), "h2").kind, PathKind::Vxlan);
    figure("20 of 20 echoes answered in either family while the daemon behind them is dead");
}

/// Inherited VXLAN paths are checked against the new settings, even while the peer is down.
#[test]
fn a_restart_with_fewer_trusted_subnets_removes_untrusted_vxlan_paths() {
    let lab = Lab::build("clearless").unwrap().hosts(2).environment(1, "MESHD_ENCRYPTION", "off").flags(2, OFF);
    let lab = lab.up().unwrap();
    let pods = [lab.host(1).pod("pod").unwrap(), lab.host(2).pod("pod").unwrap()];
    for (host, other) in [(1, "h2"), (2, "h1")] {
        wait_for_kind(lab.host(host), other, PathKind::Vxlan);
    }
    lab.host(1).kill().unwrap();
    lab.host(2).kill().unwrap();
    let started = Instant::now();
    lab.host(1).start_with(&["--encryption", "trusted", "--trusted-subnet", "203.0.113.0/24"]).unwrap();
    let to = pods[1].ipv4().unwrap().to_string();
    eventually(DEADLINE, "the encrypted path", || {
        let route = lab.host(1).exec(["ip", "route", "get", to.as_str()])?;
        let pairs = lab.host(1).exec(["nft", "list", "set", "inet", "meshwork", "clear4"])?;
        let closed = route.contains("dev meshwork0") && !pairs.contains("elements");
        Ok(if closed { Progress::Done(()) } else { Progress::Missing(format!("{route}{pairs}")) })
    })
    .unwrap();
    took("untrusted peer moved to encryption after the restart", started.elapsed());
}

#[test]
fn requiring_encryption_removes_the_vxlan_path_and_device() {
    // A flag overrides the environment.
    let lab = Lab::build("clearback").unwrap().hosts(2).environment(1, "MESHD_ENCRYPTION", "off").flags(2, OFF);
    let lab = lab.up().unwrap();
    let pods = [lab.host(1).pod("pod").unwrap(), lab.host(2).pod("pod").unwrap()];
    wait_for_kind(lab.host(2), "h1", PathKind::Vxlan);
    lab.host(1).kill().unwrap();
    lab.host(1).start_with(&["--encryption", "required"]).unwrap();
    wait_for_kind(lab.host(2), "h1", PathKind::Direct);
    lab.wait_until_ready(DEADLINE).unwrap();
    eventually(DEADLINE, "the removal of the inherited device", || {
        let device = lab.host(1).exec(["ip", "link", "show", "meshwork-vx"]);
        Ok(device.map_or(Progress::Done(()), Progress::Missing))
    })
    .unwrap();
    wait_for_ping(&pods[0], &pods[1]);
    assert!(!is_plaintext(&lab, &pods[0], &pods[1]));
    assert_eq!(answers(&pods[1], &pods[0]), [20, 20]);
    assert_eq!(lab.host(1).get::<Status>("/v1/status").unwrap().encryption, "required");
}

/// Encryption settings. Two nodes use VXLAN if they have the same setting and it is not `required`.
const REQUIRED: &[&str] = &["--encryption", "required"];
const TRUSTED: &[&str] = &["--encryption", "trusted", "--trusted-subnet", "198.18.0.0/16,fd00:6c61:62::/48"];

/// Restarts one node at a time with another setting. Traffic is unencrypted exactly while both nodes allow it, and pods
/// reach each other after every step.
#[test]
fn encryption_is_changed_by_rolling_restarts() {
    let lab = Lab::build("clearroll").unwrap().hosts(3);
    let lab = [1, 2, 3].into_iter().fold(lab, |lab, host| lab.environment(host, "MESHD_ENCRYPTION", "off"));
    let lab = lab.up().unwrap();
    let pods: Vec<Pod> = lab.hosts().iter().map(|host| host.pod("pod").unwrap()).collect();
    let mut settings = [OFF; 3];
    assert_encryption_of_all_pairs(&lab, &pods, settings);
    for (host, setting) in [(1, REQUIRED), (2, TRUSTED), (3, TRUSTED), (2, REQUIRED), (1, TRUSTED), (3, OFF)] {
        lab.host(host).stop().unwrap();
        lab.host(host).start_with(setting).unwrap();
        lab.wait_until_ready(DEADLINE).unwrap();
        settings[usize::from(host) - 1] = setting;
        assert_encryption_of_all_pairs(&lab, &pods, settings);
    }
}

/// Each node's successor has another setting, and inherits the sessions, devices and pods.
#[test]
fn encryption_is_changed_by_takeovers_without_losing_a_packet() {
    let lab = Lab::build("clearswap").unwrap().hosts(2);
    let lab = [1, 2].into_iter().fold(lab, |lab, host| lab.environment(host, "MESHD_ENCRYPTION", "off")).up().unwrap();
    let pods = [lab.host(1).pod("pod").unwrap(), lab.host(2).pod("pod").unwrap()];
    wait_for_kind(lab.host(1), "h2", PathKind::Vxlan);
    wait_for_kind(lab.host(2), "h1", PathKind::Vxlan);
    wait_for_wire(lab.host(1), EncryptionTestResult::Clear);
    let to = pods[1].ipv4().unwrap();
    let pinging = std::thread::scope(|scope| {
        let pings = scope.spawn(|| Ping::to(to).count(1000).every(Duration::from_millis(10)).run(pods[0].namespace()));
        for host in [1, 2] {
            lab.host(host).take_over_with(REQUIRED).unwrap();
            lab.wait_until_ready(DEADLINE).unwrap();
            wait_for_kind(lab.host(1), "h2", PathKind::Direct);
        }
        pings.join().unwrap().unwrap()
    });
    figure(format_args!(
        "{} of 1000 echoes lost while both nodes began to require encryption",
        1000 - pinging.received
    ));
    assert_eq!(pinging.received, 1000);
    assert!(!is_plaintext(&lab, &pods[0], &pods[1]));
    wait_for_wire(lab.host(1), EncryptionTestResult::Sealed);
}

/// Waits for this result of the node's encryption self-test.
#[test]
fn a_block_whose_new_owner_is_unknown_does_not_take_the_vxlan_path_of_its_former_owner() {
    let lab = Lab::build("clearformer").unwrap().hosts(3).flags(1, OFF).flags(2, OFF).up().unwrap();
    let (first, second) = (lab.host(1), lab.host(2));
    let (client, control) = (first.pod("client").unwrap(), second.pod("control").unwrap());
    let moved = [10, 39, 7, 9].into();
    // The address passes through all nodes. The first one stores only that it went to the second.
    for (host, expected) in lab.hosts().iter().zip(["mw", "meshwork-vx", "meshwork0"]) {
        let (pod, cni) = (host.pod("holder").unwrap(), host.cni().with_args(json!({ "cni": { "ips": [moved] } })));
        cni.delete(pod.sandbox()).unwrap();
        assert!(cni.add(pod.sandbox()).unwrap().contains(&moved));
        wait_for_interface(first, &client, moved, expected);
        cni.delete(pod.sandbox()).unwrap();
    }
    lab.hosts().iter().try_for_each(Host::kill).unwrap();
    [first, second].into_iter().try_for_each(Host::start).unwrap();
    // A new pod's routes are installed after those that the restarted daemon derives from the ring.
    first.meshctl(&["status", "--wait"]).unwrap();
    wait_for_kind(first, "h2", PathKind::Vxlan);
    let later = first.pod("later").unwrap();
    wait_for_ping(&later, &control);
    assert!(is_plaintext(&lab, &later, &control));
    assert_eq!(native::interface(first, client.ipv4().unwrap(), moved).unwrap(), "meshwork0");
}

#[test]
fn only_the_blocks_with_pods_keep_the_vxlan_path_of_an_unreachable_peer() {
    let lab = Lab::build("clearfree").unwrap().hosts(3).flags(1, OFF).flags(2, OFF).up().unwrap();
    let [client, server] = [1, 2].map(|host| lab.host(host).pod("pod").unwrap());
    let IpAddr::V4(used) = server.ipv4().unwrap() else { panic!("not an IPv4 address") };
    let free = Ipv4Addr::from_bits(used.to_bits() ^ 64).into();
    wait_for_interface(lab.host(1), &client, free, "meshwork-vx");
    wait_for_kind(lab.host(2), "h1", PathKind::Vxlan);
    wait_for_ping(&client, &server);

    lab.host(2).kill().unwrap();
    wait_for_interface(lab.host(1), &client, free, "meshwork0");
    assert!(is_plaintext(&lab, &client, &server));
    lab.host(2).start().unwrap();
    wait_for_interface(lab.host(1), &client, free, "meshwork-vx");
}

fn wait_for_interface(host: &Host, from: &Pod, to: IpAddr, prefix: &str) {
    eventually(DEADLINE, &format!("a route to {to} through {prefix}"), || {
        // There is no route while the address is still a free one of this host.
        let name = native::interface(host, from.ipv4()?, to).unwrap_or_else(|error| error.to_string());
        Ok(if name.starts_with(prefix) { Progress::Done(()) } else { Progress::Missing(name) })
    })
    .unwrap();
}

fn wait_for_wire(host: &Host, seen: EncryptionTestResult) {
    eventually(DEADLINE, &format!("{seen:?} on the wire"), || {
        let status: Status = host.get("/v1/status")?;
        let found = status.wire.as_ref().is_some_and(|wire| wire.seen == seen);
        Ok(if found { Progress::Done(()) } else { Progress::Missing(format!("{:?}", status.wire)) })
    })
    .unwrap();
}

/// Packets between any two nodes are readable on the fabric exactly where both allow it.
fn assert_encryption_of_all_pairs(lab: &Lab, pods: &[Pod], settings: [&[&str]; 3]) {
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        let [setting, same] = [one, other].map(|host: u16| settings[usize::from(host) - 1]);
        let clear = setting == same && setting != REQUIRED;
        let kind = if clear { PathKind::Vxlan } else { PathKind::Direct };
        for (host, to) in [(one, other), (other, one)] {
            wait_for_kind(lab.host(host), &format!("h{to}"), kind);
        }
        let (from, to) = (&pods[usize::from(one) - 1], &pods[usize::from(other) - 1]);
        wait_for_ping(from, to);
        assert_eq!(is_plaintext(lab, from, to), clear, "h{one} to h{other} of {settings:?}");
    }
}

/// Whether pings between the pods are readable on the fabric. Asserts that they get replies.
fn is_plaintext(lab: &Lab, from: &Pod, to: &Pod) -> bool {
    let capture = lab.capture("clear", "").unwrap();
    for &address in to.addresses() {
        let answers = Ping::to(address).count(5).marked(MARKER).run(from.namespace()).unwrap();
        assert_eq!(answers.received, 5, "{address}");
    }
    let packets = finish_capture(lab, capture);
    let port = |packet: &Packet| packet.ip.and_then(|ip| ip.udp_ports).map(|ports| ports.1);
    let readable: Vec<_> = packets.iter().filter(|packet| contains(&packet.bytes, MARKER)).collect();
    assert!(readable.iter().all(|packet| port(packet) == Some(VXLAN_PORT)), "plaintext outside VXLAN");
    // Each request and reply crosses two links of the fabric.
    let expected = if readable.is_empty() { 6783 } else { VXLAN_PORT };
    assert!(packets.iter().filter(|packet| port(packet) == Some(expected)).count() >= 40, "the echoes crossed");
    !readable.is_empty()
}

fn answers(from: &Pod, to: &Pod) -> [u32; 2] {
    [to.ipv4().unwrap(), to.ipv6().unwrap()].map(|to| Ping::to(to).count(20).run(from.namespace()).unwrap().received)
}

fn path(host: &Host, to: &str) -> Path {
    let paths: Paths = host.get("/v1/paths").unwrap();
    paths.paths.into_iter().find(|path| path.nickname == to).unwrap()
}

fn wait_for_kind(host: &Host, to: &str, kind: PathKind) {
    eventually(DEADLINE, &format!("path of {} to {to} by {kind:?}", host.number()), || {
        let path = host.get::<Paths>("/v1/paths")?.paths.into_iter().find(|path| path.nickname == to);
        let found = path
            .as_ref()
            .is_some_and(|path| path.kind == kind && path.up && path.encrypted == (kind != PathKind::Vxlan));
        Ok(if found { Progress::Done(()) } else { Progress::Missing(format!("{path:?}")) })
    })
    .unwrap();
}
