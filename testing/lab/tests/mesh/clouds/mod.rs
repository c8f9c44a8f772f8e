//! Hosts behind 1:1 NAT, which have only a private address and are told nothing about their public one.

mod joining;
mod reboots;
mod rebuilt;

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use meshwork_api::model::Peers;
use meshwork_lab::{Binaries, Host, Lab, Progress, eventually};

/// Covers attempts at unreachable private addresses, and the dialler's longest backoff.
const DEADLINE: Duration = Duration::from_secs(90);

#[track_caller]
fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(DEADLINE, what, || {
        Ok(if condition() { Progress::Done(()) } else { Progress::Missing(what.to_owned()) })
    })
    .unwrap();
}

/// The addresses that `host` has for the node `of`. Empty if its daemon does not answer.
fn addresses(host: &Host, of: &Host) -> Vec<IpAddr> {
    let peers = host.get::<Peers>("/v1/peers").map(|peers| peers.peers).unwrap_or_default();
    let peers = peers.into_iter().filter(|peer| peer.nickname == of.number().to_string());
    peers.flat_map(|peer| peer.endpoints).map(|endpoint| endpoint.ip()).collect()
}

#[test]
fn a_cloud_host_is_reached_only_at_a_public_address_that_it_does_not_have() {
    let lab = Lab::build("cloudnat").unwrap().hosts(2).cloud(1).cloud(2).without_daemons().unwrap();
    for (number, private) in [(1, "172.20.1.10/24"), (2, "172.20.2.10/24")] {
        let shown = lab.host(number).exec(["sh", "-c", "ip -o address show scope global; ip route"]).unwrap();
        assert!(shown.contains(private) && !shown.contains("198.18.") && !shown.contains("inet6"), "{shown}");
    }
    let [one, other] =
        [1, 2].map(|number| lab.host(number).namespace().run(|| UdpSocket::bind("0.0.0.0:7000")).unwrap().unwrap());
    other.set_read_timeout(Some(DEADLINE)).unwrap();
    let [source, first] = [1, 2].map(|number| lab.host(number).underlay()[0]);
    // The path preserves order, so a packet to the wrong address would be read first.
    let only_arrives_at = |right: IpAddr, wrong: IpAddr| {
        one.send_to(b"wrong", (wrong, 7000)).unwrap();
        one.send_to(b"ok", (right, 7000)).unwrap();
        assert_eq!(other.recv_from(&mut [0; 8]).unwrap(), (2, (source, 7000).into()));
    };
    only_arrives_at(first, [172, 20, 2, 10].into());
    only_arrives_at(lab.change_public_address(2).unwrap(), first);
}

#[test]
#[ignore = "saturates the CPU: make test-long"]
fn the_demo_ends_with_pods_that_reach_each_other_by_name() {
    let demo =
        std::process::Command::new(Binaries::find().unwrap().meshlab).arg("demo").env_remove("KEEP").output().unwrap();
    let printed = String::from_utf8_lossy(&demo.stdout);
    assert!(demo.status.success() && printed.contains("by name: 30 of 30"), "{printed}");
}
