//! Rotation on a node that uses the TCP fallback, and on one behind a symmetric NAT.

use meshwork_lab::{Lab, Nat};

use super::{DEADLINE, secret_of, wait_for_members, wait_for_rotation};
use crate::support::wait_for_ping;

#[test]
fn nodes_without_udp_or_behind_nat_start_and_follow_rotations() {
    let lab = Lab::build("rotatetcp").unwrap().hosts(3).flags(1, &["--tcp-listen", "443"]).nat(2, Nat::Symmetric);
    let lab = lab.without_daemons().unwrap();
    let hosts @ [relay, _, blocked] = [1, 2, 3].map(|number| lab.host(number));
    lab.set_udp_blocked(3, true).unwrap();
    hosts.iter().for_each(|host| host.start().unwrap());
    lab.wait_until_ready(DEADLINE).unwrap();
    let pods = hosts.map(|host| host.pod("pod").unwrap());
    for initiator in [relay, blocked] {
        wait_for_members(&hosts);
        let before = secret_of(blocked);
        initiator.meshctl(&["secret", "rotate"]).unwrap();
        wait_for_rotation(&hosts);
        assert!(hosts.iter().all(|host| secret_of(host) != before && secret_of(host) == secret_of(relay)));
        pods[..2].iter().for_each(|pod| wait_for_ping(&pods[2], pod));
    }
}
