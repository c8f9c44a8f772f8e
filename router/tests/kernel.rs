//! Kernel objects in a namespace of their own, with `ip` and `nft` as witnesses. Needs root.

use std::collections::{BTreeMap, BTreeSet};
use std::net::UdpSocket;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_router::datapath::kernel::desired::Overlay;
use meshwork_router::datapath::kernel::driver::KernelDriver;
use meshwork_router::datapath::kernel::{TUN_NAME, purge, underlay};
use meshwork_router::services::{Frontend, Frontends};
use meshwork_sys::netlink::{Netlink, Veth, firewall_generation};
use meshwork_sys::netns::{self, NetNs};
use meshwork_sys::tun::{Tun, TunOptions};
use meshwork_wire::PeerId;

const POD_LINK: &str = "mw0123456789a";

/// A namespace that goes with the test.
struct Sandbox {
    name: String,
    netns: NetNs,
}

impl Sandbox {
    fn new(test: &str) -> Self {
        let name = format!("mwt-router-{test}-{}", std::process::id());
        let netns = netns::create(&name).expect("a namespace; this test needs root");
        Self { name, netns }
    }

    /// Runs a test's body inside.
    fn run(&self, body: impl FnOnce() + Send) {
        self.netns.run(body).expect("entered");
    }

    fn see(&self, program: &str, arguments: &[&str]) -> String {
        let arguments = ["netns", "exec", self.name.as_str(), program].into_iter().chain(arguments.iter().copied());
        let output = Command::new("ip").args(arguments).output().expect("ip runs");
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    fn everything(&self) -> String {
        [
            self.see("ip", &["-o", "link"]),
            self.see("ip", &["-o", "addr", "show", "dev", "lo"]),
            self.see("ip", &["route", "show", "proto", "83"]),
            self.see("ip", &["-6", "route", "show", "proto", "83"]),
            self.see("ip", &["nexthop"]),
            self.see("nft", &["list", "ruleset"]),
        ]
        .concat()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        netns::remove(&self.name).expect("removed");
    }
}

fn overlay() -> Arc<Overlay> {
    let peer_prefixes = ["10.40.0.0/13", "fd4d:6573:6877:2::/112"];
    let pod = vec!["10.32.0.2".parse().expect("an address"), "fd4d:6573:6877:1::2".parse().expect("an address")];
    Arc::new(Overlay {
        range4: "10.32.0.0/12".parse().expect("a prefix"),
        range6: "fd4d:6573:6877::/48".parse().expect("a prefix"),
        abroad: BTreeSet::new(),
        own4: "10.32.0.1".parse().ok(),
        own6: "fd4d:6573:6877:1::1".parse().ok(),
        local: BTreeSet::from(["10.32.0.0/13".parse().expect("a prefix")]),
        peers: BTreeMap::from([(
            PeerId([1; 16]),
            peer_prefixes.iter().map(|prefix| prefix.parse().expect("a prefix")).collect(),
        )]),
        pods: BTreeMap::from([(POD_LINK.to_owned(), pod)]),
        unlinked: BTreeSet::from(["10.32.0.7".parse().expect("an address")]),
        unmasqueraded: BTreeSet::from(["10.32.0.2".parse().expect("an address")]),
        exposed: false,
        dns: BTreeSet::new(),
        dns_only: BTreeSet::new(),
        dns_by_tun: false,
        mtu: 1400,
        narrow: BTreeMap::new(),
        clear: None,
        services: None,
    })
}

/// The TUN, a pod's link and the driver with the overlay applied.
fn set_up() -> (Tun, KernelDriver) {
    let mut netlink = Netlink::connect().expect("netlink");
    underlay::prepare(&mut netlink).expect("prepared");
    let tun = Tun::open(TUN_NAME, TunOptions { persistent: true, ..TunOptions::default() }).expect("a TUN");
    underlay::prepare_tun(&mut netlink).expect("prepared");
    netlink.create_veth(&Veth::new(POD_LINK, "pod")).expect("a link");
    let driver = KernelDriver::start(Netlink::connect().expect("netlink"), &BTreeSet::new()).expect("a thread");
    tokio::runtime::Builder::new_current_thread()
        .build()
        .expect("a runtime")
        .block_on(driver.route_pod(POD_LINK.to_owned(), overlay()))
        .expect("routed");
    (tun, driver)
}

fn eventually(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "{what} did not come true");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn ip_and_nft_show_the_desired_state() {
    let sandbox = Sandbox::new("asked");
    sandbox.run(|| {
        let (_tun, driver) = set_up();
        let routes = sandbox.see("ip", &["route", "show", "proto", "83"]);
        for route in [
            "10.32.0.0/12 dev meshwork0 scope link src 10.32.0.1",
            "unreachable 10.32.0.0/12 metric 4294967295",
            "unreachable 10.32.0.0/13",
            "10.32.0.2 dev mw0123456789a scope link src 10.32.0.1",
        ] {
            assert!(routes.contains(route), "{route} is missing of:\n{routes}");
        }
        assert!(routes.lines().any(|line| line.starts_with("10.40.0.0/13 nhid")), "{routes}");
        let nexthops = sandbox.see("ip", &["nexthop"]);
        assert_eq!(nexthops.matches("dev meshwork0").count(), 2, "{nexthops}");
        let table = sandbox.see("nft", &["list", "table", "inet", "meshwork"]);
        assert!(table.contains("\"mw0123456789a\" . 10.32.0.2"), "{table}");
        assert!(table.contains("ip saddr @unlinked4 fib saddr . iif oif missing"), "{table}");
        assert!(table.contains("elements = { 10.32.0.7 }"), "{table}");
        assert!(table.contains("ip saddr != @unmasqueraded4"), "{table}");
        let neighbours = sandbox.see("ip", &["neigh", "show", "dev", POD_LINK]);
        assert_eq!(neighbours.matches("PERMANENT").count(), 2, "{neighbours}");
        driver.stop();
    });
}

/// The kernel keeps the metrics of a route that is replaced by one without any.
#[test]
fn a_recovered_path_mtu_reaches_the_kernel() {
    let sandbox = Sandbox::new("narrow");
    sandbox.run(|| {
        let (_tun, driver) = set_up();
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let wide = overlay();
        let narrow = wide.peers.keys().map(|peer| (*peer, 1280)).collect();
        let narrow = Arc::new(Overlay { narrow, ..Overlay::clone(&wide) });
        let locked = |family| sandbox.see("ip", &[family, "route", "show", "proto", "83"]).contains("mtu lock 1280");
        for (overlay, is_narrow) in [(&narrow, true), (&wide, false), (&narrow, true), (&wide, false)] {
            runtime.block_on(driver.put(Arc::clone(overlay))).expect("in place");
            assert_eq!([locked("-4"), locked("-6")], [is_narrow; 2]);
        }
        driver.stop();
    });
}

/// Our own transaction fills the kernel's notification queue, which must not trigger another.
#[test]
fn attaching_many_pods_does_not_change_the_firewall() {
    let sandbox = Sandbox::new("full");
    sandbox.run(|| {
        let (_tun, driver) = set_up();
        let mut full = Overlay::clone(&overlay());
        for number in 0..2000u16 {
            let [high, low] = number.to_be_bytes();
            let six = format!("fd4d:6573:6877:1::{number:x}").parse().expect("an address");
            full.pods.insert(format!("mw{number:011x}"), vec![[10, 32, 1 + high, low].into(), six]);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(driver.put(Arc::new(full.clone()))).expect("in place");
        full.pods.pop_last();
        runtime.block_on(driver.put(Arc::new(full))).expect("in place");
        let generation = firewall_generation().expect("a generation");
        // Nothing else changed the table, so no check may report damage, with or without notifications.
        let look = || sandbox.see("nft", &["list", "table", "inet", "meshwork"]);
        let before = look();
        sandbox.see("nft", &["add", "table", "inet", "theirs"]);
        sandbox.see("ip", &["link", "set", "lo", "mtu", "60000"]);
        std::thread::sleep(Duration::from_secs(3));
        assert_eq!(firewall_generation().expect("a generation"), generation + 1, "theirs alone");
        assert_eq!((look(), driver.health().repairs), (before, 0));
        driver.stop();
    });
}

#[test]
fn concurrent_attach_and_detach_do_not_interfere() {
    let sandbox = Sandbox::new("crowd");
    sandbox.run(|| {
        let (_tun, driver) = set_up();
        let name = |number: u8| format!("mw{number:011x}");
        let mut crowd = Overlay::clone(&overlay());
        for number in 10..20 {
            Netlink::connect()
                .and_then(|mut netlink| netlink.create_veth(&Veth::new(&name(number), &format!("pod{number}"))))
                .expect("a link");
            crowd.pods.insert(name(number), vec![[10, 32, 1, number].into()]);
        }
        let crowd = Arc::new(crowd);
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(async {
            let come = |number| driver.route_pod(name(number), Arc::clone(&crowd));
            let first: Vec<_> = (10..15).map(come).collect();
            for routed in first {
                routed.await.expect("routed");
            }
            let second: Vec<_> = (15..21).map(come).collect();
            for number in 10..15 {
                driver.remove_link(name(number)).await.expect("removed");
            }
            for (number, routed) in (15..).zip(second) {
                assert_eq!(routed.await.is_ok(), number < 20, "{number}: one link was never made");
            }
        });
        let routes = sandbox.see("ip", &["route", "show", "proto", "83"]);
        let routed = |number: u8| routes.contains(&format!("10.32.1.{number} dev {}", name(number)));
        assert!((15..20).all(routed) && !(10..15).any(routed), "{routes}");
        assert!(driver.health().in_place, "{:?}", driver.health());
        driver.stop();
    });
}

#[test]
fn damaged_objects_are_repaired() {
    let sandbox = Sandbox::new("repair");
    sandbox.run(|| {
        let (_tun, driver) = set_up();
        driver.apply(overlay());
        let stands = || sandbox.see("ip", &["nexthop"]) + &rules(&sandbox) + &routes(&sandbox);
        let whole = stands();
        let nexthop = whole.split_whitespace().nth(1).expect("the id of a nexthop object").to_owned();
        let damages: [(&str, &[&str]); 7] = [
            ("ip", &["route", "del", "10.40.0.0/13"]),
            ("ip", &["route", "add", "10.50.0.0/16", "dev", POD_LINK, "proto", "83"]),
            ("ip", &["nexthop", "del", "id", &nexthop]),
            ("ip", &["address", "flush", "dev", TUN_NAME]),
            ("nft", &["flush", "ruleset"]),
            ("nft", &["flush", "table", "inet", "meshwork"]),
            ("nft", &["flush", "chain", "inet", "meshwork", "guard"]),
        ];
        let mut slowest = Duration::ZERO;
        for (program, arguments) in damages {
            let (repairs, damaged) = (driver.health().repairs, Instant::now());
            sandbox.see(program, arguments);
            eventually("the repair to be counted", || driver.health().repairs > repairs);
            eventually("the repair of all objects", || stands() == whole);
            slowest = slowest.max(damaged.elapsed());
        }
        let slowest = slowest.as_secs_f64();
        println!(
            "figure: {} kinds of damage put back by the driver alone, the slowest in {slowest:.2} s (bar 1 s)",
            damages.len()
        );
        driver.stop();
    });
}

#[test]
fn unrelated_changes_cause_no_repair() {
    let sandbox = Sandbox::new("others");
    sandbox.run(|| {
        let (_tun, driver) = set_up();
        let before = firewall_generation().expect("a generation");
        for number in 0..20 {
            sandbox.see("nft", &["add", "table", "inet", &format!("other{number}")]);
            sandbox.see("ip", &["route", "add", &format!("192.0.2.{number}"), "dev", POD_LINK]);
        }
        // The last change is damage: once it is repaired, all earlier changes have been processed.
        sandbox.see("nft", &["flush", "chain", "inet", "meshwork", "guard"]);
        eventually("the repair of the guard", || rules(&sandbox).contains("clear_blocked"));
        eventually("the repair to be counted", || driver.health().repairs == 1);
        assert_eq!(firewall_generation().expect("a generation"), before + 22, "twenty, the damage and one repair");
        driver.stop();
    });
}

fn rules(sandbox: &Sandbox) -> String {
    let listed = sandbox.see("nft", &["list", "ruleset"]);
    // Counters keep their values while other programs read them.
    listed.lines().filter(|line| !line.trim_start().starts_with("packets")).collect::<Vec<_>>().join("\n")
}

fn routes(sandbox: &Sandbox) -> String {
    let all = [&["-4", "route", "show", "table", "all"][..], &["-6", "route", "show", "table", "all"]];
    all.map(|arguments| sandbox.see("ip", arguments)).concat()
}

#[test]
fn purge_removes_exactly_our_objects() {
    let sandbox = Sandbox::new("purge");
    sandbox.run(|| {
        sandbox.see("ip", &["link", "add", "other0", "type", "veth", "peer", "name", "other1"]);
        sandbox.see("ip", &["link", "set", "other0", "up"]);
        sandbox.see("ip", &["route", "add", "192.0.2.0/24", "dev", "other0"]);
        sandbox.see("nft", &["add table inet other"]);
        let before = sandbox.everything();
        let (tun, driver) = set_up();
        assert!(sandbox.everything().contains(TUN_NAME), "there is something to purge");
        driver.stop();
        drop(tun);
        purge::purge(&mut Netlink::connect().expect("netlink")).expect("purged");
        assert_eq!(sandbox.everything(), before);
        assert!(sandbox.see("ip", &["route"]).contains("192.0.2.0/24"));
        purge::purge(&mut Netlink::connect().expect("netlink")).expect("a second time, with nothing to do");
    });
}

/// A UDP Service with two backends on the host, and a client that keeps one socket.
struct UdpService {
    driver: KernelDriver,
    backends: [UdpSocket; 2],
    client: UdpSocket,
}

impl UdpService {
    fn new(driver: KernelDriver) -> Self {
        let bind = || UdpSocket::bind("10.32.0.1:0").expect("a socket");
        let backends = [bind(), bind()];
        backends.iter().for_each(|backend| backend.set_nonblocking(true).expect("non-blocking"));
        Self { driver, backends, client: bind() }
    }

    /// Each backend is in a cluster of its own, whose virtual address leads to it even while it is unreachable.
    fn install(&self, preferred: usize, unreachable: Option<usize>) {
        let address = |backend: usize| self.backends[backend].local_addr().expect("bound");
        let answering = [(1, preferred), (2, 0), (3, 1)].map(|(last, backend)| {
            (Frontend { address: [240, 64, 0, last].into(), protocol: 17, port: 53 }, vec![address(backend)])
        });
        let silent = unreachable.into_iter().map(address).collect();
        let services = Some(Arc::new(Frontends { answering: answering.into(), silent, ..Frontends::default() }));
        let installed = self.driver.put(Arc::new(Overlay { services, ..(*overlay()).clone() }));
        tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(installed).expect("applied");
    }

    fn send(&self) {
        self.client.send_to(b"?", "240.64.0.1:53").expect("sent");
    }

    /// The backend that receives the client's next datagram.
    fn backend_in_use(&self) -> usize {
        self.send();
        eventually("delivery", || self.backends.iter().any(|backend| backend.peek_from(&mut [0]).is_ok()));
        self.backends.iter().position(|backend| backend.recv_from(&mut [0]).is_ok()).expect("delivered")
    }

    fn restart_driver(&mut self) {
        self.driver = KernelDriver::start(Netlink::connect().expect("netlink"), &BTreeSet::new()).expect("a thread");
    }
}

fn with_udp_service(name: &str, test: impl FnOnce(&Sandbox, UdpService) + Send) {
    let sandbox = Sandbox::new(name);
    sandbox.see("ip", &["link", "set", "lo", "up"]);
    sandbox.run(|| {
        let (_tun, driver) = set_up();
        let service = UdpService::new(driver);
        service.install(0, None);
        test(&sandbox, service);
    });
}

#[test]
fn a_udp_flow_leaves_a_failed_backend_that_was_no_longer_preferred() {
    with_udp_service("udp-failed", |_, service| {
        assert_eq!(service.backend_in_use(), 0);
        service.install(1, None);
        assert_eq!(service.backend_in_use(), 0, "a working backend keeps its clients");
        service.install(1, Some(0));
        assert_eq!(service.backend_in_use(), 1);
    });
}

#[test]
fn a_udp_flow_leaves_a_backend_that_failed_during_a_restart() {
    with_udp_service("udp-restart", |_, mut service| {
        assert_eq!(service.backend_in_use(), 0);
        for (unreachable, expected) in [(None, 0), (Some(0), 1)] {
            service.driver.stop();
            service.restart_driver();
            service.install(1, unreachable);
            assert_eq!(service.backend_in_use(), expected);
        }
    });
}

#[test]
fn a_udp_flow_that_began_without_the_service_table_is_translated_once_it_is_back() {
    with_udp_service("udp-flushed", |sandbox, mut service| {
        service.driver.stop();
        sandbox.see("nft", &["delete table inet meshwork-services"]);
        service.send();
        assert!(sandbox.see("conntrack", &["-L"]).contains("src=240.64.0.1"), "the flow is tracked without NAT");
        service.restart_driver();
        service.install(0, None);
        assert_eq!(service.backend_in_use(), 0);
    });
}

#[test]
fn a_routing_rule_counts_as_a_repair_only_after_its_deletion() {
    let sandbox = Sandbox::new("rules");
    sandbox.run(|| {
        let (_tun, driver) = set_up();
        let ip = |command: &str| sandbox.see("ip", &command.split(' ').collect::<Vec<_>>());
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        ip("route add blackhole default table 52");
        for (command, priority, is_repair) in [
            ("rule add priority 100 lookup 52", 99, false),
            ("rule add priority 50 lookup 52", 49, false),
            ("rule del priority 50", 99, false),
            ("rule del priority 99 to 10.32.0.0/12", 99, true),
        ] {
            ip(command);
            eventually(command, || ip(&format!("rule show priority {priority}")).contains("10.32.0.0/12"));
            // The reply comes after the events of the pass that added the rule.
            runtime.block_on(driver.put(overlay())).expect("applied");
            let events = format!("{:?}", driver.take_news());
            assert_eq!(events.contains("routing rule"), is_repair, "{command}: {events}");
        }
        driver.stop();
    });
}

#[test]
fn inherited_rules_test_both_underlay_marks_before_the_firewall_changes() {
    let sandbox = Sandbox::new("marks");
    sandbox.run(|| {
        let ip = |command: &str| sandbox.see("ip", &command.split(' ').collect::<Vec<_>>());
        let marked = |family: &str| {
            let listing = ip(&format!("{family} rule"));
            Vec::from_iter(listing.lines().filter_map(|line| Some(line.split_once("fwmark ")?.1.trim().to_owned())))
        };
        let families = [("-4", "10.32.0.0/12"), ("-6", "fd4d:6573:6877::/48")];
        for (family, pods) in families {
            ip(&format!("{family} rule add priority 100 from {pods} fwmark 0/0x20 lookup 6783 protocol 83"));
            ip(&format!("{family} rule add priority 200 fwmark 0/0x20 lookup 52"));
        }
        // A set of the wrong type stops the pass at the firewall.
        sandbox.see("nft", &["add table inet meshwork; add set inet meshwork overlay4 { type ether_addr; }"]);
        let driver = KernelDriver::start(Netlink::connect().expect("netlink"), &BTreeSet::new()).expect("a thread");
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(driver.put(overlay())).expect_err("the firewall is refused");
        for (family, _) in families {
            assert_eq!(marked(family), ["0/0x28 lookup 6783 proto 83", "0/0x20 lookup 52"]);
        }

        sandbox.see("nft", &["delete table inet meshwork"]);
        runtime.block_on(driver.put(overlay())).expect("applied");
        for (family, _) in families {
            assert_eq!(marked(family), ["0/0x20 lookup 52"], "the rules of a feature that is off are deleted");
        }
        driver.stop();
    });
}
