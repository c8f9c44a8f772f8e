//! A killed daemon quickly recovers its identity, leases and paths.

use std::time::{Duration, Instant};

use meshwork_api::model::{Ipam, Leases, Status};
use meshwork_lab::{Lab, Pod, Progress, eventually, took_within};

use crate::support::can_ping;

const TARGET: Duration = Duration::from_secs(3);
/// The kernel reports a deleted device at once.
const DETECTION_TARGET: Duration = Duration::from_secs(1);

#[test]
fn a_killed_daemon_is_back_with_its_pods() {
    let lab = Lab::build("restart").unwrap().hosts(3).up().unwrap();
    let pods: Vec<Pod> = lab.hosts().iter().map(|host| host.pod("pod").unwrap()).collect();
    let killed = lab.host(2);
    let before: Status = killed.get("/v1/status").unwrap();
    let leases = |lab: &Lab| lab.host(2).get::<Leases>("/v1/pods").unwrap().leases;
    let held = leases(&lab);

    killed.kill().unwrap();
    let started = Instant::now();
    killed.start().unwrap();
    lab.wait_until_ready(Duration::from_secs(20)).unwrap();
    eventually(Duration::from_secs(20), "pods of the killed host reachable", || {
        let (own, others) = (&pods[1], [&pods[0], &pods[2]]);
        let silent = others.iter().any(|other| !can_ping(other, own) || !can_ping(own, other));
        Ok(if silent { Progress::Missing("an answer".into()) } else { Progress::Done(()) })
    })
    .unwrap();
    let took = started.elapsed();
    took_within("killed daemon back with its pods", took, TARGET);

    let after: Status = killed.get("/v1/status").unwrap();
    assert_eq!((after.peer.id, after.overlay), (before.peer.id, before.overlay), "the same node");
    assert_eq!(leases(&lab), held, "the same leases");
}

/// It dials no peer. Its stateless resets end the old links long before they would time out.
#[test]
fn a_killed_daemon_without_configured_peers_recovers() {
    let lab = Lab::build("restartfirst").unwrap().hosts(3).up().unwrap();
    lab.host(1).kill().unwrap();
    let started = Instant::now();
    lab.host(1).start().unwrap();
    lab.wait_until_ready(Duration::from_secs(20)).unwrap();
    let took = started.elapsed();
    took_within("killed daemon without configured peers recovered", took, TARGET);
}

#[test]
fn a_graceful_stop_exits_with_zero_and_keeps_pods_and_addresses() {
    let lab = Lab::build("stop").unwrap().hosts(2).up().unwrap();
    let pod = lab.host(1).pod("first").unwrap();
    assert!(lab.host(1).stop().unwrap().success());
    assert!(!lab.host(1).socket().exists(), "no socket without a daemon");
    lab.host(1).start().unwrap();
    lab.wait_until_ready(Duration::from_secs(20)).unwrap();

    let next = lab.host(1).pod("second").unwrap();
    assert!(
        next.addresses().iter().all(|address| !pod.addresses().contains(address)),
        "a held address is not given again"
    );
    assert!(can_ping(&pod, &next));
    let ipam: Ipam = lab.host(1).get("/v1/ipam").unwrap();
    assert_eq!(ipam.leases.iter().filter(|lease| lease.netns.contains("mwlab-stop-h1-")).count(), 2, "{ipam:?}");
}

#[test]
fn a_daemon_exits_when_its_device_is_deleted_and_the_next_recreates_it() {
    let lab = Lab::build("deleted").unwrap().hosts(2).up().unwrap();
    let [one, other] = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    assert!(can_ping(&one, &other), "it works before");
    let deleted = Instant::now();
    lab.host(1).exec(["ip", "link", "delete", "meshwork0"]).unwrap();
    let ended = lab.host(1).wait_for_exit(Duration::from_secs(10)).unwrap();
    took_within("daemon exited after meshwork0 was deleted", deleted.elapsed(), DETECTION_TARGET);
    assert_eq!(ended.code(), Some(1));
    assert!(lab.host(1).log_tail().contains("start meshd again"), "{}", lab.host(1).log_tail());
    let started = Instant::now();
    lab.host(1).start().unwrap();
    lab.wait_until_ready(Duration::from_secs(20)).unwrap();
    eventually(Duration::from_secs(20), "pods reachable again", || {
        Ok(if can_ping(&one, &other) { Progress::Done(()) } else { Progress::Missing("an answer".into()) })
    })
    .unwrap();
    took_within("device recreated and pods reachable", started.elapsed(), TARGET);
}
