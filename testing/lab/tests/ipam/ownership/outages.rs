//! Power cuts, dead hosts and departures with default settings. All hosts have joined through h1.
//! The last host of a lab is started later, as a newcomer.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use meshwork_api::model::{Ipam, PeerState, Status};
use meshwork_lab::{Host, Lab, Progress, eventually};

use super::{ipv4_held, owners, state_of};
use crate::support::wait_for_ping;

/// Twice the longest sequence of protocol timeouts.
const DEADLINE: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Longer than a daemon defers any write. It stores a new voter within 6 s.
const AT_REST: Duration = Duration::from_secs(7);
pub(super) const RANGE_SIZE: u64 = 1 << 20;

/// Runs a scenario for 2, 3 and 5 hosts at once, because it mostly waits.
fn for_each_size(name: &str, scenario: fn(&Lab, u16)) {
    thread::scope(|scope| {
        for size in [2, 3, 5] {
            let name = format!("{name}{size}");
            let thread = thread::Builder::new().name(name.clone());
            thread.spawn_scoped(scope, move || scenario(&mesh(&name, size, &[]), size)).unwrap();
        }
    });
}

#[test]
fn a_rebooted_host_starts_pods_while_another_is_dead() {
    for_each_size("oreboot", |lab, size| {
        lab.reboot(1).unwrap();
        lab.reboot(2).unwrap();
        let node = lab.host(2);
        node.start().unwrap();
        wait_until_ready(node);
        let pod = node.pod("new").unwrap();
        if size == 2 {
            let printed = node.namespace().output(node.meshctl_line(&["status"])).unwrap().stdout;
            let printed = String::from_utf8_lossy(&printed);
            assert!(printed.contains("warning: ") && printed.contains("(h1) cannot be reached"), "{printed}");
            lab.host(1).start().unwrap();
        }
        wait_until_confirmed(node);
        let other = lab.host(if size == 2 { 1 } else { 3 });
        wait_until_ready(other);
        wait_for_ping(&other.pod("other").unwrap(), &pod);
    });
}

#[test]
fn survivors_of_a_power_cut_reconnect_start_pods_and_remove_the_host_they_joined_through() {
    for_each_size("opower", |lab, size| {
        let id = lab.host(1).get::<Status>("/v1/status").unwrap().peer.id.to_string();
        (1..=size).for_each(|number| lab.reboot(number).unwrap());
        let survivors = &lab.hosts()[1..size.into()];
        survivors.iter().for_each(|host| host.start().unwrap());
        survivors.iter().for_each(wait_until_ready);
        let pods: Vec<_> = survivors.iter().map(|host| host.pod("new").unwrap()).collect();
        pods[1..].iter().for_each(|pod| wait_for_ping(pod, &pods[0]));

        let start_newcomer = || wait_for_ping(&join(lab, 2).pod("new").unwrap(), &pods[0]);
        let remove = |words: &[&str]| {
            lab.host(2).meshctl(&[&["peer", "remove", "--timeout", "90"], words].concat()).unwrap();
            survivors.iter().for_each(|host| wait_until_removed(host, "h1"));
        };
        if size == 2 {
            // The survivor of two has no node to confirm its blocks with until the newcomer arrives.
            start_newcomer();
            wait_until_confirmed(lab.host(2));
            remove(&["h1", "--wait"]);
        } else {
            survivors.iter().for_each(wait_until_confirmed);
            start_newcomer();
            remove(&if size == 3 { ["h1", "--force"] } else { [id.as_str(), "--wait"] });
        }
        assert_no_duplicates(&lab.hosts()[1..]);
    });
}

#[test]
fn a_host_that_leaves_is_removed_and_a_newcomer_gets_addresses() {
    for_each_size("oleave", |lab, size| {
        // This is what `meshctl leave` does through systemd.
        lab.host(size).meshctl(&["drain", "--timeout", "60"]).unwrap();
        lab.host(size).stop().unwrap();
        (1..size).for_each(|number| wait_until_removed(lab.host(number), &format!("h{size}")));
        wait_for_ping(&join(lab, 1).pod("new").unwrap(), &lab.host(1).pod("old").unwrap());
    });
}

#[test]
fn only_the_majority_removes_unreachable_hosts_automatically() {
    let lab = mesh("oauto", 5, &["--remove-dead-after", "30s"]);
    let (minority, majority) = lab.hosts()[..5].split_at(2);
    // The hosts of the minority may still spread their own space between them.
    let majority_space = |host| {
        let owners = owners(host);
        ["h3", "h4", "h5"].map(|peer| owners[peer])
    };
    let before = majority_space(lab.host(1));
    lab.partition(&[&[1, 2], &[3, 4, 5]]).unwrap();
    for host in majority {
        ["h1", "h2"].into_iter().for_each(|peer| wait_until_removed(host, peer));
    }
    for host in minority {
        assert_eq!(majority_space(host), before);
        assert!(["h3", "h4", "h5"].into_iter().all(|peer| state_of(host, peer) != Some(PeerState::Removed)));
    }
    lab.heal().unwrap();
    for host in minority {
        wait(host, "new blocks", || owners(lab.host(3)).contains_key(&host.number().to_string()));
        wait_until_confirmed(host);
    }
    assert_no_duplicates(&lab.hosts()[..5]);
}

/// Starts `size` hosts and waits until all have stored their witnesses and peers.
fn mesh(name: &str, size: u16, flags: &[&str]) -> Lab {
    let lab = Lab::build(name).unwrap().hosts(size + 1).begins(size + 1, &["--ipam-init", "join"]);
    let lab = lab.without_daemons().unwrap();
    let hosts = &lab.hosts()[..size.into()];
    hosts.iter().for_each(|host| host.start_with(flags).unwrap());
    for host in hosts {
        let is_complete =
            |ipam: Ipam| ipam.peers.len() == hosts.len() && ipam.witnesses.len() == 3.min(hosts.len() - 1);
        wait(host, "all owners and witnesses", || host.get("/v1/ipam").is_ok_and(is_complete));
        wait(host, "a disk at rest", || {
            let written = host.state().join("meshwork.redb").metadata().unwrap().modified().unwrap();
            written.elapsed().is_ok_and(|rest| rest > AT_REST)
        });
    }
    lab
}

fn join(lab: &Lab, through: u16) -> &Host {
    let newcomer = lab.hosts().last().unwrap();
    newcomer.start_with(&["--peer", &lab.host(through).underlay()[0].to_string()]).unwrap();
    wait_until_ready(newcomer);
    newcomer
}

pub(super) fn wait(host: &Host, what: &str, condition: impl Fn() -> bool) {
    let outcome = eventually(DEADLINE, what, || {
        if condition() {
            return Ok(Progress::Done(()));
        }
        thread::sleep(POLL_INTERVAL);
        Ok(Progress::Missing(host.number().to_string()))
    });
    outcome.unwrap_or_else(|error| panic!("{error}\n{:?}\n{}", host.get::<Ipam>("/v1/ipam"), host.log_tail()));
}

pub(super) fn wait_until_ready(host: &Host) {
    wait(host, "readiness", || host.get::<Status>("/v1/status").is_ok_and(|status| status.ready));
}

fn wait_until_confirmed(host: &Host) {
    let is_confirmed = |status: Status| status.ready && !status.ipam.reason.contains("warning");
    wait(host, "confirmed blocks", || host.get("/v1/status").is_ok_and(is_confirmed));
}

fn wait_until_removed(host: &Host, peer: &str) {
    wait(host, &format!("the removal of {peer}"), || {
        let owners = owners(host);
        let is_reclaimed = !owners.contains_key(peer) && owners.values().sum::<u64>() == RANGE_SIZE;
        is_reclaimed && state_of(host, peer) == Some(PeerState::Removed)
    });
}

fn assert_no_duplicates(hosts: &[Host]) {
    let held: Vec<_> = hosts.iter().flat_map(ipv4_held).collect();
    assert_eq!(held.iter().collect::<BTreeSet<_>>().len(), held.len(), "{held:?}");
}
