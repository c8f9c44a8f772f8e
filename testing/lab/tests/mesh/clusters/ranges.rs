//! Clusters with separate address ranges, and joins with conflicting settings.

use std::net::IpAddr;
use std::time::Instant;

use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab, Pod, Progress, eventually, took};

use super::{DEADLINE, RANGE_A, RANGE_B, healthy, reach, wait_for_reason};

#[test]
fn clusters_with_ranges_of_their_own_reach_each_other() {
    let lab = Lab::build("tworanges").unwrap().hosts(4);
    let lab = [3, 4].into_iter().fold(lab, |lab, host| {
        let lab = lab.environment(host, "MESHD_CLUSTER", "b").environment(host, "MESHD_IPAM_RANGE", RANGE_B);
        lab.environment(host, "MESHD_OTHER_RANGE", RANGE_A)
    });
    let lab = lab.environment(1, "MESHD_OTHER_RANGE", RANGE_B);
    let lab = lab.without_daemons().unwrap();
    // h3 seeds a second ring although it is connected to the first cluster.
    let more = |host: &Host| if host.number().get() == 3 { &["--ipam-init", "seed"][..] } else { &[] };
    lab.hosts().iter().for_each(|host| host.start_with(more(host)).unwrap());
    // A range that a peer announces is not routed unless it is configured locally.
    wait_for_reason(lab.host(2), &["10.64.0.0/12", "--other-range"]);
    assert!(lab.host(2).exec(["ip", "route", "show", "10.64.0.0/12"]).unwrap().is_empty());
    lab.host(2).kill().unwrap();
    lab.host(2).start_with(&["--other-range", RANGE_B]).unwrap();
    lab.hosts().iter().for_each(healthy);

    let pods: Vec<Pod> = lab.hosts().iter().map(|host| host.pod("pod").unwrap()).collect();
    let range: ipnet::Ipv4Net = "10.64.0.0/12".parse().unwrap();
    let of_b = pods.iter().map(|pod| matches!(pod.ipv4().unwrap(), IpAddr::V4(address) if range.contains(&address)));
    assert_eq!(of_b.collect::<Vec<_>>(), [false, false, true, true]);
    let started_at = Instant::now();
    assert_connectivity(&pods);
    took("pods of both ranges reach each other", started_at.elapsed());
    // Unused addresses of the other range do not leak to the underlay.
    let route = lab.host(1).exec(["ip", "route", "get", "10.79.255.1"]).unwrap();
    assert!(route.contains("dev meshwork0"), "{route}");

    // The other range stays protected after a restart, even without its nodes.
    lab.host(3).kill().unwrap();
    lab.host(4).kill().unwrap();
    lab.host(1).restart().unwrap();
    eventually(DEADLINE, "the other range closed again", || {
        let routes = lab.host(1).exec(["ip", "route", "show", "10.64.0.0/12"])?;
        Ok(if routes.contains("unreachable") { Progress::Done(()) } else { Progress::Missing(routes) })
    })
    .unwrap();
    [3, 4].into_iter().for_each(|host| lab.host(host).start().unwrap());
    assert_connectivity(&pods);
}

#[test]
fn a_conflicting_join_is_reported_on_both_sides_and_disturbs_no_traffic() {
    const SERVICES: &str = "10.96.0.0/12";
    let lab = Lab::build("wrongjoins").unwrap().hosts(5);
    let lab = [1, 2, 5].into_iter().fold(lab, |lab, host| {
        let lab = lab.environment(host, "MESHD_CLUSTER", "prod").environment(host, "MESHD_CLUSTER_UID", "one");
        lab.environment(host, "MESHD_SERVICE_RANGE", SERVICES)
    });
    let lab = lab.without_daemons().unwrap();
    [1, 2, 5].into_iter().for_each(|host| lab.host(host).start().unwrap());
    [1, 2, 5].into_iter().for_each(|host| healthy(lab.host(host)));
    let pods = [1, 2].map(|host| lab.host(host).pod("pod").unwrap());
    let (inside, wrong) = (lab.host(1), lab.host(4));

    let [covered, free] = [1, 5].map(|host| lab.host(host).underlay()[0].to_string());
    let joins: [(&str, &[&str], &[&str]); 5] = [
        (
            "pods in the range of Services",
            &["--ipam-range", "10.96.0.0/12,fd4d:6573:6879::/48"],
            &["10.96.0.0/12", "Services", "range"],
        ),
        (
            "Services in the range of pods",
            &["--ipam-range", RANGE_B, "--service-range", "10.40.0.0/16"],
            &["10.40.0.0/16", "10.32.0.0/12", "Services", "range"],
        ),
        (
            "a range across that of others",
            &["--ipam-range", "10.32.0.0/14"],
            &["10.32.0.0/14", "10.32.0.0/12", "--ipam-range"],
        ),
        (
            "pods at the address of a node",
            &["--ipam-range", "198.18.0.0/28,fd4d:6573:6879::/48", "--peer", &free],
            &["198.18.0.0/28", "contains", &covered, "--ipam-range"],
        ),
        (
            "the name of another Kubernetes cluster",
            &["--cluster", "prod", "--cluster-uid", "two"],
            &["another Kubernetes cluster", "prod"],
        ),
    ];
    for (what, flags, words) in joins {
        let started_at = Instant::now();
        wrong.start_with(flags).unwrap();
        [wrong, inside].into_iter().for_each(|host| wait_for_reason(host, words));
        took(&format!("{what}: named on both sides"), started_at.elapsed());
        reach(&pods[0], &pods[1]);
        wrong.kill().unwrap();
        // The conflict clears once the node is gone.
        healthy(inside);
    }

    // A second ring in the same range.
    let apart = &["--ipam-init", "seed", "--ipam-range", "10.32.0.0/12"];
    wrong.exec(["rm", "-r", &wrong.state().to_string_lossy()]).unwrap();
    let begin = wrong.underlay()[0].to_string();
    lab.partition(&[&[1, 2, 5], &[4]]).unwrap();
    wrong.start_with(apart).unwrap();
    eventually(DEADLINE, "a ring of its own", || {
        let Ok(status) = wrong.get::<Status>("/v1/status") else { return Ok(Progress::Missing(wrong.log_tail())) };
        Ok(if status.ready { Progress::Done(()) } else { Progress::Missing(format!("{:?}", status.reasons)) })
    })
    .unwrap();
    let stray = wrong.pod("pod").unwrap();
    lab.heal().unwrap();
    inside.meshctl(&["connect", &begin]).unwrap();
    [wrong, inside].into_iter().for_each(|host| wait_for_reason(host, &["address ring", "created independently"]));
    reach(&pods[0], &pods[1]);
    assert!(stray.ipv4().is_ok());
}

fn assert_connectivity(pods: &[Pod]) {
    for from in pods {
        pods.iter().filter(|to| to.ipv4().unwrap() != from.ipv4().unwrap()).for_each(|to| reach(from, to));
    }
}
