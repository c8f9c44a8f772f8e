//! Ring bootstrap without a designated seed: by consensus, also with a late host, or by an external election program.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use meshwork_api::model::{Ipam, IpamState, Status};
use meshwork_lab::{Host, Lab, Progress, eventually, took};

const DEADLINE: Duration = Duration::from_secs(40);

/// All hosts are given the same list, with their own address in it.
const ALL: &str = "198.18.0.6,198.18.0.10,198.18.0.14";

/// The first proposal wins, because `ln` fails if the name exists. The first response is dropped.
const ELECT: &str = r#"#!/bin/sh
mine=$(mktemp "$0.XXXXXX") && cat > "$mine"
ln "$mine" "$0.entry" 2> /dev/null
rm "$mine"
mkdir "$0.asked" 2> /dev/null && exit 1
cat "$0.entry"
"#;

fn three(name: &str, flags: &[&str]) -> Lab {
    let builder = (1..=3).fold(Lab::build(name).unwrap().hosts(3), |lab, host| lab.begins(host, flags));
    builder.without_daemons().unwrap()
}

fn bootstrap_with_a_late_host(lab: &Lab) {
    let [one, two, late] = [1, 2, 3].map(|host| lab.host(host));
    let started = Instant::now();
    one.start().unwrap();
    wait_for_reason(one, "1 of 3 seeds are present, but creating the ring needs 2");
    two.start().unwrap();
    [one, two].iter().for_each(|host| becomes_ready(host));
    took("ring made by two of three hosts,", started.elapsed());
    let started = Instant::now();
    late.start().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    took("late host ready", started.elapsed());
    is_healthy(lab);
}

#[test]
fn a_quorum_bootstraps_the_ring_and_a_late_host_joins() {
    bootstrap_with_a_late_host(&three("seedcount", &["--peer", ALL, "--ipam-init", "consensus=3"]));
}

#[test]
fn consensus_is_the_default_bootstrap() {
    bootstrap_with_a_late_host(&three("seedauto", &["--peer", ALL]));
}

#[test]
fn hosts_listed_under_several_addresses_count_once() {
    let lab = Lab::build("seedtwice").unwrap().hosts(2).begins(1, &[]).begins(2, &[]).without_daemons().unwrap();
    let addresses: Vec<String> =
        lab.hosts().iter().flat_map(Host::underlay).map(|address| address.to_string()).collect();
    lab.hosts().iter().for_each(|host| host.start_with(&["--peer", &addresses.join(",")]).unwrap());
    lab.wait_until_ready(DEADLINE).unwrap();
}

#[test]
fn three_hosts_that_start_together_make_one_ring() {
    let lab = three("seedall", &["--ipam-init", &format!("consensus={ALL}")]);
    let started = Instant::now();
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    lab.wait_until_ready(DEADLINE).unwrap();
    took("ring made by three hosts, and all ready", started.elapsed());
    is_healthy(&lab);
}

#[test]
fn partitioned_hosts_elect_the_seed_with_an_external_program() {
    let program = tempfile::tempdir().unwrap();
    let elect = program.path().join("elect");
    fs::write(&elect, ELECT).unwrap();
    fs::set_permissions(&elect, fs::Permissions::from_mode(0o700)).unwrap();
    let lab = three("seedelect", &["--peer", ALL, "--ipam-elect", elect.to_str().unwrap()]);
    lab.partition(&[&[1], &[2], &[3]]).unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());

    let ready = |host: &&Host| host.get::<Status>("/v1/status").is_ok_and(|status| status.ready);
    let maker = eventually(DEADLINE, "a ring", || {
        Ok(lab
            .hosts()
            .iter()
            .find(ready)
            .map_or_else(|| Progress::Missing("a host that is ready".into()), Progress::Done))
    });
    let maker = maker.unwrap();
    let others = || lab.hosts().iter().filter(|host| host.number() != maker.number());
    let id = maker.get::<Status>("/v1/status").unwrap().peer.id;
    others().for_each(|host| wait_for_reason(host, &format!("{} was elected to create", id.short())));
    assert!(fs::read_to_string(program.path().join("elect.entry")).unwrap().contains(&id.to_string()));
    lab.heal().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    is_healthy(&lab);
}

fn becomes_ready(host: &Host) {
    let ready = eventually(DEADLINE, &format!("{} to be ready", host.number()), || {
        Ok(match host.get::<Status>("/v1/status") {
            Ok(status) if status.ready => Progress::Done(()),
            Ok(status) => Progress::Missing(status.reasons.join("; ")),
            Err(error) => Progress::Missing(error.to_string()),
        })
    });
    ready.unwrap();
}

/// Waits until the host reports this reason for having no ring.
fn wait_for_reason(host: &Host, reason: &str) {
    let reported = eventually(DEADLINE, &format!("{} to say {reason:?}", host.number()), || {
        Ok(match host.get::<Ipam>("/v1/ipam") {
            Ok(ipam) if ipam.summary.reason.contains(reason) && ipam.summary.state == IpamState::Waiting => {
                Progress::Done(())
            }
            Ok(ipam) => Progress::Missing(ipam.summary.reason),
            Err(error) => Progress::Missing(error.to_string()),
        })
    });
    reported.unwrap();
}

/// A second ring would be a conflict on every host.
fn is_healthy(lab: &Lab) {
    for host in lab.hosts() {
        let ipam: Ipam = host.get("/v1/ipam").unwrap();
        assert_eq!(
            (ipam.summary.state, ipam.peers.len()),
            (IpamState::Ready, 3),
            "{}: {}",
            host.number(),
            ipam.summary.reason
        );
    }
}
