//! Group membership: which pods receive a group's packets, and how soon.

use std::time::{Duration, Instant};

use meshwork_api::model::Multicast;
use meshwork_lab::{Lab, Pod, Progress, eventually, figure, took_within};

use super::{DEADLINE, GROUPS, Listener, MARKER, PAYLOAD, Sender};
use crate::support::{finish_capture, wait_for_direct_paths, wait_until};

const JOIN_TARGET: Duration = Duration::from_millis(100);
const LEAVE_TARGET: Duration = Duration::from_secs(1);

/// Installs a counter on the fabric for each pair of hosts, for packets in this size range.
pub(super) fn count(lab: &Lab, sizes: &str) {
    let hosts = 1..=lab.hosts().len();
    let pairs = hosts.clone().flat_map(|from| hosts.clone().map(move |to| (from, to))).filter(|(from, to)| from != to);
    let rules = pairs.map(|(from, to)| format!("iifname \"h{from}\" oifname \"h{to}\" meta length {sizes} counter"));
    let chain = format!("type filter hook forward priority -10;\n{}", rules.collect::<Vec<_>>().join("\n"));
    let script = format!("table inet counts {{\nchain forward {{\n{chain}\n}}\n}}\n");
    lab.fabric().namespace().exec(["nft", &script]).unwrap();
}

/// The size range of our encrypted packets. All headers together add less than 200 bytes.
fn large() -> String {
    format!("{PAYLOAD}-{}", PAYLOAD + 200)
}

fn counted(lab: &Lab, from: usize, to: usize) -> u64 {
    count_of(lab, (from, to), "packets")
}

/// `packets` or `bytes` of what [`count`] counts.
pub(super) fn count_of(lab: &Lab, (from, to): (usize, usize), what: &str) -> u64 {
    let listed = lab.fabric().namespace().exec(["nft", "list", "table", "inet", "counts"]).unwrap();
    let line = format!("iifname \"h{from}\" oifname \"h{to}\"");
    let rule = listed.lines().find(|rule| rule.contains(&line)).unwrap();
    rule.split_once(&format!("{what} ")).unwrap().1.split(' ').next().unwrap().parse().unwrap()
}

#[test]
fn packets_are_encrypted_and_reach_only_members() {
    let lab = Lab::build("members").unwrap().hosts(4).up().unwrap();
    let [sender, here, there, further] = [(1, "sender"), (1, "here"), (2, "there"), (3, "further")]
        .map(|(host, name)| lab.host(host).pod(name).unwrap());
    lab.host(4).pod("idle").unwrap().ping(sender.ipv4().unwrap()).unwrap();
    wait_for_direct_paths(lab.host(1));
    count(&lab, &large());
    let capture = lab.capture("members", "").unwrap();
    for group in GROUPS {
        let stream = Sender::begin(sender.namespace(), group);
        let near = Listener::join(here.namespace(), group);
        assert!(near.receive(DEADLINE).is_some(), "{group}: a pod of the same host");
        let started_at = Instant::now();
        let far = Listener::join(there.namespace(), group);
        let (_, from) = far.receive(DEADLINE).unwrap();
        took_within(
            &format!("from joining {group} on another host to the first packet"),
            started_at.elapsed(),
            JOIN_TARGET,
        );
        assert!(sender.addresses().contains(&from.ip()), "{from}");
        let second = Listener::join(further.namespace(), group);
        assert!(second.receive(DEADLINE).is_some());

        // A leave stops the stream to that host only.
        drop(second);
        let left = Instant::now();
        eventually(DEADLINE, "the stream to a host that left to end", || {
            let before = counted(&lab, 1, 3);
            // The stream to h2 is the clock, so that a stalled sender does not look like a leave.
            let goal = counted(&lab, 1, 2) + 20;
            wait_until("more packets to the remaining member", || counted(&lab, 1, 2) >= goal);
            let more = counted(&lab, 1, 3) - before;
            Ok(if more == 0 { Progress::Done(()) } else { Progress::Missing(format!("{more} more packets")) })
        })
        .unwrap();
        took_within(&format!("from leaving {group} to the end of the stream"), left.elapsed(), LEAVE_TARGET);

        let (to_member, to_others) = (counted(&lab, 1, 2), [3, 4].map(|host| counted(&lab, 1, host)));
        far.assert_ordered_stream();
        assert!(counted(&lab, 1, 2) > to_member, "{group}: the count sees what goes to a member");
        assert_eq!([3, 4].map(|host| counted(&lab, 1, host)), to_others, "{group}: sent to a host without members");
        let sent = stream.end();
        figure(format_args!("{group}: {sent} packets sent, none twice, out of order or to a host without listeners"));
    }
    assert!(finish_capture(&lab, capture).iter().all(|packet| !packet.contains(MARKER)), "plaintext on the fabric");
}

#[test]
fn a_source_specific_join_receives_only_that_source() {
    const LISTEN: &str = "import socket, sys
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.bind(('', 5000))
s.setsockopt(0, 39, socket.inet_aton('239.1.2.3') + socket.inet_aton('0.0.0.0') + socket.inet_aton(sys.argv[1]))
print('joined', flush=True)
print({s.recvfrom(2000)[1][0] for _ in range(300)}, flush=True)";
    let lab = Lab::build("senders").unwrap().hosts(3).up().unwrap();
    let [wanted, unwanted, listener] = [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap());
    wait_for_direct_paths(lab.host(1));
    count(&lab, &large());
    let streams = [&wanted, &unwanted].map(|pod: &Pod| Sender::begin(pod.namespace(), GROUPS[0]));
    let source = wanted.ipv4().unwrap().to_string();
    let printed = listener.exec(["python3", "-c", LISTEN, &source]).unwrap();
    assert!(printed.contains(&format!("{{'{source}'}}")), "{printed}");
    assert!(counted(&lab, 1, 3) > 0 && counted(&lab, 2, 3) == 0, "the other source is filtered at its host");
    drop(streams);
}

#[test]
fn an_exposed_host_listens_and_sends_too() {
    let lab = Lab::build("host").unwrap().hosts(2).up().unwrap();
    let pod = lab.host(2).pod("pod").unwrap();
    let host = lab.host(1);
    let own = host.meshctl(&["expose"]).unwrap();
    let own = own.split_whitespace().find_map(|word| word.parse().ok()).unwrap();
    let stream = Sender::begin(pod.namespace(), GROUPS[0]);
    let listener = Listener::join_by(host.namespace(), GROUPS[0], own);
    assert!(listener.receive(DEADLINE).is_some());
    let groups: Multicast = host.get("/v1/multicast").unwrap();
    assert_eq!(groups.groups[0].pods, ["host"], "{groups:?}");
    host.meshctl(&["hide"]).unwrap();
    eventually(DEADLINE, "a hidden host to hear nothing", || {
        let received = listener.receive_for(Duration::from_millis(200)).len();
        Ok(if received == 0 { Progress::Done(()) } else { Progress::Missing(format!("{received} packets")) })
    })
    .unwrap();
    drop(stream);

    host.meshctl(&["expose"]).unwrap();
    let received = Listener::join(pod.namespace(), GROUPS[0]);
    let by_its_address = "import socket, sys, time
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.setsockopt(0, socket.IP_MULTICAST_IF, socket.inet_aton(sys.argv[1]))
for _ in range(200):
    s.sendto(b'x' * 700, ('239.1.2.3', 5000))
    time.sleep(0.01)";
    let own = own.to_string();
    std::thread::scope(|scope| {
        scope.spawn(|| host.exec(["python3", "-c", by_its_address, &own]).unwrap());
        assert_eq!(received.receive(DEADLINE).unwrap().1.ip().to_string(), own);
    });
}

#[test]
fn memberships_survive_a_kill_and_a_takeover() {
    let lab = Lab::build("again").unwrap().hosts(2).up().unwrap();
    let [sender, listener] = [1, 2].map(|host| lab.host(host).pod("pod").unwrap());
    let stream = Sender::begin(sender.namespace(), GROUPS[0]);
    let listener = Listener::join(listener.namespace(), GROUPS[0]);
    assert!(listener.receive(DEADLINE).is_some());
    for (host, how) in [(2, "killed"), (1, "killed"), (2, "taken over"), (1, "taken over")] {
        let started_at = Instant::now();
        if how == "killed" {
            lab.host(host).kill().unwrap();
            lab.host(host).start().unwrap();
        } else {
            lab.host(host).take_over().unwrap();
        }
        let mut longest = Duration::ZERO;
        let mut last = Instant::now();
        while started_at.elapsed() < Duration::from_secs(3) || longest.is_zero() {
            assert!(listener.receive(DEADLINE).is_some(), "nothing after a daemon was {how}");
            (longest, last) = (longest.max(last.elapsed()), Instant::now());
        }
        figure(format_args!("the daemon of host {host} was {how}: the longest pause {} ms", longest.as_millis()));
    }
    drop(stream);
}

#[test]
fn broadcasts_reach_pods_only_where_enabled() {
    const LISTEN: &str = "import socket, sys
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.bind(('', 5000))
s.settimeout(float(sys.argv[1]))
print('ready', flush=True)
try: print('heard', s.recv(100), flush=True)
except TimeoutError: print('nothing', flush=True)";
    const BROADCAST: &str = "import socket, time
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
for _ in range(20):
    s.sendto(b'all', ('255.255.255.255', 5000))
    time.sleep(0.05)";
    let flags = ["--multicast", "broadcast"];
    let lab = Lab::build("shout").unwrap().hosts(3).flags(1, &flags).flags(2, &flags).up().unwrap();
    let [shouts, hears, does_not] = [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap());
    let listen = |pod: &Pod, host: u16, timeout: &str| {
        let log = lab.host(host).directory().join("shout.log");
        let mut listening = pod.namespace().spawn(["python3", "-c", LISTEN, timeout], &log).unwrap();
        listening.wait_for("ready", DEADLINE).unwrap();
        listening
    };
    let (there, mut elsewhere) = (listen(&hears, 2, "60"), listen(&does_not, 3, "3"));
    wait_until("the broadcast on h2", || {
        shouts.exec(["python3", "-c", BROADCAST]).unwrap();
        there.printed().contains("heard b'all'")
    });
    elsewhere.wait_for("nothing", DEADLINE).unwrap();
}
