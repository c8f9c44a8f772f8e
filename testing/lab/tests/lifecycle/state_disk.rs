//! Full, read-only and corrupt state storage: every lease is durable, errors are clear, and traffic continues.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use meshwork_api::install::Installation;
use meshwork_api::model::{Leases, Status};
use meshwork_lab::{Host, Lab, Pod, Progress, eventually, figure, took};

const DEADLINE: Duration = Duration::from_secs(20);
/// In megabytes. An empty database needs about two, and the file system one.
const DISK: u64 = 8;
/// Enough pods to use up the database's free pages.
const MANY: usize = 40;

#[test]
fn a_full_disk_refuses_new_pods_and_loses_no_lease() {
    let (lab, pods) = on_a_small_disk("blfull");
    let node = lab.host(2);
    node.fill_disk().unwrap();
    let refused = add_until_refused(node);
    figure(format_args!("leases held when the full disk refused another: {}", leases(node)));
    assert!(refused.contains("is full") && refused.contains("free some space"), "{refused}");
    // The next daemon is not ready, unless its start has freed the reserve.
    assert_leases_are_durable(&lab, &pods);

    node.free_disk().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    node.pod("later").unwrap();
}

#[test]
fn each_fault_of_the_disk_is_reported_before_a_pod_fails_and_ends_by_itself() {
    let (lab, pods) = on_a_small_disk("blreported");
    let node = lab.host(2);
    let in_state =
        |script: &str| node.exec(["sh", "-ec", &format!("cd {}; {script}", node.state().display())]).unwrap();
    node.fill_disk().unwrap();
    assert_reported(node, "the disk is full; free some space");
    assert!(answers(&pods), "pods keep talking");
    node.free_disk().unwrap();
    assert_recovers(node, "after-space");

    in_state("mkdir many; n=0; while true >many/$n; do n=$((n + 1)); done");
    assert_reported(node, "it has no free inodes");
    in_state("rm -r many");
    assert_recovers(node, "after-inodes");

    // Open files prevent a read-only remount, so a read-only mount covers the directory instead.
    in_state("mount --bind -o ro $PWD $PWD");
    assert_reported(node, "the file system is read-only");
    node.exec([Path::new("umount"), Path::new("--lazy"), &node.state()]).unwrap();
    assert_recovers(node, "after-remount");

    // A fault of the database file alone shows with the first write to it.
    in_state("chattr +i meshwork.redb");
    assert!(node.pod("refused").is_err());
    assert_reported(node, "meshwork.redb");
    in_state("chattr -i meshwork.redb");
    assert_recovers(node, "after-database");

    // The lab's loop device shrinks to nothing, so every write to it fails.
    let image = node.directory().join("disk");
    in_state(&format!("device=$(findmnt -no SOURCE $PWD); truncate -s 0 {}; losetup -c $device", image.display()));
    assert_reported(node, "check dmesg");
    assert!(answers(&pods), "pods keep talking");
}

#[test]
fn a_host_with_a_full_disk_fails_the_check_before_the_installation() {
    let lab = Lab::build("blpreflight").unwrap().hosts(1).without_daemons().unwrap();
    let node = lab.host(1);
    node.give_disk(DISK).unwrap();
    let failures = || {
        let output = node.namespace().output(node.daemon_line().into_iter().chain(["--check".into()])).unwrap();
        let steps = serde_json::from_slice::<Installation>(&output.stdout).unwrap().steps;
        Vec::from_iter(steps.into_iter().filter(|step| !step.good).map(|step| step.found))
    };
    assert_eq!(failures(), [""; 0]);
    node.fill_disk().unwrap();
    assert!(matches!(&failures()[..], [found] if found.contains("the disk is full")), "{:?}", failures());
}

/// Whether each of `status`, `check install` and `/readyz` passes, and what it prints.
fn checks(host: &Host) -> [(bool, String); 3] {
    let readyz = ["curl", "-s", "--fail-with-body", "http://127.0.0.1:6782/readyz"].map(Into::into).into();
    [host.meshctl_line(&["status"]), host.meshctl_line(&["check", "install"]), readyz].map(|line| {
        let output = host.namespace().output(line).unwrap();
        let words = String::from_utf8_lossy(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
        (output.status.success(), words)
    })
}

#[track_caller]
fn wait_for_checks(host: &Host, what: &str, is_expected: impl Fn(&(bool, String)) -> bool) {
    let (started, deadline) = (Instant::now(), DEADLINE * 3);
    eventually(deadline, what, || {
        let checks = checks(host);
        Ok(if checks.iter().all(&is_expected) { Progress::Done(()) } else { Progress::Missing(format!("{checks:#?}")) })
    })
    .unwrap();
    took(what, started.elapsed());
}

#[track_caller]
fn assert_reported(host: &Host, cause: &str) {
    wait_for_checks(host, &format!("a report of {cause:?}"), |(passes, text)| !passes && text.contains(cause));
}

#[track_caller]
fn assert_recovers(host: &Host, pod: &str) {
    wait_for_checks(host, "the recovery", |(passes, _)| *passes);
    host.pod(pod).unwrap();
}

#[test]
fn a_disk_that_became_read_only_refuses_pods_until_it_is_writable() {
    let (lab, pods) = on_a_small_disk("blreadonly");
    let node = lab.host(2);
    node.fail_disk().unwrap();
    let refused = node.pod("refused").unwrap_err().to_string();
    assert!(refused.contains("is read-only") && refused.contains("writable"), "{refused}");
    assert_eq!(leases(node), 1, "the refused pod has no lease");
    assert!(answers(&pods), "pods keep talking");

    node.kill().unwrap();
    node.start().unwrap();
    assert_eq!(node.wait_for_exit(DEADLINE).unwrap().code(), Some(1));
    assert!(node.log_tail().contains("is read-only"), "{}", node.log_tail());
    node.repair_disk().unwrap();
    node.start().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    node.pod("later").unwrap();
    assert_leases_are_durable(&lab, &pods);
}

#[test]
fn a_truncated_database_is_moved_aside_and_the_next_start_is_a_new_node() {
    let lab = Lab::build("blshort").unwrap().hosts(2).up().unwrap();
    // Keeps fewer pages than there are tables, because the end of the file may be unused.
    assert_damage_is_detected(&lab, |bytes| bytes.truncate(4 * 4096));
}

#[test]
fn a_database_with_flipped_bits_is_moved_aside_and_the_next_start_is_a_new_node() {
    let lab = Lab::build("blflipped").unwrap().hosts(2).up().unwrap();
    // One bit in each page after the header, which is redundant.
    assert_damage_is_detected(&lab, |bytes| {
        bytes.chunks_mut(4096).skip(1).for_each(|page| page[page.len() / 64] ^= 0x10);
    });
}

/// The daemon detects the damage, reports where it moved the files and exits. The next one is a new node.
fn assert_damage_is_detected(lab: &Lab, damage: impl FnOnce(&mut Vec<u8>)) {
    let node = lab.host(2);
    let peer = node.get::<Status>("/v1/status").unwrap().peer.id;
    node.pod("pod").unwrap();
    assert!(node.stop().unwrap().success());
    let database = node.state().join("meshwork.redb");
    let whole = fs::read(&database).unwrap();
    let mut bytes = whole.clone();
    damage(&mut bytes);
    fs::write(&database, &bytes).unwrap();
    let changed = whole.iter().zip(&bytes).filter(|(one, other)| one != other).count();
    figure(format_args!("{} of {} bytes damaged or gone", changed + whole.len() - bytes.len(), whole.len()));

    let started = Instant::now();
    node.start().unwrap();
    assert_eq!(node.wait_for_exit(DEADLINE).unwrap().code(), Some(1), "{}", node.log_tail());
    took("damage noticed, daemon ended", started.elapsed());
    let message = node.log_tail();
    for words in ["is damaged", "kept as", "restart meshd"] {
        assert!(message.contains(words), "{words:?} in: {message}");
    }
    assert!(!database.exists() && !node.state().join("identity").exists(), "both files are moved aside");
    // Opening the database modifies its first page.
    let kept = fs::read(node.state().join("meshwork.redb.damaged-1")).unwrap();
    assert!(kept.get(4096..) == bytes.get(4096..), "what it held is kept: {} bytes of {}", kept.len(), bytes.len());

    node.start().unwrap();
    // A block transfer needs a witness, and h1's only witness was the lost node.
    lab.host(1).meshctl(&["peer", "remove", &peer.to_string(), "--force"]).unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    assert_ne!(node.get::<Status>("/v1/status").unwrap().peer.id, peer);
    node.pod("new").unwrap();
}

fn on_a_small_disk(name: &str) -> (Lab, [Pod; 2]) {
    let mut lab = Lab::build(name).unwrap().hosts(2).without_daemons().unwrap();
    lab.host(2).give_disk(DISK).unwrap();
    lab.start().unwrap();
    let pods = [lab.host(1).pod("one").unwrap(), lab.host(2).pod("two").unwrap()];
    (lab, pods)
}

fn add_until_refused(host: &Host) -> String {
    let refused = (0..MANY).find_map(|number| host.pod(&format!("more{number}")).err());
    refused.expect("a full disk").to_string()
}

/// Kills and restarts the daemon, and asserts that its leases and pods survive.
fn assert_leases_are_durable(lab: &Lab, pods: &[Pod; 2]) {
    let node = lab.host(2);
    let held = leases(node);
    assert!(answers(pods), "pods keep talking");
    node.kill().unwrap();
    node.start().unwrap();
    eventually(DEADLINE, "the next daemon's addresses", || {
        let has_started = node.get::<Status>("/v1/status").is_ok_and(|status| !status.overlay.is_empty());
        Ok(if has_started { Progress::Done(()) } else { Progress::Missing("an overlay address".into()) })
    })
    .unwrap();
    assert_eq!(leases(node), held);
    figure(format_args!("{held} of {held} leases still held by the next daemon"));
    eventually(DEADLINE, "pod connectivity", || {
        Ok(if answers(pods) { Progress::Done(()) } else { Progress::Missing("an answer".into()) })
    })
    .unwrap();
}

fn answers(pods: &[Pod; 2]) -> bool {
    pods[1].addresses().iter().all(|&address| pods[0].ping(address).unwrap().received == 1)
}

fn leases(host: &Host) -> usize {
    host.get::<Leases>("/v1/pods").unwrap().leases.len()
}
