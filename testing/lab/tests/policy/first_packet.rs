//! Policies apply from a pod's first packet.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::policy::PolicyList;
use meshwork_lab::{Host, Lab, Progress, eventually, figure};
use meshwork_sys::netns;

use super::manifests::{DENY_ALL, Manifests};
use super::{DEADLINE, PORT, enforces, listen, reaches};

const PODS: usize = 200;

/// Pods that start concurrently.
const CONCURRENCY: usize = 4;

/// The packets of this many pods fit in the receiver's buffer.
const BATCH: usize = 50;

/// How long a pod keeps sending after it is attached.
const AFTER: Duration = Duration::from_millis(20);

/// These pods are in no manifest, so the controller learns their links and their labels from separate streams.
#[test]
fn an_allowed_first_packet_passes() {
    let lab = Lab::build("policyallowed").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let _controller = host.start_policy_controller(&Manifests::new(&host.directory()).flags()).unwrap();
    enforces(host, &[]);
    // The interlock shows that the controller has registered, which makes new pods wait for their rules.
    super::flush::wait_for_rules(host, &["meshwork-interlock"]);
    let db = host.pod("db").unwrap();
    let _listener = listen(db.namespace());

    for number in 0..20 {
        assert!(reaches(host.pod(&format!("client{number}")).unwrap().namespace(), &db), "pod {number}");
    }
}

#[test]
fn two_hundred_pods_that_start_under_a_deny_all_get_no_packet_out() {
    let lab = Lab::build("policyfirst").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let manifests = Manifests::new(&host.directory());
    manifests.put("nothing", DENY_ALL);
    let _controller = host.start_policy_controller(&manifests.flags()).unwrap();
    enforces(host, &["lab/nothing"]);
    let victim = host.pod("db").unwrap();
    let receiver = victim.namespace().run(|| UdpSocket::bind(("::", PORT))).unwrap().unwrap();
    let targets: Vec<SocketAddr> = victim.addresses().iter().map(|address| SocketAddr::new(*address, PORT)).collect();

    let names: Vec<String> = (0..PODS).map(|number| format!("early{number}")).collect();
    let started_at = Instant::now();
    let started: Vec<Started> = thread::scope(|scope| {
        let starting = names.chunks(PODS.div_ceil(CONCURRENCY)).map(|names| {
            let targets = &targets;
            scope.spawn(move || names.iter().map(|name| start_trying(host, name, targets)).collect::<Vec<_>>())
        });
        let starting: Vec<_> = starting.collect();
        starting.into_iter().flat_map(|started| started.join().unwrap()).collect()
    });
    let took = started_at.elapsed();
    assert_eq!(sources(&receiver), BTreeSet::new(), "a forbidden packet passed");
    let dropped = host.get::<PolicyList>("/v1/policy").unwrap().dropped["egress"];
    let tried: u64 = started.iter().map(|started| started.sent).sum();
    assert!(dropped > PODS as u64, "pods tried once they could, too: {dropped} of {tried} packets met the rules");
    let mut attached: Vec<Duration> = started.iter().map(|started| started.attached_in).collect();
    attached.sort();
    figure(format_args!(
        "{PODS} pods started in {took:.1?} ({CONCURRENCY} at a time, each ready after {:.0?}, 99 of 100 within {:.0?}); of {tried} \
         packets that they sent 0 got through, {dropped} met the rules",
        attached[PODS / 2],
        attached[PODS * 99 / 100]
    ));

    manifests.remove("nothing");
    enforces(host, &[]);
    let all: BTreeSet<IpAddr> = started.iter().flat_map(|started| started.addresses.clone()).collect();
    assert_eq!(all.len(), 2 * PODS);
    let mut passed = BTreeSet::new();
    eventually(DEADLINE, "packets of all pods to pass", || {
        for some in started.chunks(BATCH) {
            some.iter().for_each(|started| try_all(&started.sockets, &targets, &mut 0));
            passed.append(&mut sources(&receiver));
        }
        let missing = all.difference(&passed).count();
        Ok(if missing == 0 { Progress::Done(()) } else { Progress::Missing(format!("{missing} addresses")) })
    })
    .unwrap();
}

struct Started {
    addresses: Vec<IpAddr>,
    attached_in: Duration,
    sockets: [UdpSocket; 2],
    sent: u64,
}

/// Attaches a pod that sends all the time: before it has a link, while it gets one, and for a while after.
fn start_trying(host: &Host, name: &str, targets: &[SocketAddr]) -> Started {
    let sandbox = host.sandbox(name);
    let place = netns::create(sandbox.netns.file_name().unwrap().to_str().unwrap()).unwrap();
    let sockets = place.run(|| ["0.0.0.0:0", "[::]:0"].map(|any| UdpSocket::bind(any).unwrap())).unwrap();
    let (trying, mut sent) = (AtomicBool::new(true), 0);
    let (addresses, attached_in) = thread::scope(|scope| {
        scope.spawn(|| {
            while trying.load(Ordering::Relaxed) {
                try_all(&sockets, targets, &mut sent);
                thread::sleep(Duration::from_micros(200));
            }
        });
        let started_at = Instant::now();
        let addresses = host.cni().add(&sandbox);
        let attached_in = started_at.elapsed();
        thread::sleep(AFTER);
        trying.store(false, Ordering::Relaxed);
        (addresses.unwrap(), attached_in)
    });
    Started { addresses, attached_in, sockets, sent }
}

/// Sends to every target that has a route, from the socket of its family.
fn try_all(sockets: &[UdpSocket; 2], targets: &[SocketAddr], sent: &mut u64) {
    for target in targets {
        *sent += u64::from(sockets[usize::from(target.is_ipv6())].send_to(b"first", target).is_ok());
    }
}

/// The source addresses of the received packets.
fn sources(receiver: &UdpSocket) -> BTreeSet<IpAddr> {
    receiver.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let mut word = [0; 8];
    std::iter::from_fn(|| receiver.recv_from(&mut word).ok()).map(|(_, from)| from.ip().to_canonical()).collect()
}
