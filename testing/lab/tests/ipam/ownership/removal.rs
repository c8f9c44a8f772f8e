//! Removal of peers, whether they are dead or not.

use std::fs;
use std::process::Output;
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::event::{EventKind, Events};
use meshwork_api::model::{Connections, PeerState, Status};
use meshwork_lab::{Host, Ping, figure, took_within};

use super::{SMALL_COUNT, answers, lease, owners, small, state_of, wait_for_one_ring};
use crate::support::wait_until;

const TARGET: Duration = Duration::from_secs(10);
/// Longer than a node defers the write that clears completed block transfers from its witnesses, or the
/// admission of a voter.
const AT_REST: Duration = Duration::from_secs(7);

#[test]
fn one_command_makes_a_destroyed_hosts_addresses_usable() {
    let lab = small("odestroyed", 3).up().unwrap();
    let (new_owner, other, destroyed) = (lab.host(1), lab.host(2), lab.host(3));
    let lost = lease(destroyed, "lost", None).unwrap().addresses[0];
    destroyed.kill().unwrap();
    fs::remove_dir_all(destroyed.state()).unwrap();

    let refused = remove(new_owner, &["h3"]);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    assert!(stderr(&refused).contains("(h3): this node has not yet seen it unreachable"), "{refused:?}");
    let started = Instant::now();
    let removed = remove(new_owner, &["h3", "--force"]);
    assert!(removed.status.success(), "{removed:?}");
    assert_eq!(lease(new_owner, "again", Some(lost)).unwrap().addresses[0], lost);
    took_within("destroyed host's address in use elsewhere", started.elapsed(), TARGET);

    for host in [new_owner, other] {
        wait_until("the others to know", || {
            let owners = owners(host);
            state_of(host, "h3") == Some(PeerState::Removed) && !owners.contains_key("h3")
        });
        assert_eq!(owners(host).values().sum::<u64>(), SMALL_COUNT as u64 + 2, "nothing is lost");
        wait_until("the end of connection attempts", || {
            let connections = host.get::<Connections>("/v1/connections").unwrap().connections;
            connections.iter().all(|connection| connection.nickname != "h3")
        });
    }
    assert!(String::from_utf8_lossy(&removed.stdout).contains("took over"), "{removed:?}");
    for host in [new_owner, other] {
        let again = remove(host, &["h3"]);
        assert!(again.status.success() && again.stdout.starts_with(b"h3 was already removed"), "{again:?}");
    }
    assert_eq!(remove(new_owner, &["nobody"]).status.code(), Some(1));
    assert_eq!(remove(new_owner, &[]).status.code(), Some(2));
}

#[test]
fn a_peer_removed_on_both_sides_of_a_partition_has_one_new_owner() {
    let lab = small("oheirs", 4).up().unwrap();
    // Until the recipient has recorded a transfer as complete with its witnesses, only the donor knows the block's
    // owner.
    wait_until("a disk at rest", || {
        let written = fs::metadata(lab.host(4).state().join("meshwork.redb")).unwrap().modified().unwrap();
        written.elapsed().is_ok_and(|rest| rest > AT_REST)
    });
    lab.host(4).kill().unwrap();
    lab.partition(&[&[1], &[2, 3]]).unwrap();
    let [alone, pair] = thread::scope(|scope| {
        let sides = [1, 2].map(|number| lab.host(number));
        let removals = sides.map(|host| scope.spawn(|| remove(host, &["h4", "--wait", "--timeout", "45"])));
        removals.map(|removal| removal.join().unwrap())
    });
    assert!(pair.status.success(), "this side has a quorum of witnesses: {pair:?}");
    assert_eq!(alone.status.code(), Some(1), "{alone:?}");
    assert!(!owners(lab.host(2)).contains_key("h4") && owners(lab.host(1)).contains_key("h4"));

    lab.heal().unwrap();
    wait_until("one heir on all sides", || {
        let seen = [1, 2, 3].map(|number| owners(lab.host(number)));
        seen.iter().all(|owners| *owners == seen[0] && !owners.contains_key("h4"))
    });
    let owned = owners(lab.host(1));
    assert_eq!(owned.values().sum::<u64>(), SMALL_COUNT as u64 + 2, "{owned:?}");
    figure(format_args!("1 of 2 sides inherited, and said so"));
}

#[test]
fn a_removed_host_that_returns_gives_up_its_addresses_and_rejoins() {
    let lab = small("oreturns", 3).up().unwrap();
    let (new_owner, other, node) = (lab.host(1), lab.host(2), lab.host(3));
    let old = node.pod("old").unwrap();
    let (contested, witness) = (old.ipv4().unwrap(), other.pod("witness").unwrap());
    node.kill().unwrap();
    // Simulates a long absence. With the liveness marker, the daemon would skip recovery.
    fs::remove_file(node.directory().join("meshd.sock.alive")).unwrap();
    assert!(remove(new_owner, &["h3", "--force"]).status.success());
    let netns = format!("{}-new", new_owner.namespace().name());
    new_owner.exec(["ip", "netns", "add", &netns]).unwrap();
    new_owner.meshctl(&["attach", &netns, "--ip", &contested.to_string()]).unwrap();

    node.start().unwrap();
    wait_until("the node to know", || {
        let status = node.get::<Status>("/v1/status");
        status.is_ok_and(|status| {
            status.reasons.iter().any(|reason| reason.contains("pod lab/old is quarantined because"))
        })
    });
    let fresh = node.pod("fresh").unwrap();
    wait_for_one_ring(&lab);
    wait_until("replies from the new owner", || answers(&witness, contested) && answers(&fresh, contested));
    let from = |pod: &meshwork_lab::Pod| Ping::to(witness.ipv4().unwrap()).run(pod.namespace()).unwrap().received;
    assert_eq!(from(&old), 0, "the lost address is quarantined");
    wait_until("IPv6 to keep working", || {
        answers(&old, witness.ipv6().unwrap()) && answers(&witness, old.ipv6().unwrap())
    });
    let reported = |host: &Host, is: fn(&EventKind) -> bool| {
        let events: Events = host.get("/v1/events").unwrap();
        events.events.into_iter().any(|event| is(&event.happening))
    };
    wait_until("the node's event", || reported(node, |happening| matches!(happening, EventKind::LeaseLost { .. })));
    wait_until("the new owner's event", || {
        reported(new_owner, |happening| matches!(happening, EventKind::AddressesClaimed { .. }))
    });

    old.detach().unwrap();
    let again = node.pod("old").unwrap();
    wait_until("the restarted pod", || answers(&witness, again.ipv4().unwrap()));
    wait_until("a healthy node", || node.get::<Status>("/v1/status").unwrap().healthy);
}

fn remove(host: &Host, words: &[&str]) -> Output {
    let line = host.meshctl_line(&[&["peer", "remove"], words].concat());
    host.namespace().output(line).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}
