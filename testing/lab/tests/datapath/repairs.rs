//! The daemon repairs its kernel objects within a second and leaves foreign ones alone. Checked with `ip`, `nft`,
//! `bridge` and `ping`. Each repair is timed from the start of the damaging command.

use std::time::{Duration, Instant};

use meshwork_api::model::{PathKind, Status};
use meshwork_lab::{Host, Lab, Ping, Pod, Progress, eventually, switching, took_within};
use serde_json::Value;

use crate::support::{wait_for_kernel_objects, wait_until};

/// Periodic reconciliation backs off to a minute on a busy machine.
const DEADLINE: Duration = Duration::from_secs(70);
const TARGET: Duration = Duration::from_secs(1);
const OFF: &[&str] = &["--encryption", "off"];

/// Lists one kind of kernel object.
type Listing = fn(&Host) -> String;

#[test]
fn damaged_kernel_objects_are_repaired_and_foreign_ones_are_kept() {
    // With both families allowed, a repaired path could return on the other VXLAN device.
    let ipv4_only = &["--encryption", "trusted", "--trusted-subnet", "198.18.0.0/16"];
    let lab = Lab::build("repairs").unwrap().hosts(2).flags(1, ipv4_only).flags(2, ipv4_only).up().unwrap();
    let host = lab.host(1);
    let pods = [host.pod("own").unwrap(), lab.host(2).pod("other").unwrap()];
    switching::wait_for(host, lab.host(2), &pods[1], PathKind::Vxlan).unwrap();
    switching::wait_for(lab.host(2), host, &pods[0], PathKind::Vxlan).unwrap();
    wait_for_kernel_objects(host);

    // A flush also removes foreign rules, so they are created afterwards.
    assert_repaired(host, "flushed firewall", "nft flush ruleset", rules, "table inet meshwork");
    let theirs = make_foreign_objects(host);
    firewall_rules_are_repaired(host, &pods[0]);
    routes_are_repaired(host, &pods);
    devices_are_repaired(host, &pods);
    pod_links_and_sysctls_are_repaired(host, &pods);
    assert_eq!(foreign_objects(host), theirs);
    lab.wait_until_ready(DEADLINE).unwrap();
}

#[test]
fn a_new_underlay_name_and_mtu_are_reported_and_applied() {
    let lab = Lab::build("repairlink").unwrap().hosts(2).flags(1, OFF).flags(2, OFF).up().unwrap();
    let host = lab.host(1);
    let pods = [host.pod("own").unwrap(), lab.host(2).pod("other").unwrap()];
    let theirs = make_foreign_objects(host);
    a_renamed_underlay_is_reported(host, &pods);
    a_new_underlay_mtu_is_applied(host);
    assert_eq!(foreign_objects(host), theirs);
    lab.wait_until_ready(DEADLINE).unwrap();
}

fn firewall_rules_are_repaired(host: &Host, pod: &Pod) {
    let listed = host.exec(["nft", "-a", "list", "chain", "inet", "meshwork", "guard"]).unwrap();
    let rule = listed.lines().rfind(|line| line.contains("drop # handle")).unwrap();
    let handle = rule.rsplit(' ').next().unwrap();
    let delete = format!("nft delete rule inet meshwork guard handle {handle}");
    assert_repaired(host, "deleted firewall rule", &delete, rules, "table inet meshwork");

    let (address, link) = (pod.ipv4().unwrap(), link_of(host, pod));
    let delete = format!("nft delete element inet meshwork pods4 {{ \"{link}\" . {address} }}");
    assert_repaired(host, "deleted source of a pod", &delete, rules, "table inet meshwork");
}

fn routes_are_repaired(host: &Host, pods: &[Pod; 2]) {
    let listed = routes(host);
    let to_peer = listed.lines().find(|route| route.contains(" nhid ")).unwrap();
    let prefix = to_peer.split(' ').next().unwrap();
    assert_repaired(host, "deleted route to a peer", &format!("ip route delete {prefix}"), routes, "route to");

    let pod = pods[0].ipv4().unwrap();
    assert_repaired(
        host,
        "deleted route to a pod",
        &format!("ip route delete {pod}"),
        routes,
        &format!("route to {pod}"),
    );

    let nexthops = nexthops(host);
    let nexthop = nexthops.lines().find(|nexthop| nexthop.contains("dev meshwork-vx")).unwrap();
    let id = nexthop.split(' ').nth(1).unwrap();
    assert_repaired(
        host,
        "deleted nexthop",
        &format!("ip nexthop delete id {id}"),
        self::nexthops,
        &format!("nexthop {id}"),
    );
    assert!(reaches(pods));
}

fn devices_are_repaired(host: &Host, pods: &[Pod; 2]) {
    let own = host.get::<Status>("/v1/status").unwrap().overlay[0];
    let delete = format!("ip address delete {own}/32 dev meshwork0");
    assert_repaired(host, "deleted address of meshwork0", &delete, addresses, &format!("address {own}"));
    assert_repaired(host, "wrong MTU of meshwork0", "ip link set meshwork0 mtu 1300", devices, "MTU of meshwork0");
    assert_repaired(
        host,
        "wrong MTU of meshwork-vx",
        "ip link set meshwork-vx mtu 1300",
        devices,
        "MTU of meshwork-vx",
    );
    assert_repaired(host, "downed meshwork-vx", "ip link set meshwork-vx down", devices, "link meshwork-vx");
    assert_repaired(host, "deleted meshwork-vx", "ip link delete meshwork-vx", everything, "link meshwork-vx");
    assert!(reaches(pods), "over the new device");

    let before = everything(host);
    let broken = Instant::now();
    run(host, "ip link delete meshwork-vx");
    eventually(DEADLINE, "pods that reach each other", || {
        Ok(if reaches(pods) { Progress::Done(()) } else { Progress::Missing("an answer".into()) })
    })
    .unwrap();
    took_within("deleted meshwork-vx, pods reach each other again", broken.elapsed(), TARGET);
    wait_until_restored(host, everything, &before);
}

fn pod_links_and_sysctls_are_repaired(host: &Host, pods: &[Pod; 2]) {
    let (link, address) = (link_of(host, &pods[0]), pods[0].ipv4().unwrap());
    let downed = format!("ip link set {link} down");
    assert_repaired(host, "downed link of a pod", &downed, everything, &format!("link {link}"));
    let forgotten = format!("ip neighbour delete {address} dev {link}");
    assert_repaired(host, "neighbour that is a pod", &forgotten, everything, &format!("neighbour {address}"));
    let gateway = format!("ip address delete fe80::1/64 dev {link}");
    assert_repaired(host, "pod's IPv6 gateway", &gateway, everything, &format!("gateway on {link}"));
    assert_repaired(
        host,
        "pods' IPv4 gateway",
        "ip address delete 169.254.1.1/32 dev lo",
        everything,
        "address 169.254.1.1",
    );
    assert_repaired(host, "forwarding", "sysctl -qw net.ipv4.ip_forward=0", settings, "settings of this host");
    let filter = |name: &str| format!("sysctl -qw net.ipv4.conf.{name}.rp_filter=1");
    for device in ["meshwork0", "meshwork-vx", &link] {
        assert_repaired(
            host,
            &format!("settings of {device}"),
            &filter(device),
            settings,
            &format!("settings of {device}"),
        );
    }
    assert!(reaches(pods));
}

/// An overlapping route is reported with its interface, which shows whether the daemon knows the new name.
fn a_renamed_underlay_is_reported(host: &Host, pods: &[Pod; 2]) {
    const OVERLAP: &str = "10.47.255.254/32";
    run(host, &format!("ip route add {OVERLAP} dev eth0 scope link"));
    let reported = |name: &str| {
        eventually(DEADLINE, &format!("{name} in status"), || {
            let reasons = host.get::<Status>("/v1/status")?.reasons;
            let reported = reasons.iter().any(|reason| reason.contains(OVERLAP) && reason.contains(name));
            Ok(if reported { Progress::Done(()) } else { Progress::Missing(format!("{reasons:?}")) })
        })
        .unwrap();
    };
    reported("eth0");
    for (from, to) in [("eth0", "uplink0"), ("uplink0", "eth0")] {
        let renamed = Instant::now();
        run(host, &format!("ip link set {from} name {to}"));
        reported(to);
        took_within(&format!("underlay's new name {to} reported"), renamed.elapsed(), TARGET);
        assert!(reaches(pods), "under its new name");
    }
    run(host, &format!("ip route delete {OVERLAP}"));
}

fn a_new_underlay_mtu_is_applied(host: &Host) {
    for (underlay, overlay) in [(1450, 1350), (1500, 1400)] {
        let changed = Instant::now();
        run(host, &format!("ip link set eth0 mtu {underlay}"));
        eventually(DEADLINE, "devices of the new MTU", || {
            let devices = devices(host);
            // Existing pods keep their MTU.
            let mut shared = devices.lines().filter(|device| device.starts_with("meshwork"));
            let follow = shared.all(|device| device.contains(&format!(" mtu {overlay} ")));
            let reported = host.get::<Status>("/v1/status")?.mtu == overlay;
            Ok(if follow && reported { Progress::Done(()) } else { Progress::Missing(devices) })
        })
        .unwrap();
        took_within(&format!("underlay's MTU {underlay}, overlay follows"), changed.elapsed(), TARGET);
    }
}

/// Runs `damage` and measures the time until `listing` is restored. Then checks that all other objects are restored
/// too, and that an event names `object`.
fn assert_repaired(host: &Host, what: &str, damage: &str, listing: Listing, object: &str) {
    let (part, whole, reported) = (listing(host), everything(host), repairs(host).len());
    let broken = Instant::now();
    run(host, damage);
    wait_until_restored(host, listing, &part);
    took_within(&format!("{what} repaired"), broken.elapsed(), TARGET);
    wait_until_restored(host, everything, &whole);
    eventually(DEADLINE, &format!("an event for the {what}"), || {
        let repairs = repairs(host).split_off(reported);
        let named = repairs.iter().any(|objects| objects.contains(object));
        Ok(if named { Progress::Done(()) } else { Progress::Missing(format!("{object} in {repairs:?}")) })
    })
    .unwrap();
}

fn wait_until_restored(host: &Host, listing: Listing, before: &str) {
    eventually(DEADLINE, "the original kernel objects", || {
        let now = listing(host);
        Ok(if now == before { Progress::Done(()) } else { Progress::Missing(format!("{before}instead of\n{now}")) })
    })
    .unwrap();
}

/// The objects named by each repair event.
fn repairs(host: &Host) -> Vec<String> {
    let printed = host.meshctl(&["events", "-o", "json"]).unwrap();
    let events = printed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    events.filter(|event| event["kind"] == "kernel_repaired").map(|event| event["objects"].to_string()).collect()
}

fn everything(host: &Host) -> String {
    let vxlan = ["bridge fdb show dev meshwork-vx", "ip neighbour show dev meshwork-vx nud permanent"];
    let vxlan = vxlan.map(|line| sorted(&list(host, line))).concat();
    let pods = sorted(&list(host, "ip neighbour show nud permanent"));
    [rules(host), routes(host), nexthops(host), addresses(host), devices(host), settings(host), vxlan, pods].concat()
}

/// Our sysctls, without those of the underlay.
fn settings(host: &Host) -> String {
    // `sysctl -a` would read every setting of the kernel.
    let script = "cd /proc/sys/net; grep -s . ipv4/ip_forward ipv[46]/conf/{all,lo,mw*,meshwork*}/{forwarding,rp_filter,accept_ra}";
    let all = String::from_utf8(host.namespace().output(["bash", "-c", script]).unwrap().stdout).unwrap();
    assert!(all.contains("rp_filter"), "{all}");
    sorted(&all)
}

/// Without the counters, which keep changing.
fn rules(host: &Host) -> String {
    let listed = list(host, "nft list table inet meshwork");
    listed.lines().filter(|line| !line.trim_start().starts_with("packets")).flat_map(|line| [line, "\n"]).collect()
}

fn routes(host: &Host) -> String {
    ["-4", "-6"].map(|family| list(host, &format!("ip {family} route show table all proto 83"))).concat()
}

fn nexthops(host: &Host) -> String {
    list(host, "ip nexthop show proto 83")
}

/// Sorted, because a restored address is listed last.
fn addresses(host: &Host) -> String {
    let all = list(host, "ip -brief address");
    let of_device = |line: &str| {
        let mut words: Vec<&str> = line.split_whitespace().collect();
        words[2..].sort_unstable();
        words.join(" ") + "\n"
    };
    sorted(&all.lines().filter(|line| !line.starts_with("eth0")).map(of_device).collect::<String>())
}

/// Without the indices, which change when a device is recreated.
fn devices(host: &Host) -> String {
    let links = list(host, "ip -o link show");
    let ours = links
        .lines()
        .filter_map(|link| link.split_once(": "))
        .filter(|(_, link)| ["meshwork", "mw"].iter().any(|ours| link.starts_with(ours)));
    sorted(&ours.flat_map(|(_, link)| [link, "\n"]).collect::<String>())
}

fn sorted(listed: &str) -> String {
    let mut lines: Vec<&str> = listed.lines().collect();
    lines.sort_unstable();
    lines.join("\n") + "\n"
}

fn make_foreign_objects(host: &Host) -> String {
    for line in [
        "nft add table inet foreign",
        "nft add chain inet foreign door { type filter hook input priority 0; }",
        "nft add rule inet foreign door tcp dport 4711 drop",
        "ip link add foreign0 type veth peer name foreign1",
        "ip link set foreign0 up",
        "ip link set foreign1 up",
        "ip route add 192.0.2.0/24 dev foreign0",
        "ip rule add from 192.0.2.0/24 lookup 77 priority 77",
        "ip nexthop add id 7 dev foreign0",
    ] {
        run(host, line);
    }
    for link in ["foreign0", "foreign1"] {
        wait_until("a link-local address", || run(host, &format!("ip address show {link}")).contains("fe80::"));
    }
    foreign_objects(host)
}

fn foreign_objects(host: &Host) -> String {
    let lines = [
        "nft list table inet foreign",
        "ip -o link show foreign0",
        "ip route show 192.0.2.0/24",
        "ip rule show",
        "ip nexthop show id 7",
    ];
    lines.map(|line| run(host, line)).concat()
}

/// The host end of a pod's link.
fn link_of(host: &Host, pod: &Pod) -> String {
    let route = run(host, &format!("ip route show {}", pod.ipv4().unwrap()));
    route.split_whitespace().find(|word| word.starts_with("mw")).unwrap().to_owned()
}

fn reaches(pods: &[Pod; 2]) -> bool {
    let both = |from: &Pod, to: &Pod| {
        let answers = to.addresses().iter().map(|&to| Ping::to(to).run(from.namespace()).unwrap().received);
        answers.sum::<u32>() == 2
    };
    both(&pods[0], &pods[1]) && both(&pods[1], &pods[0])
}

fn run(host: &Host, line: &str) -> String {
    host.exec(line.split(' ')).unwrap()
}

/// A command's output, which is empty if the object does not exist.
fn list(host: &Host, line: &str) -> String {
    let output = host.namespace().output(line.split(' ')).unwrap();
    String::from_utf8(output.stdout).unwrap()
}
