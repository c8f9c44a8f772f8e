//! A node whose state directory was restored from a backup recovers from its peers before it grants leases, so that no
//! two pods share an address.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use meshwork_api::model::Status;
use meshwork_lab::{Lab, Pod, figure, took};

use crate::support::{can_ping, wait_until, wait_until_healthy};

const DEADLINE: Duration = Duration::from_secs(20);

#[test]
fn a_restored_node_leases_no_address_of_a_running_pod() {
    let lab = Lab::build("lkback").unwrap().hosts(2).up().unwrap();
    let (other, node) = (lab.host(1).pod("other").unwrap(), lab.host(2));
    let mut pods = lose_pods(&lab);
    node.start().unwrap();
    catch_up(&lab);
    pods.push(node.pod("fresh").unwrap());
    all_live(&pods, &other);
}

#[test]
fn a_restored_and_trusted_node_avoids_addresses_of_running_pods_without_peers() {
    let lab = Lab::build("lkalone").unwrap().hosts(2).flags(2, &["--ipam-recovery", "strict"]).up().unwrap();
    let (other, node) = (lab.host(1).pod("other").unwrap(), lab.host(2));
    let mut pods = lose_pods(&lab);
    lab.cut(1, 2).unwrap();
    node.start().unwrap();
    let reasons = || node.get::<Status>("/v1/status").map_or_else(|_| String::new(), |status| status.reasons.join(" "));
    wait_until("a node that waits for its witnesses", || reasons().contains("ipam trust"));
    node.meshctl(&["ipam", "trust"]).unwrap();
    wait_until("a node that goes on alone", || node.get::<Status>("/v1/status").is_ok_and(|status| status.ready));
    pods.push(node.pod("fresh").unwrap());
    lab.heal().unwrap();
    catch_up(&lab);
    all_live(&pods, &other);
}

/// Creates one pod before a backup and two after it, then kills the daemon and restores the backup.
fn lose_pods(lab: &Lab) -> Vec<Pod> {
    let node = lab.host(2);
    let kept = node.pod("kept").unwrap();
    assert!(node.stop().unwrap().success());
    let backup = node.directory().join("backup");
    copy(&node.state(), &backup);
    node.start().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    let lost = ["lost", "lost-too"].map(|name| node.pod(name).unwrap());
    wait_until("the pods that the copy does not know", || lost.iter().all(|pod| can_ping(&kept, pod)));
    // The restored node recovers these leases from its peer.
    let gossiped = || lab.host(1).get::<serde_json::Value>("/v1/pods/mesh").unwrap().to_string();
    wait_until("the last pod on h1", || gossiped().contains("lost-too"));
    node.kill().unwrap();
    fs::remove_dir_all(node.state()).unwrap();
    copy(&backup, &node.state());
    [kept].into_iter().chain(lost).collect()
}

/// The daemon recovers its later state and exits. The next one starts from that state.
fn catch_up(lab: &Lab) {
    let (node, started) = (lab.host(2), Instant::now());
    assert_eq!(node.wait_for_exit(DEADLINE).unwrap().code(), Some(1), "{}", node.log_tail());
    assert!(node.log_tail().contains("start meshd again"), "{}", node.log_tail());
    node.start().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    took("node caught up, and ready again with the next daemon,", started.elapsed());
    wait_until_healthy(node);
}

fn all_live(pods: &[Pod], other: &Pod) {
    let addresses: Vec<_> = pods.iter().flat_map(Pod::addresses).collect();
    assert_eq!(addresses.iter().collect::<BTreeSet<_>>().len(), addresses.len(), "{addresses:?}");
    figure(format_args!("0 of {} addresses held twice", addresses.len()));
    wait_until("every pod of the node", || pods.iter().all(|pod| can_ping(other, pod) && can_ping(pod, other)));
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}
