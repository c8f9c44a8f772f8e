//! Startup recovery: when a returning daemon may grant leases at once, and when it must consult its witnesses.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::model::{Ipam, IpamState, Status};
use meshwork_lab::{Host, took, took_within};

use super::{ipv4_held, lease, leases, small, wait_for_one_ring};
use crate::support::wait_until;

/// A start, and one commit.
const TARGET: Duration = Duration::from_secs(3);
/// Longer than the 20 s for which a process may be suspended without recovery.
const SLEEP: Duration = Duration::from_secs(22);

#[test]
fn a_restarted_daemon_leases_alone_and_a_rebooted_one_needs_witnesses_or_trust() {
    let lab = small("oaway", 3).environment(2, "MESHD_IPAM_RECOVERY", "strict").up().unwrap();
    let node = lab.host(2);
    lease(node, "before", None).unwrap();
    let witnesses = node.get::<Ipam>("/v1/ipam").unwrap().witnesses;
    assert!(!witnesses.is_empty(), "a witness holds its ownership record");
    lab.partition(&[&[1, 3], &[2]]).unwrap();

    node.kill().unwrap();
    let started = Instant::now();
    node.start().unwrap();
    wait_until("a daemon that leases", || lease(node, "resumed", None).is_ok());
    took_within("partitioned daemon granted a lease after a kill", started.elapsed(), TARGET);

    lab.reboot(2).unwrap();
    node.start().unwrap();
    wait_until("a reason that names the witnesses", || {
        let Ok(ipam) = node.get::<Ipam>("/v1/ipam") else { return false };
        let named = witnesses.iter().any(|witness| ipam.summary.reason.contains(&witness.id.short()));
        ipam.summary.state == IpamState::Waiting && named && ipam.summary.reason.contains("ipam trust")
    });
    assert!(lease(node, "booted", None).is_err(), "its disk may have been rolled back");
    node.meshctl(&["ipam", "trust"]).unwrap();
    lease(node, "trusted", None).unwrap();

    lab.reboot(2).unwrap();
    lab.heal().unwrap();
    let started = Instant::now();
    node.start().unwrap();
    wait_until("a daemon whose witnesses answer", || lease(node, "asked", None).is_ok());
    took("booted daemon asked its witnesses and leases", started.elapsed());
    wait_for_one_ring(&lab);
    let held: Vec<_> = lab.hosts().iter().flat_map(ipv4_held).collect();
    assert_eq!(held.iter().collect::<BTreeSet<_>>().len(), held.len(), "{held:?}");
    assert!(node.get::<Status>("/v1/status").unwrap().ready);
}

#[test]
fn a_daemon_that_resumes_after_its_removal_leases_no_foreign_address() {
    let lab = small("owakes", 3).up().unwrap();
    let (new_owner, node) = (lab.host(1), lab.host(3));
    let asleep = Instant::now();
    node.pause().unwrap();
    new_owner.meshctl(&["peer", "remove", "h3", "--force"]).unwrap();
    while lease(new_owner, &format!("pod-{}", leases(new_owner).len()), None).is_ok() {}
    thread::sleep(SLEEP.saturating_sub(asleep.elapsed()));
    let waited = thread::scope(|scope| {
        // The request is already queued when the daemon resumes.
        let waiting = scope.spawn(|| lease(node, "waiting", None));
        wait_until("a queued request", || requests_waiting(node) > 0);
        node.resume().unwrap();
        waiting.join().unwrap()
    });
    wait_for_one_ring(&lab);
    let held: Vec<_> = lab.hosts().iter().flat_map(ipv4_held).collect();
    assert_eq!(held.iter().collect::<BTreeSet<_>>().len(), held.len(), "{waited:?} {held:?}");
}

/// Connections to the control socket that the daemon has not accepted, as `ss` counts them.
fn requests_waiting(host: &Host) -> usize {
    let socket = host.socket();
    let listed = host.exec(["ss", "--no-header", "-xl", "src", socket.to_str().unwrap()]).unwrap();
    listed.split_ascii_whitespace().nth(2).and_then(|queued| queued.parse().ok()).unwrap_or_default()
}
