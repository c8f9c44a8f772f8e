//! `meshctl peer revoke`.

use std::fs;
use std::time::{Duration, Instant};

use meshwork_api::model::Status;
use meshwork_api::rotation::{Rotation, RotationRequest, RotationStarted};
use meshwork_lab::{Host, Lab, took_within};

use super::{secret_of, wait_for_members, wait_for_rotation};
use crate::support::{can_ping, wait_for_ping, wait_until, wait_until_healthy};

const SECRET_B: &str = "2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b";

fn wait_for_reason(host: &Host, text: &str) {
    wait_until(&format!("{text:?} in the status of {}", host.number()), || {
        host.get::<Status>("/v1/status").is_ok_and(|status| status.reasons.iter().any(|reason| reason.contains(text)))
    });
}

/// `h1` to `h3` have the mesh secret and cluster b's, and `h4` has only the latter. `h5` is the thief's machine.
#[test]
fn a_revoked_node_is_disconnected_and_a_copy_of_its_disk_cannot_rejoin() {
    let of_b = |number| format!("/run/meshlab/revoke/h{number}/of-b");
    let lab = Lab::build("revoke").unwrap().hosts(5).secret(4, SECRET_B).environment(4, "MESHD_CLUSTER", "b");
    let lab =
        (1..=3).fold(lab, |lab, host| lab.environment(host, "MESHD_CLUSTER_SECRET", &format!("b={}", of_b(host))));
    let lab = lab.without_daemons().unwrap();
    let [first, second, stolen, in_b, thief] = [1, 2, 3, 4, 5].map(|number| lab.host(number));
    (1..=3).for_each(|number| fs::write(of_b(number), SECRET_B).unwrap());
    let members = [first, second, stolen, in_b];
    members.iter().for_each(|host| host.start().unwrap());
    members.iter().for_each(|host| drop(wait_until_healthy(host)));
    let pods = members.map(|host| host.pod("pod").unwrap());
    let others = [&pods[0], &pods[1], &pods[3]];
    others.iter().for_each(|pod| wait_for_ping(&pods[2], pod));
    wait_for_members(&members);
    let (disk, original) = (stolen.snapshot().unwrap(), secret_of(stolen));
    assert!(first.meshctl(&["peer", "revoke", "h1"]).unwrap_err().to_string().contains("another node"));

    let report = std::thread::scope(|scope| {
        let (started, command) = (Instant::now(), scope.spawn(|| second.meshctl(&["peer", "revoke", "h3"]).unwrap()));
        wait_until("all nodes to end their sessions", || {
            [first, second, in_b].iter().all(|host| !host.meshctl(&["paths"]).unwrap().contains("h3"))
        });
        took_within("revoked node disconnected", started.elapsed(), Duration::from_secs(10));
        command.join().unwrap()
    });
    assert!(report.contains("Revoked:  h3") && report.contains("Rotation: complete"), "{report}");
    assert!(others.iter().all(|pod| pods[2].ping(pod.ipv4().unwrap()).unwrap().received == 0));
    others[1..].iter().for_each(|pod| wait_for_ping(&pods[0], pod));
    wait_for_reason(stolen, "this node was revoked");
    wait_until("both secrets to be replaced", || secret_of(first) != original && secret_of(in_b) != SECRET_B);
    assert_eq!((secret_of(stolen), fs::read_to_string(of_b(3)).unwrap()), (original, SECRET_B.to_owned()));
    stolen.kill().unwrap();

    // The revocation outlives a restart, and binds the identity even with the new secret.
    first.restart().unwrap();
    let attempt = |secret: &str, flags: &[&str], reason: &str| {
        fs::write(thief.secret(), secret).unwrap();
        thief.start_with(flags).unwrap();
        wait_for_reason(thief, reason);
        assert!(thief.get::<Rotation>("/v1/secret").unwrap().revoked.is_empty(), "it got no keyring");
        thief.kill().unwrap();
    };
    thief.restore(&disk).unwrap();
    attempt(&secret_of(stolen), &[], "this node was revoked");
    attempt(&secret_of(first), &[], "this node was revoked");
    fs::remove_dir_all(thief.state()).unwrap();
    attempt(&secret_of(stolen), &[], "secret mismatch");
    attempt(SECRET_B, &["--cluster", "b"], "secret mismatch");

    // Positive control: a new identity with the new secret joins.
    fs::write(thief.secret(), secret_of(first)).unwrap();
    thief.start().unwrap();
    wait_until("a new member", || first.meshctl(&["peers"]).unwrap().contains("h5"));
    first.meshctl(&["peer", "remove", "--force", "h3"]).unwrap();

    // The command names the secrets that it replaces. Only a flag spares the mesh secret.
    let replaced = |arguments: &[&str]| {
        let line = second.meshctl_line(&[&["peer", "revoke", "--force", "--timeout", "90"], arguments].concat());
        String::from_utf8(second.namespace().output(line).unwrap().stderr).unwrap()
    };
    let (before, printed) = (secret_of(second), replaced(&["h4", "--cluster-secret-only"]));
    assert!(printed.contains("replacing the secret of cluster b\n") && secret_of(second) == before, "{printed}");
    let printed = replaced(&["h5"]);
    assert!(printed.contains("replacing the mesh secret, the secret of cluster b\n"), "{printed}");
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn revocations_on_both_sides_of_a_partition_merge() {
    let lab = Lab::build("revoketwice").unwrap().hosts(5).up().unwrap();
    let pods = [1, 2, 3, 4, 5].map(|number| lab.host(number).pod("pod").unwrap());
    pods[1..].iter().for_each(|pod| wait_for_ping(&pods[0], pod));
    wait_for_members(&[1, 2, 3, 4, 5].map(|number| lab.host(number)));
    // Each side revokes a node of the other, which gets that side's new secret.
    lab.partition(&[&[1, 4], &[2, 3, 5]]).unwrap();
    for (host, peer) in [(1, "h5"), (2, "h4")] {
        let request = RotationRequest { revoke: vec![peer.to_owned()], force: false };
        lab.host(host).api().post::<_, RotationStarted>("/v1/secret/rotate", &request).unwrap();
    }
    wait_for_rotation(&[1, 4].map(|number| lab.host(number)));
    wait_for_rotation(&[2, 3, 5].map(|number| lab.host(number)));
    lab.heal().unwrap();
    wait_for_rotation(&[1, 2, 3].map(|number| lab.host(number)));
    for (number, pod) in (2..).zip(&pods[1..]) {
        assert_eq!(secret_of(lab.host(number)) == secret_of(lab.host(1)), number <= 3, "h{number}");
        wait_until("only members to be reachable", || can_ping(&pods[0], pod) == (number <= 3));
    }
}
