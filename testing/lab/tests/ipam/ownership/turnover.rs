//! Hosts come and go without an operator. A lab host that is rebuilt with an empty disk is a new node.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::thread;
use std::time::Duration;

use meshwork_api::model::{Ipam, MeshLinks, PeerState, PeersReport, Status};
use meshwork_lab::{Builder, Host, Lab, figure};

use super::outages::{RANGE_SIZE, wait, wait_until_ready};
use super::{SMALL, lease, leases, owners};
use crate::support::wait_for_ping;

const EPHEMERAL: [&str; 3] = ["--ephemeral", "--ephemeral-timeout", "30s"];

/// Starts h1 alone. The other hosts join through whichever host a test names.
fn lab(builder: Builder, hosts: u16) -> Lab {
    let builder = (2..=hosts).fold(builder.hosts(hosts), |lab, number| lab.begins(number, &["--ipam-init", "join"]));
    let lab = builder.without_daemons().unwrap();
    lab.host(1).start().unwrap();
    wait(lab.host(1), "the first daemon", || lab.host(1).get::<Status>("/v1/status").is_ok());
    lab
}

fn join<'a>(lab: &'a Lab, number: u16, through: u16, flags: &[&str]) -> &'a Host {
    let (host, address) = (lab.host(number), lab.host(through).underlay()[0].to_string());
    host.start_with(&[&["--peer", &address], flags].concat()).unwrap();
    wait_until_ready(host);
    host
}

/// Cuts a host's power and wipes its disk.
fn destroy(lab: &Lab, number: u16) {
    lab.reboot(number).unwrap();
    for file in fs::read_dir(lab.host(number).state()).unwrap().map(|entry| entry.unwrap().path()) {
        if file != lab.host(number).secret() {
            fs::remove_file(file).unwrap();
        }
    }
}

fn peers(host: &Host) -> PeersReport {
    host.get("/v1/peers").unwrap()
}

fn ipam(host: &Host) -> Ipam {
    host.get("/v1/ipam").unwrap()
}

fn wait_until_alone(host: &Host) {
    wait(host, "the removal of all workers", || {
        let is_whole = host.get::<Ipam>("/v1/ipam").is_ok_and(|ipam| ipam.summary.owned == RANGE_SIZE);
        is_whole && peers(host).members.peers.len() == 1
    });
}

#[test]
fn a_permanent_host_serves_a_new_worker_after_all_others_have_stopped() {
    let lab = lab(Lab::build("tworkers").unwrap(), 4);
    let host = lab.host(1);
    for reboots in [false, true] {
        (2..=4).for_each(|number| drop(join(&lab, number, 1, &[]).pod("old").unwrap()));
        wait(host, "three live witnesses", || {
            ipam(host).witnesses.iter().filter(|witness| witness.state == PeerState::Alive).count() == 3
        });
        (2..=4).for_each(|number| destroy(&lab, number));
        if reboots {
            lab.reboot(1).unwrap();
            host.start().unwrap();
        }
        let pod = join(&lab, 2, 1, &[]).pod("new").unwrap();
        wait_for_ping(&pod, &host.pod("new").unwrap());
        destroy(&lab, 2);
    }
}

#[test]
fn hosts_are_replaced_one_by_one_and_never_removed() {
    replace_permanent_hosts("treplace", 7);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn thirty_hosts_are_replaced_and_never_removed() {
    replace_permanent_hosts("treplacemany", 30);
}

/// The replacements use h2 to h4 in turn, because h1 would create a new ring.
fn replace_permanent_hosts(name: &str, generations: u16) {
    let lab = lab(Lab::build(name).unwrap(), 4);
    let mut alive = vec![1];
    for number in [2, 3] {
        join(&lab, number, 1, &[]);
        alive.push(number);
    }
    wait(lab.host(1), "an even spread", || owners(lab.host(1)).values().all(|owned| *owned <= RANGE_SIZE / 2));
    for generation in 0..generations {
        destroy(&lab, alive.remove(0));
        let (number, other) = (2 + (generation + 2) % 3, lab.host(alive[1]));
        let newcomer = join(&lab, number, alive[1], &[]);
        alive.push(number);
        wait_for_ping(&newcomer.pod("new").unwrap(), &other.pod(&format!("old{generation}")).unwrap());
        // Space is passed on after a death is noticed, so a host that dies seconds after another takes more with it.
        for host in alive.iter().map(|number| lab.host(*number)) {
            wait(host, "the death to be noticed", || {
                peers(host).members.peers.iter().filter(|peer| peer.state == PeerState::Alive).count() == alive.len()
            });
        }
        wait(newcomer, "a settled share of the range", || {
            let before = ipam(newcomer).peers;
            thread::sleep(Duration::from_secs(1));
            let after = ipam(newcomer);
            after.peers == before && after.summary.owned > RANGE_SIZE / 128
        });
    }
    let left: u64 = alive.iter().map(|number| ipam(lab.host(*number)).summary.owned).sum();
    figure(format_args!("{left} addresses reachable after {generations} replacements"));
}

#[test]
fn the_status_names_the_dead_host_that_strands_the_range() {
    let lab = lab((1..=2).fold(Lab::build("tstranded").unwrap(), |lab, n| lab.flags(n, &["--ipam-range", SMALL])), 2);
    let survivor = join(&lab, 2, 1, &[]);
    destroy(&lab, 1);
    let refused = std::iter::repeat_with(|| lease(survivor, &format!("pod-{}", leases(survivor).len()), None));
    let refused = refused.filter_map(Result::err).next().unwrap().to_string();
    assert!(refused.contains("of 128 addresses are stranded"), "{refused}");
    wait(survivor, "a failing status", || {
        let status: Status = survivor.get("/v1/status").unwrap();
        !status.healthy && status.reasons.iter().any(|reason| reason.contains("stranded") && reason.contains("(h1)"))
    });
    survivor.meshctl(&["peer", "remove", "h1", "--wait"]).unwrap();
    lease(survivor, "more", None).unwrap();
}

#[test]
fn ephemeral_workers_are_replaced_and_scale_to_zero() {
    replace_ephemeral_workers("tephemeral", 4);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn ephemeral_workers_are_replaced_for_fifty_generations() {
    replace_ephemeral_workers("tephemeralmany", 50);
}

/// Every other worker is stopped, and the rest lose power.
fn replace_ephemeral_workers(name: &str, generations: u16) {
    let lab = lab(Lab::build(name).unwrap(), 3);
    let host = lab.host(1);
    join(&lab, 3, 1, &EPHEMERAL);
    let (target, mut ids) = (host.pod("target").unwrap(), BTreeSet::new());
    for generation in 0..generations {
        let (new, old) = (2 + generation % 2, 3 - generation % 2);
        let worker = join(&lab, new, 1, &EPHEMERAL);
        let pod = worker.pod("job").unwrap();
        wait_for_ping(&pod, &target);
        pod.detach().unwrap();
        let id = peers(worker).members.peers[0].id;
        assert!(ids.insert(id) && peers(host).ephemeral.iter().any(|peer| peer.id == id));
        assert!(ipam(host).witnesses.is_empty() && ipam(worker).witnesses.iter().all(|peer| peer.nickname == "h1"));
        if generation % 2 == 0 {
            assert!(lab.host(old).stop().unwrap().success());
        }
        destroy(&lab, old);
    }
    destroy(&lab, 3 - generations % 2);
    wait_until_alone(host);
    let blocks = ipam(host).peers.iter().map(|peer| peer.parts.len()).sum::<usize>();
    assert_eq!(blocks, 1);

    let worker = join(&lab, 2, 1, &EPHEMERAL);
    wait_for_ping(&worker.pod("job").unwrap(), &target);
    // A worker that lost power never withdrew its links, so they show whether gossip still has it.
    wait(worker, "a mesh without former workers", || {
        worker.get::<MeshLinks>("/v1/links").is_ok_and(|links| links.links.len() == 1)
    });
    assert_eq!(peers(worker).members.peers.len(), 2);
}

#[test]
fn a_rebooted_host_removes_the_ephemeral_workers_that_died_with_it() {
    let lab = lab(Lab::build("tpower").unwrap(), 3);
    let host = lab.host(1);
    (2..=3).for_each(|number| drop(join(&lab, number, 1, &EPHEMERAL).pod("job").unwrap()));
    (1..=3).for_each(|number| lab.reboot(number).unwrap());
    host.start().unwrap();
    wait_until_ready(host);
    // The second worker's block may have come from the first, and is then not on this host's disk.
    assert!(ipam(host).summary.owned < RANGE_SIZE);
    wait_until_alone(host);

    // The worker returns with its old disk.
    let worker = join(&lab, 2, 1, &EPHEMERAL);
    wait(worker, "new blocks", || owners(host).contains_key("h2") && owners(worker) == owners(host));
    wait_for_ping(&worker.pod("again").unwrap(), &host.pod("target").unwrap());
}

#[test]
fn an_ephemeral_node_leaves_at_shutdown_unless_its_pods_keep_running() {
    // A stand-in for systemctl reports the state in the file beside it.
    let tools = tempfile::tempdir().unwrap();
    let (systemctl, state) = (tools.path().join("systemctl"), tools.path().join("systemctl.state"));
    fs::write(&systemctl, "#!/bin/sh\n[ \"$1\" = is-system-running ] && cat \"$0.state\"\n").unwrap();
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(&state, "running\n").unwrap();
    let path = format!("{}:{}", tools.path().display(), std::env::var("PATH").unwrap());
    let builder = Lab::build("tleave").unwrap().environment(2, "MESHD_EPHEMERAL", "true").environment(2, "PATH", &path);
    let lab = lab(builder, 2);
    let (host, worker) = (lab.host(1), join(&lab, 2, 1, &[]));
    let (pod, target) = (worker.pod("job").unwrap(), host.pod("target").unwrap());
    let listed = host.meshctl(&["peers"]).unwrap();
    assert!(listed.contains("(h2) (ephemeral)") && listed.contains("(h1) (self) "), "{listed}");

    let before = (owners(host), leases(worker).len());
    worker.take_over().unwrap();
    worker.stop().unwrap();
    join(&lab, 2, 1, &[]);
    wait_for_ping(&pod, &target);
    assert_eq!((owners(host), leases(worker).len()), before);

    // The default timeout of five minutes cannot explain these removals.
    pod.detach().unwrap();
    worker.stop().unwrap();
    wait_until_alone(host);

    let pod = join(&lab, 2, 1, &[]).pod("job").unwrap();
    wait_for_ping(&pod, &target);
    fs::write(&state, "stopping\n").unwrap();
    worker.stop().unwrap();
    wait_until_alone(host);
}
