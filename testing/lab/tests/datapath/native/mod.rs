//! Native routing. The kernel's choice is read with `ip route get`, and what crosses the fabric with `tcpdump`.

mod guard;
mod lifecycle;
mod neighbours;
mod paths;
mod racks;

use std::net::IpAddr;
use std::time::Duration;

use meshwork_api::model::{Path, Paths};
use meshwork_lab::native::{self, FLAGS};
use meshwork_lab::{Builder, Host, Lab, Namespace, Ping, Pod};

use crate::support::{finish_capture, wait_until};

const TIMEOUT: Duration = Duration::from_secs(30);
const MARKER: &[u8] = b"said-by-a-pod";

/// The interfaces of the three kinds of path. [`SHARED`] exists only after [`share_link`].
const NATIVE: &str = "eth0";
const SHARED: &str = "lan";
const VXLAN: &str = "meshwork-vx";
const TUNNEL: &str = "meshwork0";

/// A lab whose hosts h1 and h2 have a pod each.
struct Pair {
    pods: [Pod; 2],
    lab: Lab,
}

/// How a packet looks on the fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Seen {
    Native,
    Vxlan,
    Encrypted,
}

fn builder(name: &str, hosts: u16) -> Builder {
    Lab::build(name).unwrap().hosts(hosts).flags(1, FLAGS).flags(2, FLAGS)
}

impl Pair {
    fn start(mut lab: Lab) -> Self {
        lab.start().unwrap();
        Self { pods: [1, 2].map(|host| lab.host(host).pod("pod").unwrap()), lab }
    }

    /// With routes for both pods' blocks in the fabric.
    fn routed(builder: Builder) -> Self {
        let pair = Self::start(builder.without_daemons().unwrap());
        pair.announce();
        pair.wait_for(NATIVE);
        pair
    }

    fn ends(&self) -> [(&Host, &Pod); 2] {
        [(self.lab.host(1), &self.pods[0]), (self.lab.host(2), &self.pods[1])]
    }

    fn announce(&self) {
        let [one, two] = self.ends();
        native::announce(&self.lab, one.0, two).unwrap();
        native::announce(&self.lab, two.0, one).unwrap();
    }

    #[track_caller]
    fn wait_for(&self, interface: &str) {
        let [one, two] = self.ends();
        native::wait_for(one, two, interface).unwrap();
    }

    /// How pings between the pods cross the fabric, which must be the same in both families.
    #[track_caller]
    fn seen(&self) -> Seen {
        seen(&self.lab, self.pods[0].namespace(), self.pods[1].addresses())
    }
}

/// Asserts that the pings get replies, and that all readable requests and replies look alike.
#[track_caller]
fn seen(lab: &Lab, from: &Namespace, addresses: &[IpAddr]) -> Seen {
    let capture = lab.capture("native", "").unwrap();
    for &address in addresses {
        assert_eq!(Ping::to(address).count(3).marked(MARKER).run(from).unwrap().received, 3, "{address}");
    }
    let headers =
        finish_capture(lab, capture).into_iter().filter(|packet| packet.contains(MARKER)).map(|it| it.ip.unwrap());
    let mut kinds = Vec::from_iter(headers.map(|ip| match ip.udp_ports {
        Some((_, 6784)) => Seen::Vxlan,
        _ if [ip.source, ip.destination].into_iter().all(meshwork_lab::topology::is_overlay) => Seen::Native,
        _ => panic!("a pod's packet was translated: {ip:?}"),
    }));
    kinds.dedup();
    assert!(kinds.len() <= 1, "{kinds:?}");
    kinds.pop().unwrap_or(Seen::Encrypted)
}

#[track_caller]
fn sh(namespace: &Namespace, script: &str) -> String {
    namespace.exec(["sh", "-ec", script]).unwrap()
}

fn path(host: &Host, to: &str) -> Path {
    host.get::<Paths>("/v1/paths").unwrap().paths.into_iter().find(|path| path.nickname == to).unwrap()
}

#[track_caller]
fn wait_for_reason(host: &Host, to: &str, words: &str) {
    wait_until(&format!("{words:?} in the path to {to}"), || path(host, to).reason.contains(words));
}

/// Replaces the rules with which the fabric filters forwarded packets.
fn filter(lab: &Lab, rules: &[String]) {
    let chain = "add table inet cloud; add chain inet cloud f { type filter hook forward priority 0; }; flush chain inet cloud f";
    let rules = rules.iter().map(|rule| format!("; add rule inet cloud f {rule}"));
    lab.fabric().namespace().exec(["nft", &(chain.to_owned() + &rules.collect::<String>())]).unwrap();
}

/// Connects all hosts to one IPv4 and IPv6 link as well. The fabric has no route for pods.
fn share_link(lab: &Lab) {
    let fabric = lab.fabric().namespace();
    sh(fabric, "ip link add switch up type bridge");
    for host in lab.hosts() {
        let number = host.number().get();
        sh(
            host.namespace(),
            &format!(
                "ip link add lan up type veth peer lan{number} netns {}; ip address add 192.0.2.{number}/24 dev lan; \
                 ip address add 2001:db8::{number}/64 dev lan nodad",
                fabric.name()
            ),
        );
        sh(fabric, &format!("ip link set lan{number} up master switch"));
    }
}

/// An empty namespace that the lab deletes with the host's pods.
fn new_namespace(host: &Host, name: &str) -> Namespace {
    meshwork_sys::netns::create(host.sandbox(name).netns.file_name().unwrap().to_str().unwrap()).unwrap();
    host.pod_namespace(name).unwrap()
}

/// Attaches a new namespace with `meshctl`, and returns it with its addresses.
fn attach(host: &Host, name: &str, flags: &[&str]) -> (Namespace, Vec<IpAddr>) {
    let namespace = new_namespace(host, name);
    let addresses = host.meshctl(&[&["attach", namespace.name(), "--pod", name], flags].concat()).unwrap();
    (namespace, addresses.split_whitespace().map(|address| address.parse().unwrap()).collect())
}

fn answers(from: &Namespace, to: IpAddr) -> bool {
    Ping::to(to).run(from).unwrap().received == 1
}
