//! Pins the table `inet meshwork`, with the order of the rules in each chain.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::str::FromStr;
use std::sync::Arc;

use meshwork_wire::PeerId;
use meshwork_wire::host::HostRecord;

use super::{Action, Ruleset};
use crate::config::{ExemptPort, OutsideAccess};
use crate::datapath::kernel::desired::{self, Features, Overlay};
use crate::datapath::kernel::isolation::IsolatedPool;
use crate::datapath::kernel::layout::Guard;
use crate::datapath::kernel::native::{Admission, Feedback, Link, NativeTraffic};
use crate::datapath::kernel::node_traffic::NodeTraffic;
use crate::datapath::kernel::perimeter::Perimeter;
use crate::datapath::kernel::subnet_traffic::{Exits, MeshPorts, SubnetTraffic};
use crate::datapath::kernel::vxlan::VxlanConfig;

const PEER: PeerId = PeerId([1; 16]);

struct Node {
    overlay: Overlay,
    features: Features,
    perimeter: Perimeter,
}

type Enable = fn(&mut Node);

const FEATURES: [(&str, Enable); 13] = [
    ("pods and DNS", pods_and_dns),
    ("VXLAN", vxlan),
    ("host addresses", host_addresses),
    ("node encryption", node_encryption),
    ("perimeter", perimeter),
    ("BGP", bgp),
    ("subnet routes", subnet_routes),
    ("isolated pools", isolated_pools),
    ("an unreachable peer with unknown prefixes", |node| {
        node.features.unreachable = Arc::new([PeerId([9; 16])].into());
    }),
    ("an unreachable peer", |node| node.features.unreachable = Arc::new([PEER].into())),
    ("migration", |node| node.perimeter.migrating_from = list("10.244.0.0/16 10.245.0.0/16 fd44::/56")),
    ("service proxy", |node| node.perimeter.has_service_proxy = true),
    ("native routing", native_routing),
];

fn one<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn list<T: FromStr<Err: Debug>, C: FromIterator<T>>(words: &str) -> C {
    words.split(' ').map(one).collect()
}

fn pods_and_dns(Node { overlay, .. }: &mut Node) {
    overlay.unlinked = list("10.32.0.7 fd4d:6573:6877:1::7");
    overlay.unmasqueraded = list("10.32.0.2");
    overlay.dns = list("169.254.67.53:53 [fd4d:6573:6877::53]:53");
    overlay.dns_only = list("169.254.67.53");
    overlay.peers.entry(PEER).or_default().insert(one("10.32.0.9/32"));
}

fn vxlan(node: &mut Node) {
    let pairs = BTreeSet::from([(one("192.0.2.1"), one("192.0.2.2"))]);
    let (peers, inherited) = Default::default();
    node.overlay.clear = Some(VxlanConfig { port: 6784, mac: [2; 6], pairs, peers, inherited });
}

fn host_addresses(node: &mut Node) {
    let own: Vec<_> = list("192.0.2.1 2001:db8::1");
    let peers = BTreeMap::from([(PEER, HostRecord { addresses: list("192.0.2.2 2001:db8::2"), encrypts: true })]);
    node.features.nodes =
        Some(Arc::new(NodeTraffic { sources: own.clone(), own, peers, is_complete: true, ..NodeTraffic::default() }));
}

fn node_encryption(node: &mut Node) {
    host_addresses(node);
    let nodes = node.features.nodes.as_mut().and_then(Arc::get_mut).unwrap();
    nodes.exempt_ports = Some(vec![ExemptPort { protocol: 6, number: 6443 }]);
}

fn perimeter(Node { perimeter, .. }: &mut Node) {
    perimeter.allowed_sources = list("172.20.0.0/16");
    (perimeter.restrict_transit, perimeter.enabled_by_us) = (true, [true; 2]);
}

fn bgp(node: &mut Node) {
    node.perimeter.announced = Some(OutsideAccess {
        has_pods: true,
        cluster_ips: list("10.96.0.0/12"),
        external_ips: list("203.0.113.0/25"),
        load_balancer_ips: list("2001:db8:1::/64"),
        sources: list("172.21.0.0/16 2001:db8:2::/64"),
        service_sources: list("172.20.0.0/14"),
    });
}

fn subnet_routes(node: &mut Node) {
    let configured: Vec<_> = list("172.17.0.0/16 fd17::/64");
    node.features.tcp_listener = Some(one("0.0.0.0:6783"));
    node.features.subnets = Some(Arc::new(SubnetTraffic {
        accepted: list("172.16.0.0/16 fd16::/64"),
        exits: Exits { guarded: configured.clone(), permitted: [("eth1".to_owned(), configured.clone())].into() },
        configured,
        ports: MeshPorts { listen: 6783, spread: vec![40001, 40002] },
        ..SubnetTraffic::default()
    }));
}

fn isolated_pools(node: &mut Node) {
    let (links, unlinked, members) = (list("mw0123456789a"), list("10.32.0.7"), list("10.32.0.0/28"));
    let pools = &mut Arc::make_mut(&mut node.features.isolation).pools;
    pools.insert(7, IsolatedPool { name: "blue".to_owned(), links, unlinked, members });
}

fn native_routing(node: &mut Node) {
    let peer = |remote, interface, mac, prefixes| Admission {
        links: vec![Link { remote: one(remote), interface, gateway: one(remote), inputs: vec![interface], mac }],
        prefixes: list(prefixes),
    };
    node.features.native = Some(Arc::new(NativeTraffic {
        admissions: vec![
            peer("192.0.2.2", 2, Some([4; 6]), "10.40.0.0/16"),
            peer("198.51.100.2", 2, None, "10.41.0.0/16"),
            peer("2001:db8::2", 2, None, "fd4d:6573:6877:2::/112"),
        ],
        inbound_only: vec![peer("198.18.0.2", 3, None, "10.42.0.0/16")],
        paths: BTreeSet::new(),
        log_group: Some(83),
        feedback: Feedback::default(),
    }));
}

/// The commands that declare objects, sorted by object, and then each chain's rules as the kernel would order them.
fn listing(enabled: impl IntoIterator<Item = Enable>) -> Vec<String> {
    let mut node =
        Node { overlay: desired::tests::overlay(), features: Features::default(), perimeter: Perimeter::default() };
    enabled.into_iter().for_each(|enable| enable(&mut node));
    let script = crate::datapath::kernel::filters::compose(&node.overlay, &node.features, &node.perimeter);
    let (mut objects, mut chains): (BTreeMap<_, Vec<String>>, BTreeMap<_, Vec<String>>) = Default::default();
    for line in script.lines().skip(1) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [command, kind, "inet", "meshwork", name, rest @ ..] = &words[..] else { panic!("{line}") };
        let rest = rest.join(" ");
        match (*command, *kind) {
            ("add", "rule") => chains.entry(*name).or_default().push(rest),
            (_, "element") => objects.entry(("set", *name)).or_default().push(format!("elements {rest}")),
            _ => objects.entry((*kind, *name)).or_default().push(format!("{command} {rest}").trim().to_owned()),
        }
    }
    let objects = objects.into_iter().map(|((kind, name), commands)| format!("{kind} {name}: {}", commands.join(", ")));
    let rules = chains.iter().flat_map(|(chain, rules)| rules.iter().map(move |rule| format!("{chain}: {rule}")));
    objects.chain(rules).collect()
}

#[test]
fn all_features_together() {
    insta::assert_snapshot!(listing(FEATURES.map(|(_, enable)| enable)).join("\n"));
}

#[test]
fn each_feature_alone() {
    let plain = listing([]);
    let mut text = format!("# no feature\n{}\n", plain.join("\n"));
    let expose: Enable = |node| node.overlay.exposed = true;
    for (name, enable) in FEATURES.into_iter().chain([("exposed host", expose)]) {
        let changed = listing([enable]);
        text += &format!("\n# {name}\n");
        for (sign, lines, others) in [('-', &plain, &changed), ('+', &changed, &plain)] {
            let differing = lines.iter().enumerate().filter(|(_, line)| !others.contains(line));
            text.extend(differing.map(|(index, line)| format!("{sign}{index} {line}\n")));
        }
    }
    insta::assert_snapshot!(text);
}

#[test]
fn the_stage_decides_precedence_before_the_order_of_calls() {
    let mut rules = Ruleset::default();
    for (stage, interface) in [(Guard::Perimeter, 3), (Guard::NativePeers, 1), (Guard::Perimeter, 2)] {
        rules.add(stage, format!("meta iif {interface}"), Action::Accept);
    }
    let expected = [1, 3, 2].map(|interface| format!("add rule inet meshwork guard meta iif {interface} accept\n"));
    assert_eq!(rules.commands(), expected.concat());
}
