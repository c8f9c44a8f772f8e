//! One run with a different fault for each check. All other results are the positive control.

use std::collections::BTreeSet;

use meshwork_api::connectivity::{ECHO_PORT, EGRESS_DENIED_PORT, INGRESS_DENIED_PORT};
use meshwork_lab::topology::HOST_LINK;
use meshwork_lab::{Lab, Running};
use meshwork_sys::process::{Signal, signal};

use super::{Report, assert_nothing_left, endpoints, id, start_held};

pub(super) fn each_fault_fails_one_check_of_one_pair(lab: &Lab, controller: &Running) {
    let test = start_held(lab, controller, &["-o", "json"]);
    let [clients, servers] = ["client", "server"].map(|role| {
        [1, 2, 3]
            .map(|host| endpoints(lab.host(host)).into_iter().find(|lease| lease.pod.name.starts_with(role)).unwrap())
    });
    let address = |lease: &meshwork_api::model::Lease, is_ipv4| {
        *lease.addresses.iter().find(|address| address.is_ipv4() == is_ipv4).unwrap()
    };
    let pair = |from: usize, to: usize| {
        format!("ip saddr {} ip daddr {}", address(&clients[from - 1], true), address(&servers[to - 1], true))
    };
    // Only the queries for h2's server have its short ID at this offset.
    let h2_in_query: String = id(lab.host(2)).short().bytes().map(|byte| format!("{byte:02x}")).collect();
    let (forward, nat) = ("filter hook forward priority -50", "nat hook prerouting priority -110");
    let on_link = |hook, link: &str| format!("filter hook {hook} device {link} priority 0");
    let [sent, delivered] =
        [on_link("ingress", &clients[0].host_interface), on_link("egress", &servers[1].host_interface)];
    let [client2, server1] = [&clients[1], &servers[0]].map(|lease| address(lease, false));
    let faults = [
        ("h1 h2 pod-to-pod ipv4", 2, "inet", forward, format!("{} drop", pair(1, 2))),
        (
            "h2 h1 full-size ipv6",
            1,
            "inet",
            forward,
            format!("ip6 saddr {client2} ip6 daddr {server1} meta length > 1280 drop"),
        ),
        ("h2 h1 service ipv4", 2, "inet", forward, format!("{} ct status dnat drop", pair(2, 1))),
        (
            "h3 h2 dns ipv4,h3 h2 dns ipv6",
            3,
            "inet",
            "filter hook input priority 0",
            format!("udp dport 53 @th,296,64 0x{h2_in_query} drop"),
        ),
        // Another program's NAT takes connections around the policies.
        (
            "h1 h3 policy-ingress ipv4",
            3,
            "ip",
            nat,
            format!("{} tcp dport {INGRESS_DENIED_PORT} dnat to :{ECHO_PORT}", pair(1, 3)),
        ),
        (
            "h3 h1 policy-egress ipv4",
            3,
            "ip",
            nat,
            format!("{} tcp dport {EGRESS_DENIED_PORT} dnat to :{ECHO_PORT}", pair(3, 1)),
        ),
        (
            "h3 h2 multicast ipv4",
            2,
            "netdev",
            &delivered,
            format!("ip saddr {} ip daddr 224.0.0.0/4 drop", address(&clients[2], true)),
        ),
        // A port mirror copies pod traffic to the underlay.
        ("h1 h3 encryption ipv4", 1, "netdev", &sent, format!("{} dup to {HOST_LINK}", pair(1, 3))),
    ];
    for (number, (_, host, family, hook, rule)) in faults.iter().enumerate() {
        let table = format!("table {family} fault{number} {{ chain fault {{ type {hook}; {rule}; }}; }}");
        lab.host(*host).exec(["nft", &table]).unwrap();
    }
    signal(controller.id(), Signal::Continue).unwrap();
    let report = Report::read(&test.wait_with_output().unwrap());
    let expected: BTreeSet<_> = faults.iter().flat_map(|fault| fault.0.split(',')).map(str::to_owned).collect();
    assert_eq!(report.with("failed"), expected);
    assert!(!report.passed && report.with("skipped").contains("h1 h2 full-size ipv4"));
    for (number, (_, host, family, ..)) in faults.iter().enumerate() {
        lab.host(*host).exec(["nft", &format!("delete table {family} fault{number}")]).unwrap();
    }
    assert_nothing_left(lab);
}
