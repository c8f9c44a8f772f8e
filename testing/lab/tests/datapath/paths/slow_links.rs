//! Links with a round trip of seconds, from distance or from a modem's queue.

use std::time::{Duration, Instant};

use meshwork_api::event::{EventKind, Events};
use meshwork_api::model::{PathKind, Status};
use meshwork_lab::topology::HostNumber;
use meshwork_lab::{Host, Iperf, Lab, Link, Nat, Pod, Progress, eventually};

use super::{known_path, path, wait_for};
use crate::support::{wait_for_direct_paths, wait_until_healthy};

/// Joining takes about twenty round trips.
const JOIN_TIMEOUT: Duration = Duration::from_secs(150);

fn events(host: &Host) -> Events {
    host.get("/v1/events").unwrap()
}

fn event_count(host: &Host) -> u64 {
    events(host).events.last().unwrap().sequence
}

/// The events after `since` that show a changed path, link or member.
fn disturbances(host: &Host, since: u64) -> Vec<String> {
    let recent = events(host).events.into_iter().filter(|event| event.sequence > since);
    let disturbing = recent.filter(|event| match &event.happening {
        EventKind::PathUp { .. } | EventKind::PathDown { .. } => true,
        EventKind::LinkDown { .. } | EventKind::MemberSuspect { .. } => true,
        EventKind::Unhealthy { reasons } => reasons.iter().any(|reason| reason.contains("no path")),
        _ => false,
    });
    disturbing.map(|event| format!("{:.1} s, {}: {}", event.uptime_s, event.subject, event.reason)).collect()
}

/// Runs `load`, and checks that no host saw a path or link change meanwhile.
#[track_caller]
fn assert_undisturbed(lab: &Lab, load: impl FnOnce()) {
    let before: Vec<_> = lab.hosts().iter().map(event_count).collect();
    assert!(!disturbances(lab.host(1), 0).is_empty(), "the first paths are recorded");
    load();
    for (host, since) in lab.hosts().iter().zip(before) {
        assert_eq!(disturbances(host, since), [""; 0], "on {}", host.number());
    }
}

/// Waits until the last recorded path of each host to each peer is direct, since events lag behind the paths.
fn wait_for_recorded_paths(lab: &Lab) {
    for (host, peer) in lab.hosts().iter().flat_map(|host| lab.hosts().iter().map(move |peer| (host, peer))) {
        let Some(path) = known_path(host, &peer.number().to_string()) else { continue };
        eventually(JOIN_TIMEOUT, "the event of a direct path", || {
            let last = events(host).events.into_iter().rev().find_map(|event| match event.happening {
                EventKind::PathUp { peer, path: kind, .. } if peer == path.peer => Some(Some(kind)),
                EventKind::PathDown { peer, .. } if peer == path.peer => Some(None),
                _ => None,
            });
            let is_direct = last == Some(Some(PathKind::Direct));
            Ok(if is_direct { Progress::Done(()) } else { Progress::Missing(format!("{last:?}")) })
        })
        .unwrap();
    }
}

fn wait_until_joined(host: &Host) {
    eventually(JOIN_TIMEOUT, "a healthy site", || {
        Ok(match host.get::<Status>("/v1/status") {
            Ok(status) if status.ready && status.healthy => Progress::Done(()),
            other => Progress::Missing(format!("{other:?}\n{}", host.log_tail())),
        })
    })
    .unwrap();
}

/// Waits for `count` replies, at one request per second.
fn ping(from: &Pod, to: &Pod, count: u32) {
    from.exec(["ping", "-n", "-w", "90", "-c", &count.to_string(), &to.ipv4().unwrap().to_string()]).unwrap();
}

fn slow_link() -> Link {
    Link::default().delay(Duration::from_millis(1250))
}

#[test]
fn a_site_with_a_round_trip_of_two_and_a_half_seconds_joins_and_stays_up() {
    let lab = Lab::build("slowsite").unwrap().hosts(2).nat(2, Nat::PortRestricted).link(2, slow_link());
    let lab = lab.without_daemons().unwrap();
    let [hub, site] = [1, 2].map(|number| lab.host(number));
    [hub, site].into_iter().for_each(|host| host.start().unwrap());
    wait_until_joined(site);
    let [near, far] = [hub, site].map(|host| host.pod("pod").unwrap());
    ping(&far, &near, 1);
    wait_for_recorded_paths(&lab);

    assert_undisturbed(&lab, || {
        ping(&near, &far, 12);
        for (host, peer) in [(hub, "h2"), (site, "h1")] {
            host.meshctl(&["ping", peer, "--count", "1"]).unwrap();
            let path = path(host, peer);
            assert!(path.rtt_us.is_some_and(|rtt| rtt >= 2_500_000), "{path:?}");
            wait_until_healthy(host);
        }
    });
}

#[test]
fn a_slow_site_without_udp_joins_over_tcp() {
    let listener = format!("{}:443", HostNumber::new(1).unwrap().address4());
    let lab = Lab::build("slowtcp").unwrap().hosts(2).flags(1, &["--tcp-listen", "443"]).link(2, slow_link());
    let lab = lab.begins(2, &["--peer", &listener]).without_daemons().unwrap();
    lab.set_udp_blocked(2, true).unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    wait_until_joined(lab.host(2));
    let [near, far] = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    ping(&far, &near, 2);
}

#[test]
fn an_upload_that_fills_a_four_second_queue_changes_no_path() {
    let lab = Lab::build("bloat").unwrap().hosts(3).nat(2, Nat::PortRestricted).up().unwrap();
    let [from, to] = [2, 1].map(|number| lab.host(number).pod("pod").unwrap());
    lab.hosts().iter().for_each(wait_for_direct_paths);
    wait_for_recorded_paths(&lab);
    let uplink = "tc qdisc replace dev eth0 root tbf rate 1mbit burst 4000 latency 4s";
    lab.host(2).nat_gateway().unwrap().exec(uplink.split(' ')).unwrap();
    let _server = Iperf::serve(to.namespace(), &lab.host(1).directory().join("iperf.log")).unwrap();

    assert_undisturbed(&lab, || {
        let upload = ["iperf3", "-C", "cubic", "-P", "16", "-t", "120", "-c", &to.ipv4().unwrap().to_string()];
        let _upload = from.namespace().spawn(upload, &lab.host(2).directory().join("upload.log")).unwrap();
        let mut full_since = None;
        eventually(JOIN_TIMEOUT, "20 s with a full queue", || {
            let rtt_us = wait_for(lab.host(2), "h1", PathKind::Direct, JOIN_TIMEOUT).rtt_us.unwrap_or_default();
            full_since = full_since.or((rtt_us > 2_500_000).then(Instant::now));
            let is_done = full_since.is_some_and(|since| since.elapsed() > Duration::from_secs(20));
            Ok(if is_done { Progress::Done(()) } else { Progress::Missing(format!("an RTT of {rtt_us} us")) })
        })
        .unwrap();
    });
}
