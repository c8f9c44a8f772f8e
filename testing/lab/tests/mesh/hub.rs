//! Sites behind symmetric NAT, which can reach only the public host h1.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::dns::DnsRecordChange;
use meshwork_api::model::{ConnectionState, Connections, PathKind, Paths};
use meshwork_lab::topology::HOST_LINK;
use meshwork_lab::{Host, Lab, Nat, Ping, Pod, Progress, eventually, figure, took};

use crate::support::{wait_for_ping, wait_until_healthy};

/// Bytes per second on an idle site's uplink, in both directions together.
const IDLE_BUDGET: f64 = 1000.0;

/// A node's link limit and its slots for nodes without another link.
const ORDINARY_LINKS: u16 = 24;

const TIMEOUT: Duration = Duration::from_secs(180);

/// Each site also has a private address of its own. A daemon does not dial the address that all hosts behind the lab's NAT
/// share, since it is its own too.
fn lab(name: &str, sites: u16) -> Lab {
    let builder = Lab::build(name).unwrap().hosts(1 + sites);
    let lab =
        (2..=1 + sites).fold(builder, |builder, site| builder.nat(site, Nat::Symmetric)).without_daemons().unwrap();
    for site in &lab.hosts()[1..] {
        site.exec(["ip", "address", "add", &format!("172.20.{}.2/24", site.number().get()), "dev", HOST_LINK]).unwrap();
    }
    lab
}

/// A real hub has its own processors. With the same share of this machine as each site, its handshakes would time out.
fn start_hub(hub: &Host) {
    hub.start().unwrap();
    hub.exec(["renice", "-n", "-15", "-g", &hub.daemon_id().unwrap().to_string()]).unwrap();
    wait_until_healthy(hub);
}

fn start(lab: &Lab) {
    let began = Instant::now();
    start_hub(lab.host(1));
    lab.hosts()[1..].iter().for_each(|host| host.start().unwrap());
    lab.wait_until_ready(TIMEOUT).unwrap();
    took(&format!("{} sites joined one hub", lab.hosts().len() - 1), began.elapsed());
}

/// Like `wait_until`, with time for dozens of daemons to start.
#[track_caller]
fn wait_long(what: &str, condition: impl Fn() -> bool) {
    let poll = || Ok(if condition() { Progress::Done(()) } else { Progress::Missing(String::new()) });
    eventually(TIMEOUT, what, poll).unwrap();
}

fn links(host: &Host) -> usize {
    let connections = host.get::<Connections>("/v1/connections").map_or(Vec::new(), |all| all.connections);
    connections.iter().filter(|link| link.state == ConnectionState::Established).count()
}

/// The kernel's count of the bytes between a site's gateway and the fabric, with Ethernet headers.
fn uplink_bytes(site: &Host) -> u64 {
    let read = || fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let devices = site.nat_gateway().unwrap().run(read).unwrap();
    let line = devices.lines().find_map(|line| line.trim().strip_prefix(HOST_LINK)?.strip_prefix(':')).unwrap();
    let fields: Vec<u64> = line.split_whitespace().map(|field| field.parse().unwrap()).collect();
    let (received, sent) = (fields[0], fields[8]);
    received + sent
}

/// Measures all sites for a while, and returns the highest rate.
fn busiest_uplink(lab: &Lab, time: Duration) -> f64 {
    let sample = || lab.hosts()[1..].iter().map(|site| (uplink_bytes(site), Instant::now())).collect::<Vec<_>>();
    let before = sample();
    thread::sleep(time);
    let rate = |(before, after): (&(u64, Instant), (u64, Instant))| {
        (after.0 - before.0) as f64 / (after.1 - before.1).as_secs_f64()
    };
    let mut rates: Vec<f64> = before.iter().zip(sample()).map(rate).collect();
    rates.sort_by(f64::total_cmp);
    let (min, mean, max) = (rates[0], rates.iter().sum::<f64>() / rates.len() as f64, rates[rates.len() - 1]);
    figure(format_args!("{} idle sites over {time:?}: {min:.0} to {max:.0} B/s, mean {mean:.0}", rates.len()));
    assert!(min > 50.0, "the counters must include the heartbeats");
    max
}

/// Each site's pod pings that of the next site, in both families and through the hub.
fn pods_reach_each_other(sites: &[Host]) -> Vec<Pod> {
    let pods: Vec<Pod> = sites.iter().map(|site| site.pod("pod").unwrap()).collect();
    for (from, site) in sites.iter().enumerate() {
        let to = (from + 1) % sites.len();
        wait_for_ping(&pods[from], &pods[to]);
        let paths = site.get::<Paths>("/v1/paths").unwrap().paths;
        let path = paths.iter().find(|path| path.nickname == sites[to].number().to_string()).unwrap();
        assert_eq!((path.kind, path.via.len()), (PathKind::Relay, 1), "{path:?}");
    }
    pods
}

#[test]
fn a_hub_admits_sites_above_its_link_limit_however_many_names_it_has() {
    let lab = lab("hubadmits", ORDINARY_LINKS + 1);
    let (hub, (last, others)) = (lab.host(1), lab.hosts().split_last().unwrap());
    start_hub(hub);

    // A link must be published in the 64 KB base map, in which these records must leave room.
    for number in 0..80 {
        let (kind, data) = (Some("TXT".to_owned()), Some("x".repeat(1000)));
        let record = DnsRecordChange { name: format!("n{number}"), kind, data, ttl_s: None };
        hub.api().post::<_, DnsRecordChange>("/v1/dns/add", &record).unwrap();
    }
    others[1..].iter().for_each(|host| host.start().unwrap());
    wait_long("the ordinary links", || links(hub) == usize::from(ORDINARY_LINKS));
    last.start().unwrap();
    lab.wait_until_ready(TIMEOUT).unwrap();
    assert_eq!(links(hub), usize::from(ORDINARY_LINKS) + 1);
    wait_until_healthy(hub);
    pods_reach_each_other(&lab.hosts()[lab.hosts().len() - 3..]);
}

#[test]
fn ten_idle_sites_fall_below_the_traffic_budget() {
    let lab = lab("hubidle", 10);
    start(&lab);
    eventually(TIMEOUT, "quiet uplinks", || {
        let rate = busiest_uplink(&lab, Duration::from_secs(15));
        Ok(if rate <= IDLE_BUDGET { Progress::Done(()) } else { Progress::Missing(format!("{rate:.0} B/s")) })
    })
    .unwrap();
    pods_reach_each_other(&lab.hosts()[1..4]);
}

/// Measures from one minute after the join, for long enough to include the periodic self-test and a rekey.
fn stay_below_the_traffic_budget(name: &str, sites: u16) {
    let lab = lab(name, sites);
    start(&lab);
    assert_eq!(links(lab.host(1)), usize::from(sites));
    let pods = pods_reach_each_other(&lab.hosts()[1..]);
    thread::sleep(Duration::from_secs(60));
    assert!(busiest_uplink(&lab, Duration::from_secs(125)) <= IDLE_BUDGET);
    lab.hosts().iter().for_each(|host| drop(wait_until_healthy(host)));
    let first = Ping::to(pods[1].ipv4().unwrap()).run(pods[0].namespace()).unwrap();
    assert_eq!(first.received, 1, "the first packet opens an idle path");
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn four_sites_with_open_sessions_stay_below_the_traffic_budget() {
    stay_below_the_traffic_budget("hubfour", 4);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn ten_sites_stay_below_the_traffic_budget() {
    stay_below_the_traffic_budget("hubten", 10);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_hundred_sites_share_one_hub_and_stay_below_the_traffic_budget() {
    stay_below_the_traffic_budget("hubhundred", 100);
}
