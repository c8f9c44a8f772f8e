//! Pods that exceed the multicast limits or spoof their source do not affect other pods.

use meshwork_api::model::Multicast;
use meshwork_lab::{Host, Lab, Progress, eventually, figure};

use super::{DEADLINE, GROUPS, Listener, Sender};
use crate::support::wait_until;

/// Joins 1,000 groups, then floods membership reports for 100,000 more.
const GREEDY: &str = "import socket, struct
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for i in range(1000):
    s.setsockopt(0, socket.IP_ADD_MEMBERSHIP, struct.pack('!I', 0xef800000 + i) + socket.inet_aton('0.0.0.0'))
r = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_IGMP)
r.setsockopt(0, socket.IP_MULTICAST_TTL, 1)
for i in range(100000):
    report = struct.pack('!BBHHHBBHI', 0x22, 0, 0, 0, 1, 4, 0, 0, 0xef900000 + i)
    r.sendto(report, ('224.0.0.22', 0))
print('done')";

/// Sends to the group with the given source address.
const FORGED: &str = "import socket, struct, sys, time
r = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
source, target = socket.inet_aton(sys.argv[1]), socket.inet_aton('239.1.2.3')
for _ in range(200):
    header = struct.pack('!BBHHHBBH4s4s', 0x45, 0, 0, 0, 0, 1, 17, 0, source, target)
    r.sendto(header + struct.pack('!HHHH', 9, 5000, 8 + 700, 0) + b'x' * 700, ('239.1.2.3', 0))
    time.sleep(0.002)";

fn dropped(host: &Host, reason: &str) -> u64 {
    let metrics = host.exec(["curl", "-s", "http://127.0.0.1:6782/metrics"]).unwrap();
    let line = format!("meshwork_drops_total{{reason=\"{reason}\"}} ");
    metrics.lines().find_map(|found| found.strip_prefix(&line)).map_or(0, |count| count.trim().parse().unwrap())
}

#[test]
fn a_pod_that_joins_everything_or_floods_reports_harms_only_itself() {
    let lab = Lab::build("greedy").unwrap().hosts(2).up().unwrap();
    let [greedy, modest] = ["greedy", "modest"].map(|name| lab.host(1).pod(name).unwrap());
    let sender = lab.host(2).pod("sender").unwrap();
    greedy.namespace().sysctl("net.ipv4.igmp_max_memberships", "2000").unwrap();
    let stream = Sender::begin(sender.namespace(), GROUPS[0]);
    std::thread::scope(|scope| {
        let flood = scope.spawn(|| greedy.exec(["python3", "-c", GREEDY]).unwrap());
        let mut joined = 0;
        while !flood.is_finished() {
            assert!(Listener::join(modest.namespace(), GROUPS[0]).receive(DEADLINE).is_some());
            joined += 1;
        }
        figure(format_args!("another pod joined and received {joined} times during the flood"));
    });
    drop(stream);
    let reported: Multicast = lab.host(1).get("/v1/multicast").unwrap();
    assert!(reported.refused.get("pod lab/greedy").is_some_and(|count| *count > 100), "{:?}", reported.refused);
    assert!(!reported.refused.contains_key("pod lab/modest"));
    let reports = reported.drops["multicast_reports"];
    assert!(reports > 1000, "{:?}", reported.drops);
    let others: Multicast = lab.host(2).get("/v1/multicast").unwrap();
    assert!(others.groups.len() < 300, "{} groups", others.groups.len());
    figure(format_args!("{reports} reports dropped; the other host knows of {} groups", others.groups.len()));
}

#[test]
fn multicast_with_a_spoofed_source_is_dropped() {
    let lab = Lab::build("forged").unwrap().hosts(2).up().unwrap();
    let [honest, forger] = ["honest", "forger"].map(|name| lab.host(1).pod(name).unwrap());
    let listener = lab.host(2).pod("listener").unwrap();
    let subscribed = Listener::join(listener.namespace(), GROUPS[0]);
    eventually(DEADLINE, "the sender's host to know of the listener", || {
        let reported: Multicast = lab.host(1).get("/v1/multicast")?;
        Ok(if reported.groups.is_empty() { Progress::Missing("no group".to_owned()) } else { Progress::Done(()) })
    })
    .unwrap();
    let send_as = |address: &str| {
        forger.exec(["python3", "-c", FORGED, address]).unwrap();
        subscribed.drain(std::time::Duration::from_millis(500))
    };
    assert_eq!(send_as(&honest.ipv4().unwrap().to_string()), 0);
    wait_until("200 counted drops", || dropped(lab.host(1), "wrong_source") >= 200);
    // The socket buffer holds only some of the 200.
    wait_until("the same packets with the pod's own source", || send_as(&forger.ipv4().unwrap().to_string()) > 20);
}
