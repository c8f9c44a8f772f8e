//! Provides `scripts/conformance` with clusters, and with local builds of the images that upstream's tests use.

use std::path::Path;
use std::time::Duration;
use std::{env, fs, thread};

use meshwork_api::model::{Status, StatusReport};
use meshwork_image::Layer;
use meshwork_lab::{Host, Lab};

use super::cluster::Cluster;
use super::kubeadm::Networks;
use super::node::ctr;
use super::tutorial::kubeconfigs;
use super::two_clusters::WEST_NETWORKS;
use super::{images, kubeadm, readme};
use crate::tools;

const AGNHOST: &str = "registry.k8s.io/e2e-test-images/agnhost:2.56";
const INVALID_PACKETS: &str = "registry.k8s.io/e2e-test-images/regression-issue-74839:1.2";

/// The tests need only a shell, DNS clients or an idle process from these.
const AGNHOST_ALIASES: [&str; 5] = [
    "registry.k8s.io/e2e-test-images/agnhost:2.45",
    "registry.k8s.io/e2e-test-images/busybox:1.37.0-1",
    "registry.k8s.io/e2e-test-images/jessie-dnsutils:1.7",
    "registry.k8s.io/e2e-test-images/nginx:1.14-4",
    "registry.k8s.io/build-image/distroless-iptables:v0.7.13",
];

/// The server and the client of the Multi-Cluster Services suite.
const SOCAT: &str = "docker.io/alpine/socat:1.7.4.4";
const NETSHOOT: &str = "docker.io/nicolaka/netshoot:v0.15";

/// These replace BusyBox's applets.
const PROGRAMS: [&str; 12] =
    ["bash", "busybox", "conntrack", "curl", "dig", "getent", "ip", "nc.openbsd", "nslookup", "socat", "ss", "wget"];

#[test]
#[ignore = "takes an hour: make conformance"]
fn upstream_suites_pass() {
    let lab = Lab::build("conform").unwrap().hosts(4).without_daemons().unwrap();
    let has_kube_proxy = match env::var("MESHWORK_CONFORMANCE_PROXY").unwrap_or_default().as_str() {
        "" | "kube-proxy" => true,
        "meshwork" => false,
        other => panic!("unknown proxy {other}; use PROXY=kube-proxy or PROXY=meshwork"),
    };
    let cluster = Cluster::start_on(&lab, 1..=3, Networks { has_kube_proxy, ..Networks::DUAL_STACK });
    let [mut install, ..] = readme();
    if !has_kube_proxy {
        let values = format!("serviceProxy.enabled=true,serviceProxy.apiServer={}:6443", lab.host(1).underlay()[0]);
        install[1] = format!(
            "helm template meshwork deploy/chart -n kube-system --kube-version 1.34 --set {values} | kubectl apply -f -"
        );
    }
    import_images(&lab.hosts()[..3]);
    cluster.shell(&install);
    kubeadm::wait_for_coredns(&cluster);

    let cache = lab.host(1).get::<StatusReport>("/v1/status").unwrap().flow_cache.unwrap();
    assert!(cache.enabled, "the DaemonSet runs without the flow cache: {cache:?}");

    run_suites(lab.host(4), "upstream_suites_pass", cluster.api.kubeconfig().to_str().unwrap());
    // The suites leave every node healthy. With the service proxy, that includes the absence of kube-proxy's rules.
    cluster.shell(&install[2..]);
}

#[test]
#[ignore = "takes minutes: make conformance"]
fn multi_cluster_services() {
    let lab = Lab::build("mcs").unwrap().hosts(3).without_daemons().unwrap();
    let (east, west) = thread::scope(|scope| {
        let west = scope.spawn(|| Cluster::start_on(&lab, 2..=2, WEST_NETWORKS));
        (Cluster::start(&lab, 1), west.join().unwrap())
    });
    let archive = images::archive("mcs.tar");
    images::write(SOCAT, shell_layer(lab.host(1)), &["/bin/env"], &archive);
    for (cluster, node) in [&east, &west].into_iter().zip(lab.hosts()) {
        ctr(node, "images", &["import", archive.to_str().unwrap()]);
        ctr(node, "images", &["tag", SOCAT, NETSHOOT]);
        cluster.kubectl(&["apply", "-f", tools::share("kubernetes", "mcs-api").to_str().unwrap()]);
        kubeadm::forward_clusterset_zone(cluster);
    }
    let chart = "helm template meshwork deploy/chart -n kube-system --kube-version 1.34 --set imports=true";
    east.shell(&[format!("{chart} | kubectl apply -f -")]);
    east.wait_for_nodes();
    let token = east.shell(&["kubectl meshwork token create --uses 1 --cluster west".to_owned()]);
    west.shell(&[format!("echo '{}' | {chart} --set-file join=/dev/stdin | kubectl apply -f -", token.trim())]);
    west.wait_for_nodes();
    [&east, &west].into_iter().for_each(kubeadm::wait_for_coredns);
    // A new daemon's importer deletes nothing for 30 s, which is longer than the suite waits.
    let uptime_s = lab.host(2).get::<Status>("/v1/status").unwrap().uptime_s;
    thread::sleep(Duration::from_secs_f64((30.0 - uptime_s).max(0.0)));
    run_suites(lab.host(3), "multi_cluster_services", &kubeconfigs(&lab, &east, &west).join(":"));
}

/// Runs the parts that belong to `test`. The host is outside the clusters. Like the others, it has no route out of the lab.
fn run_suites(host: &Host, test: &str, kubeconfig: &str) {
    let mut runner = host.namespace().command("sh").unwrap();
    let selection = env::var("MESHWORK_CONFORMANCE").unwrap_or_default();
    runner.args(["-c", &format!("scripts/conformance --lab {test} {selection}")]);
    runner.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).env("KUBECONFIG", kubeconfig);
    assert!(runner.status().unwrap().success(), "scripts/conformance failed; see its output above");
}

fn import_images(nodes: &[Host]) {
    let [agnhost, invalid_packets] = ["agnhost.tar", "invalid-packets.tar"].map(images::archive);
    let entrypoint = ["/bin/sh", "-c", r#"exec /agnhost "${@:-pause}""#, "agnhost"];
    images::write(AGNHOST, agnhost_layer(&nodes[0]), &entrypoint, &agnhost);
    let server = with_tool(Layer::default(), "e2e", "regression-issue-74839");
    images::write(INVALID_PACKETS, server, &["/regression-issue-74839"], &invalid_packets);
    for node in nodes {
        [&agnhost, &invalid_packets].iter().for_each(|file| ctr(node, "images", &["import", file.to_str().unwrap()]));
        ctr(node, "images", &[&["tag", AGNHOST][..], &AGNHOST_ALIASES].concat());
        ctr(node, "images", &["tag", images::PAUSE, "registry.k8s.io/pause:3.10.1"]);
    }
}

fn shell_layer(host: &Host) -> Layer {
    let mut layer = Layer::default();
    for applet in host.exec(["busybox", "--list"]).unwrap().lines() {
        layer = layer.with_link(format!("/bin/{applet}"), "busybox");
    }
    for name in PROGRAMS {
        let path = host.exec(["which", name]).unwrap();
        layer = layer.program(Path::new("/"), Path::new(path.trim()), format!("/bin/{name}")).unwrap();
    }
    // Debian's BusyBox shell prefers its applets to the programs on the path.
    let links = [("/bin/sh", "bash"), ("/bin/nc", "nc.openbsd"), ("/usr/bin", "/bin")];
    layer = links.into_iter().fold(layer, |layer, (path, target)| layer.with_link(path, target));
    layer.with("/etc/nsswitch.conf", "hosts: files dns\n", 0o644).with_folder("/tmp")
}

fn agnhost_layer(host: &Host) -> Layer {
    let mut layer = with_tool(with_tool(shell_layer(host), "e2e", "agnhost"), "coredns", "coredns");
    // `agnhost porter` serves TLS with these files.
    let request = "openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=localhost -keyout - -out -";
    let key_and_certificate = host.exec(request.split(' ')).unwrap();
    for path in ["/localhost.crt", "/localhost.key"] {
        layer = layer.with(path, key_and_certificate.clone(), 0o644);
    }
    // The tests expect one attempt, as with BusyBox. Debian's build of that applet crashes on `-T`.
    layer.with("/etc/wgetrc", "tries = 1\n", 0o644)
}

fn with_tool(layer: Layer, set: &str, name: &str) -> Layer {
    layer.with(name, fs::read(tools::bin(set).join(name)).unwrap(), 0o755)
}
