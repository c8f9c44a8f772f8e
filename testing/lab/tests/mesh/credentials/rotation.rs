//! `meshctl secret rotate`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use meshwork_api::rotation::{RotationRequest, RotationStarted};
use meshwork_lab::sequenced::flow_while;
use meshwork_lab::{Lab, Nat};

use super::{secret_of, wait_for_members, wait_for_rotation};
use crate::support::{wait_for_ping, wait_until, wait_until_healthy};

/// Datagrams per second.
const RATE: u64 = 2_000;

#[test]
fn a_rotation_loses_no_packet_and_survives_interruption_offline_nodes_and_read_only_files() {
    let lab = Lab::build("rotate").unwrap().hosts(4).nat(2, Nat::PortRestricted).up().unwrap();
    let [first, behind_nat, read_only, offline] = [1, 2, 3, 4].map(|number| lab.host(number));
    let pods = [1, 2, 3, 4].map(|number| lab.host(number).pod("pod").unwrap());
    pods[1..].iter().for_each(|pod| wait_for_ping(&pods[0], pod));
    fs::set_permissions(read_only.secret(), Permissions::from_mode(0o400)).unwrap();
    let (original, token) = (secret_of(first), first.meshctl(&["token", "create"]).unwrap());
    assert!(first.meshctl(&["token", "list"]).unwrap().contains("h1"));
    wait_for_members(&[first, behind_nat, read_only, offline]);
    offline.stop().unwrap();

    let (udp, tcp, report) =
        flow_while((&pods[0], &pods[1]), RATE, || behind_nat.meshctl(&["secret", "rotate"])).unwrap();
    assert!(udp.sent > 0 && (udp.lost, udp.doubled, tcp.lost) == (0, 0, 0), "{udp:?} {tcp:?}");
    assert!(report.contains("Rotation: complete") && report.contains("Offline:  h4"), "{report}");
    wait_until("the files to be updated", || secret_of(first) != original && secret_of(first) == secret_of(behind_nat));
    assert!(!first.meshctl(&["token", "list"]).unwrap().contains("h1"), "tokens end with their secret");

    // The node that starts the second rotation crashes at once. A rotation takes at least 2 s.
    let rotated = secret_of(first);
    first.api().post::<_, RotationStarted>("/v1/secret/rotate", &RotationRequest::default()).unwrap();
    first.kill().unwrap();
    first.start().unwrap();
    wait_for_rotation(&[first, behind_nat, read_only]);
    assert_ne!(secret_of(first), rotated);

    // Alone, the node with the read-only file has only its state directory to go by.
    lab.partition(&[&[3], &[1, 2, 4]]).unwrap();
    read_only.restart().unwrap();
    wait_for_rotation(&[first, read_only]);
    assert_eq!(secret_of(read_only), original);
    wait_until("the outdated file", || read_only.meshctl(&["secret", "status"]).unwrap().contains("Outdated:"));
    let file = read_only.secret().display().to_string();
    assert!(read_only.meshctl(&["invite", "--secret-file", &file]).unwrap().contains(&secret_of(first)));
    lab.heal().unwrap();

    assert_eq!(secret_of(offline), original);
    offline.start().unwrap();
    wait_for_rotation(&[first, offline]);
    assert_eq!(secret_of(offline), secret_of(first));
    pods[1..].iter().for_each(|pod| wait_for_ping(&pods[0], pod));

    let key = token.split('+').nth(2).unwrap();
    for host in lab.hosts() {
        wait_until_healthy(host);
        let shown = fs::read_to_string(host.log()).unwrap() + &host.meshctl(&["events"]).unwrap();
        assert!([original.as_str(), &rotated, &secret_of(first), key].iter().all(|secret| !shown.contains(*secret)));
    }
}

#[test]
fn a_forced_rotation_ends_by_naming_the_nodes_of_unknown_release() {
    let lab = Lab::build("rotateforce").unwrap().hosts(2).up().unwrap();
    let [first, unknown] = [1, 2].map(|number| lab.host(number));
    wait_for_members(&[first, unknown]);
    unknown.stop().unwrap();
    first.stop().unwrap();
    first.start().unwrap();
    wait_until("a refusal", || first.meshctl(&["secret", "rotate"]).unwrap_err().to_string().contains("(h2)"));
    let output = first.namespace().output(first.meshctl_line(&["secret", "rotate", "--force", "--timeout", "1"]));
    let messages = String::from_utf8(output.unwrap().stderr).unwrap();
    assert!(messages.lines().last().unwrap().contains("the release on h2 is older or unknown"), "{messages}");
}
