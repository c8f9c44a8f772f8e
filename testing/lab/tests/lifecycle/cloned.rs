//! Duplicate identities from a copied state directory: the later process exits, and the mesh is unaffected.

use std::time::{Duration, Instant};

use meshwork_api::event::{Event, EventKind, Events};
use meshwork_api::model::{ConnectionState, Connections, Status};
use meshwork_lab::topology::HostNumber;
use meshwork_lab::{Host, Lab, Pod, took, took_within};

use crate::support::{can_ping, wait_until, wait_until_healthy};

const DEADLINE: Duration = Duration::from_secs(20);

/// A link is down 3 s after a missed heartbeat. The rest is the heartbeat interval and a margin.
const ADMISSION_TARGET: Duration = Duration::from_secs(5);

#[test]
fn a_clone_of_a_running_node_is_refused() {
    let lab = Lab::build("lkclone").unwrap().hosts(3).without_daemons().unwrap();
    assert_clone_is_refused(&lab);
}

#[test]
fn a_clone_that_dials_only_its_original_exits() {
    let original = HostNumber::new(2).unwrap().address4().to_string();
    let lab = Lab::build("lktwin").unwrap().hosts(3).begins(3, &["--peer", &original]).without_daemons().unwrap();
    assert_clone_is_refused(&lab);
}

/// Gossip tolerates a pause of this length, so duplicate detection must too.
#[test]
fn a_clone_of_a_briefly_suspended_node_exits() {
    for (name, still) in [("lkstill1", 1), ("lkstill2", 2)] {
        let lab = Lab::build(name).unwrap().hosts(3).without_daemons().unwrap();
        let (pods, links) = start_pair(&lab);
        let (original, copy) = (lab.host(2), lab.host(3));
        copy_state(original, copy);
        original.pause().unwrap();
        copy.start().unwrap();
        let started = Instant::now();
        // The length of the pause is the input under test.
        std::thread::sleep(Duration::from_secs(still));
        original.resume().unwrap();
        assert_exits_as_duplicate(copy, original, started);
        assert_undisturbed(&lab, &pods, links);
    }
}

/// After a longer pause the clone is admitted, but only until the original returns.
#[test]
fn an_admitted_clone_exits_when_its_original_returns() {
    let lab = Lab::build("lkaway").unwrap().hosts(3).without_daemons().unwrap();
    let (pods, _) = start_pair(&lab);
    let (original, copy) = (lab.host(2), lab.host(3));
    let before = original.daemon_id();
    copy_state(original, copy);
    original.pause().unwrap();
    copy.start().unwrap();
    let address = copy.number().address4().to_string();
    wait_until("a copy that is taken in", || established(lab.host(1)).iter().any(|(at, _)| at.contains(&address)));
    wait_until("a copy that hands out addresses", || copy.get::<Status>("/v1/status").is_ok_and(|status| status.ready));
    original.resume().unwrap();
    assert_exits_as_duplicate(copy, original, Instant::now());

    let both = || can_ping(&pods[0], &pods[1]) && can_ping(&pods[1], &pods[0]);
    wait_until("an original with its pods", both);
    wait_until_healthy(lab.host(1));
    wait_until_healthy(original);
    assert_eq!(original.daemon_id(), before, "the same process");
    let next = original.pod("next").unwrap();
    wait_until("a pod that comes later", || can_ping(&pods[0], &next) && can_ping(&next, &pods[1]));
    // The recovered state is persistent.
    original.restart().unwrap();
    wait_until_healthy(original);
    wait_until("an original that was started again", || both() && can_ping(&pods[0], &next));
}

/// Nothing resets the links of a process that was killed on another host, so they have to time out.
#[test]
fn a_node_moved_after_a_kill_is_admitted_once_its_old_link_times_out() {
    let lab = Lab::build("lkmoved").unwrap().hosts(3).without_daemons().unwrap();
    let (_pods, _) = start_pair(&lab);
    let (original, next) = (lab.host(2), lab.host(3));
    original.kill().unwrap();
    copy_state(original, next);
    let killed = Instant::now();
    next.start().unwrap();
    let address = next.number().address4().to_string();
    wait_until("a node that moved", || established(lab.host(1)).iter().any(|(at, _)| at.contains(&address)));
    took_within("moved node accepted", killed.elapsed(), ADMISSION_TARGET);
}

fn assert_clone_is_refused(lab: &Lab) {
    let (pods, links) = start_pair(lab);
    let (original, copy) = (lab.host(2), lab.host(3));
    copy_state(original, copy);
    let started = Instant::now();
    copy.start().unwrap();
    assert_exits_as_duplicate(copy, original, started);
    assert_undisturbed(lab, &pods, links);
    wait_until("an event for the clone", || [lab.host(1), original].iter().any(|host| has_refusal_event(host, copy)));
}

fn has_refusal_event(host: &Host, copy: &Host) -> bool {
    let events: Events = host.get("/v1/events").unwrap();
    let copies = |event: &Event| match event.happening {
        EventKind::CopyRefused { address, .. } => address.ip() == copy.number().address4(),
        _ => false,
    };
    events.events.iter().any(|event| copies(event) && event.reason.contains("started earlier"))
}

type LinkAges = [Vec<(String, f64)>; 2];

/// Starts the seed and the original with a pod each. Returns the pods and the links.
fn start_pair(lab: &Lab) -> (Vec<Pod>, LinkAges) {
    let (seed, original) = (lab.host(1), lab.host(2));
    let pods: Vec<Pod> = [seed, original].map(start_with_a_pod).into();
    wait_until("pod connectivity", || can_ping(&pods[0], &pods[1]));
    let links = [established(seed), established(original)];
    assert_eq!(links.each_ref().map(Vec::len), [1, 1]);
    (pods, links)
}

fn copy_state(original: &Host, copy: &Host) {
    // A plain copy could be torn by a concurrent commit.
    copy.restore(&original.snapshot().unwrap()).unwrap();
}

fn assert_exits_as_duplicate(copy: &Host, original: &Host, since: Instant) {
    let status = copy.wait_for_exit(DEADLINE).unwrap();
    took("clone detected and exited", since.elapsed());
    assert_eq!(status.code(), Some(4), "{}", copy.log_tail());
    let address = format!("identity in use at {}:6783", original.number().address4());
    assert!(copy.log_tail().contains(&address), "{}", copy.log_tail());
    assert!(!copy.socket().exists());
    // The clone leaves no kernel objects.
    assert!(!copy.exec(["ip", "link"]).unwrap().contains("meshwork0"));
    assert_eq!(copy.exec(["ip", "route", "show", "table", "all", "proto", "83"]).unwrap().trim(), "");
    assert!(!copy.exec(["nft", "list", "tables"]).unwrap().contains("meshwork"));
}

/// Asserts that the links and pods are undisturbed.
fn assert_undisturbed(lab: &Lab, pods: &[Pod], links: LinkAges) {
    assert!(can_ping(&pods[0], &pods[1]) && can_ping(&pods[1], &pods[0]));
    for (host, before) in [lab.host(1), lab.host(2)].into_iter().zip(links) {
        let after = established(host);
        let same = |(one, other): (&(String, f64), &(String, f64))| one.0 == other.0 && one.1 <= other.1;
        assert!(after.len() == before.len() && before.iter().zip(&after).all(same), "{before:?} {after:?}");
        assert!(host.get::<Status>("/v1/status").unwrap().ready);
    }
}

fn start_with_a_pod(host: &Host) -> Pod {
    host.start().unwrap();
    wait_until("a daemon that is ready", || host.get::<Status>("/v1/status").is_ok_and(|status| status.ready));
    host.pod("pod").unwrap()
}

/// Addresses and ages of the links that a host has.
fn established(host: &Host) -> Vec<(String, f64)> {
    let connections: Connections = host.get("/v1/connections").unwrap();
    let up = connections.connections.into_iter().filter(|link| link.state == ConnectionState::Established);
    up.map(|link| (link.address, link.age_s)).collect()
}
