//! A route with two advertisers, h2 and h3.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::event::{EventKind, Events};
use meshwork_api::model::{PeerState, Status};
use meshwork_lab::{Builder, Lab, Namespace, Pod, took_within};

use super::{Flow, LAN, SERVER, connect_lan, on_lan, sh, start, wait_for_active, wait_for_echo};
use crate::support::wait_until;

const TARGET: Duration = Duration::from_secs(5);

fn builder(name: &str, hosts: u16) -> Builder {
    let builder = Lab::build(name).unwrap().hosts(hosts).flags(1, &["--accept-route", LAN]);
    builder.flags(2, &["--advertise-route", LAN]).flags(3, &["--advertise-route", LAN])
}

/// Kills the active daemon and then cuts off the other host, so that the route ends where it began.
fn fails_over_twice(lab: &Lab, server: &Namespace, pod: &Pod) {
    let first = wait_for_active(lab.host(1), 1);
    let second = 5 - first;
    let measure = |fault: &str, from: u16, to: u16, inject: &dyn Fn()| {
        wait_for_echo(pod.namespace(), (server, &on_lan(SERVER)), &on_lan(from));
        let flows =
            on_lan(SERVER).map(|address| Flow::new(pod.namespace(), server, address, Duration::from_millis(50)));
        let start = Instant::now();
        inject();
        for (flow, source) in flows.iter().zip(on_lan(to)) {
            wait_until("an echo through the standby", || flow.echo() == Some(source));
        }
        took_within(&format!("{} nodes, {fault}: failover", lab.hosts().len()), start.elapsed(), TARGET);
    };
    measure("daemon killed", first, second, &|| lab.host(first).kill().unwrap());
    lab.host(first).start().unwrap();
    assert_eq!(wait_for_active(lab.host(1), 1), second, "a recovered advertiser does not take the route back");
    measure("host lost", second, first, &|| {
        lab.host(second).pause().unwrap();
        sh(lab.host(second).namespace(), "ip link set eth0 down; ip link set lan down");
    });
    lab.host(second).kill().unwrap();
}

#[test]
fn a_route_stays_with_its_advertiser_until_that_fails() {
    let (lab, server) = start(builder("subnetfailover", 3), &[2, 3]);
    let h1 = lab.host(1);
    let pod = h1.pod("a").unwrap();
    let active = wait_for_active(h1, 1);
    wait_for_echo(pod.namespace(), (&server, &on_lan(SERVER)), &on_lan(active));

    let flows = on_lan(SERVER).map(|address| Flow::new(pod.namespace(), &server, address, Duration::from_secs(10)));
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                assert_eq!(flows.each_ref().map(Flow::echo), on_lan(active).map(Some), "a takeover disturbed a flow");
                thread::sleep(Duration::from_millis(2));
            }
        });
        let take_over =
            |number| lab.host(number).take_over().and_then(|()| lab.wait_until_ready(Duration::from_secs(30)));
        let outcome = [1, active, 5 - active, 1].into_iter().try_for_each(take_over);
        is_done.store(true, Relaxed);
        outcome.unwrap();
    });
    h1.kill().unwrap();
    h1.start().unwrap();
    assert_eq!(wait_for_active(h1, 1), active, "a restart keeps the advertiser");

    fails_over_twice(&lab, &server, &pod);
    let events = h1.get::<Events>("/v1/events").unwrap().events;
    let moves =
        events.iter().filter(|event| event.subject == "route fd99:1::/64" && event.reason.starts_with("failed over"));
    assert_eq!(moves.count(), 2, "{events:#?}");
    assert!(!events.iter().any(|event| matches!(event.happening, EventKind::KernelRepaired { .. })), "{events:#?}");
    let metrics = h1.exec(["curl", "-s", "http://127.0.0.1:6782/metrics"]).unwrap();
    for line in ["meshwork_subnet_route_failovers_total 4\n", "meshwork_subnet_routes{state=\"up\"} 2\n"] {
        assert!(metrics.contains(line), "{metrics}");
    }
}

/// Above 32 nodes, sessions are normally opened only by traffic, and changes are batched.
#[test]
#[ignore = "takes minutes: make test-long"]
fn a_route_fails_over_in_a_mesh_of_36_nodes() {
    let lab = builder("subnetlarge", 36).without_daemons().unwrap();
    let server = connect_lan(&lab, &[2, 3]);
    // `Lab::start` would wait for a session between every pair. The advertisers come last, when the mesh is already large.
    for number in [1].into_iter().chain(4..=36).chain([2, 3]) {
        lab.host(number).start().unwrap();
        wait_until("a ready node", || lab.host(number).get::<Status>("/v1/status").is_ok_and(|status| status.ready));
    }
    wait_until("36 members", || lab.host(1).get::<Status>("/v1/status").unwrap().peers[&PeerState::Alive] == 36);
    let pod = lab.host(1).pod("a").unwrap();
    fails_over_twice(&lab, &server, &pod);
}
