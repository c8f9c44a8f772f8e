//! A crashed runtime sends no DEL. Its leases are freed once their sandboxes are gone, and no others are.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use meshwork_api::event::{Event, EventKind, Events};
use meshwork_api::model::Leases;
use meshwork_lab::{Host, Lab, Pod, Progress, eventually, took};

use crate::support::wait_until;

/// Covers three scans, 5 s apart, on a busy machine.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(40);

#[test]
fn only_leases_of_deleted_sandboxes_are_freed() {
    let lab = Lab::build("gone").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let [gone, cut, living] = ["gone", "cut", "living"].map(|name| host.pod(name).unwrap());
    let by_hand = make_namespace(host, "hand");
    host.meshctl(&["attach", &by_hand]).unwrap();

    remove_namespace(&gone);
    ip(&["netns", "delete", by_hand.rsplit('/').next().unwrap()]);
    // The namespace's file is deleted, but a process keeps the namespace and its link alive.
    let kept = cut.namespace().spawn(["sleep", "300"], &host.directory().join("sleep.log")).unwrap();
    remove_namespace(&cut);
    let gone_at = Instant::now();

    let mut expected = [&cut, &living].map(|pod| pod.sandbox().id.clone());
    expected.sort();
    wait_for(host, &expected);
    took("2 leases of sandboxes that are gone freed, 2 of others kept,", gone_at.elapsed());
    wait_for_release_events(host, 2);
    let log = fs::read_to_string(host.log()).unwrap();
    let reported: Vec<&str> = log.lines().filter(|line| line.contains("freed a lease")).collect();
    assert!(
        reported.len() == 2 && reported.iter().all(|line| line.contains("namespace and its link are gone")),
        "{reported:?}"
    );
    let events: Events = host.get("/v1/events").unwrap();
    let released = |event: &&Event| matches!(event.happening, EventKind::LeaseReleased(_));
    let reasons: Vec<&str> = events.events.iter().filter(released).map(|event| event.reason.as_str()).collect();
    assert!(
        reasons.len() == 2 && reasons.iter().all(|reason| reason.contains("namespace and its link are gone")),
        "{reasons:?}"
    );
    assert!(
        living.ping(host.get::<meshwork_api::model::Status>("/v1/status").unwrap().overlay[0]).unwrap().received == 1
    );

    drop(kept);
    wait_for(host, &[living.sandbox().id.clone()]);
}

#[test]
fn sandboxes_deleted_while_the_daemon_was_down_are_freed_at_startup() {
    let lab = Lab::build("gonedown").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let [gone, replaced, living] = ["gone", "replaced", "living"].map(|name| host.pod(name).unwrap());
    host.kill().unwrap();
    remove_namespace(&gone);
    remove_namespace(&replaced);
    ip(&["netns", "add", replaced.namespace().name()]);
    let started = Instant::now();
    host.start().unwrap();
    lab.wait_until_ready(RELEASE_TIMEOUT).unwrap();
    wait_for(host, &[living.sandbox().id.clone()]);
    took("2 leases of deleted sandboxes freed after the restart", started.elapsed());
    wait_for_release_events(host, 2);
    assert!(fs::read_to_string(host.log()).unwrap().contains("another network namespace has its path"));
}

fn wait_for_release_events(host: &Host, count: usize) {
    let log = || fs::read_to_string(host.log()).unwrap();
    wait_until("the log lines of the released leases", || {
        log().lines().filter(|line| line.contains(" sandbox=") && line.contains(" reason=")).count() >= count
    });
    wait_until("the events of the released leases", || {
        let events = host.get::<Events>("/v1/events").unwrap().events;
        events.iter().filter(|event| matches!(event.happening, EventKind::LeaseReleased(_))).count() >= count
    });
}

fn wait_for(host: &Host, expected: &[String]) {
    eventually(RELEASE_TIMEOUT, "only leases of living sandboxes", || {
        let held: Leases = host.get("/v1/pods")?;
        let mut held: Vec<String> = held.leases.into_iter().map(|lease| lease.sandbox).collect();
        held.sort();
        Ok(if held == expected { Progress::Done(()) } else { Progress::Missing(format!("{held:?}, not {expected:?}")) })
    })
    .unwrap();
}

fn make_namespace(host: &Host, name: &str) -> String {
    let path = host.sandbox(name).netns.to_str().unwrap().to_owned();
    ip(&["netns", "add", path.rsplit('/').next().unwrap()]);
    path
}

fn remove_namespace(pod: &Pod) {
    ip(&["netns", "delete", pod.namespace().name()]);
}

fn ip(arguments: &[&str]) {
    assert!(Command::new("ip").args(arguments).status().unwrap().success(), "ip {arguments:?}");
}
