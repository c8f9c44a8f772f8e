//! `meshlab soak` passes on fixed seeds and on the plans that once failed, and its oracle catches broken promises.

use std::fs;
use std::process::Command;

use meshwork_lab::Binaries;

/// Returns the exit code and the output.
fn soak(lab: &str, plan: Option<&str>, flags: &[&str]) -> (Option<i32>, String) {
    let results = tempfile::tempdir().unwrap();
    let mut command = Command::new(Binaries::find().unwrap().meshlab);
    command.args(["soak", "--name", lab, "--results"]).arg(results.path()).args(flags);
    if let Some(plan) = plan {
        let file = results.path().join("plan.json");
        fs::write(&file, plan).unwrap();
        command.arg("--plan").arg(file);
    }
    let output = command.output().unwrap();
    let logs =
        fs::read_dir(results.path()).unwrap().filter_map(|entry| fs::read(entry.ok()?.path().join("events.log")).ok());
    let text: Vec<u8> = logs.chain([output.stdout, output.stderr]).flatten().collect();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

#[track_caller]
fn assert_passes((code, output): (Option<i32>, String)) {
    assert_eq!(code, Some(0), "{output}");
}

#[track_caller]
fn assert_finds((code, output): (Option<i32>, String), expected: &[(&str, &str)]) {
    assert_eq!(code, Some(1), "{output}");
    for (check, words) in expected {
        let is_found = output.lines().any(|line| line.starts_with(&format!("FAILED {check} ")) && line.contains(words));
        assert!(is_found, "no {check} violation with {words:?}:\n{output}");
    }
}

#[test]
fn the_promises_hold_for_the_first_fixed_seed() {
    assert_passes(soak("soakfirst", None, &["--seed", "4", "--seconds", "20", "--shorten", "0"]));
}

#[test]
fn the_promises_hold_for_the_second_fixed_seed() {
    assert_passes(soak("soaksecond", None, &["--seed", "10", "--seconds", "20", "--shorten", "0"]));
}

#[test]
#[ignore = "takes minutes: make test-soak"]
fn a_deliberate_break_of_each_promise_is_caught() {
    assert_finds(
        soak("soakbreaks", Some(include_str!("breaks.json")), &["--recovery", "25"]),
        &[
            ("Encryption", "from h1/web1"),
            ("Isolation", "h1/db1-0 received forbidden"),
            ("Addresses", "both hold"),
            ("Addresses", "h2 leases"),
            ("Health", "from h3/web3"),
            ("Trace", "is traced as reachable"),
            ("Resources", "routing rules"),
        ],
    );
}

#[test]
#[ignore = "needs the released binaries: make test-soak"]
fn the_silent_full_disk_and_the_gateway_leak_of_908e1de5_are_found() {
    let plan = include_str!("disk-and-gateway.json");
    assert_finds(
        soak("soakreleased", Some(&plan.replace("{}", r#"{"released": true}"#)), &["--recovery", "25"]),
        &[("Encryption", "to lan"), ("Health", "creating h")],
    );
    assert_passes(soak("soakreleased", Some(plan), &[]));
}

#[test]
#[ignore = "takes minutes: make test-soak"]
fn traffic_that_a_partition_drops_makes_its_node_unhealthy() {
    assert_passes(soak("soakpartition", Some(include_str!("partition.json")), &[]));
}

#[test]
#[ignore = "takes minutes: make test-soak"]
fn nodes_that_restart_in_a_partition_report_it_and_keep_host_traffic_encrypted() {
    assert_passes(soak("soakrestarts", Some(include_str!("restarts.json")), &[]));
}

#[test]
#[ignore = "takes minutes: make test-soak"]
fn host_traffic_stays_encrypted_when_a_link_returns_or_a_machine_is_replaced() {
    assert_passes(soak("soakhosts", Some(include_str!("host-addresses.json")), &[]));
}

#[test]
#[ignore = "takes minutes: make test-soak"]
fn the_last_isolated_pod_of_a_node_leaves_no_rules_behind() {
    assert_passes(soak("soakpool", Some(include_str!("last-pool-pod.json")), &[]));
}

#[test]
#[ignore = "takes minutes: make test-soak"]
fn a_node_that_is_cut_off_as_it_joins_sends_nothing_unencrypted_to_a_connected_mesh() {
    assert_passes(soak("soakconnected", Some(include_str!("new-node-of-connected-mesh.json")), &[]));
}

#[test]
#[ignore = "takes minutes: make test-soak"]
fn a_locked_mesh_outlives_its_administrator_and_certifies_new_machines() {
    assert_passes(soak("soaklocked", Some(include_str!("locked.json")), &[]));
}

#[test]
#[ignore = "takes minutes: make test-soak"]
fn a_rebuilt_host_leaves_the_removals_of_its_predecessor_in_force() {
    assert_passes(soak("soakremover", Some(include_str!("rebuilt_remover.json")), &[]));
}
