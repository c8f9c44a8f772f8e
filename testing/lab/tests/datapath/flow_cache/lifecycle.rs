//! Connections outlive the cache, and conntrack stays right although it misses their packets.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use meshwork_lab::Lab;
use meshwork_sys::tcx::{self, Direction};

use super::{Echo as _, Scene, number_after, services, sh, summary};
use crate::support::{wait_until, wait_until_healthy};

/// The entry's line: `tcp 6 SECONDS STATE ...`.
fn tracked(scene: &Scene, port: u16) -> String {
    sh(scene.host(), &format!("conntrack --dump --proto tcp --sport {port}"))
}

fn port(stream: &TcpStream) -> u16 {
    stream.local_addr().unwrap().port()
}

fn programs(scene: &Scene) -> usize {
    let on_all = |direction| (1..64).filter_map(|index| tcx::programs(index, direction).ok()).flatten().count();
    scene.host().namespace().run(|| on_all(Direction::Ingress) + on_all(Direction::Egress)).unwrap()
}

#[test]
fn a_connection_survives_a_takeover_and_a_crash() {
    let scene = Scene::new("fctakeover", 1, &[]);
    assert!(summary(scene.host()).enabled);
    assert_eq!(programs(&scene), 0, "idle links carry no programs");
    let stream = scene.tcp(services()[0]);
    scene.wait_until_cached(&stream);
    stream.busy_during(|| scene.host().take_over().unwrap()).unwrap();
    scene.wait_until_cached(&stream);
    wait_until("only the successor's programs", || programs(&scene) == 4);

    stream.busy_during(|| scene.host().kill().unwrap()).unwrap();
    wait_until("the end of all programs", || programs(&scene) == 0);
    assert!(scene.routed_share(&stream) > 0.9);
    assert_eq!(sh(scene.host(), "sysctl -n net.netfilter.nf_conntrack_tcp_be_liberal").trim(), "0");
}

/// A cached connection whose entry waits for an acknowledgement that has bypassed it.
fn with_short_timeout(scene: &Scene) -> TcpStream {
    let mut found = None;
    wait_until("an entry with a short timeout", || {
        let stream = found.insert(scene.tcp(services()[0]));
        scene.wait_until_cached(stream);
        number_after(&tracked(scene, port(stream)), "6") <= 300
    });
    found.unwrap()
}

#[test]
fn an_idle_connection_regains_its_long_timeout() {
    let scene = Scene::new("fcidle", 1, &[]);
    for crashes in [false, true] {
        let stream = with_short_timeout(&scene);
        if crashes {
            scene.host().kill().and_then(|()| scene.host().start()).unwrap();
        }
        let is_long = || number_after(&tracked(&scene, port(&stream)), "6") > 86_400;
        wait_until("the long timeout", is_long);
        stream.burst().unwrap();
        wait_until("the long timeout after more traffic", is_long);
    }
}

#[test]
fn conntrack_sees_a_close_and_a_reset_after_gigabytes() {
    let scene = Scene::new("fcclose", 1, &[]);
    let mut stream = scene.tcp(services()[0]);
    scene.wait_until_cached(&stream);
    stream.burst().and(stream.shutdown(Shutdown::Write)).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    wait_until("TIME_WAIT", || tracked(&scene, port(&stream)).contains("TIME_WAIT"));

    let (mut stream, mut block) = (scene.tcp(services()[0]), vec![0; 1 << 16]);
    scene.wait_until_cached(&stream);
    // The sequence numbers end up behind those that conntrack has last accepted.
    for _ in 0..(2200 << 20) / block.len() {
        stream.write_all(&block).and_then(|()| stream.read_exact(&mut block)).unwrap();
    }
    let is_open = || !scene.server.exec(["ss", "-Hnt", "state", "established"]).unwrap().is_empty();
    // Closing with unread data sends a reset.
    stream.write_all(b"unread").and_then(|()| stream.peek(&mut [0])).unwrap();
    assert!(is_open());
    wait_until("the echo's acknowledgement", || !scene.server.exec(["ss", "-Hnti"]).unwrap().contains("unacked"));
    drop(stream);
    wait_until("the reset at the server", || !is_open());
}

#[test]
fn without_the_cache_status_says_why_and_traffic_is_routed() {
    let without_capability = Scene::with_capabilities(Lab::build("fcnocap").unwrap(), 1, "-bpf,-sys_admin");
    let turned_off = Scene::new("fcoff", 1, &["--flow-cache", "off"]);
    for (scene, reason) in [(without_capability, "CAP_BPF"), (turned_off, "--flow-cache")] {
        wait_until_healthy(scene.host());
        let status = scene.host().meshctl(&["status"]).unwrap();
        assert!(status.lines().any(|line| line.contains("nftables only") && line.contains(reason)), "{status}");
        let socket = scene.udp(scene.direct());
        assert!((0..15).all(|_| scene.routed_share(&socket) > 0.9));
        assert_eq!(programs(&scene), 0);
    }
}
