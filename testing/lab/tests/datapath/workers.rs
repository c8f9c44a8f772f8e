//! Workers, source ports and the outer IP header, observed with nftables in the underlay.

use std::collections::BTreeSet;
use std::fs;
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab, Nat, Pod};
use meshwork_sys::udp::{Envelope, ReceiveBatch, UdpSocket};
use meshwork_sys::wake::Wake;

use crate::support::{wait_for_direct_paths, wait_for_ping, wait_until};

const FLOWS: usize = 32;
/// Never fragmented.
const DATAGRAM: usize = 1000;
const BATCH: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(20);
/// Matches the tunnel's data packets.
const DATA: &str = "udp dport 6783 @th,64,8 4";

/// Numbered UDP flows between two pods.
struct Flows {
    senders: Vec<UdpSocket>,
    receiver: UdpSocket,
    sequence: u32,
}

impl Flows {
    fn new(from: &Pod, to: &Pod, family: fn(&Pod) -> meshwork_lab::Result<IpAddr>) -> Self {
        wait_for_ping(from, to);
        let bind = |pod: &Pod| {
            let address = SocketAddr::new(family(pod).unwrap(), 0);
            pod.namespace().run(|| UdpSocket::bind(address)).unwrap().unwrap()
        };
        let receiver = bind(to);
        receiver.report_traffic_class().unwrap();
        Self { senders: (0..FLOWS).map(|_| bind(from)).collect(), receiver, sequence: 0 }
    }

    fn send(&mut self, batches: usize, traffic_class: u8) {
        let mut envelope = Envelope::new(self.receiver.local_address(), None);
        envelope.traffic_class = traffic_class;
        for sender in self.senders.iter().cycle().take(batches * FLOWS) {
            self.sequence += 1;
            let payload = self.sequence.to_be_bytes().repeat(BATCH * DATAGRAM / 4);
            sender.try_send(envelope, &[IoSlice::new(&payload)], DATAGRAM).unwrap();
        }
    }

    /// Receives the latest `batches` of every flow and asserts their order. Returns their traffic classes, or `None` on loss.
    fn receive(&self, batches: usize, timeout: Duration) -> Option<BTreeSet<u8>> {
        let (mut buffers, mut classes, mut latest) = (ReceiveBatch::new(8), BTreeSet::new(), [0; FLOWS]);
        let (mut missing, earlier) = (batches * FLOWS * BATCH, self.sequence - (batches * FLOWS) as u32);
        while missing > 0 {
            Wake::new().unwrap().wait_readable(self.receiver.as_fd(), Some(timeout)).unwrap();
            (self.receiver.receive(&mut buffers).unwrap() > 0).then_some(())?;
            for (arrival, class) in buffers.arrivals_with_class() {
                // Replies let the kernel move a flow to another TUN queue.
                self.receiver.send_segments(arrival.from, None, &[IoSlice::new(&[0])], 1).unwrap();
                let numbers =
                    arrival.bytes.chunks(DATAGRAM).map(|bytes| u32::from_be_bytes(*bytes.first_chunk().unwrap()));
                for sequence in numbers.filter(|sequence| *sequence > earlier) {
                    let previous = std::mem::replace(&mut latest[sequence as usize % FLOWS], sequence);
                    assert!(previous <= sequence, "{previous} overtook {sequence}");
                    classes.insert(class);
                    missing -= 1;
                }
            }
        }
        Some(classes)
    }

    fn exchange(&mut self, traffic_class: u8) -> Vec<u8> {
        self.send(4, traffic_class);
        self.receive(4, TIMEOUT).expect("no loss").into_iter().collect()
    }
}

/// Replaces the test's rule in the underlay.
fn set_rule(lab: &Lab, rule: &str) {
    let script = format!(
        "add table inet test; delete table inet test; add table inet test; \
         add set inet test ports {{ type inet_service; flags dynamic; }}; \
         add chain inet test watch {{ type filter hook forward priority 0; }}; add rule inet test watch {rule}"
    );
    lab.fabric().namespace().exec(["nft", &script]).unwrap();
}

/// The number of source ports in data packets that match `filter`, while `traffic` runs.
fn source_ports(lab: &Lab, filter: &str, traffic: impl FnOnce()) -> usize {
    set_rule(lab, &format!("{filter} {DATA} add @ports {{ udp sport }}"));
    traffic();
    let listing = lab.fabric().namespace().exec(["nft", "list set inet test ports"]).unwrap();
    listing.split_once("elements").map_or(0, |(_, elements)| elements.split(',').count())
}

fn workers(host: &Host) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", host.daemon_id().unwrap())).unwrap();
    let names = threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    names.filter(|name| name.starts_with("mesh-worker")).count()
}

#[test]
fn flows_stay_ordered_with_any_worker_count_and_across_takeovers() {
    let lab = Lab::build("workers").unwrap().hosts(2).up().unwrap();
    let [sender, receiver] = [1, 2].map(|number| lab.host(number));
    assert_eq!(workers(sender), std::thread::available_parallelism().unwrap().get().min(15));
    lab.fabric().set_segmented(receiver.number(), receiver.namespace(), true).unwrap();
    let [from, to] = [sender, receiver].map(|host| host.pod("pod").unwrap());
    let mut flows = Flows::new(&from, &to, Pod::ipv4);
    for (host, count) in [(sender, 3), (receiver, 5), (receiver, 1)] {
        std::thread::scope(|scope| {
            let takeover = scope.spawn(|| host.take_over_with(&["--datapath-workers", &count.to_string()]).unwrap());
            while !takeover.is_finished() {
                flows.exchange(0);
            }
        });
        lab.wait_until_ready(TIMEOUT).unwrap();
        wait_until("the configured workers", || workers(host) == count);
        // A backlog sends the packets through the flow queues.
        host.pause().unwrap();
        flows.send(12, 0);
        host.resume().unwrap();
        assert!(flows.receive(12, TIMEOUT).is_some());
    }
    let drops = receiver.get::<Status>("/v1/status").unwrap().drops;
    assert_eq!([drops["forged"], drops["congestion"]], [0, 0]);
}

#[test]
fn busy_peers_get_several_source_ports_except_behind_nat_or_a_filter() {
    let lab = Lab::build("ports").unwrap().hosts(3).nat(3, Nat::PortRestricted).up().unwrap();
    let [server, public, private] = [1, 2, 3].map(|number| lab.host(number).pod("pod").unwrap());
    let [mut direct, mut translated] = [&public, &private].map(|from| Flows::new(from, &server, Pod::ipv4));
    wait_for_direct_paths(lab.host(1));
    let start = Instant::now();
    wait_until("several source ports", || {
        assert_eq!(source_ports(&lab, "iifname h3", || drop(translated.exchange(0))), 1);
        let ports = source_ports(&lab, "iifname h2", || drop(direct.exchange(0)));
        // The translated peer must have been busy for long enough too.
        ports >= 6 && start.elapsed() > Duration::from_secs(2)
    });

    set_rule(&lab, "iifname h2 udp dport 6783 udp sport != 6783 drop");
    wait_until("all flows on the main port", || {
        direct.send(4, 0);
        direct.receive(4, Duration::from_millis(200)).is_some()
    });
}

#[test]
fn ecn_crosses_the_tunnel_and_dscp_is_copied_on_request() {
    const EF: u8 = 46 << 2;
    const ECT_0: u8 = 2;
    const CE: u8 = 3;
    let lab = Lab::build("ecn").unwrap().hosts(2).flags(2, &["--dscp", "copy"]).up().unwrap();
    let [one, other] = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    let directions = [(Flows::new(&one, &other, Pod::ipv4), "cs0", 2), (Flows::new(&other, &one, Pod::ipv6), "ef", 1)];
    let in_both_families = |rule: &str| {
        set_rule(&lab, &format!("{DATA} {rule}; add rule inet test watch {DATA} {}", rule.replace("ip ", "ip6 ")));
    };
    for (mut flows, outer_dscp, receiver) in directions {
        assert_eq!(flows.exchange(EF | ECT_0), [EF | ECT_0]);
        in_both_families(&format!("ip dscp {outer_dscp} ip ecn ect0 ip ecn set ce"));
        wait_until("congestion marks", || flows.exchange(EF | ECT_0) == [EF | CE]);
        assert_eq!(flows.exchange(EF), [EF]);

        // A flow without ECN understands only loss.
        in_both_families("ip ecn set ce");
        flows.send(1, 0);
        let dropped = || lab.host(receiver).get::<Status>("/v1/status").unwrap().drops["congestion"];
        wait_until("the drops", || dropped() >= (FLOWS * BATCH) as u64);
        set_rule(&lab, "accept");
    }
}

/// Sends a pure TCP ACK from the first to the second address for each further argument.
const SEND_ACKS: &str = "
import socket, struct, sys
source, destination, *numbers = sys.argv[1:]
sender = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
for number in numbers:
    header = struct.pack('!HHIIBBH', 40000, 9, 1, int(number), 0x50, 0x10, 512)
    covered = socket.inet_aton(source) + socket.inet_aton(destination) + struct.pack('!HH', 6, 20) + header
    checksum = -int.from_bytes(covered, 'big') % 0xffff
    sender.sendto(header + struct.pack('!HH', checksum, 0), (destination, 0))
";

#[test]
fn a_backlog_of_acks_is_filtered_but_duplicates_arrive() {
    let lab = Lab::build("acks").unwrap().hosts(2).up().unwrap();
    let [from, to] = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    Flows::new(&from, &to, Pod::ipv4).exchange(0);
    let addresses = [&from, &to].map(|pod| pod.ipv4().unwrap().to_string());
    // Sends the ACKs and a last one with the number 99 as one backlog. Returns how many of the nine arrive.
    let arriving = |numbers: [u32; 8]| {
        let script = "add table ip test; delete table ip test; add table ip test; \
             add chain ip test watch { type filter hook prerouting priority raw; }; \
             add rule ip test watch tcp dport 9 counter; add rule ip test watch tcp dport 9 tcp ackseq 99 counter; \
             add rule ip test watch tcp dport 9 drop";
        to.exec(["nft", script]).unwrap();
        let numbers = numbers.into_iter().chain([99]).map(|number| number.to_string());
        let arguments = ["python3", "-c", SEND_ACKS].map(String::from).into_iter().chain(addresses.clone());
        lab.host(1).pause().unwrap();
        from.exec(arguments.chain(numbers)).unwrap();
        lab.host(1).resume().unwrap();
        let counter = |rule: usize| -> u32 {
            let listing = to.exec(["nft", "list table ip test"]).unwrap();
            listing.split("packets ").nth(rule).unwrap().split(' ').next().unwrap().parse().unwrap()
        };
        wait_until("the last ACK", || counter(2) == 1);
        counter(1)
    };
    let cases = [
        ([1, 2, 3, 4, 5, 6, 7, 8], 3, "one ACK replaces at most three"),
        ([10; 8], 8, "only the last duplicate is replaced, by the higher ACK"),
    ];
    for (numbers, fewest, rule) in cases {
        // More arrive if the backlog leaves in several batches.
        wait_until(rule, || {
            let count = arriving(numbers);
            assert!(count >= fewest, "{count} arrived, but {rule}");
            count == fewest
        });
    }
}
