//! The datapath probe, compared with the traffic of real pods.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::health::{PROBE_LINK, ProbeReport};
use meshwork_api::install::Installation;
use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab, Pod, Progress, eventually, figure};
use meshwork_sys::netlink::Netlink;

use crate::support::wait_until;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A fault is reported within this time.
const DETECTION: Duration = Duration::from_secs(10);

const PORT: u16 = 8080;

struct Fault {
    inject: &'static str,
    /// Parts of the expected reason.
    reported: [&'static str; 2],
    stays_ready: bool,
    /// For a fault for which `status` prints no command.
    undo: Option<&'static str>,
}

const FAULTS: [Fault; 6] = [
    Fault {
        inject:
            "nft 'add table inet host; add chain inet host routed { type filter hook forward priority 5; policy drop; }
                 add rule inet host routed ct state established,related accept
                 add chain inet host harmless { type filter hook forward priority 0; }
                 add rule inet host harmless tcp dport 25 drop'",
        reported: [
            "step forward: no IPv4 ICMP/TCP/UDP, IPv6",
            ": dropped by chain routed of nftables table inet host;",
        ],
        stays_ready: false,
        undo: None,
    },
    Fault {
        inject:
            "nft 'add table inet host; add chain inet host incoming { type filter hook input priority 0; policy drop; }
                 add rule inet host incoming ct state vmap { established: accept, invalid: drop }
                 add rule inet host incoming meta l4proto 58 accept; add rule inet host incoming udp dport 6783 accept'",
        reported: ["step dns", ": dropped by chain incoming of nftables table inet host;"],
        stays_ready: true,
        undo: None,
    },
    Fault {
        inject: "iptables-legacy -N site && iptables-legacy -A site -p tcp -j REJECT --reject-with tcp-reset &&
                 iptables-legacy -I FORWARD -j site",
        reported: ["step forward: no IPv4 TCP between", ": dropped by chain FORWARD of iptables-legacy table filter;"],
        stays_ready: true,
        undo: None,
    },
    Fault {
        inject: "ip6tables-nft -t mangle -A PREROUTING -i meshwork0 -m conntrack --ctstate NEW -j DROP",
        reported: ["step tunnel: no IPv6 ICMP/TCP/UDP", ": dropped by chain PREROUTING of ip6tables-nft table mangle;"],
        stays_ready: true,
        undo: None,
    },
    Fault {
        inject: "ip rule add iif meshwork0 blackhole priority 0",
        reported: ["step tunnel: no IPv4 ICMP/TCP/UDP between", "no blocking firewall chain"],
        stays_ready: false,
        undo: Some("ip rule del iif meshwork0 blackhole priority 0"),
    },
    Fault {
        inject: "nft 'add table inet host; add chain inet host incoming { type filter hook input priority 0; }
                 add rule inet host incoming udp dport 1024-9999 drop'",
        reported: ["UDP port 6783", ": dropped by chain incoming of nftables table inet host;"],
        stays_ready: true,
        undo: None,
    },
];

#[test]
fn each_fault_is_named_on_its_own_node_and_the_printed_command_repairs_it() {
    let count = FAULTS.len() as u16 + 1;
    let lab = Lab::build("health").unwrap().hosts(count);
    let lab = (1..=count).fold(lab, |lab, host| lab.flags(host, &["--host-firewall", "off"])).up().unwrap();
    let (intact, others) = lab.hosts().split_first().unwrap();
    let client = intact.pod("client").unwrap();
    let servers: Vec<Pod> = others.iter().map(|host| host.pod("server").unwrap()).collect();
    thread::scope(|scope| {
        for ((fault, host), server) in FAULTS.iter().zip(others).zip(&servers) {
            scope.spawn(|| break_and_repair(fault, host, server, &client));
        }
    });
    let events = intact.meshctl(&["events"]).unwrap();
    assert!(status(intact).ready && !events.contains("datapath probe"), "{events}");
}

fn break_and_repair(fault: &Fault, host: &Host, server: &Pod, client: &Pod) {
    let _listener = server.namespace().run(|| TcpListener::bind(("::", PORT))).unwrap().unwrap();
    let traffic_flows = || {
        server.addresses().iter().all(|address| connects(client, SocketAddr::new(*address, PORT)))
            && connects(server, "169.254.67.53:53".parse().unwrap())
    };
    wait_for(host, |status| status.healthy && traffic_flows());

    shell(host, fault.inject);
    let (injected, is_expected) = (Instant::now(), |text: &str| fault.reported.iter().all(|part| text.contains(part)));
    let broken = wait_for(host, |status| status.reasons.iter().any(|reason| is_expected(reason)));
    let reason = broken.reasons.iter().find(|reason| is_expected(reason)).unwrap();
    figure(format_args!("after {:.1?} (target {DETECTION:?}): {reason}", injected.elapsed()));
    assert_eq!(broken.ready, fault.stays_ready, "{reason}");
    assert!(!traffic_flows(), "{reason}");
    for command in [&["status"][..], &["check", "install"]] {
        let output = host.namespace().output(host.meshctl_line(command)).unwrap();
        assert!(output.status.code() == Some(1) && is_expected(&String::from_utf8_lossy(&output.stdout)), "{output:?}");
    }

    if reason.contains("datapath probe") {
        wait_for(host, |_| host.meshctl(&["events"]).unwrap().contains("datapath probe"));
    }

    shell(host, fault.undo.unwrap_or_else(|| reason.split('`').nth(1).unwrap()));
    wait_for(host, |status| status.healthy && traffic_flows());
}

#[test]
fn a_single_node_raises_no_false_alarm_and_counts_no_probe_packets() {
    let mut lab = Lab::build("healthy").unwrap().hosts(1).without_daemons().unwrap();
    lab.host(1).namespace().sysctl("net.ipv6.conf.all.disable_ipv6", "1").unwrap();
    shell(lab.host(1), "iptables-nft -t nat -A POSTROUTING ! -o lo -j MASQUERADE");
    lab.start().unwrap();
    let host = lab.host(1);
    let installed: Installation =
        serde_json::from_str(&host.meshctl(&["-o", "json", "check", "install"]).unwrap()).unwrap();
    for name in ["forward", "tunnel", "dns"] {
        assert!(installed.steps.iter().any(|step| step.what == name && step.good), "{installed:?}");
    }

    host.take_over().unwrap();
    wait_for(host, |_| host.get::<ProbeReport>("/v1/health").unwrap().steps.len() == 3);
    let is_routed = || host.exec(["ip", "route"]).unwrap().contains(PROBE_LINK);
    // The kernel's MLD reports for a new tunnel device count as drops during the first second.
    wait_for(host, |before| {
        let probed = probe_bytes(host);
        wait_for(host, |_| probe_bytes(host) > probed);
        status(host).drops == before.drops
    });
    for damage in ["ip link delete", "ip route flush dev"] {
        shell(host, &format!("{damage} {PROBE_LINK}"));
        wait_for(host, |status| status.healthy && is_routed());
    }
    let events = host.meshctl(&["events"]).unwrap();
    assert!(events.contains("healthy") && !events.contains("datapath probe"), "{events}");
    assert_eq!(status(host).ipam.allocated, 1, "only the node's own address");
    let metrics = host.exec(["curl", "-s", "http://127.0.0.1:6782/metrics"]).unwrap();
    let dns: Vec<_> =
        metrics.lines().filter(|line| line.starts_with("meshwork_dns_") && line.contains("_total")).collect();
    assert!(!dns.is_empty() && dns.iter().all(|line| line.ends_with(" 0")), "{dns:?}");

    host.kill().unwrap();
    wait_until("the removal of the probe's link", || !host.exec(["ip", "link"]).unwrap().contains(PROBE_LINK));
}

#[test]
fn a_chain_that_blocks_only_the_outside_is_named() {
    let lab = Lab::build("egress").unwrap().hosts(2).up().unwrap();
    let (host, pod) = (lab.host(1), lab.host(1).pod("client").unwrap());
    let outside = SocketAddr::new(lab.host(2).underlay()[0], 443);
    let _listener = lab.host(2).namespace().run(|| TcpListener::bind(outside)).unwrap().unwrap();
    shell(host, "iptables-nft -A FORWARD -o eth0 -j DROP");
    assert!(!connects(&pod, outside));
    let broken = wait_for(host, |status| status.reasons.concat().contains("the outside: dropped by chain FORWARD"));
    assert!(broken.ready && !broken.healthy);
    shell(host, broken.reasons.concat().split('`').nth(1).unwrap());
    wait_for(host, |status| status.healthy && connects(&pod, outside));
}

fn probe_bytes(host: &Host) -> u64 {
    let link = host.namespace().run(|| Netlink::connect()?.link(PROBE_LINK)).unwrap().unwrap();
    link.unwrap().traffic.received_bytes
}

fn connects(from: &Pod, to: SocketAddr) -> bool {
    from.namespace().run(|| TcpStream::connect_timeout(&to, Duration::from_millis(700))).unwrap().is_ok()
}

fn shell(host: &Host, script: &str) {
    host.exec(["sh", "-ec", script]).unwrap();
}

fn status(host: &Host) -> Status {
    host.get("/v1/status").unwrap()
}

#[track_caller]
fn wait_for(host: &Host, condition: impl Fn(&Status) -> bool) -> Status {
    eventually(TIMEOUT, host.namespace().name(), || {
        let status = status(host);
        Ok(if condition(&status) { Progress::Done(status) } else { Progress::Missing(format!("{:?}", status.reasons)) })
    })
    .unwrap()
}
