//! Locking a running mesh, and changing its keys.

use std::fs;

use meshwork_api::trust::TrustMode;
use meshwork_lab::Lab;
use meshwork_lab::sequenced::flow_while;

use super::{lock, refuses, report, run, shows};
use crate::connected::{meshes, reach_each_other};
use crate::support::{can_ping, wait_for_ping, wait_until, wait_until_healthy};

#[test]
fn a_mesh_is_locked_and_recovers_from_lost_keys_without_losing_a_packet() {
    let lab = Lab::build("lockflow").unwrap().hosts(3).up().unwrap();
    let hosts @ [first, second, third] = [1, 2, 3].map(|number| lab.host(number));
    let pods = hosts.map(|host| host.pod("pod").unwrap());
    wait_for_ping(&pods[1], &pods[2]);
    let key = first.directory().join("admin.key").display().to_string();
    run(first, &format!("trust keygen {key}"));
    let (udp, tcp, ()) = flow_while((&pods[1], &pods[2]), 200, || {
        run(first, "trust enable --dry-run");
        refuses(first, "token create --namespace shop", "open mesh");
        run(first, &format!("trust enable --key {key}"));
        refuses(first, "trust enforce", "not an administrator");
        run(second, &format!("trust certify h3 --namespace shop --key {key}"));
        shows(first, "trust status", "(h3): its certificate does not cover some of its pods");
        refuses(first, &format!("trust enforce --key {key}"), "h3: its certificate");
        run(first, &format!("trust certify h3 --namespace * --key {key}"));
        run(first, &format!("trust enforce --key {key}"));
        assert!(hosts.iter().all(|host| report(host).mode == TrustMode::Enforce));
        third.take_over()?;

        let printed = first.namespace().output(first.meshctl_line(&["trust", "recover", "--admin", "h2"]))?.stderr;
        let printed = String::from_utf8(printed).unwrap();
        let accept = printed.split('`').nth(1).unwrap().trim_start_matches("meshctl ");
        shows(second, "status", "root is not in use");
        refuses(second, "trust audit", "not an administrator");
        for host in [second, third, third] {
            run(host, accept);
            wait_until("the new root", || report(host).root == report(first).root);
        }
        refuses(third, &format!("trust audit --key {key}"), "not an administrator");
        refuses(second, "peer revoke h1", "trust admin remove");
        run(second, "trust admin remove h1");
        Ok(())
    })
    .unwrap();
    assert!(udp.sent > 0 && (udp.lost, tcp.lost) == (0, 0), "{udp:?} {tcp:?}");

    // Neither a restart nor a lease needs an administrator.
    hosts.iter().for_each(|host| host.kill().unwrap());
    [first, third].iter().for_each(|host| host.start().unwrap());
    shows(third, "trust status", "enforce");
    wait_for_ping(&third.pod("later").unwrap(), &pods[0]);
}

#[test]
fn an_offline_node_catches_up_with_a_new_administrator_and_secret_through_any_member() {
    let lab = Lab::build("lockaway").unwrap().hosts(3).up().unwrap();
    let hosts @ [first, second, away] = [1, 2, 3].map(|number| lab.host(number));
    let pods = hosts.map(|host| host.pod("pod").unwrap());
    lock(first);
    away.stop().unwrap();
    run(first, "trust admin add h2");
    run(second, "trust admin remove h1");
    refuses(first, "secret rotate", "not an administrator");
    run(second, "secret rotate");
    second.stop().unwrap();
    let secret = |host: &meshwork_lab::Host| fs::read(host.secret()).unwrap();
    assert_ne!(secret(away), secret(first));
    away.start().unwrap();
    wait_until("the new secret and root", || secret(away) == secret(first) && report(away).root == report(first).root);
    wait_for_ping(&pods[2], &pods[0]);
}

#[test]
fn connected_meshes_keep_their_own_administrators() {
    let lab = meshes(Lab::build("lockboth").unwrap().hosts(3), &[("east", &[1, 2]), ("west", &[3])]);
    let hosts @ [east, worker, west] = [1, 2, 3].map(|number| lab.host(number));
    let pods = hosts.map(|host| host.pod(&format!("on{}", host.number())).unwrap());
    lock(east);
    refuses(worker, "cluster offer", "not an administrator");
    let token = west.directory().join("token");
    fs::write(&token, run(east, "cluster offer")).unwrap();
    run(west, &format!("cluster connect --yes --token-file {}", token.display()));
    reach_each_other(&pods[1], &pods[2]);
    assert_eq!(report(west).mode, TrustMode::Open);
    lock(west);
    assert_eq!(hosts.map(|host| report(host).nodes.len()), [2, 2, 1]);
    reach_each_other(&pods[1], &pods[2]);
    hosts.iter().for_each(|host| drop(wait_until_healthy(host)));
    assert!(run(west, "paths").contains("h2"));

    run(east, "peer revoke h2");
    wait_until("both meshes to refuse it", || !run(west, "paths").contains("h2") && !can_ping(&pods[1], &pods[0]));
    reach_each_other(&pods[0], &pods[2]);
}
