//! Cloud hosts find each other again. Each is configured with the public address of h1 only.

use std::fs;
use std::net::Ipv4Addr;
use std::thread;
use std::time::Duration;

use meshwork_api::model::{Paths, Status};
use meshwork_lab::{Host, Lab};

use super::{DEADLINE, addresses, wait_until};
use crate::support::wait_for_ping;

const DATABASE: &str = "meshwork.redb";

/// Returns once every host has saved its own public address and those of the others.
fn clouds(name: &str, hosts: u16) -> Lab {
    let lab = (1..=hosts).fold(Lab::build(name).unwrap().hosts(hosts), |lab, number| lab.cloud(number));
    let lab = lab.without_daemons().unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    lab.wait_until_ready(DEADLINE).unwrap();
    for host in lab.hosts() {
        for of in lab.hosts() {
            let file = if of.number() == host.number() { "reflexive-addresses" } else { DATABASE };
            wait_until_saved(host, file, of.number().address4());
        }
    }
    lab
}

#[track_caller]
fn wait_until_saved(host: &Host, file: &str, address: Ipv4Addr) {
    wait_until(&format!("{address} in {file} on {}", host.number()), || {
        fs::read(host.state().join(file)).is_ok_and(|content| content.windows(4).any(|bytes| bytes == address.octets()))
    });
}

fn reboot(lab: &Lab, numbers: &[u16]) {
    numbers.iter().for_each(|number| lab.reboot(*number).unwrap());
    numbers.iter().for_each(|number| lab.host(*number).start().unwrap());
}

/// Waits until new pods with this name reach each other.
#[track_caller]
fn wait_for_traffic(one: &Host, other: &Host, pod: &str) {
    let pods = [(one, other), (other, one)].map(|(host, peer)| {
        wait_until(&format!("a path from {} to {}", host.number(), peer.number()), || {
            let paths = host.get::<Paths>("/v1/paths").map(|paths| paths.paths).unwrap_or_default();
            paths.iter().any(|path| path.up && path.nickname == peer.number().to_string())
                && host.get::<Status>("/v1/status").is_ok_and(|status| status.ready)
        });
        host.pod(pod).unwrap()
    });
    wait_for_ping(&pods[0], &pods[1]);
}

fn survivors_reunite(name: &str, pause: Duration) {
    let lab = clouds(name, 3);
    let survivors = [lab.host(2), lab.host(3)];
    lab.host(1).kill().unwrap();
    thread::sleep(pause);
    reboot(&lab, &[3]);
    wait_for_traffic(survivors[0], survivors[1], "one");
    reboot(&lab, &[2, 3]);
    wait_for_traffic(survivors[0], survivors[1], "both");

    // Without any observer, and also after a reboot, a host still knows where it can be found.
    survivors[0].kill().unwrap();
    reboot(&lab, &[3]);
    wait_until("h3 to start", || survivors[1].get::<Status>("/v1/status").is_ok_and(|status| status.uptime_s > 3.0));
    assert!(addresses(survivors[1], survivors[1]).contains(&survivors[1].underlay()[0]));
}

#[test]
fn the_survivors_of_the_first_host_reunite_after_reboots() {
    survivors_reunite("cloudreboot", Duration::ZERO);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn the_survivors_reunite_after_the_reports_of_the_first_host_have_expired() {
    survivors_reunite("cloudminute", Duration::from_secs(65));
}

/// h2's only target is h1's old address, so h1 has to call.
#[test]
fn a_changed_public_address_replaces_the_old_one() {
    let lab = clouds("cloudchange", 2);
    let hosts @ [first, second] = [lab.host(1), lab.host(2)];
    lab.reboot(1).unwrap();
    let (old, new) = (first.underlay()[0], lab.change_public_address(1).unwrap());
    first.start().unwrap();
    wait_for_traffic(first, second, "rebooted");
    for host in hosts {
        wait_until("only the new address", || {
            addresses(host, first).contains(&new) && !addresses(host, first).contains(&old)
        });
    }

    // An address can also change under a running host.
    let (old, new) = (second.underlay()[0], lab.change_public_address(2).unwrap());
    wait_until("only the new address", || {
        addresses(first, second).contains(&new) && !addresses(first, second).contains(&old)
    });
    wait_for_traffic(first, second, "running");
}

/// h2 advertises only its private address, as an earlier release does in a mesh of two.
#[test]
fn an_address_that_worked_is_dialled_although_its_peer_never_advertised_it() {
    let lab =
        Lab::build("cloudworked").unwrap().hosts(2).cloud(1).cloud(2).flags(2, &["--advertise", "172.20.2.10:6783"]);
    let lab = lab.up().unwrap();
    let [first, second] = [lab.host(1), lab.host(2)];
    wait_until_saved(first, DATABASE, Ipv4Addr::new(172, 20, 2, 10));
    wait_until_saved(first, "peer-addresses", second.number().address4());
    assert!(!addresses(first, second).contains(&second.underlay()[0]));
    lab.change_public_address(1).unwrap();
    reboot(&lab, &[1, 2]);
    wait_for_traffic(first, second, "pod");
}
