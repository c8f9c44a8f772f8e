//! The plugin under `cnitool`, combined with the reference plugins `portmap`, `bandwidth` and `ptp`.

mod programs;
mod runtime;
mod second_network;

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meshwork_api::health::PROBE_LINK;
use meshwork_api::model::Leases;
use meshwork_lab::{Host, Lab, Namespace, Ping, Progress, bench::churn, eventually, figure};
use serde_json::json;

use runtime::Runtime;

const MARKER: &[u8] = b"out-of-overlay";
const TIMEOUT: Duration = Duration::from_secs(20);
/// Attachments per second.
const CHURN_RATE: u32 = 30;
const CHURN_SECONDS: u32 = 120;

#[test]
fn every_version_is_added_checked_and_deleted() {
    let lab = Lab::build("ctversions").unwrap().hosts(1).up().unwrap();
    let (host, runtime) = (lab.host(1), Runtime::new(lab.host(1), "runtime"));
    let netns = namespace(host, "pod");
    for version in ["0.3.1", "0.4.0", "1.0.0", "1.1.0"] {
        runtime.network("mesh", version, &[runtime.mesh()]);
        let result = runtime.call("add", "mesh", &netns).result();
        assert_eq!(result["cniVersion"], version);
        assert_eq!(result["interfaces"][1]["sandbox"], netns.to_str().unwrap());
        assert_eq!(result["ips"][0]["version"].as_str(), version.starts_with('0').then_some("4"));
        if version != "0.3.1" {
            runtime.call("check", "mesh", &netns).done();
            in_pod(&netns, &["ip", "address", "flush", "dev", "eth0", "scope", "global"]);
            runtime.call("check", "mesh", &netns).fails_with("link is misconfigured");
        }
        runtime.call("del", "mesh", &netns).done();
        runtime.call("del", "mesh", &netns).done();
        assert_eq!(leases(host), [] as [String; 0], "{version}");
    }
}

#[test]
fn chained_with_portmap_and_bandwidth_a_pods_port_is_reached_through_its_host() {
    let lab = Lab::build("ctchain").unwrap().hosts(2).up().unwrap();
    let (host, runtime) = (lab.host(1), Runtime::new(lab.host(1), "runtime"));
    let portmap = json!({ "type": "portmap", "backend": "nftables", "capabilities": { "portMappings": true } });
    let bandwidth = json!({ "type": "bandwidth", "capabilities": { "bandwidth": true } });
    runtime.network("chain", "1.0.0", &[runtime.mesh(), portmap, bandwidth]);
    let capabilities = json!({
        "portMappings": [{ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" }],
        "bandwidth": { "ingressRate": 80_000_000, "ingressBurst": 8_000_000, "egressRate": 80_000_000, "egressBurst": 8_000_000 },
    });
    let netns = namespace(host, "web");
    let call = |operation| runtime.call_with(operation, "chain", &netns, "eth0", &capabilities);
    let result = call("add").result();
    let link = result["interfaces"][0]["name"].as_str().unwrap().to_owned();
    assert_eq!((&result["ips"][0]["interface"], &result["interfaces"][1]["name"]), (&json!(1), &json!("eth0")));
    call("check").done();
    let limits = host.exec(["tc", "qdisc", "show", "dev", &link]).unwrap();
    assert!(limits.contains("tbf") && limits.contains("rate 80Mbit"), "{limits}");

    let web = host.pod_namespace("web").unwrap();
    let server = ["socat", "TCP-LISTEN:80,reuseaddr,fork", "SYSTEM:echo reached by $SOCAT_PEERADDR"];
    let _server = web.spawn(server, &host.directory().join("web.log")).unwrap();
    let address = format!("TCP:{}:8080,connect-timeout=2", host.underlay()[0]);
    // The pod sees the client's address, not its node's.
    let caller = format!("reached by {}", lab.host(2).underlay()[0]);
    eventually(TIMEOUT, "the pod's port through the host's", || {
        let message = lab.host(2).exec(["socat", "-u", &address, "-"]);
        Ok(match message {
            Ok(message) if message.trim() == caller => Progress::Done(()),
            other => Progress::Missing(format!("{other:?}")),
        })
    })
    .unwrap();
    call("del").done();
    assert!(lab.host(2).exec(["socat", "-u", &address, "-"]).is_err(), "the port mapping is removed with the pod");
    assert_eq!(leases(host), [] as [String; 0]);
}

#[test]
#[ignore = "takes two minutes: make test-long"]
fn attachment_churn_leaves_nothing() {
    let lab = Lab::build("ctchurn").unwrap().hosts(1).up().unwrap();
    let runtime = Runtime::new(lab.host(1), "runtime");
    runtime.network("mesh", "1.1.0", &[runtime.mesh()]);
    let table = churn::by(&runtime, lab.host(1), CHURN_RATE, CHURN_SECONDS).unwrap();
    figure(format_args!("by cnitool:\n{table}"));
}

#[test]
fn ptp_uses_the_plugin_for_ipam() {
    let lab = Lab::build("ctptp").unwrap().hosts(2).up().unwrap();
    let (host, runtime) = (lab.host(1), Runtime::new(lab.host(1), "runtime"));
    let ipam = json!({ "type": "mesh-cni", "socket": host.socket() });
    runtime.network("ptp", "1.0.0", &[json!({ "type": "ptp", "mtu": 1400, "ipam": ipam })]);
    let netns = namespace(host, "ptp");
    let result = runtime.call("add", "ptp", &netns).result();
    let address: IpAddr = result["ips"][0]["address"].as_str().unwrap().split('/').next().unwrap().parse().unwrap();
    let lease = &host.get::<Leases>("/v1/pods").unwrap().leases[0];
    assert!(lease.address_only && lease.addresses.contains(&address), "{lease:?}");
    let links = host.exec(["ip", "-o", "link"]).unwrap();
    assert!(!links.replace(PROBE_LINK, "").contains(": mw"), "no pod link: {links}");

    let other = lab.host(2).pod("other").unwrap();
    for there in other.addresses() {
        eventually(TIMEOUT, "the pod of ptp reaches a pod of another host", || {
            let message = in_pod(&netns, &["ping", "-c1", "-W1", &there.to_string()]);
            Ok(if message.contains(" 1 received") { Progress::Done(()) } else { Progress::Missing(message) })
        })
        .unwrap();
    }
    assert_eq!(other.ping(address).unwrap().received, 1, "and is reached by it");
    assert_spoofing_is_dropped(lab.fabric().namespace(), address, host);
    runtime.call("check", "ptp", &netns).done();
    runtime.call("del", "ptp", &netns).done();
    assert_eq!(leases(host), [] as [String; 0]);
    assert_eq!(Ping::to(address).run(other.namespace()).unwrap().received, 0);
}

#[test]
fn gc_frees_only_unknown_attachments_of_its_own_network() {
    let lab = Lab::build("ctgarbage").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let (forgetful, neighbour) = (Runtime::new(host, "forgetful"), Runtime::new(host, "neighbour"));
    forgetful.network("mesh", "1.1.0", &[forgetful.mesh()]);
    neighbour.network("other", "1.1.0", &[neighbour.mesh()]);
    let [lost, kept, by_hand] = ["lost", "kept", "hand"].map(|name| namespace(host, name));
    forgetful.call("add", "mesh", &lost).result();
    neighbour.call("add", "other", &kept).result();
    host.meshctl(&["attach", by_hand.to_str().unwrap()]).unwrap();
    assert_eq!(leases(host).len(), 3);

    // The same network, managed by a runtime that has lost its cache.
    let reborn = Runtime::new(host, "reborn");
    reborn.network("mesh", "1.1.0", &[reborn.mesh()]);
    reborn.call("gc", "mesh", &lost).done();
    let mut left = [&kept, &by_hand].map(|netns| netns.to_str().unwrap().to_owned());
    left.sort();
    assert_eq!(leases(host), left);
    assert!(!in_pod(&lost, &["ip", "-o", "link"]).contains("eth0"), "the link goes with the lease");
    let addresses = in_pod(&kept, &["ip", "-o", "address", "show", "dev", "eth0"]);
    assert!(addresses.contains("10."), "{addresses}");
    assert!(!host.get::<meshwork_api::model::Status>("/v1/status").unwrap().overlay.is_empty());
}

#[test]
fn status_follows_the_daemon() {
    let lab = Lab::build("ctstatus").unwrap().hosts(1).up().unwrap();
    let (host, runtime) = (lab.host(1), Runtime::new(lab.host(1), "runtime"));
    runtime.network("mesh", "1.1.0", &[runtime.mesh()]);
    let status = || runtime.call("status", "mesh", Path::new("/run/netns/none"));
    status().done();
    host.stop().unwrap();
    status().fails_with("meshd is not reachable");
    host.start().unwrap();
    lab.wait_until_ready(TIMEOUT).unwrap();
    status().done();
}

#[test]
fn a_second_interface_leaves_the_default_route_with_the_first() {
    let lab = Lab::build("ctsecond").unwrap().hosts(1).up().unwrap();
    let (host, runtime) = (lab.host(1), Runtime::new(lab.host(1), "runtime"));
    let addressed = json!({ "type": "mesh-cni", "socket": host.socket(), "capabilities": { "ips": true } });
    runtime.network("mesh", "1.0.0", &[addressed]);
    let netns = namespace(host, "multi");
    runtime.call("add", "mesh", &netns).result();
    let capabilities = json!({ "ips": ["10.32.0.77"] });
    let second = runtime.call_with("add", "mesh", &netns, "net1", &capabilities).result();
    assert_eq!(second["ips"][0]["address"], "10.32.0.77/32");
    let default = in_pod(&netns, &["ip", "route", "show", "default"]);
    assert!(default.contains("dev eth0") && default.lines().count() == 1, "{default}");
    assert!(in_pod(&netns, &["ip", "route", "show", "10.32.0.0/12"]).contains("dev net1"));
    for (interface, capabilities) in [("net1", &capabilities), ("eth0", &json!({}))] {
        runtime.call_with("check", "mesh", &netns, interface, capabilities).done();
        runtime.call_with("del", "mesh", &netns, interface, capabilities).done();
    }
    assert_eq!(leases(host), [] as [String; 0]);
}

#[test]
fn ip_masq_selects_the_source_address_outside_the_overlay() {
    let lab = Lab::build("ctsource").unwrap().hosts(1).up().unwrap();
    let (host, runtime) = (lab.host(1), Runtime::new(lab.host(1), "runtime"));
    let outside = IpAddr::from(host.number().gateway4());
    for (network, masquerade) in [("taken", true), ("kept", false)] {
        runtime.network(
            network,
            "1.0.0",
            &[json!({ "type": "mesh-cni", "socket": host.socket(), "ipMasq": masquerade })],
        );
        let result = runtime.call("add", network, &namespace(host, network)).result();
        let own = result["ips"][0]["address"].as_str().unwrap().trim_end_matches("/32").to_owned();
        let capture = lab.capture(network, "icmp").unwrap();
        Ping::to(outside).marked(MARKER).run(&host.pod_namespace(network).unwrap()).unwrap();
        capture.wait_for(MARKER, TIMEOUT).unwrap();
        let sources = capture.stop().unwrap().into_iter().filter(|packet| packet.contains(MARKER));
        let first = sources.filter_map(|packet| packet.ip).find(|ip| ip.destination == outside).unwrap();
        let expected = if masquerade { host.underlay()[0].to_string() } else { own };
        assert_eq!(first.source.to_string(), expected, "{network}");
    }
}

/// A packet from outside with a pod's source address is dropped and counted.
fn assert_spoofing_is_dropped(outside: &Namespace, address: IpAddr, host: &Host) {
    let [own, target] = [address, host.underlay()[0]].map(|address| address.to_string());
    let stopped = || host.exec(["nft", "list", "counter", "inet", "meshwork", "clear_blocked"]).unwrap();
    assert!(stopped().contains("packets 0"), "{}", stopped());
    outside.exec(["ip", "address", "add", &own, "dev", "lo"]).unwrap();
    outside.output(["ping", "-c1", "-W1", "-I", &own, &target]).unwrap();
    assert!(stopped().contains("packets 1"), "{}", stopped());
    outside.exec(["ip", "address", "delete", &own, "dev", "lo"]).unwrap();
}

/// Creates an unattached namespace that is removed with the lab.
fn namespace(host: &Host, name: &str) -> std::path::PathBuf {
    let netns = host.sandbox(name).netns;
    meshwork_sys::netns::create(netns.file_name().unwrap().to_str().unwrap()).unwrap();
    netns
}

/// Runs a command in a namespace and returns its output, whatever its exit status.
fn in_pod(netns: &Path, line: &[&str]) -> String {
    let mut command = Command::new("ip");
    let output = command.args(["netns", "exec"]).arg(netns.file_name().unwrap()).args(line).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// Paths of the namespaces that hold leases, in order.
fn leases(host: &Host) -> Vec<String> {
    let mut leases: Vec<_> =
        host.get::<Leases>("/v1/pods").unwrap().leases.into_iter().map(|lease| lease.netns).collect();
    leases.sort();
    leases
}
