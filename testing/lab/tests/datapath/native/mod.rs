//! Native routing. The kernel's choice is read with `ip route get`, and what crosses the fabric with `tcpdump`.

mod guard;
mod lifecycle;
mod neighbours;
mod paths;
mod racks;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use meshwork_api::model::{Path, Paths};
use meshwork_lab::native::{self, FLAGS};
use meshwork_lab::{Builder, Host, Lab, Namespace, Ping, Pod, Progress, eventually};

use crate::support::{finish_capture, new_namespace, wait_until};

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

/// How a packet looks on the fabric, in the order in which paths are preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

    /// [`expect`] for pings between the pods, in both families.
    #[track_caller]
    fn expect(&self, wanted: Seen) {
        expect(&self.lab, self.pods[0].namespace(), self.pods[1].addresses(), wanted);
    }
}

/// Waits for a round of pings that all get replies, and whose readable requests and replies all look as `wanted`.
///
/// A stalled daemon misses probes, so traffic may take a fallback path for a while. A path that is preferred to `wanted`
/// fails the test at once.
#[track_caller]
fn expect(lab: &Lab, from: &Namespace, addresses: &[IpAddr], wanted: Seen) {
    eventually(TIMEOUT, &format!("pings to {addresses:?} that look {wanted:?}"), || {
        let capture = lab.capture("native", "")?;
        let ping = |address: &IpAddr| Ping::to(*address).count(3).marked(MARKER).run(from).unwrap().received;
        let replies = Vec::from_iter(addresses.iter().map(ping));
        let marked = finish_capture(lab, capture).into_iter().filter(|packet| packet.contains(MARKER));
        let mut kinds = BTreeSet::from_iter(marked.map(|packet| packet.ip.unwrap()).map(|ip| match ip.udp_ports {
            Some((_, 6784)) => Seen::Vxlan,
            _ if [ip.source, ip.destination].into_iter().all(meshwork_lab::topology::is_overlay) => Seen::Native,
            _ => panic!("a pod's packet was translated: {ip:?}"),
        }));
        if kinds.is_empty() {
            kinds.insert(Seen::Encrypted);
        }
        assert!(kinds.iter().all(|kind| *kind >= wanted), "{kinds:?} instead of {wanted:?}");
        let is_done = replies.iter().all(|count| *count == 3) && kinds.iter().all(|kind| *kind == wanted);
        Ok(if is_done { Progress::Done(()) } else { Progress::Missing(format!("{kinds:?}, replies {replies:?}")) })
    })
    .unwrap();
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

/// Attaches a new namespace with `meshctl`, and returns it with its addresses.
fn attach(host: &Host, name: &str, flags: &[&str]) -> (Namespace, Vec<IpAddr>) {
    let namespace = new_namespace(host, name);
    let addresses = host.meshctl(&[&["attach", namespace.name(), "--pod", name], flags].concat()).unwrap();
    (namespace, addresses.split_whitespace().map(|address| address.parse().unwrap()).collect())
}

fn answers(from: &Namespace, to: IpAddr) -> bool {
    Ping::to(to).run(from).unwrap().received == 1
}
