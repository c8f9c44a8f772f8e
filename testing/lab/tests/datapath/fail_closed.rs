//! No overlay packet leaves unencrypted, even with the daemon killed and the ruleset flushed. Checked with `tcpdump`,
//! which must see an unencrypted packet between the hosts in the same capture.

use std::time::{Duration, Instant};

use meshwork_lab::topology::is_overlay;
use meshwork_lab::{Host, Lab, Ping, Pod, figure, took};

use crate::support::{finish_capture, wait_for_ping};

const POD_MARKER: &[u8] = b"must-stay-sealed";
const REQUESTS: u32 = 20;

#[test]
fn a_dead_daemon_and_a_flushed_ruleset_leak_no_plaintext() {
    let lab = Lab::build("failclosed").unwrap().hosts(2).up().unwrap();
    let (from, to) = (lab.host(1).pod("from").unwrap(), lab.host(2).pod("to").unwrap());
    assert_eq!(answered(&from, &to), [REQUESTS, REQUESTS], "before anything fails");

    let capture = lab.capture("failclosed", "").unwrap();
    lab.host(1).kill().unwrap();
    assert_eq!(answered(&from, &to), [0, 0], "nothing is forwarded without a daemon");
    flush(lab.host(1));
    assert_eq!(answered(&from, &to), [0, 0], "without the guard the unreachable route holds");
    // The other direction: h2 loses first its ruleset, then its daemon.
    flush(lab.host(2));
    answered(&to, &from);
    lab.host(2).kill().unwrap();
    answered(&to, &from);

    let packets = finish_capture(&lab, capture);
    let clear = packets.iter().find(|packet| packet.contains(POD_MARKER) || packet.has_address(is_overlay));
    assert_eq!(clear, None, "an overlay packet was not encrypted");
    figure(format_args!(
        "0 of {} captured packets unencrypted, after 4 times {REQUESTS} requests in each family",
        packets.len()
    ));
}

#[test]
fn pod_traffic_resumes_when_the_daemon_returns() {
    let lab = Lab::build("failback").unwrap().hosts(2).up().unwrap();
    let (from, to) = (lab.host(1).pod("from").unwrap(), lab.host(2).pod("to").unwrap());
    lab.host(1).kill().unwrap();
    flush(lab.host(1));
    let started = Instant::now();
    lab.host(1).start().unwrap();
    lab.wait_until_ready(Duration::from_secs(20)).unwrap();
    took("restarted daemon adopted the kernel objects and was ready", started.elapsed());
    wait_for_ping(&from, &to);
    assert_eq!(answered(&from, &to), [REQUESTS, REQUESTS]);
    assert!(lab.host(1).exec(["nft", "list", "table", "inet", "meshwork"]).is_ok(), "the table is restored");
}

/// Positive control for the first test: without the safeguards, the same capture shows the pod's packet.
#[test]
fn without_guard_and_routes_the_capture_shows_the_packet() {
    let lab = Lab::build("failopen").unwrap().hosts(2).up().unwrap();
    let (from, to) = (lab.host(1).pod("from").unwrap(), lab.host(2).pod("to").unwrap());
    let capture = lab.capture("failopen", "").unwrap();
    lab.host(1).kill().unwrap();
    flush(lab.host(1));
    lab.host(1).exec(["ip", "link", "delete", "meshwork0"]).unwrap();
    lab.host(1).exec(["ip", "route", "flush", "protocol", "83"]).unwrap();
    answered(&from, &to);
    capture.wait_for(POD_MARKER, Duration::from_secs(10)).unwrap();
}

/// Replies to 20 marked echo requests in each family.
fn answered(from: &Pod, to: &Pod) -> [u32; 2] {
    let addresses = [to.ipv4().unwrap(), to.ipv6().unwrap()];
    let ping = |to| Ping::to(to).count(REQUESTS).marked(POD_MARKER).run(from.namespace()).unwrap().received;
    std::thread::scope(|scope| addresses.map(|to| scope.spawn(move || ping(to))).map(|ping| ping.join().unwrap()))
}

fn flush(host: &Host) {
    host.exec(["nft", "flush", "ruleset"]).unwrap();
}
