//! Address ownership under node failures: each address has one owner, a dead node's blocks are reused, and a returning
//! node recovers before it grants leases. Most tests use leases without links.

mod drained;
mod outages;
mod recovery;
mod removal;
mod turnover;
mod unowned;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use meshwork_api::client::ClientError;
use meshwork_api::model::{Ipam, Lease, LeaseRequest, PeerState, Peers, PodIdentity, Status};
use meshwork_lab::{Builder, Host, Lab, Pod, Progress, eventually, figure};

const DEADLINE: Duration = Duration::from_secs(30);
/// Longer than the daemon's own lease timeout.
const LEASE_TIMEOUT: Duration = Duration::from_secs(15);
/// 126 addresses, few enough for a test to exhaust.
const SMALL: &str = "10.32.0.0/25";
const SMALL_COUNT: usize = 126;

#[test]
fn both_sides_of_a_partition_allocate_until_they_are_empty_and_no_address_is_held_twice() {
    let lab = small("osplit", 3).up().unwrap();
    lab.partition(&[&[1], &[2, 3]]).unwrap();
    thread::scope(|scope| {
        for host in lab.hosts() {
            scope.spawn(|| while lease(host, &format!("pod-{}", leases(host).len()), None).is_ok() {});
        }
    });
    lab.heal().unwrap();
    wait_for_one_ring(&lab);

    let held: Vec<IpAddr> = lab.hosts().iter().flat_map(ipv4_held).collect();
    let distinct: BTreeSet<&IpAddr> = held.iter().collect();
    assert_eq!(distinct.len(), held.len(), "{held:?}");
    assert!(lab.hosts().iter().all(|host| leases(host).len() > 1), "every host had some");
    assert_eq!(held.len(), SMALL_COUNT, "both sides used all that there is");
    figure(format_args!("0 of {} addresses held twice", held.len()));
}

/// Hosts with few addresses.
fn small(name: &str, hosts: u16) -> Builder {
    let lab = Lab::build(name).unwrap().hosts(hosts);
    (1..=hosts).fold(lab, |lab, number| lab.flags(number, &["--ipam-range", SMALL]))
}

/// Requests a lease without creating a link.
fn lease(host: &Host, sandbox: &str, address: Option<IpAddr>) -> Result<Lease, ClientError> {
    let request = LeaseRequest {
        claim: false,
        pool: None,
        sandbox: sandbox.to_owned(),
        interface: "eth0".to_owned(),
        netns: String::new(),
        pod: PodIdentity::default(),
        address,
        mtu: None,
        network: None,
        address_only: false,
        masquerade: true,
    };
    host.api().with_timeout(LEASE_TIMEOUT).post("/v1/pods", &request)
}

fn leases(host: &Host) -> Vec<Lease> {
    host.get::<Ipam>("/v1/ipam").unwrap().leases
}

/// IPv4 addresses of a host's pods and its own.
fn ipv4_held(host: &Host) -> Vec<IpAddr> {
    let own = host.get::<Status>("/v1/status").unwrap().overlay;
    let pods = leases(host).into_iter().flat_map(|lease| lease.addresses);
    pods.chain(own).filter(IpAddr::is_ipv4).collect()
}

/// The number of addresses per owner's nickname, as this host sees it.
fn owners(host: &Host) -> BTreeMap<String, u64> {
    let ipam: Ipam = host.get("/v1/ipam").unwrap();
    ipam.peers.into_iter().map(|peer| (peer.nickname, peer.owned)).collect()
}

/// Waits until all hosts see each other and the same owners of the whole range.
fn wait_for_one_ring(lab: &Lab) {
    eventually(DEADLINE, "the same owners on every host", || {
        let seen: Vec<_> = lab.hosts().iter().map(owners).collect();
        let whole = seen.iter().all(|owners| owners.values().sum::<u64>() == SMALL_COUNT as u64 + 2);
        let all_alive = lab.hosts().iter().all(|host| {
            let peers = host.get::<Peers>("/v1/peers").unwrap().peers;
            peers.iter().filter(|peer| peer.state == PeerState::Alive).count() == lab.hosts().len()
        });
        let same = seen.iter().all(|owners| Some(owners) == seen.first());
        Ok(if same && whole && all_alive { Progress::Done(()) } else { Progress::Missing(format!("{seen:?}")) })
    })
    .unwrap();
}

fn answers(from: &Pod, to: IpAddr) -> bool {
    from.ping(to).unwrap().received == 1
}

/// A member's state as a host sees it.
fn state_of(host: &Host, peer: &str) -> Option<PeerState> {
    let peers = host.get::<Peers>("/v1/peers").unwrap().peers;
    peers.into_iter().find(|known| known.nickname == peer).map(|known| known.state)
}
