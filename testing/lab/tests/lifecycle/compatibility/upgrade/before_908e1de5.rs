//! Meshes with nodes that lack the features of 908e1de5. `make test-upgrade` runs these only with older releases.

use std::process::Command;

use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab};
use tempfile::TempDir;

use super::{DEADLINE, Installations, assert_working, released, wait_until};

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn a_connectivity_test_only_pings_nodes_with_a_released_daemon_or_controller() {
    let (installations, builder) = Installations::lab("mixedtest", 3);
    [1, 3].into_iter().for_each(|host| installations.upgrade(host));
    let lab = builder.up().unwrap();
    let (host, policies) = (lab.host(3), TempDir::new().unwrap());
    let line = [released("mesh-npc"), "--socket".into(), host.socket(), "--policies".into(), policies.path().into()];
    let _controller = host.namespace().spawn(line, &host.directory().join("mesh-npc.log")).unwrap();
    wait_until("the released controller", || host.meshctl(&["policy"]), |_| true);
    let table = lab.host(1).meshctl(&["connectivity", "test"]).unwrap();
    for expected in ["ok      ping    ping", "h2 (outdated): h2 does not support", "h3 (outdated): mesh-npc is too old"]
    {
        assert!(table.contains(expected), "{expected} in {table}");
    }
    let mut line = lab.host(2).meshctl_line(&["connectivity", "test"]);
    line.push("--sample=1".into());
    assert!(lab.host(2).exec(line).unwrap_err().to_string().contains("this node's meshd is too old"));
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn a_pool_is_isolated_from_the_pods_of_a_released_node() {
    let lab = Lab::build("oldpools").unwrap().hosts(3).daemon(1, &released("meshd")).up().unwrap();
    let [old, two, three] = [1, 2, 3].map(|number| lab.host(number));
    let (ordinary, control) = (old.pod("ordinary").unwrap(), two.pod("control").unwrap());
    two.meshctl(&["pool", "create", "db", "10.40.0.0/20", "--isolated"]).unwrap();
    let attach = |host: &Host, name: &str, flags: &[&str]| {
        let path = host.sandbox(name).netns;
        let namespace = path.file_name().unwrap().to_str().unwrap();
        assert!(Command::new("ip").args(["netns", "add", namespace]).status().unwrap().success());
        let printed = host.meshctl(&[&["attach", namespace], flags].concat()).unwrap();
        let addresses: Vec<std::net::IpAddr> = printed.split_whitespace().map(|word| word.parse().unwrap()).collect();
        (host.pod_namespace(name).unwrap(), addresses)
    };
    let replies = |from: &meshwork_lab::Namespace, to: &[std::net::IpAddr]| {
        to.iter().map(|to| meshwork_lab::Ping::to(*to).run(from).unwrap().received).sum::<u32>()
    };
    let [(member, addresses), (other, _)] = [two, three].map(|host| attach(host, "member", &["--pool", "db"]));
    // The released node does not know the pool, so it leases the pool's addresses to ordinary pods.
    let (inside, inside_addresses) = attach(old, "inside", &["--ip", "10.40.15.1"]);
    wait_until("replies within the pool", || Ok(replies(&other, &addresses)), |count| *count == 2);
    for (pod, own) in [(ordinary.namespace(), ordinary.addresses()), (&inside, &inside_addresses[..])] {
        wait_until("replies between ordinary pods", || Ok(replies(pod, control.addresses())), |count| *count == 2);
        assert_eq!((replies(pod, &addresses), replies(&member, own)), (0, 0), "{own:?}");
    }
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn tokens_work_in_a_mixed_mesh_and_rotation_names_the_released_nodes() {
    let (installations, builder) = Installations::lab("mixedrotate", 3);
    installations.upgrade(1);
    let lab = builder.up().unwrap();
    let (current, pods) = (lab.host(1), [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap()));
    let mut shell = meshwork_lab::administer(lab.host(2), "192.0.2.99", REDEEM, &[&mixed_token(&lab)]).unwrap();
    shell.wait_for("finished\n", DEADLINE).unwrap();

    for command in [&["secret", "rotate"][..], &["peer", "revoke", "h3"]] {
        let refusal = current.meshctl(command).unwrap_err().to_string();
        assert!(refusal.contains("(h2)") && refusal.contains("upgrade"), "{refusal}");
        assert_eq!(refusal.contains("(h3)"), command[0] == "secret", "{refusal}");
    }
    installations.upgrade(2);
    lab.host(2).take_over_with(&[]).unwrap();
    assert_working(&lab, &pods);
    current.meshctl(&["secret", "rotate", "--force", "--timeout", "90"]).unwrap();

    // The node that was cut off catches up once it is upgraded.
    installations.upgrade(3);
    lab.host(3).restart().unwrap();
    assert_working(&lab, &pods);
}

/// The host is in use, so only the exchange is checked.
const REDEEM: &str = r#"printf '0123456789abcdef%s' "$1" | meshd redeem-token | grep -q secret && echo finished"#;

/// A token whose first address leads to a released node.
fn mixed_token(lab: &Lab) -> String {
    let addresses = [3, 1].map(|host| lab.host(host).underlay()[0].to_string()).join(",");
    lab.host(1).meshctl(&["token", "create", "--address", &addresses]).unwrap()
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn single_and_floating_addresses_wait_for_the_last_released_node() {
    let (installations, builder) = Installations::lab("mixedfixed", 3);
    [1, 2].into_iter().for_each(|host| installations.upgrade(host));
    let lab = builder.up().unwrap();
    let pods = [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap());
    let attach = |name: &str, flag: &str, address: &str| {
        let netns = lab.host(2).sandbox(name).netns;
        let netns_name = netns.file_name().unwrap().to_str().unwrap();
        assert!(netns.exists() || Command::new("ip").args(["netns", "add", netns_name]).status().unwrap().success());
        lab.host(2).meshctl(&["attach", netns_name, flag, address])
    };
    let wait_for_replies = |address: &str| {
        wait_until("a reply on h3", || pods[2].ping(address.parse().unwrap()), |replies| replies.received == 1);
    };
    // The first address is in a free block, and the others are next to the seed's own.
    attach("alone", "--ip", "10.32.9.9").unwrap();
    wait_for_replies("10.32.9.9");
    let later = [("beside", "--ip", "10.32.0.9"), ("floating", "--floating-ip", "10.32.0.10")];
    for (name, flag, address) in later {
        let refused = attach(name, flag, address).unwrap_err().to_string();
        assert!(refused.contains("older release"), "{refused}");
    }
    assert_working(&lab, &pods);

    installations.upgrade(3);
    lab.host(3).restart().unwrap();
    for (name, flag, address) in later {
        wait_until("an attachment", || attach(name, flag, address), |_| true);
    }
    wait_for_replies("10.32.0.9");

    installations.install(3, released("meshd"));
    lab.host(3).restart().unwrap();
    let warnings = ["a fixed address or a pool split off", "cannot reach the floating address 10.32.0.10"];
    let warns = |status: &Status| warnings.iter().all(|text| status.reasons.iter().any(|reason| reason.contains(text)));
    wait_until("a warning about the downgraded node", || lab.host(2).get("/v1/status"), warns);
    wait_for_replies("10.32.9.9");
}
