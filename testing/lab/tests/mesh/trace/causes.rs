//! Drops outside the filter chains of the IP hooks. The daemons have only the Helm chart's capabilities.

use std::net::{IpAddr, TcpListener};

use meshwork_api::trace::{TraceCause as Cause, TraceStage as Stage, TraceVerdict};
use meshwork_lab::topology::HostNumber;
use meshwork_lab::{Lab, Pod, Running};

use super::nodes::restart_as_in_a_container;
use super::{Expected, NFT_UNDO, converges, finds, listen, nft_rule, shell, step, trace_until};
use crate::support::{wait_for_direct_paths, wait_until};

const V4: &str = "web db:80";
const V6: &str = "web db:80 -6";
const TUNNEL: &str = "meshwork0";

/// `web` is on h1 and `db` on h2.
struct Scene {
    _listeners: [TcpListener; 2],
    web: Pod,
    db: Pod,
    _daemons: [Running; 2],
    lab: Lab,
}

impl Scene {
    fn new(name: &str) -> Self {
        let lab = Lab::build(name).unwrap().hosts(2).up().unwrap();
        let _daemons = [1, 2].map(|number| restart_as_in_a_container(lab.host(number)));
        lab.hosts().iter().for_each(wait_for_direct_paths);
        let [web, db] = [(1, "web"), (2, "db")].map(|(host, name)| lab.host(host).pod(name).unwrap());
        let _listeners = [db.namespace(), lab.fabric().namespace()].map(listen);
        for arguments in [V4, V6] {
            converges(lab.host(1), arguments);
        }
        Self { _listeners, web, db, _daemons, lab }
    }

    fn shell(&self, node: &str, script: &str) {
        shell(self.lab.host(node[1..].parse().unwrap()).namespace(), script);
    }

    /// The host interfaces of `web` and `db`.
    fn links(&self) -> [String; 2] {
        [(1, &self.web), (2, &self.db)].map(|(host, pod)| {
            let route = self.lab.host(host).exec(["ip", "route", "get", &pod.ipv4().unwrap().to_string()]).unwrap();
            route.split(' ').skip_while(|word| *word != "dev").nth(1).unwrap().to_owned()
        })
    }

    /// Every interface and direction that the request and its reply pass, with a trace of alternating family.
    fn crossings(&self) -> [(Stage, &'static str, String, &'static str, &'static str); 8] {
        let [web, db] = self.links();
        [
            (Stage::Firewall, "h2", TUNNEL.into(), "ingress", V4),
            (Stage::Firewall, "h1", TUNNEL.into(), "egress", V6),
            (Stage::Firewall, "h1", web.clone(), "ingress", V6),
            (Stage::Firewall, "h2", db.clone(), "egress", V4),
            (Stage::Reply, "h2", db, "ingress", V4),
            (Stage::Reply, "h2", TUNNEL.into(), "egress", V4),
            (Stage::Reply, "h1", TUNNEL.into(), "ingress", V6),
            (Stage::Reply, "h1", web, "egress", V6),
        ]
    }

    /// Injects a fault on the expected node. The remedy's command, if any, and `undo` must each cure it.
    #[track_caller]
    fn check(&self, arguments: &str, inject: &str, undo: &str, expected: Expected<'_>) {
        self.shell(expected.1, inject);
        let remedy = finds(inject, self.lab.host(1), arguments, expected).remedy.unwrap();
        let command = remedy.split_once("to allow this packet, run `").and_then(|(_, rest)| rest.split('`').next());
        for cure in command.into_iter().chain([undo]) {
            self.shell(expected.1, cure);
            converges(self.lab.host(1), arguments);
        }
    }
}

#[test]
fn names_a_netdev_rule_on_any_interface() {
    let scene = Scene::new("tracenetdev");
    let check = |family: &str, (stage, node, device, hook, arguments): (Stage, &str, String, &str, &str)| {
        let rule = format!("tcp {}port 80 drop", if stage == Stage::Reply { 's' } else { 'd' });
        let [inject, undo] =
            [&nft_rule(&format!("{hook} device {device}"), &rule), NFT_UNDO].map(|it| it.replace("inet", family));
        scene.check(arguments, &inject, &undo, (stage, node, Cause::Firewall, &rule));
    };
    scene.crossings().into_iter().for_each(|crossing| check("netdev", crossing));
    check("inet", (Stage::Firewall, "h2", TUNNEL.into(), "ingress", V6));
    let masqueraded = format!("web {}:80", HostNumber::new(1).unwrap().gateway4());
    check("netdev", (Stage::Reply, "h1", "eth0".into(), "ingress", &masqueraded));
    for host in scene.lab.hosts() {
        wait_until("the removal of the traces' tables", || {
            !host.exec(["nft", "list", "tables"]).unwrap().contains("meshwork-t")
        });
    }
}

#[test]
fn names_a_qdisc_or_a_tc_filter_only_if_it_took_the_probe() {
    /// `TC_ACT_SHOT`, and `TC_ACT_STOLEN`, which no counter records.
    const DROP: u8 = 2;
    const STEAL: u8 = 4;
    let scene = Scene::new("tracetc");
    let [web, db] = scene.links();
    for (stage, node, device, arguments) in [(Stage::Firewall, "h2", &db, V4), (Stage::Reply, "h1", &web, V6)] {
        let (inject, undo) =
            (format!("tc qdisc add dev {device} root pfifo limit 0"), format!("tc qdisc del dev {device} root"));
        scene.check(
            arguments,
            &inject,
            &undo,
            (stage, node, Cause::TrafficControl, &format!("pfifo qdisc on {device}")),
        );
    }
    let filter = |device: &str, hook: &str, action: u8| {
        let add = format!("tc filter add dev {device} {hook} bpf da bytecode '1,6 0 0 {action}'");
        (format!("tc qdisc add dev {device} clsact; {add}"), format!("tc qdisc del dev {device} clsact"))
    };
    for (stage, node, device, hook, arguments) in scene.crossings() {
        let ((inject, undo), text) = (filter(&device, hook, DROP), format!("tc {hook} filter on {device}"));
        scene.check(arguments, &inject, &undo, (stage, node, Cause::TrafficControl, &text));
    }
    let (inject, undo) = filter(&db, "egress", STEAL);
    scene.check(V4, &inject, &undo, (Stage::Firewall, "h2", Cause::Unknown, &db));

    // The qdisc drops only the large pings, and the pod drops the probe.
    let (h1, address) = (scene.lab.host(1), scene.db.ipv4().unwrap().to_string());
    scene.shell("h2", &format!("tc qdisc add dev {db} root tbf rate 10mbit burst 500 limit 10000"));
    let pings = ["ping", "-i", "0.05", "-s", "1000", &address];
    let _pings = scene.web.namespace().spawn(pings, &h1.directory().join("ping.log")).unwrap();
    shell(scene.db.namespace(), &nft_rule("input", "tcp dport 80 drop"));
    finds("a silent pod behind a busy qdisc", h1, V4, (Stage::Reply, "h2", Cause::NoReply, "received the packet"));
    scene.shell("h2", &format!("tc -s qdisc show dev {db} | grep -q 'dropped [1-9]'"));
}

#[test]
fn names_an_ipsec_policy_of_any_direction() {
    const UNDO: &str = "ip xfrm policy flush";
    let scene = Scene::new("traceipsec");
    let [[web4, web6], [db4, db6]] = [&scene.web, &scene.db].map(|pod| [pod.ipv4().unwrap(), pod.ipv6().unwrap()]);
    let (block, esp) = ("action block", "tmpl proto esp mode transport");
    for (stage, node, arguments, policy, text) in [
        (Stage::Firewall, "h1", V4, format!("dst {db4} proto tcp dport 80 dir out {block}"), "dir out"),
        (Stage::Firewall, "h1", V6, format!("dst {db6} dir out {esp}"), "no security association"),
        (Stage::Firewall, "h2", V6, format!("dst {db6} dir fwd {block}"), "dir fwd"),
        (Stage::Reply, "h1", V4, format!("src {db4} dir fwd {esp}"), "only IPsec"),
        (Stage::Firewall, "h2", "web h2", format!("src {web4} dir in {block}"), "dir in"),
        (Stage::Reply, "h2", "web h2 -6", format!("dst {web6} dir out {block}"), "dir out"),
        (Stage::Firewall, "h1", "h1 db", format!("dst {db4} dir out {block}"), "dir out"),
        (Stage::Reply, "h1", "h1 db", format!("src {db4} dir in {block}"), "dir in"),
    ] {
        scene.check(arguments, &format!("ip xfrm policy add {policy}"), UNDO, (stage, node, Cause::Ipsec, text));
    }
    // The probe's mark is not known, and the first policy is for another port.
    let policies = format!(
        "ip xfrm policy add dst {db4} proto tcp dport 81 dir out {block}; ip xfrm policy add dst {db4} dir out mark 0 mask 1 {block}"
    );
    scene.check(V4, &policies, UNDO, (Stage::Route, "h1", Cause::Unknown, "unknown"));
    let [inject, undo] = ["add", "del"].map(|verb| format!("ip route {verb} blackhole {db6}"));
    scene.check("web db -6", &inject, &undo, (Stage::Route, "h1", Cause::NoRoute, "no usable route"));
}

#[test]
fn names_a_dnat_rule_that_misleads_the_probe() {
    let scene = Scene::new("tracednat");
    let (h1, db4, db6) = (scene.lab.host(1), scene.db.ipv4().unwrap(), scene.db.ipv6().unwrap());
    let IpAddr::V4(address) = db4 else { unreachable!() };
    let gone = std::net::Ipv4Addr::from(address.to_bits() + 50);
    let nft = |rule: &str| nft_rule("prerouting", rule).replace("type filter", "type nat");
    for (node, arguments, target) in [("h1", V4, format!("ip to {gone}")), ("h2", V6, format!("ip6 to [{db6}]:81"))] {
        scene.check(
            arguments,
            &nft(&format!("tcp dport 80 dnat {target}")),
            NFT_UNDO,
            (Stage::Firewall, node, Cause::Nat, "dnat"),
        );
    }
    for (tool, node, arguments, chain, target) in [
        ("iptables-nft", "h2", V4, "PREROUTING", gone.to_string()),
        ("iptables-nft", "h1", "h1 db:80", "OUTPUT", format!("{db4}:81")),
        ("iptables-legacy", "h2", V4, "PREROUTING", format!("{db4}:81")),
        ("ip6tables-legacy", "h1", V6, "PREROUTING", format!("[{db6}]:81")),
    ] {
        let [inject, undo] =
            ['A', 'D'].map(|verb| format!("{tool} -t nat -{verb} {chain} -p tcp --dport 80 -j DNAT --to '{target}'"));
        scene.check(arguments, &inject, &undo, (Stage::Firewall, node, Cause::Nat, "-j DNAT"));
    }

    // Published ports, of which only the last leads nowhere.
    let ports = format!("{{ 8080 : {db4} . 80, 8081 : {db4} . 81, 8082 : {gone} . 80 }}");
    scene.shell("h1", &nft(&format!("dnat ip to tcp dport map {ports}")));
    converges(h1, "web h1:8080");
    finds("a published port without a listener", h1, "web h1:8081", (Stage::Reply, "h2", Cause::NoListener, "reset"));
    finds("a published port without a pod", h1, "web h1:8082", (Stage::Firewall, "h1", Cause::Nat, "dnat"));
    let (report, _) = trace_until(h1, "web db:8080", |report| report.verdict == TraceVerdict::Reachable);
    assert_eq!(step(&report, Stage::Firewall).cause, Some(Cause::Nat), "a pod's translated port gives a warning");
}
