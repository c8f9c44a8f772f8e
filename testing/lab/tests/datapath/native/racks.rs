//! Native routing across routers that learn the pod prefixes by BGP.

use meshwork_lab::Lab;
use meshwork_lab::native::{self, FLAGS};

use super::{NATIVE, VXLAN, answers};
use crate::racks::{Racks, STRANGER, sh};
use crate::support::wait_until;

#[test]
fn announced_blocks_are_routed_natively_and_withdrawn_ones_use_vxlan() {
    let mut racks = Racks::build(Lab::build("nativebgp").unwrap(), &[1, 2]);
    racks.start_routers("", "");
    let mut flags = racks.bgp_flags(&racks.password_file());
    flags.extend(FLAGS.iter().map(ToString::to_string));
    racks.start_daemons(&flags);
    let pods = [1, 2].map(|host| racks.lab.host(host).pod("pod").unwrap());
    let wait_for = |interface| {
        native::wait_for((racks.lab.host(1), &pods[0]), (racks.lab.host(2), &pods[1]), interface).unwrap();
        for &address in pods[1].addresses() {
            wait_until(&format!("a reply from {address}"), || answers(pods[0].namespace(), address));
        }
    };
    wait_for(NATIVE);
    for &address in pods[1].addresses() {
        racks.wait_for_client(address, pods[1].namespace());
        assert_eq!(racks.exchange(STRANGER, address, pods[1].namespace()), None);
    }

    racks.vtysh("configure terminal\nrouter bgp\nneighbor hosts shutdown");
    wait_until("the withdrawal", || sh(&racks.routers[1], "ip route show proto bgp dev lan").is_empty());
    wait_for(VXLAN);
    racks.vtysh("configure terminal\nrouter bgp\nno neighbor hosts shutdown");
    wait_for(NATIVE);
}
