//! Every path is cached, for both protocols and families, with and without NAT.

use std::net::SocketAddr;

use meshwork_api::model::PathsReport;
use meshwork_lab::native;
use serde_json::Value;

use super::{BURST, Echo as _, MESSAGE_BYTES, PORT, Scene, number_after, serve, services, sh, summary};
use crate::support::{finish_capture, wait_until};

fn caches(scene: &Scene, servers: &[SocketAddr]) {
    for offloads in ["on", "off"] {
        // Without offloads, the pods compute and verify the checksums that the cache has updated.
        for pod in [&scene.client, &scene.server] {
            pod.exec(["ethtool", "-K", "eth0", "tx", offloads, "rx", offloads]).unwrap();
        }
        for server in servers {
            scene.wait_until_cached(&scene.tcp(*server));
            scene.wait_until_cached(&scene.udp(*server));
        }
    }
    for pod in [&scene.client, &scene.server] {
        assert_eq!(number_after(&pod.exec(["nstat", "-asz"]).unwrap(), "TcpInCsumErrors"), 0);
    }
}

fn caches_pods_and_services(scene: &Scene) {
    let direct = scene.server.addresses().iter().map(|address| (*address, PORT).into());
    caches(scene, &Vec::from_iter(direct.chain(services())));
}

fn wait_for_path(scene: &Scene, interface: &str) {
    native::wait_for((scene.host(), &scene.client), (scene.lab.host(2), &scene.server), interface).unwrap();
}

/// Whether a capture of the fabric shows the payload of a burst.
fn is_readable(scene: &Scene, connection: &impl super::Echo) -> bool {
    let capture = scene.lab.capture("cached", "").unwrap();
    connection.burst().unwrap();
    finish_capture(&scene.lab, capture).iter().any(|packet| packet.contains(&[BURST - 1; 64]))
}

#[test]
fn pods_of_one_node() {
    caches_pods_and_services(&Scene::new("fclocal", 1, &[]));
}

#[test]
fn the_tunnel_and_masqueraded_connections() {
    let scene = Scene::new("fctunnel", 2, &[]);
    caches_pods_and_services(&scene);
    let stream = scene.tcp(scene.direct());
    scene.wait_until_cached(&stream);
    assert!(!is_readable(&scene, &stream));

    serve(scene.lab.host(2).namespace());
    caches(&scene, &scene.lab.host(2).underlay().map(|address| (address, PORT).into()));
}

#[test]
fn vxlan() {
    let scene = Scene::new("fcvxlan", 2, &["--encryption", "off"]);
    wait_for_path(&scene, "meshwork-vx");
    caches_pods_and_services(&scene);
}

#[test]
fn native_routes_are_counted_and_left_when_encryption_is_forced() {
    let scene = Scene::new("fcnative", 2, native::FLAGS);
    let (near, far) = (scene.host(), scene.lab.host(2));
    native::announce(&scene.lab, near, (far, &scene.server)).unwrap();
    native::announce(&scene.lab, far, (near, &scene.client)).unwrap();
    wait_for_path(&scene, "eth0");
    caches_pods_and_services(&scene);

    let stream = scene.tcp(scene.direct());
    wait_until("native counters beyond those of nftables", || {
        scene.wait_until_cached(&stream);
        let reported = near.get::<PathsReport>("/v1/paths").unwrap().native.unwrap();
        let routed = |name| number_after(&sh(near, &format!("nft list counter inet meshwork native_{name}")), "bytes");
        reported.sent_bytes > routed("sent") && reported.received_bytes > routed("received")
    });
    wait_until("readable packets", || is_readable(&scene, &stream));
    let force = || {
        near.meshctl(&["peer", "encryption", "force", "h2"]).unwrap();
        far.meshctl(&["peer", "encryption", "force", "h1"]).unwrap();
        wait_for_path(&scene, "meshwork0");
    };
    stream.busy_during(force).unwrap();
    scene.wait_until_cached(&stream);
    assert!(!is_readable(&scene, &stream));
}

#[test]
fn flows_and_trace_report_a_cached_connection() {
    let scene = Scene::new("fcflows", 1, &[]);
    sh(scene.host(), "sysctl -w net.netfilter.nf_conntrack_acct=1");
    let counter = format!(
        "table inet test {{ chain sent {{ type filter hook output priority 0; udp dport {} counter; }}; }}",
        services()[0].port()
    );
    scene.client.exec(["nft", &counter]).unwrap();
    let socket = scene.udp(services()[0]);
    scene.wait_until_cached(&socket);
    let trace = || drop(scene.host().meshctl(&["trace", "lab/client", &format!("lab/server:{PORT}")]).unwrap());
    socket.busy_during(trace).unwrap();

    let sent = number_after(&scene.client.exec(["nft", "list ruleset"]).unwrap(), "bytes");
    assert!(sent > u64::from(BURST) * MESSAGE_BYTES as u64);
    let has_all_bytes = || {
        let rows = scene.host().meshctl(&["flows", "--protocol", "udp", "-o", "json"]).unwrap();
        let mut rows = rows.lines().map(|row| serde_json::from_str::<Value>(row).unwrap());
        rows.any(|row| row["sent_bytes"] == sent && row["received_bytes"] == sent)
    };
    wait_until("the exact byte counts", has_all_bytes);
    wait_until("the eviction", || summary(scene.host()).connections == 0);
    assert!(has_all_bytes());
}
