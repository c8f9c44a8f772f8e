//! `meshctl netcheck` and `meshctl ping` behind real NATs and firewalls.

use std::time::Duration;

use meshwork_api::model::{PathKind, Paths};
use meshwork_api::netcheck::{self, Netcheck, PingReply, Udp};
use meshwork_lab::{Host, Lab, Link, Nat, Progress, eventually};
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(30);

#[test]
fn netcheck_tells_nat_types_firewalls_and_relays_apart() {
    let lab = Lab::build("netcheck").unwrap().hosts(5).flags(2, &["--relay-limit", "0"]);
    let lab = lab.nat(3, Nat::FullCone).nat(4, Nat::PortRestricted).nat(5, Nat::Symmetric).up().unwrap();
    for (number, nat, inbound) in [
        (1, netcheck::Nat::None, true),
        (3, netcheck::Nat::EndpointIndependent, true),
        (4, netcheck::Nat::EndpointIndependent, false),
        (5, netcheck::Nat::EndpointDependent, false),
    ] {
        let host = lab.host(number);
        let report = netcheck_until(host, |report| {
            ["h1", "h2"].iter().all(|name| number == 1 && *name == "h1" || is_direct(report, name))
        });
        assert_eq!((report.udp, report.nat, report.inbound), (Udp::Works, nat, Some(inbound)), "{report:#?}");
        assert!(report.reflexive.iter().all(|seen| host.underlay().contains(&seen.address.ip())), "{report:#?}");
        let relays = report.peers.iter().filter(|tested| tested.usable_relay);
        let relays: Vec<&str> = relays.map(|tested| &*tested.peer.nickname).collect();
        assert!(!relays.contains(&"h2") && (number == 1 || relays.contains(&"h1")), "{report:#?}");
        println!("h{number}:\n{}", host.meshctl(&["netcheck"]).unwrap());
    }

    // Hole punching cannot connect these two.
    let reply = ping(lab.host(5), "h4");
    assert!(reply.path.kind == PathKind::Relay && reply.path.encrypted, "{reply:?}");
    assert!(!reply.relays.is_empty() && reply.relays.iter().all(|relay| relay.nickname.starts_with('h')), "{reply:?}");
    assert!(!is_direct(&netcheck_until(lab.host(5), |_| true), "h4"));

    let host = lab.host(2);
    let firewall = |rule: &str| {
        let chain = format!("chain input {{ type filter hook input priority 0; {rule}; }}");
        host.exec(["nft", &format!("table inet site {{}}; delete table inet site; table inet site {{ {chain}; }}")])
            .unwrap();
    };
    assert_eq!(netcheck_until(host, |report| is_direct(report, "h1")).inbound, Some(true));
    firewall("udp dport 6783 ct state new drop");
    netcheck_until(host, |report| report.udp == Udp::Works && report.inbound == Some(false));
    firewall("udp dport 6783 drop");
    let (is_success, text) = run(host, &["netcheck"]);
    assert!(!is_success && text.contains("firewalls allow UDP port 6783"), "{text}");
}

#[test]
fn ping_measures_the_path_in_use_and_reports_silence() {
    let (delay, vxlan) = (Duration::from_millis(20), &["--encryption", "off"]);
    let lab = Lab::build("ping").unwrap().hosts(3).flags(1, vxlan).flags(2, vxlan);
    let lab = lab.link(3, Link { delay, black_hole: Some(1400), ..Link::default() }).up().unwrap();
    let host = lab.host(1);
    eventually(DEADLINE, "VXLAN to h2 and a reduced MTU to h3", || {
        let Paths { paths, .. } = host.get("/v1/paths")?;
        let is_settled = paths.len() == 2
            && paths.iter().all(|path| path.kind == PathKind::Vxlan || path.nickname == "h3" && path.mtu < 1400);
        Ok(if is_settled { Progress::Done(()) } else { Progress::Missing(format!("{paths:?}")) })
    })
    .unwrap();

    let PingReply { path, .. } = ping(host, "h2");
    assert_eq!((path.kind, path.encrypted, path.cipher), (PathKind::Vxlan, false, None));
    let PingReply { rtt_us, path, .. } = ping(host, "h3");
    assert!(path.kind == PathKind::Direct && path.cipher.is_some() && path.mtu < 1400, "{path:?}");
    assert!(Duration::from_micros(rtt_us.unwrap()) >= 2 * delay, "{rtt_us:?}");
    let (is_success, text) = run(host, &["ping", &lab.host(3).underlay()[0].to_string(), "-c", "2"]);
    println!("{text}");
    assert!(
        is_success && text.contains("(h3): ") && text.contains(", encrypted (") && text.contains("2 sent"),
        "{text}"
    );

    for (name, error) in [("h1", "it is this node"), ("nobody", "unknown peer nobody")] {
        let (is_success, text) = run(host, &["ping", name]);
        assert!(!is_success && text.contains(error), "{text}");
    }
    // Earlier measurements must not be shown as replies.
    for number in [2, 3] {
        lab.host(number).kill().unwrap();
        let (is_success, text) = run(host, &["ping", &format!("h{number}"), "-c", "1"]);
        assert!(!is_success && text.starts_with("no reply from") && text.contains("1 sent, 0 received"), "{text}");
    }
}

/// Whether the command succeeded, and all its output.
fn run(host: &Host, words: &[&str]) -> (bool, String) {
    let output = host.namespace().output(host.meshctl_line(words)).unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// The first answered probe.
fn ping(host: &Host, peer: &str) -> PingReply {
    let series: Value = serde_json::from_str(&host.meshctl(&["ping", peer, "-o", "json"]).unwrap()).unwrap();
    let probes: Vec<PingReply> = serde_json::from_value(series["probes"].clone()).unwrap();
    assert_eq!((probes.len(), &series["sent"]), (3, &3.into()));
    probes.into_iter().find(|probe| probe.rtt_us.is_some()).unwrap()
}

fn is_direct(report: &Netcheck, name: &str) -> bool {
    report.peers.iter().any(|tested| tested.peer.nickname == name && tested.direct.is_some() && tested.error.is_none())
}

fn netcheck_until(host: &Host, is_done: impl Fn(&Netcheck) -> bool) -> Netcheck {
    eventually(DEADLINE, "the expected netcheck result", || {
        let report: Netcheck = serde_json::from_str(&run(host, &["netcheck", "-o", "json"]).1).unwrap();
        Ok(if is_done(&report) { Progress::Done(report) } else { Progress::Missing(format!("{report:#?}")) })
    })
    .unwrap()
}
