//! Provides `scripts/conformance` with the default cluster, and with local builds of the images that upstream's tests use.

use std::path::Path;
use std::{env, fs};

use meshwork_api::model::StatusReport;
use meshwork_image::Layer;
use meshwork_lab::{Host, Lab};

use super::cluster::Cluster;
use super::kubeadm::Networks;
use super::node::ctr;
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

/// These replace BusyBox's applets.
const PROGRAMS: [&str; 11] =
    ["bash", "busybox", "conntrack", "curl", "dig", "getent", "ip", "nc.openbsd", "nslookup", "ss", "wget"];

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

    // The fourth host is outside the cluster. Like the others, it has no route out of the lab.
    let mut runner = lab.host(4).namespace().command("sh").unwrap();
    runner.args(["-c", &format!("scripts/conformance {}", env::var("MESHWORK_CONFORMANCE").unwrap_or_default())]);
    runner.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).env("KUBECONFIG", cluster.api.kubeconfig());
    assert!(runner.status().unwrap().success(), "scripts/conformance failed; see its output above");
    // The suites leave every node healthy. With the service proxy, that includes the absence of kube-proxy's rules.
    cluster.shell(&install[2..]);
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

fn agnhost_layer(host: &Host) -> Layer {
    let mut layer = with_tool(with_tool(Layer::default(), "e2e", "agnhost"), "coredns", "coredns");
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
    // `agnhost porter` serves TLS with these files.
    let request = "openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=localhost -keyout - -out -";
    let key_and_certificate = host.exec(request.split(' ')).unwrap();
    for path in ["/localhost.crt", "/localhost.key"] {
        layer = layer.with(path, key_and_certificate.clone(), 0o644);
    }
    // The tests expect one attempt, as with BusyBox. Debian's build of that applet crashes on `-T`.
    layer = layer.with("/etc/wgetrc", "tries = 1\n", 0o644);
    layer.with("/etc/nsswitch.conf", "hosts: files dns\n", 0o644).with_folder("/tmp")
}

fn with_tool(layer: Layer, set: &str, name: &str) -> Layer {
    layer.with(name, fs::read(tools::bin(set).join(name)).unwrap(), 0o755)
}
