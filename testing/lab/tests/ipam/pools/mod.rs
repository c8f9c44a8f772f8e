//! Pools that are created at run time.

mod definitions;
mod isolation;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use meshwork_api::model::Pools;
use meshwork_lab::{Host, Namespace, Progress, eventually};

const DEADLINE: Duration = Duration::from_secs(60);
const PORT: u16 = 5000;
const GROUP4: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const GROUP6: Ipv6Addr = Ipv6Addr::new(0xff15, 0, 0, 0, 0, 0, 0, 7);

/// A namespace that `meshctl attach` connects, with a socket that receives unicast and multicast of both families.
struct Pod<'a> {
    name: &'static str,
    host: &'a Host,
    namespace: Namespace,
    addresses: Vec<IpAddr>,
    socket: UdpSocket,
}

impl<'a> Pod<'a> {
    fn attach(host: &'a Host, name: &'static str, flags: &[&str]) -> Self {
        let path = host.sandbox(name).netns;
        assert!(Command::new("ip").args(["netns", "add"]).arg(path.file_name().unwrap()).status().unwrap().success());
        let namespace = host.pod_namespace(name).unwrap();
        let printed = host.meshctl(&[&["attach", namespace.name(), "--pod", name], flags].concat()).unwrap();
        let addresses = printed.split_whitespace().map(|word| word.parse().unwrap()).collect();
        let socket = namespace.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT))).unwrap().unwrap();
        socket.set_nonblocking(true).unwrap();
        Self { name, host, namespace, addresses, socket }
    }

    fn join_groups(&self) {
        self.socket.join_multicast_v4(&GROUP4, &Ipv4Addr::UNSPECIFIED).unwrap();
        self.socket.join_multicast_v6(&GROUP6, 0).unwrap();
    }

    fn detach(&self) {
        self.host.meshctl(&["detach", self.namespace.name()]).unwrap();
    }
}

/// One direction of traffic: the sender's name, the receiver's name and the destination address.
type Delivery = (String, String, IpAddr);

/// Sends datagrams from every pod to its `destinations` until all `expected` ones have arrived twice. Any other datagram fails the
/// test. Those take the same paths, so the second round gives the first one time to arrive.
#[track_caller]
fn assert_deliveries(pods: &[&Pod<'_>], destinations: &[IpAddr], expected: &BTreeSet<Delivery>) {
    assert!(!expected.is_empty(), "the check needs a positive control");
    // Tells this check's datagrams from late ones of an earlier check.
    let check = format!("{:?}", Instant::now());
    for round in ["first", "second"] {
        let mut missing = expected.clone();
        eventually(DEADLINE, "the allowed datagrams", || {
            for (pod, to) in pods.iter().flat_map(|pod| destinations.iter().map(move |to| (pod, *to))) {
                let mapped = if let IpAddr::V4(to) = to { to.to_ipv6_mapped().into() } else { to };
                pod.socket.send_to(format!("{check}|{}|{to}|{round}", pod.name).as_bytes(), (mapped, PORT)).unwrap();
            }
            let mut buffer = [0; 200];
            for pod in pods {
                while let Ok(length) = pod.socket.recv(&mut buffer) {
                    let fields: Vec<&str> = std::str::from_utf8(&buffer[..length]).unwrap().split('|').collect();
                    let delivery = (fields[1].to_owned(), pod.name.to_owned(), fields[2].parse().unwrap());
                    let is_current = fields[0] == check;
                    assert!(
                        !is_current || fields[1] == pod.name || expected.contains(&delivery),
                        "{delivery:?} passed"
                    );
                    if is_current && fields[3] == round {
                        missing.remove(&delivery);
                    }
                }
            }
            Ok(if missing.is_empty() { Progress::Done(()) } else { Progress::Missing(format!("{missing:?}")) })
        })
        .unwrap();
    }
}

/// The ordered pairs of different pods within each group.
fn pairs<'a, 'b>(groups: &[&[&'a Pod<'b>]]) -> Vec<(&'a Pod<'b>, &'a Pod<'b>)> {
    let within = groups.iter().flat_map(|pods| pods.iter().flat_map(|from| pods.iter().map(move |to| (*from, *to))));
    within.filter(|(from, to)| from.name != to.name).collect()
}

/// Unicast of both families passes within each group, and in neither direction between groups.
#[track_caller]
fn assert_separated(groups: &[&[&Pod<'_>]]) {
    let pods = groups.concat();
    let destinations: Vec<IpAddr> = pods.iter().flat_map(|pod| pod.addresses.clone()).collect();
    let expected = pairs(groups)
        .into_iter()
        .flat_map(|(from, to)| to.addresses.iter().map(|address| (from.name.to_owned(), to.name.to_owned(), *address)));
    assert_deliveries(&pods, &destinations, &expected.collect());
}

/// Waits until a host lists exactly these `NAME CIDR STATE` lines.
#[track_caller]
fn wait_for_pools(host: &Host, expected: &[&str]) -> Pools {
    eventually(DEADLINE, &format!("the pools {expected:?} on {}", host.number()), || {
        Ok(match host.api().pools() {
            Ok(list) => {
                let lines = list.pools.iter().map(|pool| format!("{} {} {:?}", pool.name, pool.cidr, pool.state));
                let lines: Vec<String> = lines.collect();
                if lines == expected { Progress::Done(list) } else { Progress::Missing(format!("{lines:?}")) }
            }
            Err(error) => Progress::Missing(error.to_string()),
        })
    })
    .unwrap()
}

/// The error message of a `meshctl` command that must fail.
#[track_caller]
fn refusal(host: &Host, words: &[&str]) -> String {
    let output = host.namespace().output(host.meshctl_line(words)).unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(matches!(output.status.code(), Some(1 | 2)), "{words:?}: {printed}");
    printed
}
