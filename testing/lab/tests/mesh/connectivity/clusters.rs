//! Clusters with their own secrets, VXLAN paths, sampling and dead nodes.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use meshwork_api::connectivity::{Action, TestResponse};
use meshwork_api::model::{PathKind, Paths, PeerState, Peers};
use meshwork_lab::{Builder, Lab, Progress, eventually};

use super::{Report, assert_nothing_left, endpoints, id, start, step};
use crate::support::wait_until;

/// h1 and h2 have the mesh secret and permit VXLAN, h3 has only cluster b's secret, and h4 only cluster c's.
fn mesh(name: &str) -> Lab {
    let secrets = [(3, "b", "2b".repeat(32)), (4, "c", "3c".repeat(32))];
    let file = |cluster| format!("/run/meshlab/{name}/of-{cluster}");
    let in_a = |lab: Builder, host| {
        let lab = lab.environment(host, "MESHD_CLUSTER", "a").environment(host, "MESHD_ENCRYPTION", "off");
        lab.environment(host, "MESHD_CLUSTER_SECRET", &format!("b={},c={}", file("b"), file("c")))
    };
    let lab = in_a(in_a(Lab::build(name).unwrap().hosts(4), 1), 2).environment(2, "MESHD_MULTICAST", "off");
    let own_secret = |lab: Builder, (host, cluster, secret): &(u16, &str, String)| {
        lab.secret(*host, secret).environment(*host, "MESHD_CLUSTER", cluster)
    };
    let lab = (1..=4).fold(lab, |lab, host| lab.environment(host, "MESHD_REMOTE_DIAGNOSTICS", "mesh"));
    let lab = secrets.iter().fold(lab, own_secret).without_daemons().unwrap();
    secrets.iter().for_each(|(_, cluster, secret)| fs::write(file(cluster), secret).unwrap());
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    for host in lab.hosts() {
        wait_until("a ready node", || {
            host.get::<meshwork_api::model::Status>("/v1/status").is_ok_and(|status| status.ready)
        });
    }
    for host in &lab.hosts()[..2] {
        wait_until("three paths, one of them VXLAN", || {
            let paths = host.get::<Paths>("/v1/paths").unwrap().paths;
            paths.iter().filter(|path| path.up).count() == 3 && paths.iter().any(|path| path.kind == PathKind::Vxlan)
        });
    }
    lab
}

#[test]
fn a_cluster_with_its_own_secret_is_tested_but_controls_no_endpoint_elsewhere() {
    let lab = mesh("testsecrets");
    let [trusted, other, restricted] = [1, 2, 3].map(|host| lab.host(host));
    let report = Report::of(trusted, &[]);
    assert_eq!((report.with("failed"), report.states()), (BTreeSet::new(), vec!["tested"; 4]));
    let vxlan =
        ["h1 h2", "h2 h1"].into_iter().flat_map(|pair| [4, 6].map(|family| format!("{pair} encryption ipv{family}")));
    assert_eq!(report.with("unencrypted"), vxlan.collect());
    for (verdict, lines) in [
        ("passed", &["h1 h3 encryption ipv4", "h3 h1 service ipv6", "h3 h1 multicast ipv4", "h4 h2 dns ipv4"][..]),
        ("skipped", &["h3 h4 pod-to-pod", "h1 h2 multicast ipv4", "h1 h2 policy-ingress ipv4"]),
    ] {
        lines.iter().for_each(|line| assert!(report.with(verdict).contains(*line), "{line} in {report:?}"));
    }

    let report = Report::of(restricted, &["--nodes", "h1,h3"]);
    assert!(report.passed && report.states() == ["forbidden", "tested"], "{report:?}");
    let expected = ["h3 h1 pod-to-node ipv4", "h3 h1 encryption ipv4", "h3 h3 pod-to-pod ipv4"];
    assert!(report.with("passed").is_superset(&expected.map(str::to_owned).into()), "{report:?}");

    // The restricted node can neither create endpoints nor use or remove existing ones.
    assert!(matches!(step(other, trusted, 7, Action::Create), Ok(TestResponse::Created { .. })));
    let ping = Action::CheckPair { to: id(other), server: None };
    for (test, action) in [(8, Action::Create), (7, ping.clone()), (7, Action::Remove)] {
        assert!(matches!(step(restricted, trusted, test, action), Ok(TestResponse::Forbidden { .. })));
    }
    assert_eq!(endpoints(trusted).len(), 2);
    assert!(matches!(step(other, trusted, 7, ping), Ok(TestResponse::Checked { .. })));
    step(other, trusted, 7, Action::Remove).unwrap();

    let table = trusted.meshctl(&["connectivity", "test", "--sample", "1", "--max-pairs", "1"]).unwrap();
    assert!(table.starts_with("Sampled 3 of 4 nodes in 3 of 3 clusters, and 3 of their 9 pairs."), "{table}");
    assert_nothing_left(&lab);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_silent_or_dead_node_fails_the_test_unless_other_nodes_are_named() {
    let lab = Lab::build("testdead").unwrap().hosts(3).up().unwrap();
    lab.host(3).kill().unwrap();
    let report = Report::of(lab.host(1), &[]);
    assert_eq!(report.with("failed"), ["h3 endpoints".to_owned()].into());
    assert!(report.with("passed").contains("h1 h2 pod-to-pod ipv4"), "the other endpoints were renewed meanwhile");
    eventually(Duration::from_secs(120), "a dead peer", || {
        let is_dead = lab.host(1).get::<Peers>("/v1/peers")?.peers.iter().any(|peer| peer.state == PeerState::Dead);
        Ok(if is_dead { Progress::Done(()) } else { Progress::Missing("none".to_owned()) })
    })
    .unwrap();
    let report = Report::of(lab.host(1), &[]);
    assert!(!report.passed && report.states() == ["tested", "tested", "dead"] && report.sample["pairs"] == 4);
    assert_eq!(report.with("failed"), ["h3 endpoints".to_owned()].into());
    assert!(Report::of(lab.host(1), &["--nodes", "h1,h2"]).passed);
    let output = start(lab.host(1), &["--nodes", "h1,h3"]).wait_with_output().unwrap();
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(1) && table.contains("h3: endpoints: cannot send a request to h3"), "{table}");
}
