//! Two advertisers of one prefix, h2 and h3, that may or may not be a pair.

use meshwork_api::model::{RouteState, Status};
use meshwork_lab::Lab;

use super::{
    LAN, SERVER, assert_blocked, connect_lan, on_lan, routes, sh, wait_for_active, wait_for_echo, wait_for_reason,
};
use crate::support::wait_until_healthy;

#[test]
fn two_sites_with_one_prefix_are_reported_and_only_a_pair_is_healthy() {
    let builder = Lab::build("subnetsites").unwrap().hosts(3).flags(1, &["--accept-route", LAN]);
    let builder = builder.flags(2, &["--advertise-route", LAN]).flags(3, &["--advertise-route", LAN]);
    let mut lab = builder.without_daemons().unwrap();
    let servers = [2, 3].map(|number| connect_lan(&lab, &[number]));
    lab.start().unwrap();
    let (h1, addresses) = (lab.host(1), on_lan(SERVER));
    let pod = h1.pod("a").unwrap();
    let site = |number: u16| (&servers[usize::from(number) - 2], &addresses[..]);
    let set_link = |number: u16, state: &str| drop(sh(site(number).0, &format!("ip link set h{number} {state}")));
    let name_sites = |names: [&str; 2]| {
        (2..).zip(names).for_each(|(number, name)| lab.host(number).take_over_with(&["--route-site", name]).unwrap());
    };

    // Without names they may be a pair that was set up with an earlier release, so the route moves, but never silently.
    let first = wait_for_active(h1, 1);
    let second = 5 - first;
    wait_for_echo(pod.namespace(), site(first), &on_lan(first));
    wait_for_reason(h1, "which are not declared a pair");
    set_link(first, "down");
    wait_for_echo(pod.namespace(), site(second), &on_lan(second));
    let status = h1.get::<Status>("/v1/status").unwrap();
    let reported = status.reasons.iter().filter(|reason| reason.contains("the same --route-site"));
    assert!(status.ready && !status.healthy && reported.count() == 2, "{status:?}");
    set_link(first, "up");

    name_sites(["east", "west"]);
    for prefix in LAN.split(',') {
        wait_for_reason(h1, &format!("subnet route {prefix} is advertised by two sites"));
    }
    wait_for_echo(pod.namespace(), site(second), &on_lan(second));
    wait_until_healthy(lab.host(first));
    set_link(second, "down");
    for prefix in LAN.split(',') {
        wait_for_reason(h1, &format!("subnet route {prefix} is down"));
    }
    assert_blocked(pod.namespace(), site(first));
    assert!(routes(h1).routes.iter().all(|route| route.state == RouteState::Down));

    name_sites(["east", "east"]);
    wait_for_echo(pod.namespace(), site(first), &on_lan(first));
    wait_until_healthy(h1);
}
