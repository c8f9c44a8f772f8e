//! A real daemon that has the mesh secret and ignores its certificate.

use std::fs;
use std::time::{Duration, Instant};

use meshwork_api::rotation::{RotationRequest, RotationStarted};
use meshwork_lab::{Lab, took_within};

use super::{lock, refuses, report, run, shows, steal};
use crate::support::{can_ping, wait_for_ping, wait_until, wait_until_healthy};

#[test]
fn a_stolen_node_administers_nothing_and_is_revoked_without_a_rotation() {
    let lab = Lab::build("lockthief").unwrap().hosts(3).up().unwrap();
    let hosts @ [admin, victim, stolen] = [1, 2, 3].map(|number| lab.host(number));
    let pods = hosts.map(|host| host.pod("pod").unwrap());
    wait_for_ping(&pods[2], &pods[1]);
    lock(admin);
    run(admin, "trust certify h3 --namespace lab");
    let (secret, root) = (fs::read(victim.secret()).unwrap(), report(victim).root);
    refuses(stolen, "token create", "neither an administrator nor an issuer");
    refuses(stolen, "peer revoke h2", "neither an administrator nor an issuer");
    refuses(stolen, "pool create own 10.47.0.0/24", "role `pools`");
    steal(stolen);

    // The last record is permitted, and shows that the others have arrived.
    for line in ["pool create own 10.47.0.0/24", "dns add db.bank 192.0.2.9", "dns add db.lab 192.0.2.9"] {
        run(stolen, line);
    }
    run(admin, "pool create approved 10.46.0.0/24");
    shows(victim, "pool list", "approved");
    shows(victim, "dns list", "db.lab");
    assert!(!run(victim, "dns list").contains("db.bank") && !run(victim, "pool list").contains("10.47.0.0"));
    refuses(stolen, "flows --node h2", "role `inspect`");
    run(admin, "flows --node h2");

    stolen.stop().unwrap();
    let renamed = stolen
        .namespace()
        .spawn(
            stolen.successor_line("--nickname", "h2").into_iter().filter(|word| word != "--takeover"),
            &stolen.directory().join("renamed.log"),
        )
        .unwrap();
    shows(victim, "trust status", "its certificate is for the name h3");
    wait_until("a false name to be refused", || !can_ping(&pods[2], &pods[1]));
    drop(renamed);
    stolen.start().unwrap();
    wait_for_ping(&pods[2], &pods[1]);

    // It signs a root of its own, and under that a rotation that expels the administrator.
    stolen
        .api()
        .post::<_, serde_json::Value>(
            "/v1/trust/change",
            &serde_json::json!({ "change": { "enable": { "administrators": [] } } }),
        )
        .unwrap();
    let request = RotationRequest { revoke: vec!["h1".to_owned()], force: true };
    stolen.api().post::<_, RotationStarted>("/v1/secret/rotate", &request).unwrap();
    wait_until("the keyring to be refused", || {
        fs::read_to_string(victim.log()).unwrap().contains("no administrator has signed")
    });
    assert!(can_ping(&pods[2], &pods[1]));

    let started = Instant::now();
    run(admin, "peer revoke h3");
    wait_until("its sessions to end", || [admin, victim].iter().all(|host| !run(host, "paths").contains("h3")));
    took_within("certificate revoked", started.elapsed(), Duration::from_secs(10));
    assert!(!can_ping(&pods[2], &pods[1]));
    assert_eq!((fs::read(victim.secret()).unwrap(), report(victim).root), (secret.clone(), root));
    wait_for_ping(&pods[0], &pods[1]);
    run(victim, "peer remove --force --wait h3");
    wait_until_healthy(victim);

    // The secret alone no longer admits a new identity, until an administrator certifies it.
    stolen.kill().unwrap();
    fs::remove_dir_all(stolen.state()).unwrap();
    fs::write(stolen.secret(), secret).unwrap();
    stolen.start().unwrap();
    shows(stolen, "status", "without a certificate");
    let nodes = report(stolen).nodes;
    assert_eq!(nodes.len(), 1, "it has read no gossip");
    let ranges = report(admin).nodes.remove(0).claims.unwrap().ranges;
    run(
        admin,
        &format!("trust certify {} --name h3 --cluster default --range {},{}", nodes[0].peer.id, ranges[0], ranges[1]),
    );
    shows(stolen, "trust status", "enforce");
}
