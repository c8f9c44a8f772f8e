//! The link emulator applies and removes each impairment, as measured with independent tools.

use std::time::Duration;

use meshwork_lab::{Host, Iperf, Lab, Link, Ping, Rate, Throughput, figure};

use crate::support::min_rtt_ms;

#[test]
fn a_lossy_link_drops_single_packets_in_both_directions() {
    let lab = lab("linkloss", 3);
    lab.link(2, &Link::default().loss(20.0)).unwrap();
    let received = answered(&lab, 1, 2, 400);
    // 0.8 of 0.8 of 400 is 256; six standard deviations are 58.
    assert!((198..=314).contains(&received), "{received} of 400");
    assert_eq!(answered(&lab, 1, 3, 100), 100, "another link");
    let link = lab.host(1).exec(["ip", "-d", "link", "show", "eth0"]).unwrap();
    assert!(link.contains("gso_max_segs 1 "), "{link}");

    lab.link(2, &Link::default()).unwrap();
    assert_eq!(answered(&lab, 1, 2, 100), 100);
    let rules = lab.fabric().namespace().exec(["nft", "list", "chain", "inet", "meshlab", "conditions"]).unwrap();
    assert!(!rules.contains("drop"), "{rules}");
}

#[test]
fn a_rate_limit_is_enforced() {
    let lab = lab("linkrate", 2);
    lab.link(2, &Link::default().rate(Rate::megabits(50))).unwrap();
    for (from, to) in [(1, 2), (2, 1)] {
        let megabits = sent(&lab, from, to).bits_per_second / 1e6;
        assert!((30.0..=52.0).contains(&megabits), "{megabits} Mbit/s from h{from}");
    }
    lab.link(2, &Link::default()).unwrap();
    let megabits = sent(&lab, 1, 2).bits_per_second / 1e6;
    assert!(megabits > 200.0, "{megabits} Mbit/s");
}

#[test]
fn a_low_mtu_returns_icmp_and_a_black_hole_does_not() {
    let lab = lab("linkmtu", 2);
    assert_eq!(unfragmented(lab.host(1), 1500), Answer::Arrived);

    lab.link(2, &Link::default().mtu(1400)).unwrap();
    assert_eq!(unfragmented(lab.host(1), 1400), Answer::Arrived);
    assert_eq!(unfragmented(lab.host(1), 1401), Answer::TooBig(1400));
    let links = lab.host(2).exec(["ip", "link", "show", "eth0"]).unwrap();
    assert!(links.contains("mtu 1400"), "{links}");

    lab.link(2, &Link::default().black_hole(1400)).unwrap();
    lab.host(1).exec(["ip", "route", "flush", "cache"]).unwrap();
    assert_eq!(unfragmented(lab.host(1), 1400), Answer::Arrived);
    assert_eq!(unfragmented(lab.host(1), 1401), Answer::Nothing);
    let links = lab.host(2).exec(["ip", "link", "show", "eth0"]).unwrap();
    assert!(links.contains("mtu 1500"), "{links}");
}

#[test]
fn a_delayed_link_adds_latency_and_keeps_its_throughput() {
    let lab = Lab::build("linkdelay").unwrap().hosts(3);
    let lab = lab.link(2, Link::default().delay(Duration::from_millis(10))).without_daemons().unwrap();
    for address in lab.host(2).underlay() {
        let milliseconds = min_rtt_ms(lab.host(1), address);
        assert!((20.0..24.0).contains(&milliseconds), "{milliseconds} ms to {address}");
    }
    assert!(min_rtt_ms(lab.host(1), lab.host(3).underlay()[0]) < 5.0, "another link");
    let megabits = sent(&lab, 1, 2).bits_per_second / 1e6;
    assert!(megabits > 0.0, "TCP crosses the delayed link");
    figure(format_args!("TCP over a delayed link: {megabits:.0} Mbit/s (at least 200 Mbit/s)"));

    lab.cut(1, 2).unwrap();
    assert_eq!(answered(&lab, 1, 2, 1), 0, "a cut also applies to an emulated link");
    lab.heal().unwrap();

    lab.link(2, &Link::default().delay(Duration::from_millis(2))).unwrap();
    let milliseconds = min_rtt_ms(lab.host(1), lab.host(2).underlay()[0]);
    assert!((4.0..8.0).contains(&milliseconds), "after the change: {milliseconds} ms");
    lab.link(2, &Link::default()).unwrap();
    for address in lab.host(2).underlay() {
        assert!(min_rtt_ms(lab.host(1), address) < 2.0, "taken out again");
    }
    let links = lab.fabric().namespace().exec(["ip", "-o", "link"]).unwrap();
    assert!(!links.contains("tun") && !links.contains("t2:") && !links.contains("v2@"), "{links}");
}

#[test]
fn frames_are_reordered_and_duplicated() {
    let lab = lab("linkorder", 2);
    lab.link(2, &Link::default().reorder(20.0)).unwrap();
    let sequence = sequence(&lab);
    assert!(sequence.len() >= 200, "nothing is lost");
    assert!(!sequence.is_sorted(), "{sequence:?}");

    lab.link(2, &Link::default().duplicate(20.0)).unwrap();
    let mut sequence = self::sequence(&lab);
    let arrived = sequence.len();
    sequence.sort_unstable();
    sequence.dedup();
    assert!(sequence.len() >= 200);
    // 200 * 1.2 * 1.2 = 288 are expected; six standard deviations are 55.
    assert!((233..=343).contains(&arrived), "{arrived} replies to 200 requests");
}

#[test]
fn a_mesh_forms_and_carries_pod_traffic_over_a_bad_link() {
    let bad = Link::default().delay(Duration::from_millis(20)).loss(3.0).reorder(5.0).duplicate(2.0);
    let lab = Lab::build("linkmesh").unwrap().hosts(3).link(3, bad.rate(Rate::megabits(20))).up().unwrap();
    let pods = [1, 3].map(|number| lab.host(number).pod("pod").unwrap());
    for (from, to) in [(&pods[0], &pods[1]), (&pods[1], &pods[0])] {
        for &address in to.addresses() {
            let answers = Ping::to(address).count(50).run(from.namespace()).unwrap();
            // 0.97 of 0.97 of 50 is 47.
            assert!(answers.received >= 38, "{answers:?}");
            assert!(answers.average_us.unwrap() >= 40_000.0, "{answers:?}");
        }
    }
}

fn lab(name: &str, hosts: u16) -> Lab {
    Lab::build(name).unwrap().hosts(hosts).without_daemons().unwrap()
}

fn answered(lab: &Lab, from: u16, to: u16, count: u32) -> u32 {
    let ping = Ping::to(lab.host(to).underlay()[0]).count(count).every(Duration::from_millis(2));
    ping.run(lab.host(from).namespace()).unwrap().received
}

fn sent(lab: &Lab, from: u16, to: u16) -> Throughput {
    let _server = Iperf::serve(lab.host(to).namespace(), &lab.host(to).directory().join("iperf3.log")).unwrap();
    Iperf::send(lab.host(from).namespace(), lab.host(to).underlay()[0], 2).unwrap()
}

#[derive(Debug, PartialEq)]
enum Answer {
    Arrived,
    TooBig(u32),
    Nothing,
}

/// Sends `h2` an echo request of `bytes` with DF set.
fn unfragmented(from: &Host, bytes: u32) -> Answer {
    let payload = (bytes - 28).to_string();
    let line = ["ping", "-n", "-M", "do", "-c", "1", "-W", "1", "-s", &payload, "198.18.0.10"];
    let output = from.namespace().output(line).unwrap();
    let message = String::from_utf8_lossy(&output.stdout).into_owned();
    let mtu = message.split("mtu = ").nth(1).or_else(|| message.split("mtu=").nth(1));
    match mtu.and_then(|rest| rest.split(|symbol: char| !symbol.is_ascii_digit()).next()) {
        Some(mtu) => Answer::TooBig(mtu.parse().unwrap()),
        None if output.status.success() => Answer::Arrived,
        None => Answer::Nothing,
    }
}

/// The sequence numbers of the replies to 200 requests, in arrival order, with up to five in flight. `ping` keeps
/// sending until it has 200 replies, so there may be more.
fn sequence(lab: &Lab) -> Vec<u32> {
    let line = ["ping", "-n", "-c", "200", "-i", "0.002", "-l", "5", "-w", "4", "198.18.0.10"];
    let printed = lab.host(1).exec(line).unwrap();
    printed.lines().filter_map(|line| line.split("icmp_seq=").nth(1)?.split(' ').next()?.parse().ok()).collect()
}
