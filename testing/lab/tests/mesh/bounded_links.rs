//! In a mesh of 21 hosts no node has a control link to every other, yet all pods reach each other.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use meshwork_api::model::{Connection, ConnectionState, Connections, PeerState, Peers};
use meshwork_lab::{Builder, Host, Lab, Pod, Progress, eventually};

const HOSTS: u16 = 21;

/// The link limit, not counting configured peers.
const MAX_LINKS: usize = 16;
/// These hosts join through h1 and use up its links.
const FILLING: std::ops::RangeInclusive<u16> = 2..=17;
/// These join through other hosts.
const MORE: std::ops::RangeInclusive<u16> = 18..=20;
const NEWCOMER: u16 = 21;
const KILLED: [u16; 5] = [3, 7, 11, 15, 19];

const DEADLINE: Duration = Duration::from_secs(30);

#[test]
fn a_mesh_with_bounded_links_survives_failures_and_full_nodes() {
    let lab = builder().without_daemons().unwrap();
    let started_at = Instant::now();
    let reported = |what: &str| println!("{:5.1} s  {what}", started_at.elapsed().as_secs_f64());

    (1..=1).chain(FILLING).for_each(|host| lab.host(host).start().unwrap());
    wait_for_peers(&lab, lab.host(1), FILLING.count());
    MORE.for_each(|host| lab.host(host).start().unwrap());
    lab.hosts()[..20].iter().for_each(|host| wait_for_peers(&lab, host, 19));
    reported("twenty hosts are one mesh");
    assert_eq!(links(lab.host(1)).len(), MAX_LINKS, "h1 is at its link limit");

    a_newcomer_is_redirected_and_joins(&lab);
    reported("the newcomer got in");
    lab.wait_until_ready(DEADLINE).unwrap();
    lab.hosts().iter().for_each(wait_for_enough_links);

    let pods: Vec<Pod> = lab.hosts().iter().map(|host| host.pod("p").unwrap()).collect();
    all_reach_all(&pods);
    reported("all pods reach each other");

    KILLED.iter().for_each(|host| lab.host(*host).kill().unwrap());
    let rest: Vec<&Host> = lab.hosts().iter().filter(|host| !KILLED.contains(&host.number().get())).collect();
    rest.iter().for_each(|host| wait_for_peers(&lab, host, rest.len() - 1));
    reported("five are gone, and everyone knows");
    KILLED.iter().for_each(|host| lab.host(*host).start().unwrap());
    lab.wait_until_ready(DEADLINE).unwrap();
    reported("five are back");
    lab.hosts().iter().for_each(|host| wait_for_incarnation(host, 2, KILLED.len()));
    reported("everyone knows");
    lab.hosts().iter().for_each(wait_for_enough_links);
    all_reach_all(&pods);
    reported("all pods reach each other again");
}

fn builder() -> Builder {
    let mut builder = Lab::build("boundedlinks").unwrap().hosts(HOSTS);
    for (host, from) in MORE.zip(2..) {
        builder = builder.begins(host, &["--peer", &format!("198.18.0.{}", from * 4 + 2)]);
    }
    builder
}

fn connections(host: &Host) -> Vec<Connection> {
    host.get::<Connections>("/v1/connections").unwrap().connections
}

fn links(host: &Host) -> Vec<Connection> {
    connections(host).into_iter().filter(|link| link.state == ConnectionState::Established).collect()
}

/// Waits until a host sees exactly this many live peers.
fn wait_for_peers(lab: &Lab, host: &Host, others: usize) {
    eventually(DEADLINE, &format!("{} of {} to see {others} others", host.number(), lab.name()), || {
        let peers = host.get::<Peers>("/v1/peers").map(|peers| peers.peers).unwrap_or_default();
        let alive = peers.iter().filter(|peer| !peer.is_self && peer.state == PeerState::Alive).count();
        Ok(if alive == others { Progress::Done(()) } else { Progress::Missing(format!("it sees {alive}")) })
    })
    .unwrap();
}

/// Waits until a host knows this incarnation of so many members. Until then it sends to their previous sessions.
fn wait_for_incarnation(host: &Host, incarnation: u64, members: usize) {
    eventually(DEADLINE, &format!("{} to learn of the restarts", host.number()), || {
        let peers = host.get::<Peers>("/v1/peers").map(|peers| peers.peers).unwrap_or_default();
        let known =
            peers.iter().filter(|peer| peer.incarnation == incarnation && peer.state == PeerState::Alive).count();
        Ok(if known == members { Progress::Done(()) } else { Progress::Missing(format!("it knows {known}")) })
    })
    .unwrap();
}

fn a_newcomer_is_redirected_and_joins(lab: &Lab) {
    let newcomer = lab.host(NEWCOMER);
    newcomer.start().unwrap();
    wait_for_peers(lab, newcomer, 20);
    eventually(DEADLINE, "enough links of the newcomer", || {
        let count = links(newcomer).len();
        Ok(if count >= 6 { Progress::Done(()) } else { Progress::Missing(format!("it has {count}")) })
    })
    .unwrap();
    // It retries periodically and is redirected each time.
    eventually(DEADLINE, "a redirect", || {
        let sent: Vec<Connection> =
            connections(newcomer).into_iter().filter(|link| link.state == ConnectionState::Redirected).collect();
        let reported =
            |link: &Connection| link.reason.contains("is at its connection limit") && link.retry_in_s.is_some();
        Ok(if sent.len() == 1 && reported(&sent[0]) {
            Progress::Done(())
        } else {
            Progress::Missing(format!("{sent:?}"))
        })
    })
    .unwrap();
    assert_eq!(links(lab.host(1)).len(), MAX_LINKS);
}

/// Waits for the minimum number of links, which a growing mesh opens slowly, and asserts the limit throughout.
fn wait_for_enough_links(host: &Host) {
    eventually(DEADLINE, &format!("enough links of {}", host.number()), || {
        let links = links(host);
        let asked = |link: &&Connection| !link.targets.is_empty() || link.reason.contains("configured target");
        let unasked = links.iter().filter(|link| !asked(link)).count();
        assert!(links.len() < HOSTS as usize - 1 && unasked <= MAX_LINKS, "{}: {links:?}", host.number());
        Ok(if links.len() >= 6 { Progress::Done(()) } else { Progress::Missing(format!("it has {}", links.len())) })
    })
    .unwrap();
}

/// Waits until every pod has received a datagram from every pod in both families.
fn all_reach_all(pods: &[Pod]) {
    const PORT: u16 = 7000;
    let bind = |pod: &Pod| pod.namespace().run(|| UdpSocket::bind(("::", PORT))).unwrap().unwrap();
    let sockets: Vec<UdpSocket> = pods.iter().map(bind).collect();
    sockets.iter().for_each(|socket| socket.set_nonblocking(true).unwrap());
    let addresses = || pods.iter().flat_map(Pod::addresses);
    let mut missing: BTreeSet<(usize, IpAddr)> =
        (0..pods.len()).flat_map(|from| addresses().map(move |to| (from, *to))).collect();
    eventually(DEADLINE, "datagrams between all pods", || {
        for (from, to) in &missing {
            sockets[*from].send_to(&[0], (*to, PORT)).unwrap();
        }
        std::thread::sleep(Duration::from_millis(200));
        for (pod, socket) in pods.iter().zip(&sockets) {
            while let Ok((_, source)) = socket.recv_from(&mut [0]) {
                let source = source.ip().to_canonical();
                let from = pods.iter().position(|pod| pod.addresses().contains(&source)).unwrap();
                missing.remove(&(from, if source.is_ipv4() { pod.ipv4()? } else { pod.ipv6()? }));
            }
        }
        Ok(if missing.is_empty() { Progress::Done(()) } else { Progress::Missing(format!("{missing:?}")) })
    })
    .unwrap();
}
