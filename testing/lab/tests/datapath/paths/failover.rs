//! A TCP stream survives faults on its path.

use std::time::Duration;

use meshwork_api::model::{Path, PathKind};
use meshwork_lab::{Lab, Link, Progress, Stream, eventually, took_within};

use super::{DEADLINE, add_fabric_rules, path, remove_fabric_rules, wait_for};
use crate::support::wait_until;

const TARGET: Duration = Duration::from_secs(2);
/// Measuring a path takes a few hundred packets.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(90);
/// At least three seconds of a stream.
const BLOCKS: u64 = 300;

/// Three hosts, and a stream from a pod of the first to one of the second.
fn start_stream(name: &str, flags: &[&str]) -> (Lab, Stream) {
    let lab = [1, 2, 3].into_iter().fold(Lab::build(name).unwrap().hosts(3), |lab, host| lab.flags(host, flags));
    let lab = lab.up().unwrap();
    let [from, to] = [1, 2].map(|host| lab.host(host).pod("pod").unwrap());
    let stream = Stream::begin(&from, &to, to.ipv4().unwrap()).unwrap();
    stream.goes_on(BLOCKS).unwrap();
    let _ = stream.longest_gap();
    (lab, stream)
}

/// Waits until the path MTU from h1 to h2 is below `bytes`.
fn wait_for_mtu_below(lab: &Lab, kind: PathKind, bytes: u32) -> Path {
    eventually(DEADLINE, &format!("path for less than {bytes} bytes"), || {
        let path = path(lab.host(1), "h2");
        let is_narrow = path.up && path.kind == kind && path.mtu < bytes;
        Ok(if is_narrow { Progress::Done(path) } else { Progress::Missing(format!("{path:?}")) })
    })
    .unwrap()
}

/// h1's events for changes of its path to h2.
fn path_changes(lab: &Lab) -> Vec<String> {
    let events = lab.host(1).meshctl(&["events"]).unwrap();
    let is_change = |line: &&str| line.contains("h2") && (line.contains("relay via") || line.contains("direct to"));
    events.lines().filter(is_change).map(str::to_owned).collect()
}

#[test]
fn a_stream_fails_over_to_a_relay_and_back_when_either_direction_is_blocked() {
    let (lab, stream) = start_stream("blocked", &[]);
    wait_for(lab.host(1), "h2", PathKind::Direct, DEADLINE);
    for (what, from) in
        [("both directions", None), ("the forward direction", Some(1)), ("the return direction", Some(2))]
    {
        match from {
            None => lab.cut(1, 2).unwrap(),
            Some(from) => lab.cut_one_way(from, 3 - from).unwrap(),
        }
        let host = lab.host(from.unwrap_or(1));
        let other = if from == Some(2) { "h1" } else { "h2" };
        let relayed = wait_for(host, other, PathKind::Relay, DEADLINE);
        assert_eq!(relayed.via, [path(host, "h3").peer], "{relayed:?}");
        took_within(&format!("stream resumed with {what} blocked"), stream.longest_gap(), TARGET);
        lab.heal().unwrap();
        wait_for(host, other, PathKind::Direct, MEASUREMENT_TIMEOUT);
        took_within(&format!("stream back on the direct path after unblocking {what}"), stream.longest_gap(), TARGET);
    }
    wait_until("an event for each path change", || path_changes(&lab).len() >= 4);
    stream.end().unwrap();
}

#[test]
fn a_stream_leaves_a_lossy_path_for_a_clean_relay() {
    let (lab, stream) = start_stream("lossy", &[]);
    wait_for(lab.host(1), "h2", PathKind::Direct, DEADLINE);
    // Disables GSO, so that single packets are dropped.
    lab.link(3, &Link::default().black_hole(1500)).unwrap();
    let lossy = |from, to| format!("iifname \"h{from}\" oifname \"h{to}\" numgen random mod 100 < 10 drop");
    add_fabric_rules(&lab, &[lossy(1, 2), lossy(2, 1)]);
    let relayed = wait_for(lab.host(1), "h2", PathKind::Relay, MEASUREMENT_TIMEOUT);
    // Probes are lost too, so h1 may see a probe time out before it has measured the loss. Both reasons name the path.
    let is_named = |address: &std::net::IpAddr| relayed.reason.contains(&address.to_string());
    assert!(lab.host(2).underlay().iter().any(is_named), "{relayed:?}");
    took_within("stream resumed with 10% loss", stream.longest_gap(), TARGET);
    remove_fabric_rules(&lab);
    stream.end().unwrap();
}

#[test]
fn loss_that_spares_probes_is_measured_and_reported_as_the_reason() {
    let (lab, stream) = start_stream("lossydata", &[]);
    // Disables GSO, so that single packets are dropped.
    lab.link(3, &Link::default().black_hole(1500)).unwrap();
    add_fabric_rules(&lab, &["iifname \"h1\" oifname \"h2\" meta length > 400 numgen inc mod 10 == 0 drop".to_owned()]);

    eventually(MEASUREMENT_TIMEOUT, "a relay chosen because of loss", || {
        let path = path(lab.host(1), "h2");
        let reports_loss = path.up && path.kind == PathKind::Relay && path.reason.contains('%');
        Ok(if reports_loss { Progress::Done(()) } else { Progress::Missing(format!("{path:?}")) })
    })
    .unwrap();
    stream.end().unwrap();
}

#[test]
fn a_stream_survives_an_mtu_black_hole() {
    let (lab, stream) = start_stream("narrow", &[]);
    for bytes in [1400, 1280] {
        lab.link(2, &Link::default().black_hole(bytes)).unwrap();
        wait_for_mtu_below(&lab, PathKind::Direct, bytes);
        stream.goes_on(BLOCKS).unwrap();
        took_within(&format!("stream resumed with a black hole above {bytes} bytes"), stream.longest_gap(), TARGET);
        let narrow = path(lab.host(1), "h2");
        assert!(narrow.up && narrow.mtu < bytes, "{narrow:?}");
    }
    stream.end().unwrap();
}

#[test]
fn a_stream_follows_a_host_to_another_address() {
    let (lab, stream) = start_stream("moved", &[]);
    let (old, new) = (lab.host(2).underlay()[0].to_string(), "198.18.99.2");
    let fabric = lab.fabric().namespace();
    fabric.exec(["ip", "route", "add", new, "dev", "h2"]).unwrap();
    let gateway = lab.host(2).exec(["ip", "-4", "route", "show", "default"]).unwrap();
    let gateway = gateway.split_whitespace().nth(2).unwrap().to_owned();
    let host = lab.host(2);
    host.exec(["ip", "address", "add", &format!("{new}/32"), "dev", "eth0"]).unwrap();
    let onlink = ["ip", "route", "replace", "default", "via", &gateway, "dev", "eth0", "onlink", "src", new];
    host.exec(onlink).unwrap();
    host.exec(["ip", "address", "delete", &format!("{old}/30"), "dev", "eth0"]).unwrap();
    host.exec(onlink).unwrap();
    stream.goes_on(BLOCKS).unwrap();
    took_within("stream resumed at the new address", stream.longest_gap(), TARGET);
    stream.end().unwrap();
}

#[test]
fn a_vxlan_stream_survives_a_blocked_port_a_black_hole_and_loss() {
    let (lab, stream) = start_stream("clearbreaks", &["--encryption", "off"]);
    wait_for(lab.host(1), "h2", PathKind::Vxlan, DEADLINE);
    stream.goes_on(BLOCKS).unwrap();
    add_fabric_rules(&lab, &["udp dport 6784 drop".to_owned()]);
    wait_for(lab.host(1), "h2", PathKind::Direct, DEADLINE);
    stream.goes_on(BLOCKS).unwrap();
    took_within("stream resumed encrypted with the VXLAN port blocked", stream.longest_gap(), TARGET);
    remove_fabric_rules(&lab);
    wait_for(lab.host(1), "h2", PathKind::Vxlan, DEADLINE);
    took_within("stream back on VXLAN", stream.longest_gap(), TARGET);

    lab.link(2, &Link::default().black_hole(1400)).unwrap();
    wait_for_mtu_below(&lab, PathKind::Vxlan, 1400);
    stream.goes_on(BLOCKS).unwrap();
    took_within("VXLAN stream resumed with a black hole above 1400 bytes", stream.longest_gap(), TARGET);
    let narrow = wait_for_mtu_below(&lab, PathKind::Vxlan, 1400);
    assert_eq!((narrow.kind, narrow.mtu), (PathKind::Vxlan, 1280), "{narrow:?}");
    lab.link(2, &Link::default()).unwrap();

    let lossy = |from, to| format!("iifname \"h{from}\" oifname \"h{to}\" numgen random mod 100 < 10 drop");
    add_fabric_rules(&lab, &[lossy(1, 2), lossy(2, 1)]);
    let relayed = wait_for(lab.host(1), "h2", PathKind::Relay, MEASUREMENT_TIMEOUT);
    assert!(relayed.encrypted, "{relayed:?}");
    remove_fabric_rules(&lab);
    stream.end().unwrap();
}
