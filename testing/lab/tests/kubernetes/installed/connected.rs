//! `kubectl meshwork cluster connect`, between clusters that were installed separately on one pod CIDR and run workloads.

use std::time::{Duration, Instant};
use std::{fs, thread};

use meshwork_lab::{Host, Lab, Nat, took_within};
use serde_json::{Value, json};

use super::annotations::{address_of, pod, wait_for};
use super::cluster::Cluster;
use super::kubeadm::{self, Networks};
use super::tutorial::kubeconfigs;
use super::{flannel, multus, node, readme, shell_blocks};

const GUIDE: &str = "docs/guides/connect-clusters.md";
const TARGET: Duration = Duration::from_secs(30);

/// Port 80 answers with the client's address, and port 81 keeps sending.
const SERVERS: &str = "socat TCP-LISTEN:81,fork 'SYSTEM:while echo; do sleep 0.2; done' &
    exec socat TCP-LISTEN:80,fork,reuseaddr 'SYSTEM:echo $SOCAT_PEERADDR'";

/// `east` has Meshwork as its CNI on the first host. `west` has the others, and its host runs the commands.
struct Pair<'a> {
    east: Cluster<'a>,
    west: Cluster<'a>,
    contexts: String,
}

impl<'a> Pair<'a> {
    fn start(lab: &'a Lab, install_west: impl FnOnce(&Cluster<'_>) + Send) -> Self {
        let (east, west) = thread::scope(|scope| {
            let west = scope.spawn(|| {
                let west = Cluster::start_on(lab, 2..=lab.hosts().len() as u16, Networks::IPV4);
                install_west(&west);
                run_server(&west, "west", &format!("h{}", lab.hosts().len()), Value::Null);
                west
            });
            let east = Cluster::start_on(lab, 1..=1, Networks::IPV4);
            install(&east);
            run_server(&east, "east", "h1", Value::Null);
            (east, west.join().unwrap())
        });
        [&east, &west].into_iter().for_each(kubeadm::wait_for_coredns);
        Self { contexts: format!("export KUBECONFIG={}", kubeconfigs(lab, &east, &west).join(":")), east, west }
    }

    fn follow(&self, section: &str) {
        println!("{}", self.west.shell(&[format!("{}\n{}", self.contexts, shell_blocks(GUIDE, section)[0])]));
    }

    fn sides(&self) -> [(&Cluster<'a>, &'static str, &'static str); 2] {
        [(&self.east, "east", "west"), (&self.west, "west", "east")]
    }

    /// Connects while each cluster has an open connection. No container restarts.
    fn connect(&self) {
        for (cluster, name, _) in self.sides() {
            let mut client = pod("stream", if name == "east" { "h1" } else { "h2" }, Value::Null);
            client["spec"]["containers"][0]["command"] = json!([
                "socat",
                "-u",
                "-T10",
                format!("TCP:{}:81,retry=60", address_of(cluster, "default", name)),
                "-"
            ]);
            cluster.apply(&client);
            wait_for(cluster, "an open connection", || {
                cluster.try_kubectl(&["logs", "stream"]).is_ok_and(|log| !log.is_empty())
            });
        }
        let containers = || {
            self.sides()
                .map(|(it, ..)| it.kubectl(&["get", "pods", "-A", "-o", "jsonpath={..containerStatuses[*].state}"]))
        };
        let (before, started) = (containers(), Instant::now());
        self.follow("Connect");
        wait_for(&self.west, "the first answer", || {
            ask(&self.west, "west", &resolve(&self.west, "west", "east")).is_some()
        });
        took_within("the command until the first request to the other cluster", started.elapsed(), TARGET);
        self.reach_each_other();
        took_within("the same by name, through CoreDNS in both clusters", started.elapsed(), TARGET);
        assert_eq!(containers(), before);
    }

    /// Each pod reaches the other's Service, from the address that its own name has over there.
    fn reach_each_other(&self) {
        let [east, west] = self.sides();
        for ((cluster, from, to), (other, ..)) in [(east, west), (west, east)] {
            wait_for(cluster, &format!("{from} to reach {to}"), || {
                ask(cluster, from, &format!("{to}.default.svc.clusterset.local.")) == Some(resolve(other, to, from))
            });
        }
    }

    fn corefiles(&self) -> [String; 2] {
        self.sides()
            .map(|(it, ..)| it.kubectl(&["-n", "kube-system", "get", "configmap/coredns", "-o", "jsonpath={.data}"]))
    }

    fn wait_until_healthy(&self) {
        self.sides().iter().for_each(|(it, ..)| drop(it.shell(&["kubectl meshwork status --wait".to_owned()])));
    }
}

fn install(cluster: &Cluster<'_>) {
    cluster.shell(&["helm install meshwork deploy/chart --namespace kube-system --wait".to_owned()]);
}

fn install_add_on(cluster: &Cluster<'_>) {
    cluster.shell(&shell_blocks("docs/install/add-on.md", "Install")[..1]);
}

fn run_server(cluster: &Cluster<'_>, name: &str, node: &str, annotations: Value) {
    let mut server = pod(name, node, annotations);
    server["spec"]["containers"][0]["command"][2] = SERVERS.into();
    wait_for(cluster, "the default account", || cluster.try_kubectl(&["get", "serviceaccount", "default"]).is_ok());
    cluster.apply(&server);
    cluster
        .shell(&[format!("kubectl expose pod {name} --port 80; kubectl annotate service {name} meshwork/export=true")]);
    cluster.wait_for_answers(&format!("app={name}"), 1);
}

fn ask(cluster: &Cluster<'_>, from: &str, host: &str) -> Option<String> {
    let answer = cluster.try_exec(from, &["socat", "-u", "-T2", &format!("TCP4:{host}:80,connect-timeout=2"), "-"]);
    answer.ok().map(|answer| answer.trim().to_owned()).filter(|answer| !answer.is_empty() && !host.is_empty())
}

/// A pod's address according to the asking pod's node.
fn resolve(cluster: &Cluster<'_>, from: &str, name: &str) -> String {
    let answer = cluster.try_exec(from, &["dig", "+short", "@169.254.67.53", &format!("{name}.default.mesh.local")]);
    answer.unwrap_or_default().trim().to_owned()
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_cluster_behind_nat_is_connected_resumed_and_disconnected() {
    let lab = Lab::build("connectnat").unwrap().hosts(2).nat(2, Nat::PortRestricted).without_daemons().unwrap();
    let pair = Pair::start(&lab, install);
    let corefiles = pair.corefiles();
    pair.connect();
    pair.follow("Verify");

    let name = lab.host(1).get::<Value>("/v1/status").unwrap()["cluster"].take();
    pair.west.shell(&[format!("kubectl meshwork cluster disconnect {name} --no-dns")]);
    pair.follow("Connect");
    pair.east.shell(&["kubectl meshwork secret rotate --timeout 2m".to_owned()]);
    pair.reach_each_other();
    pair.wait_until_healthy();

    let remote = resolve(&pair.west, "west", "east");
    pair.follow("Undo");
    assert_eq!((ask(&pair.west, "west", &remote), pair.corefiles()), (None, corefiles));
    pair.wait_until_healthy();
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_flannel_cluster_keeps_its_cni_through_a_partition_a_reboot_and_an_uninstall() {
    let lab = Lab::build("connectflannel").unwrap().hosts(3).without_daemons().unwrap();
    let mut pair = Pair::start(&lab, |west| flannel::install(west, &lab.hosts()[1..]));
    let conditions =
        |it: &Cluster<'_>| it.kubectl(&["get", "nodes", "-o", "jsonpath={..conditions[*].reason} {..labels}"]);
    let before = conditions(&pair.west);
    install_add_on(&pair.west);
    pair.connect();
    pair.wait_until_healthy();
    let works_locally = |west: &Cluster<'_>| {
        wait_for(west, "flannel's own traffic", || {
            ask(west, "stream", "west") == Some(address_of(west, "default", "stream"))
        });
    };

    let west = &pair.west;
    assert_eq!(ask(west, "stream", "west.default.svc.clusterset.local."), Some(address_of(west, "default", "stream")));
    assert_eq!(ask(west, "stream", &resolve(&pair.east, "east", "west")), None, "the mesh is no way around flannel");
    println!(
        "{}",
        west.shell(&["kubectl meshwork trace default/west east.default.svc.clusterset.local:80".to_owned()])
    );

    lab.partition(&[&[1], &[2, 3]]).unwrap();
    pair.west.switch_off(3);
    pair.west.switch_on(3, false);
    works_locally(&pair.west);
    wait_for(&pair.east, "local traffic", || ask(&pair.east, "stream", "east.default.svc.clusterset.local.").is_some());
    lab.heal().unwrap();
    pair.reach_each_other();

    pair.follow("Undo");
    let [.., uninstall] = readme();
    assert!(pair.west.left().iter().all(|left| left.contains("meshwork0") && !left.contains("meshwork.conflist")));
    pair.west
        .shell(&[&["helm uninstall meshwork --namespace kube-system --wait".to_owned()], &uninstall[2..]].concat());
    let left = pair.west.left();
    assert!(
        left.iter().all(|left| !left.replace("meshlab", "").contains("mesh")
            && !left.contains("unreachable")
            && left.contains("portmap")),
        "{left:?}"
    );
    assert_eq!(conditions(&pair.west), before);
    works_locally(&pair.west);
}

/// Like a cloud's CNI, it gives pods addresses that the underlay routes, and does not masquerade.
fn install_ptp(lab: &Lab, host: &Host) {
    const SUBNET: &str = "198.19.200.0/24";
    let root = host.directory().join("root");
    node::install_standard_plugins(host);
    for (tool, plugin) in [("cnitool", "ptp"), ("flannel", "host-local")] {
        fs::copy(crate::tools::bin(tool).join(plugin), root.join("opt/cni/bin").join(plugin)).unwrap();
    }
    let ipam = json!({ "type": "host-local", "subnet": SUBNET, "routes": [{ "dst": "0.0.0.0/0" }] });
    let list = json!({ "cniVersion": "1.0.0", "name": "cloud", "plugins": [{ "type": "ptp", "ipam": ipam }] });
    fs::write(root.join("etc/cni/net.d/10-cloud.conflist"), list.to_string()).unwrap();
    lab.fabric().namespace().exec(["ip", "route", "add", SUBNET, "via", &host.underlay()[0].to_string()]).unwrap();
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn pods_with_underlay_addresses_use_the_mesh_also_as_a_second_network() {
    let lab = Lab::build("connectptp").unwrap().hosts(2).without_daemons().unwrap();
    let pair = Pair::start(&lab, |_| install_ptp(&lab, lab.host(2)));
    install_add_on(&pair.west);
    pair.connect();

    let capture = lab.capture("ptp", "tcp port 80 or icmp").unwrap();
    pair.reach_each_other();
    pair.west.exec("west", &["ping", "-c1", "-w5", "-p", "434f4e54524f4c21", &lab.host(1).underlay()[0].to_string()]);
    capture.wait_for(b"CONTROL!", TARGET).unwrap();
    assert!(capture.stop().unwrap().iter().all(|packet| packet.contains(b"CONTROL!")));

    multus::install(&pair.west, &lab.hosts()[1..]);
    pair.west.shell(&shell_blocks("docs/install/add-on.md", "A second network")[..1]);
    run_server(&pair.west, "both", "h2", json!({ "k8s.v1.cni.cncf.io/networks": "mesh" }));
    let second = multus::addresses(&pair.west, "both", "net1").remove(0);
    wait_for(&pair.west, "traffic from net1", || {
        ask(&pair.west, "both", "east.default.svc.clusterset.local.").as_ref() == Some(&second)
    });
    wait_for(&pair.east, "traffic to net1", || ask(&pair.east, "east", &second).is_some());
    wait_for(&pair.east, "traffic to eth0", || ask(&pair.east, "east", "both.default.svc.clusterset.local.").is_some());
    pair.wait_until_healthy();
}
