//! A cached connection stays subject to policy, the host's firewall, source validation, the MTU and traffic control.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::time::{Duration, Instant};
use std::{fs, thread};

use aya::programs::SchedClassifier;
use aya::programs::TcAttachType::Ingress;
use meshwork_sys::tcx::{self, Direction};

use super::{BURST, Echo as _, MESSAGE_BYTES, PORT, Scene, number_after, services, sh, summary};
use crate::support::wait_until;

/// How long a change may take to reach a cached connection.
const PERMIT: Duration = Duration::from_millis(10);

/// Starts to count the packets that reach the server and match `filter`.
fn arrivals(scene: &Scene, filter: &str) -> impl Fn() -> u64 {
    let chain = format!("chain seen {{ type filter hook prerouting priority -500; {filter} counter; }}");
    scene.server.exec(["nft", &format!("flush ruleset; table inet test {{ {chain}; }}")]).unwrap();
    || number_after(&scene.server.exec(["nft", "list ruleset"]).unwrap(), "packets")
}

#[test]
fn a_new_policy_ends_a_cached_connection() {
    let scene = Scene::new("fcpolicy", 1, &[]);
    let policies = scene.directory.path().join("policies");
    fs::create_dir(&policies).unwrap();
    let _controller = scene.host().start_policy_controller(&["--policies", policies.to_str().unwrap()]).unwrap();
    let stream = scene.tcp(services()[0]);
    scene.wait_until_cached(&stream);
    let deny = "{kind: NetworkPolicy, apiVersion: networking.k8s.io/v1, metadata: {name: deny, namespace: lab},
        spec: {podSelector: {}, policyTypes: [Ingress]}}";
    fs::write(policies.join("deny.yaml"), deny).unwrap();
    let started = Instant::now();
    while stream.burst().is_ok() {
        assert!(started.elapsed() < 3 * super::TIMEOUT, "the connection outlives the policy");
    }
}

#[test]
fn firewall_changes_reach_a_busy_flow_while_the_daemon_is_paused() {
    let scene = Scene::new("fcfirewall", 1, &[]);
    let rules = [
        ("drop", "", 0),
        ("ip dscp set af11", "ip dscp af11", 100),
        ("ip ttl set 9", "ip ttl 9", 100),
        ("udp dport set 9", "udp dport 9", 100),
        ("accept", "ip ttl 63", 100),
    ];
    for (action, filter, expected) in rules {
        let (socket, filter) = (scene.udp(scene.direct()), format!("udp length 12 {filter}"));
        let late = arrivals(&scene, &filter);
        scene.wait_until_cached(&socket);
        scene.host().pause().unwrap();
        thread::scope(|scope| {
            let change = scope.spawn(|| {
                sh(scene.host(), &format!("nft add rule inet test extra udp dport {PORT} {action}"));
                thread::sleep(PERMIT);
            });
            while !change.is_finished() {
                socket.send(b"early").unwrap();
                thread::sleep(PERMIT / 20);
            }
        });
        (0..100).for_each(|_| assert_eq!(socket.send(b"late").unwrap(), 4));
        assert_eq!(late(), expected, "{action}");
        scene.host().resume().unwrap();
        sh(scene.host(), "nft flush chain inet test extra");
    }
}

#[test]
fn a_permit_covers_no_other_sender_and_no_larger_packet() {
    let scene = Scene::new("fcspoof", 1, &[]);
    let (socket, spoofer) = (scene.udp(scene.direct()), scene.host().pod("spoofer").unwrap());
    let source = (scene.client.ipv4().unwrap(), socket.local_addr().unwrap().port());
    spoofer.exec(["ip", "address", "add", &source.0.to_string(), "dev", "eth0"]).unwrap();
    let bind = |address| spoofer.namespace().run(|| UdpSocket::bind(address)).unwrap().unwrap();
    let (forged, honest) = (bind(source), bind((spoofer.ipv4().unwrap(), 0)));
    let from_spoofer = arrivals(&scene, "udp length 9");
    honest.connect(scene.direct()).and(honest.set_read_timeout(Some(super::TIMEOUT))).unwrap();
    wait_until("programs on the spoofer's link", || {
        (0..10).for_each(|_| honest.burst().and(socket.burst()).unwrap());
        summary(scene.host()).interfaces == 3
    });
    scene.wait_until_cached(&socket);
    for _ in 0..50 {
        socket.burst().unwrap();
        forged.send_to(b"f", scene.direct()).and(honest.send_to(b"h", scene.direct())).unwrap();
    }
    assert_eq!(from_spoofer(), 50);

    let (server, link) = (scene.direct().ip(), scene.link_of(&scene.server));
    sh(scene.host(), &format!("ip route add {server} dev {link} mtu lock 1200 table local"));
    scene.wait_until_cached(&socket);
    socket.burst().unwrap();
    socket.send(&[0; 1300]).unwrap();
    let error = socket.recv(&mut [0]).unwrap_err();
    assert!(error.kind() != ErrorKind::WouldBlock && error.to_string().contains("too long"), "{error}");
}

#[test]
fn qdiscs_that_are_added_later_see_every_packet() {
    let scene = Scene::new("fcqdisc", 1, &[]);
    let (stream, link) = (scene.tcp(scene.direct()), scene.link_of(&scene.client));
    scene.wait_until_cached(&stream);
    // The objects of the CNI `bandwidth` plugin.
    let tbf = "root tbf rate 1gbit burst 1m latency 25ms";
    let shape = format!(
        "tc qdisc add dev {link} {tbf}; ip link add limit0 up type ifb; tc qdisc add dev limit0 {tbf}
        tc qdisc add dev {link} ingress
        tc filter add dev {link} ingress u32 match u32 0 0 action mirred egress redirect dev limit0"
    );
    stream.busy_during(|| drop(sh(scene.host(), &shape))).unwrap();
    let shaped = |device: &str| number_after(&sh(scene.host(), &format!("tc -s qdisc show dev {device} root")), "Sent");
    wait_until("all bytes in both qdiscs, and one direction still cached", || {
        let before = [&link, "limit0"].map(|device| (device, shaped(device)));
        (0..100).for_each(|_| stream.burst().unwrap());
        let payload = 100 * u64::from(BURST) * MESSAGE_BYTES as u64;
        before.iter().all(|(device, before)| shaped(device) - before >= payload) && scene.routed_share(&stream) < 0.95
    });
    sh(scene.host(), &format!("tc qdisc delete dev {link} ingress"));
    scene.wait_until_cached(&stream);
}

#[test]
fn the_cache_moves_behind_a_program_that_is_attached_later() {
    let scene = Scene::new("fcforeign", 1, &[]);
    let (stream, link) = (scene.tcp(scene.direct()), scene.link_of(&scene.client));
    scene.wait_until_cached(&stream);
    // With empty maps of its own, this copy passes every packet on, like a monitoring agent.
    let object = concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/flow-cache/bpf/flow_cache.o");
    let mut ebpf = aya::Ebpf::load_file(object).unwrap();
    let foreign: &mut SchedClassifier = ebpf.program_mut("mw_from_ether").unwrap().try_into().unwrap();
    foreign.load().unwrap();
    let host = scene.host().namespace();
    host.run(|| foreign.attach(&link, Ingress).unwrap()).unwrap();
    let index = sh(scene.host(), &format!("ip -o link show {link} | cut -d: -f1")).trim().parse().unwrap();
    wait_until("the foreign program ahead of ours", || {
        let order = host.run(|| tcx::programs(index, Direction::Ingress).unwrap()).unwrap();
        order.len() == 2 && order[0] == foreign.info().unwrap().id()
    });
    scene.wait_until_cached(&stream);
}
